//! Estimates the largest value that a command may return.
//!
//! If the replies to a batch turn out to be too large, the batch has to be undone by going back to
//! the last checkpoint. To avoid that, the service runs commands one at a time while large values
//! are in use. Each command then costs a round trip to the server, so the estimate decays to let
//! batching resume.

use serde::{Deserialize, Serialize};

use crate::request::{LEN_MAX, Part};
use crate::resp::Command;
use crate::table::Kind;

/// Unbatched commands after which the estimate is recomputed.
const DECAY_PERIOD: usize = 1024;

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct Lengths {
    /// The estimate in bytes: a power of two, or 0.
    estimate: usize,
    period_max: usize,
    commands: usize,
}

impl Lengths {
    /// Whether the replies may not fit together, assuming at most one value per command.
    pub(super) fn may_overflow(&self, parts: &[Part]) -> bool {
        let commands = parts.iter().flat_map(|part| part.job.commands());
        commands.filter(|command| returns_values(command)).count() * self.estimate > LEN_MAX
    }

    pub(super) fn is_exceeded_by(&self, command: &Command) -> bool {
        command.bytes.len() > self.estimate
            && command
                .arguments()
                .any(|argument| argument.len() > self.estimate)
    }

    pub(super) fn observe(&mut self, len: usize) {
        self.period_max = self.period_max.max(len.next_power_of_two());
        self.estimate = self.estimate.max(self.period_max);
    }

    pub(super) fn observe_unbatched(&mut self, reply_len: usize) {
        self.observe(reply_len);
        self.commands += 1;
        if self.commands == DECAY_PERIOD {
            *self = Self {
                estimate: self.period_max,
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
                Command::from_arguments(&[
                    name.as_bytes(),
                    b"key"
                ]);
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
        lengths.observe(1 << 20);
        assert!(!lengths.may_overflow(&twenty("del")));

        for _ in 1..2 * DECAY_PERIOD {
            lengths.observe_unbatched(5);
        }
        assert!(lengths.may_overflow(&twenty("lpop")));
        lengths.observe_unbatched(5);
        assert!(!lengths.may_overflow(&twenty("lpop")));
    }
}
