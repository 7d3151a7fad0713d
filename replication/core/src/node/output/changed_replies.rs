use std::fmt;

use crate::config::BuildInfo;
use crate::id::LogIndex;

/// Replaying the log produced a different state hash than a quorum confirmed before the restart.
///
/// The `Display` output lists possible causes and remedies. See
/// docs/internals/protocol/divergence.md#replicas-that-differ.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChangedReplies {
    equal_at: LogIndex,
    index: LogIndex,
    original_build: BuildInfo,
    current_build: BuildInfo,
}

impl ChangedReplies {
    /// The difference is in the entries `equal_at + 1..=index`.
    pub(crate) fn new(
        equal_at: LogIndex,
        index: LogIndex,
        original_build: BuildInfo,
        current_build: BuildInfo,
    ) -> Self {
        Self {
            equal_at,
            index,
            original_build,
            current_build,
        }
    }

    /// Returns the last index at which the replay was known to match, or 0.
    pub fn equal_at(&self) -> LogIndex {
        self.equal_at
    }

    /// Returns the first index at which the hashes differ, which is the value to use for
    /// [`NodeConfig::accept_changed_replies`](crate::NodeConfig::accept_changed_replies).
    pub fn index(&self) -> LogIndex {
        self.index
    }

    /// Whether a different version or build stored the expected hash, so that an upgrade may be the
    /// cause.
    pub fn is_by_upgrade(&self) -> bool {
        self.original_build != self.current_build
    }
}

impl fmt::Display for ChangedReplies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            equal_at,
            index,
            original_build: before,
            current_build: now,
        } = *self;

        write!(
            f,
            "replaying the log produced different replies or state than before, "
        )?;
        match equal_at + 1 {
            first if first == index => write!(f, "first at entry {index}. ")?,
            first => write!(f, "first at one of the entries {first} to {index}. ")?,
        }

        if self.is_by_upgrade() {
            write!(
                f,
                "The upgrade from {before} to {now} has changed the behaviour of the service"
            )?;
            let remedy = if now.version == before.version {
                " without a higher `VERSION`. The stored data is intact: restart with the previous \
                 build. Then raise `VERSION`, and keep the old behaviour while `Context::version` \
                 is the old version. "
            } else {
                " under the version that was active. The stored data is intact: restart with the \
                 previous build. Then make the new build keep the old behaviour while \
                 `Context::version` is the old version. "
            };
            f.write_str(remedy)?;
            f.write_str(
        "Also check that both builds create the same initial state: the log is replayed on top of \
         it, so only a migration may change it. ",
        )?;
        } else {
            write!(
                f,
                "The build is unchanged: {now}. First check that the service was created with the \
                 same initial state as when the log started, because the log is replayed on top of \
                 it. If it was, the service is not deterministic, its snapshots omit part of its \
                 state, or this machine has corrupted data. Test the service with `sim swarm`, and \
                 check the machine's memory. "
            )?;
        }

        write!(
            f,
            "To accept the new results even though clients received the old ones, for example \
             after a bug fix, start this node with `accept_changed_replies = {index}` in its \
             `nodes` entry"
        )
    }
}

impl std::error::Error for ChangedReplies {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_names_the_entries_and_blames_an_upgrade_only_if_the_build_has_changed() {
        let before = BuildInfo {
            version: 1,
            build: 0xa,
        };
        for (now, equal_at, parts) in [
            (before, 8, ["first at entry 9.", "same initial state"]),
            (
                BuildInfo {
                    build: 0xb,
                    ..before
                },
                3,
                ["entries 4 to 9.", "without a higher `VERSION`"],
            ),
            (
                BuildInfo {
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
