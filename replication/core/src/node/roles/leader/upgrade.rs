//! Decides whether the service version or the message and file format can be upgraded.
//!
//! Each member describes its build in an [`Offer`], which it attaches to acknowledgements. The
//! leader upgrades only once all members run the same newer build. Every member can then execute
//! the new version and read the new format, and they all agree on the schemas. See
//! docs/internals/protocol/upgrades.md#rolling-upgrade.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use crate::Format;
use crate::id::NodeId;
use crate::service::Descriptor;

/// The service version and HovercRaft format that a member's build supports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Offer {
    pub(crate) version: u32,
    pub(crate) format: Format,
    /// The service's [`Descriptor::fingerprint`], or 0 while the member declines any upgrade, e.g.
    /// because it is still checking its replayed state.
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

/// A pending upgrade. Its `Display` output says what it is waiting for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Upgrade {
    newest_offer: Offer,
    offered_by: NodeId,
    /// Members that don't match `newest_offer` yet, with their offers (`None` if silent).
    outdated: BTreeMap<NodeId, Option<Offer>>,
    is_held: bool,
    is_format_only: bool,
}

impl Upgrade {
    /// Returns the upgrade to the newest offer, if any is newer than the `active` version or
    /// format. `is_held` means that an operator has put upgrades on hold.
    pub(super) fn find(
        active: &Descriptor,
        is_held: bool,
        offers: impl Iterator<Item = (NodeId, Option<Offer>)> + Clone,
    ) -> Option<Self> {
        let (offered_by, newest) = offers
            .clone()
            .filter_map(|(node, offer)| Some((node, offer?)))
            .filter(|(_, offer)| offer.version > active.version() || offer.format > active.format())
            .min_by_key(|(_, offer)| {
                Reverse((offer.version, offer.format, offer.fingerprint != 0))
            })?;

        let is_ready = |offer: Offer| offer == newest && offer.fingerprint != 0;
        let outdated = offers
            .filter(|(_, offer)| !offer.is_some_and(is_ready))
            .collect();

        Some(Self {
            newest_offer: newest,
            offered_by,
            outdated,
            is_held,
            is_format_only: newest.version <= active.version(),
        })
    }

    pub(crate) fn version(&self) -> u32 {
        self.newest_offer.version
    }

    /// Describes the target: "version 2", or "format 2" if only the format changes.
    pub(crate) fn target(&self) -> String {
        if self.is_format_only {
            self.newest_offer.format.to_string()
        } else {
            format!("version {}", self.version())
        }
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.outdated.is_empty() && !self.is_held
    }

    pub(crate) fn is_waiting_for(&self, node: NodeId) -> bool {
        self.outdated.contains_key(&node)
    }

    /// Lifts the operator's hold, and stops waiting for any silent nodes in `without`.
    pub(crate) fn with_hold_released(mut self, without: &[NodeId]) -> Self {
        self.outdated
            .retain(|node, offer| offer.is_some() || !without.contains(node));
        Self {
            is_held: false,
            ..self
        }
    }
}

impl fmt::Display for Upgrade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let version = self.version();
        let mut reasons = Vec::new();
        if self.is_held {
            reasons.push("held by an operator".to_owned());
        }

        for (node, offer) in &self.outdated {
            reasons.push(match offer {
                None => format!("{node} is not responding"),
                Some(offer) if offer.version != version => {
                    format!("{node} runs a build of version {}", offer.version)
                }
                Some(offer) if offer.format != self.newest_offer.format => {
                    format!("{node} runs a build of {}", offer.format)
                }
                Some(offer) if offer.fingerprint == 0 => {
                    format!("{node} is still checking its state, or has halted or diverged")
                }
                Some(_) => format!(
                    "{node} and {} have different schemas for version {version}",
                    self.offered_by
                ),
            });
        }

        write!(
            f,
            "the upgrade to {} is waiting: {}",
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

    fn find(offers: [Option<Offer>; 3], is_held: bool) -> Option<Upgrade> {
        Upgrade::find(
            &Descriptor::bytewise("book", 1).with_format(Format::FIRST),
            is_held,
            (1..).map(NodeId).zip(offers),
        )
    }

    #[test]
    fn the_version_changes_only_when_all_members_have_the_same_newer_build() {
        assert_eq!(find([V1, V1, None], true), None);
        assert!(
            find([V2; 3], false).unwrap().is_ready() && find([NEXT; 3], false).unwrap().is_ready()
        );
        for (offers, is_held, reason) in [
            ([V2; 3], true, "version 2 is waiting: held by an operator"),
            (
                [V1, V2, V2],
                false,
                "version 2 is waiting: n1 runs a build of version 1",
            ),
            (
                [V2, V2, None],
                false,
                "version 2 is waiting: n3 is not responding",
            ),
            (
                [V2, OTHER_V2, V2],
                false,
                "version 2 is waiting: n2 and n1 have different schemas for version 2",
            ),
            (
                [REPLAYING, V2, V2],
                false,
                "version 2 is waiting: n1 is still checking its state, or has halted or diverged",
            ),
            (
                [NEXT, V1, NEXT],
                false,
                "format 2 is waiting: n2 runs a build of format 1",
            ),
            (
                [NEXT, V2, NEXT],
                false,
                "version 2 is waiting: n1 runs a build of version 1; n3 runs a build of version 1",
            ),
            (
                [V2, V3, V3],
                false,
                "version 3 is waiting: n1 runs a build of version 2",
            ),
        ] {
            let upgrade = find(offers, is_held).unwrap();
            assert!(
                !upgrade.is_ready() && upgrade.to_string().ends_with(reason),
                "{upgrade}"
            );
        }
    }

    #[test]
    fn a_release_leaves_out_only_silent_members_that_it_names() {
        let is_ready = |offers, without| {
            find(offers, true)
                .unwrap()
                .with_hold_released(&[NodeId(without)])
                .is_ready()
        };
        assert!(is_ready([V2, V2, None], 3));
        assert!(!is_ready([V2, V2, None], 2) && !is_ready([V2, V2, V1], 3));
    }
}
