//! A snapshot holds the membership, the settings, the log time and the sessionless writes of its
//! own index (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins). So does the log
//! of a node, also after a snapshot has replaced it.
//!
//! The reference is the sequence of executed entries. [`super::restored`] checks the applier's part
//! of a snapshot.

use std::collections::BTreeMap;
use std::fmt::Debug;

use hovercraft_core::applier::Applier;
use hovercraft_core::log::Log;
use hovercraft_core::log::entry::{Entry, EntryKind};
use hovercraft_core::node::SnapshotMeta;
use hovercraft_core::requests::sessionless_dedup::SessionlessDedupLimits;
use hovercraft_core::snapshot::SnapshotWanted;
use hovercraft_core::{LogIndex, Membership, Node, NodeId, Settings};
use r2p2::{Digest, Instant};

use super::recent::bound;
use super::self_check;
use super::violation::{Result, Violation};

/// Facts about the executed entries, against which the metadata of snapshots is checked.
#[derive(Debug)]
pub struct Snapshots {
    limits: SessionlessDedupLimits,
    /// The time of the world.
    now: Instant,
    /// Index of the first entry that a node has executed.
    first: Option<LogIndex>,
    memberships: BTreeMap<LogIndex, Membership>,
    /// For each sessionless write: the time at which it first appeared in a log, and the index at
    /// which it was first executed, if any.
    writes: BTreeMap<Digest, (Instant, Option<LogIndex>)>,
    /// Ids of the last two different snapshots from which a chunk was read for a transfer, the
    /// latest first.
    transferred: [Option<u64>; 2],
    interleavings: u64,
}

impl Snapshots {
    /// Creates a checker for nodes that remember sessionless writes with these limits. Like
    /// [`super::plain_once`], it relies on half of each limit.
    pub fn new(limits: SessionlessDedupLimits) -> Self {
        let (memberships, writes, transferred) = Default::default();
        Self {
            limits,
            now: Instant::ZERO,
            first: None,
            memberships,
            writes,
            transferred,
            interleavings: 0,
        }
    }

    /// Records the time of the world.
    pub fn advance(&mut self, now: Instant) {
        self.now = now;
    }

    /// Forgets the memberships after `index`, because a node continues alone from that index.
    pub fn continue_from(&mut self, index: LogIndex) {
        self.memberships.retain(|at, _| *at <= index);
    }

    /// Records an entry in the log of any node.
    pub fn holds(&mut self, entry: &Entry) {
        if is_sessionless_write(entry) {
            self.writes
                .entry(entry.request.identity)
                .or_insert((self.now, None));
            bound(&mut self.writes);
        }
    }

    /// Records that a node reads a chunk of the snapshot `id` for a transfer.
    pub fn chunk_read(&mut self, id: u64) {
        let [last, before] = self.transferred;
        if last != Some(id) {
            self.interleavings += u64::from(before == Some(id));
            self.transferred = [Some(id), last];
        }
    }

    /// Returns how often snapshot transfers have interleaved: a chunk of one snapshot was read
    /// between two chunks of another.
    pub fn interleavings(&self) -> u64 {
        self.interleavings
    }

    /// Records the entry that the `applier` of a node has just executed.
    ///
    /// # Errors
    /// The applier has not taken the settings of the entry, or the node's log disagrees with it.
    pub fn applied(
        &mut self,
        node: &Node,
        (entry, body): (&Entry, &[u8]),
        applier: &Applier,
    ) -> Result {
        let id = node.me().node();
        let index = applier.applied();
        self.first.get_or_insert(index);
        match entry.kind {
            EntryKind::Membership => self
                .memberships
                .extend(Membership::parse(body).map(|members| (index, members))),
            EntryKind::Settings => {
                let place = Place {
                    node: id,
                    index,
                    holder: "applier",
                };
                place.compare(
                    "settings",
                    &Some(applier.settings()),
                    &Settings::parse(body).as_ref(),
                )?;
                place.compare(
                    "limits of sessions",
                    applier.sessions().limits(),
                    &applier.settings().sessions,
                )?;
            }
            _ => {
                if is_sessionless_write(entry)
                    && let Some((_, executed)) = self.writes.get_mut(&entry.request.identity)
                {
                    executed.get_or_insert(index);
                }
                if !index.is_multiple_of(self_check::EVERY) {
                    return Ok(());
                }
            }
        }
        self.check_log(id, node.consensus().log(), applier)
    }

