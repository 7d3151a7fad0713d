//! Decides whether the service version, or the format of messages and files, can be upgraded
//! (docs/internals/protocol/upgrades.md#rolling-upgrade).
//!
//! A member's acknowledgements describe its program as an [`Offer`]. The version and the format
//! change only when all members run the same newer program. So each member can execute the new
//! version and read the new format, and all agree on the schemas of that version.

use std::collections::BTreeMap;
use std::fmt;

use crate::Format;
use crate::id::NodeId;
use crate::service::Descriptor;

/// The versions that a member's program offers to upgrade to: that of the service, and that of
/// HovercRaft's own message and file format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Offer {
    pub(crate) version: u32,
    pub(crate) format: Format,
    /// Hash of the name, version and schemas of the member's service ([`Descriptor::fingerprint`]).
    /// It is 0 while the member does not agree to any upgrade, for example while it is still
    /// checking the state replayed from its log.
    pub(crate) fingerprint: u64,
}

impl Offer {
    pub(crate) fn of(service: &Descriptor) -> Self {
        Self {
            version: service.version(),
            format: service.format(),
            fingerprint: service.fingerprint(),
        }
    }
}

/// A pending upgrade to the service version or format that a member's program offers. It is
/// displayed as a sentence that says what the upgrade waits for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Upgrade {
    /// The target of the upgrade: the newest service version and data format that any member's
    /// program supports, and one member that offers them.
    newest: (NodeId, Offer),
    /// The members that do not run the newest program of the rolling upgrade yet, each with the
    /// program that it reports. `None` for a member that is silent.
    lacking: BTreeMap<NodeId, Option<Offer>>,
    is_held: bool,
    /// Whether the pending upgrade leaves the version of the service unchanged, and changes only
    /// the format of messages and files. That is so if even the newest program among the members
    /// has no later service version than the cluster runs.
    keeps_version: bool,
}

impl Upgrade {
    /// Finds a possible upgrade: the newest service version and data format that any of the
    /// `members` supports, and the members that lack it. Returns `None` if no member supports
    /// anything newer than `in_force`, which the cluster runs now. `is_held` is whether an operator
    /// has put upgrades on hold.
    pub(super) fn find(
        in_force: &Descriptor,
        is_held: bool,
        members: impl Iterator<Item = (NodeId, Option<Offer>)> + Clone,
    ) -> Option<Self> {
        let newer = members
            .clone()
            .filter_map(|(node, program)| Some((node, program?)));
        let newer = newer.filter(|(_, program)| {
            program.version > in_force.version() || program.format > in_force.format()
        });
        let newest = newer.min_by_key(|(_, program)| {
            std::cmp::Reverse((program.version, program.format, program.fingerprint != 0))
        })?;
        let is_same = |program: Offer| {
            let has_schemas = program.fingerprint == newest.1.fingerprint;
            (program.version, program.format) == (newest.1.version, newest.1.format)
                && program.fingerprint != 0
                && has_schemas
        };
        let lacking = members
            .filter(|(_, program)| !program.is_some_and(is_same))
            .collect();
        Some(Self {
            newest,
            lacking,
            is_held,
            keeps_version: newest.1.version <= in_force.version(),
        })
    }

    /// The service version in the newest program among the members, which is the target of this
    /// upgrade.
    pub(crate) fn version(&self) -> u32 {
        self.newest.1.version
    }

    /// The target of the change: "version 2", or "format 2" if the version stays.
    pub(crate) fn target(&self) -> String {
        if self.keeps_version {
            self.newest.1.format.to_string()
        } else {
            format!("version {}", self.version())
        }
    }

    /// Whether the leader may propose the upgrade: all members, including itself, have the newest
    /// program, and no operator has put it on hold.
    pub(crate) fn is_ready(&self) -> bool {
        self.lacking.is_empty() && !self.is_held
    }

    /// Whether the pending upgrade waits for `node`, because that member does not run the newest
    /// program or is silent.
    pub(crate) fn waits_for(&self, node: NodeId) -> bool {
        self.lacking.contains_key(&node)
    }

