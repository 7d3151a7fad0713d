//! The report that the replay of a node's log gives other results than before.

use std::fmt;

use crate::config::Program;
use crate::id::LogIndex;

/// Error: replaying the log gives a different state hash than a quorum confirmed before this
/// process started (docs/internals/protocol/divergence.md#replicas-that-differ). Its `Display` text
/// explains what that means, and what to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChangedReplies {
    equal_at: LogIndex,
    index: LogIndex,
    before: Program,
    now: Program,
}

impl ChangedReplies {
    /// Creates the report that replaying the log gives other results than the original execution
    /// did. The difference arises after the log index `equal_at`, and no later than `index`.
    /// `before` is the program that originally executed the log and stored its state hash. `now` is
    /// the program that replays the log.
    pub(crate) fn new(equal_at: LogIndex, index: LogIndex, before: Program, now: Program) -> Self {
        Self {
            equal_at,
            index,
            before,
            now,
        }
    }

    /// The last index at which the replay of the log was known to be correct; 0 if there is none.
    pub fn equal_at(&self) -> LogIndex {
        self.equal_at
    }

    /// The first log index at which the state hash of the replay differs from the one stored before
    /// the restart. It is the value for
    /// [`NodeConfig::accept_changed_replies`](crate::NodeConfig::accept_changed_replies).
    pub fn index(&self) -> LogIndex {
        self.index
    }

    /// Whether an upgrade may explain why replaying the log gave a different state hash. It is true
    /// if the expected hash was stored by another version or build of the program.
    pub fn is_by_upgrade(&self) -> bool {
        self.before != self.now
    }
}

impl fmt::Display for ChangedReplies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            equal_at,
            index,
            before,
            now,
        } = *self;
        write!(
            f,
            "the replay of the log gives other replies or another state than before, "
        )?;
        match equal_at + 1 {
            first if first == index => write!(f, "first at entry {index}. ")?,
            first => write!(f, "first at one of the entries {first} to {index}. ")?,
        }
        if !self.is_by_upgrade() {
            write!(
                f,
                "The program is the same, {now}. Check first that the service was created with \
                 the same initial state as when the log began: the log is replayed on top of it. \
                 Otherwise the service is not deterministic, its snapshots lack a part of its \
                 state, or this machine has damaged data. Test the service with `sim swarm`, and \
                 check the machine's memory. "
            )?;
        } else {
            write!(
                f,
                "The upgrade from {before} to {now} has changed the behaviour of the service"
            )?;
            let remedy = if now.version == before.version {
                " without a higher `VERSION`. The stored data is intact: start the previous \
                 program again. Then raise `VERSION`, and keep the old behaviour while \
                 `Context::version` is the old version. "
            } else {
                " under the version that was in force. The stored data is intact: start the \
                 previous program again. Then keep the old behaviour in the new program while \
                 `Context::version` is the old version. "
            };
            f.write_str(remedy)?;
            f.write_str(
                "Also check that both programs create the same initial state: the log is replayed \
                 on top of it, so only a migration may change it. ",
            )?;
        }
        write!(
            f,
            "To continue with the new results although clients have received the old ones, as \
             after a deliberate fix, start this node with `accept_changed_replies = {index}` in \
             its entry of `nodes`"
        )
    }
}

impl std::error::Error for ChangedReplies {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_names_the_entries_and_blames_an_upgrade_only_if_the_program_has_changed() {
        let before = Program {
            version: 1,
            build: 0xa,
        };
        for (now, equal_at, parts) in [
            (before, 8, ["first at entry 9.", "same initial state"]),
            (
                Program {
                    build: 0xb,
                    ..before
                },
                3,
                ["entries 4 to 9.", "without a higher `VERSION`"],
            ),
            (
                Program {
                    version: 2,
                    build: 0xb,
                },
                0,
                ["entries 1 to 9.", "to version 2 (build 000000000000000b)"],
            ),
        ] {
            let text = ChangedReplies::new(equal_at, 9, before, now).to_string();
            assert!(parts.iter().all(|part| text.contains(part)), "{text}");
            assert!(text.contains("`accept_changed_replies = 9`"), "{text}");
            assert_eq!(text.contains("not deterministic"), now == before, "{text}");
            assert!(text.contains("same initial state"), "{text}");
            assert_eq!(text.contains("upgrade"), now != before, "{text}");
        }
    }
}