    /// Checks that the `log` of a node agrees with its `applier` at the last applied index.
    ///
    /// # Errors
    /// The log has a different membership, different settings or a different log time at that
    /// index.
    pub fn check_log(&self, node: NodeId, log: &Log, applier: &Applier) -> Result {
        let index = applier.applied();
        if !(log.first() - 1..=log.last()).contains(&index) {
            return Ok(());
        }
        let place = Place {
            node,
            index,
            holder: "log",
        };
        self.compare(
            place,
            (
                log.membership_at(index),
                log.settings_at(index),
                log.time_at(index),
            ),
            applier,
        )
    }

    /// Checks the metadata of a snapshot that a node takes of the present state of its `applier`.
    ///
    /// # Errors
    /// A part of the metadata is not that of the snapshot's index.
    pub fn taken(&self, node: &Node, wanted: &SnapshotWanted, applier: &Applier) -> Result {
        let index = applier.applied();
        let log = node.consensus().log();
        let place = Place {
            node: node.me().node(),
            index,
            holder: "snapshot",
        };
        let meta = SnapshotMeta::parse(&wanted.meta)
            .ok_or_else(|| place.violation("unreadable metadata".into()))?;
        let term = log.term_at(index).unwrap_or(wanted.term);
        place.compare(
            "last entry",
            &[(meta.index, meta.term), (wanted.index, wanted.term)],
            &[(index, term); 2],
        )?;
        self.compare(
            place,
            (&meta.membership, &meta.settings, meta.log_time),
            applier,
        )?;

        let mut remembered: Vec<Digest> = meta
            .sessionless
            .iter()
            .map(|(_, identity, _)| *identity)
            .collect();
        let is_executed = |identity: &Digest| match self.writes.get(identity) {
            Some((_, executed)) => executed.is_some_and(|at| at <= index),
            // The snapshot with which the group has begun may have this write.
            None => self.first != Some(1),
        };
        if let Some(identity) = remembered.iter().find(|identity| !is_executed(identity)) {
            return Err(place.violation(format!(
                "the sessionless write {identity}, which no entry up to there has"
            )));
        }
        remembered.sort_unstable();
        for (identity, &(since, executed)) in &self.writes {
            let Some(at) = executed.filter(|at| *at <= index) else {
                continue;
            };
            let is_recent = self.now.since(since) < self.limits.age_max / 2
                && log.last().saturating_sub(at) < self.limits.newer_max / 2;
            if is_recent && remembered.binary_search(identity).is_err() {
                return Err(
                    place.violation(format!("forgotten the sessionless write of entry {at}"))
                );
            }
        }
        Ok(())
    }

    fn compare(
        &self,
        place: Place,
        found: (&Membership, &Settings, Instant),
        applier: &Applier,
    ) -> Result {
        let (membership, settings, time) = found;
        // Before the first such entry, each node has the membership and the settings of its start.
        if let Some((_, expected)) = self.memberships.range(..=place.index).next_back() {
            place.compare("membership", membership, expected)?;
        }
        if applier.settings().service_version() > 0 {
            // A restore names the new cluster only in the metadata, until a leader completes the
            // id.
            let cluster = if settings.cluster.is_complete() {
                settings.cluster
            } else {
                applier.settings().cluster
            };
            place.compare(
                "settings",
                &Settings {
                    cluster,
                    ..settings.clone()
                },
                applier.settings(),
            )?;
        }
        place.compare("log time", &time, &applier.sessions().time())
    }
}

fn is_sessionless_write(entry: &Entry) -> bool {
    entry.kind == EntryKind::Request && entry.request.session.is_none() && !entry.read_only
}

/// Context for a violation message: the node, the log index, and the part being checked (`holder`:
/// applier, log or snapshot).
#[derive(Clone, Copy)]
struct Place {
    node: NodeId,
    index: LogIndex,
    holder: &'static str,
}

impl Place {
    fn compare<T: PartialEq + Debug>(self, name: &str, found: &T, expected: &T) -> Result {
        if found == expected {
            return Ok(());
        }
        Err(self.violation(format!("the {name} {found:?} instead of {expected:?}")))
    }

    fn violation(self, what: String) -> Violation {
        Violation::NotOfItsIndex {
            node: self.node,
            holder: self.holder,
            index: self.index,
            what,
        }
    }
}