    /// Returns this pending upgrade as it would be if no operator were holding it back. The result
    /// also does not wait for any node in `without` that is silent.
    pub(crate) fn released(mut self, without: &[NodeId]) -> Self {
        self.lacking
            .retain(|node, program| program.is_some() || !without.contains(node));
        Self {
            is_held: false,
            ..self
        }
    }
}

impl fmt::Display for Upgrade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first = self.newest.0;
        let version = self.version();
        let members = self.lacking.iter().map(|(node, program)| match program {
            None => format!("{node} does not answer"),
            Some(other) if other.version == version && other.format != self.newest.1.format => {
                format!("{node} has a program of {}", other.format)
            }
            Some(other) if other.version == version && other.fingerprint == 0 => {
                format!("{node} is still replaying its log, or has halted or diverged")
            }
            Some(other) if other.version == version => {
                format!("{node} has a program of version {version} with other schemas than {first}")
            }
            Some(other) => format!("{node} has a program of version {}", other.version),
        });
        let reasons: Vec<String> = self
            .is_held
            .then(|| "an operator holds it".to_owned())
            .into_iter()
            .chain(members)
            .collect();
        write!(
            f,
            "the change to {} waits: {}",
            self.target(),
            reasons.join("; ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: Option<Offer> = Some(Offer {
        version: 1,
        format: Format::FIRST,
        fingerprint: 10,
    });
    const V2: Option<Offer> = Some(Offer {
        version: 2,
        format: Format::FIRST,
        fingerprint: 20,
    });
    const OTHER_V2: Option<Offer> = Some(Offer {
        version: 2,
        format: Format::FIRST,
        fingerprint: 21,
    });
    const REPLAYING: Option<Offer> = Some(Offer {
        version: 2,
        format: Format::FIRST,
        fingerprint: 0,
    });
    const V3: Option<Offer> = Some(Offer {
        version: 3,
        format: Format::FIRST,
        fingerprint: 30,
    });
    const NEXT: Option<Offer> = Some(Offer {
        version: 1,
        format: Format::FIRST.next(),
        fingerprint: 11,
    });

    fn find(programs: [Option<Offer>; 3], is_held: bool) -> Option<Upgrade> {
        Upgrade::find(
            &Descriptor::bytewise("book", 1).with_format(Format::FIRST),
            is_held,
            (1..).map(NodeId).zip(programs),
        )
    }

    #[test]
    fn the_version_changes_only_when_all_members_have_the_same_newer_program() {
        assert_eq!(find([V1, V1, None], true), None);
        assert!(
            find([V2; 3], false).unwrap().is_ready() && find([NEXT; 3], false).unwrap().is_ready()
        );
        for (programs, is_held, reason) in [
            ([V2; 3], true, "version 2 waits: an operator holds it"),
            (
                [V1, V2, V2],
                false,
                "version 2 waits: n1 has a program of version 1",
            ),
            ([V2, V2, None], false, "version 2 waits: n3 does not answer"),
            (
                [V2, OTHER_V2, V2],
                false,
                "version 2 waits: n2 has a program of version 2 with other schemas than n1",
            ),
            (
                [REPLAYING, V2, V2],
                false,
                "version 2 waits: n1 is still replaying its log, or has halted or diverged",
            ),
            (
                [NEXT, V1, NEXT],
                false,
                "format 2 waits: n2 has a program of format 1",
            ),
            (
                [NEXT, V2, NEXT],
                false,
                "version 2 waits: n1 has a program of version 1; n3 has a program of version 1",
            ),
            (
                [V2, V3, V3],
                false,
                "version 3 waits: n1 has a program of version 2",
            ),
        ] {
            let upgrade = find(programs, is_held).unwrap();
            assert!(
                !upgrade.is_ready() && upgrade.to_string().ends_with(reason),
                "{upgrade}"
            );
        }
    }

    #[test]
    fn a_release_leaves_out_only_silent_members_that_it_names() {
        let is_ready = |programs, without| {
            find(programs, true)
                .unwrap()
                .released(&[NodeId(without)])
                .is_ready()
        };
        assert!(is_ready([V2, V2, None], 3));
        assert!(!is_ready([V2, V2, None], 2) && !is_ready([V2, V2, V1], 3));
    }
}
