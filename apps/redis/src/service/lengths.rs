//! An estimate of the longest value that a command may return.
//!
//! If the replies to a batch do not fit, the servers have to undo the batch from their checkpoint.
//! So while long values are in use, commands that return values run one at a time. That costs a
//! round trip per command, so the estimate falls again when no long value has occurred for a while.

use serde::{Deserialize, Serialize};

use crate::request::{LEN_MAX, Part};
use crate::resp::Command;
use crate::table::Kind;

/// Number of commands after which the service recomputes its estimate of the longest Redis value.
/// If the replies to a write request may be too long together, its commands run one at a time. Only
/// commands that run this way are counted.
const PERIOD: usize = 1024;

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct Lengths {
    /// Estimated length of the longest value, in bytes: a power of two, or 0.
    longest: usize,
    /// Length in bytes of the longest argument or reply, rounded up to a power of two. It covers
    /// only the commands since the estimate in `longest` was last recomputed.
    recent: usize,
    /// Number of Redis commands that have run alone, not in a batch, since the estimate of the
    /// longest value was last recomputed.
    commands: usize,
}

impl Lengths {
    /// Whether the replies to the Redis commands in `parts` may together exceed the maximum length
    /// of a reply. The estimate assumes that a command returns at most one value.
    pub(super) fn may_overflow(&self, parts: &[Part]) -> bool {
        let commands = parts.iter().flat_map(|part| part.job.commands());
        commands.filter(|command| returns_values(command)).count() * self.longest > LEN_MAX
    }

    /// Whether an argument of the command is longer than the current estimate of the longest value
    /// in Redis.
    pub(super) fn is_exceeded_by(&self, command: &Command) -> bool {
        command.bytes.len() > self.longest && command.arguments().any(|it| it.len() > self.longest)
    }

    /// Raises the estimate of the longest value that a Redis command may return, so that it covers
    /// an argument or a reply of `len` bytes.
    pub(super) fn note(&mut self, len: usize) {
        self.recent = self.recent.max(len.next_power_of_two());
        self.longest = self.longest.max(self.recent);
    }

    /// Updates the estimate of the longest value with the reply length of a command that has run
    /// alone, outside a batch.
    pub(super) fn note_step(&mut self, reply_len: usize) {
        self.note(reply_len);
        self.commands += 1;
        if self.commands == PERIOD {
            *self = Self {
                longest: self.recent,
                ..Self::default()
            };
        }
    }
}

fn returns_values(command: &Command) -> bool {
    match command.kind {
        Kind::Grow => matches!(
            command.name,
            "lmove" | "rpoplpush" | "georadius" | "georadiusbymember"
        ),
        Kind::Write => ["get", "pop", "claim", "xread"]
            .iter()
            .any(|word| command.name.contains(word)),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::{Job, Mode};
    use crate::resp::Pipeline;

    #[test]
    fn a_long_value_is_forgotten_only_after_a_whole_period_without_one() {
        let twenty = |name: &str| {
            let job = Job::Commands(Pipeline::Many(vec![
                Command::of(&[name.as_bytes(), b"key"]);
                20
            ]));
            [Part {
                connection: 1,
                mode: Mode::default(),
                job,
                output_len: 0,
            }]
        };
        let mut lengths = Lengths::default();
        lengths.note(1 << 20);
        assert!(!lengths.may_overflow(&twenty("del")));
        (1..2 * PERIOD).for_each(|_| lengths.note_step(5));
        assert!(lengths.may_overflow(&twenty("lpop")));
        lengths.note_step(5);
        assert!(!lengths.may_overflow(&twenty("lpop")));
    }
}
