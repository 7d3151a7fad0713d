//! A snapshot holds the membership, settings, log time and sessionless writes as of its index.
//!
//! So does a node's log, even after a snapshot has replaced it. See
//! docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins.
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

/// Checks snapshot metadata against the executed entries.
#[derive(Debug)]
pub struct Snapshots {
    limits: SessionlessDedupLimits,
    now: Instant,
    /// Index of the first entry that any node executed.
    first: Option<LogIndex>,
    memberships: BTreeMap<LogIndex, Membership>,
    writes: BTreeMap<Digest, SessionlessWrite>,
    /// Ids of the last two distinct snapshots read for a transfer, newest first.
    transferred: [Option<u64>; 2],
    interleavings: u64,
}

#[derive(Debug)]
struct SessionlessWrite {
    /// When it first appeared in a log.
    appended_at: Instant,
    /// Index of its first execution.
    executed: Option<LogIndex>,
}

impl Snapshots {
    /// Creates a checker for nodes that deduplicate with these `limits`. Like
    /// [`super::plain_once`], it enforces only half of each.
    pub fn new(limits: SessionlessDedupLimits) -> Self {
        Self {
            limits,
            now: Instant::ZERO,
            first: None,
            memberships: BTreeMap::new(),
            writes: BTreeMap::new(),
            transferred: [None; 2],
            interleavings: 0,
        }
    }

    /// Advances simulated time.
    pub fn advance(&mut self, now: Instant) {
        self.now = now;
    }

    /// Forgets the memberships after `index`, from which a recovered node continues alone.
    pub fn continue_from(&mut self, index: LogIndex) {
        self.memberships.retain(|at, _| *at <= index);
    }

    /// Records an entry in any node's log.
    pub fn holds(&mut self, entry: &Entry) {
        if is_sessionless_write(entry) {
            self.writes
                .entry(entry.request.identity)
                .or_insert(SessionlessWrite {
                    appended_at: self.now,
                    executed: None,
                });
            bound(&mut self.writes);
        }
    }

    /// Records that a node reads a chunk of the snapshot `id` for a transfer.
    pub fn chunk_read(&mut self, id: u64) {
        let [last, before] = self.transferred;
        if last == Some(id) {
            return;
        }

        if before == Some(id) {
            self.interleavings += 1;
        }
        self.transferred = [Some(id), last];
    }

    /// Returns how often a chunk of one snapshot was read between two chunks of another.
    pub fn interleavings(&self) -> u64 {
        self.interleavings
    }

    /// Checks the entry that `applier` has just executed.
    ///
    /// # Errors
    /// Fails if the applier hasn't adopted the entry's settings, or disagrees with the node's log.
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
            EntryKind::Membership => {
                if let Some(membership) = Membership::parse(body) {
                    self.memberships.insert(index, membership);
                }
            }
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
                    "session limits",
                    applier.sessions().limits(),
                    &applier.settings().sessions,
                )?;
            }
            _ => {
                if is_sessionless_write(entry)
                    && let Some(write) = self.writes.get_mut(&entry.request.identity)
                {
                    write.executed.get_or_insert(index);
                }
                if !index.is_multiple_of(self_check::EVERY) {
                    return Ok(());
                }
            }
        }
        self.check_log(id, node.consensus().log(), applier)
    }

    /// Checks that a node's `log` agrees with its `applier` at the applied index.
    ///
    /// # Errors
    /// Fails if the membership, settings or log time differ.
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
        let membership = log.membership_at(index);
        let settings = log.settings_at(index);
        self.compare(place, membership, settings, log.time_at(index), applier)
    }

    /// Checks the metadata of a snapshot of the applier's current state.
    ///
    /// # Errors
    /// Fails if any of it doesn't match the snapshot's index.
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
            &meta.membership,
            &meta.settings,
            meta.log_time,
            applier,
        )?;
        self.check_sessionless(place, &meta, log)
    }

    fn check_sessionless(&self, place: Place, meta: &SnapshotMeta, log: &Log) -> Result {
        let index = place.index;
        let mut remembered: Vec<Digest> = meta
            .sessionless
            .iter()
            .map(|(_, identity, _)| *identity)
            .collect();
        let is_executed = |identity: &Digest| match self.writes.get(identity) {
            Some(write) => write.executed.is_some_and(|at| at <= index),
            // The write may come from the snapshot that the group started with.
            None => self.first != Some(1),
        };
        if let Some(identity) = remembered.iter().find(|identity| !is_executed(identity)) {
            return Err(place.violation(format!(
                "the sessionless write {identity}, which no entry up to that index contains"
            )));
        }

        remembered.sort_unstable();
        for (identity, write) in &self.writes {
            let Some(at) = write.executed.filter(|at| *at <= index) else {
                continue;
            };
            let is_recent = self.now.since(write.appended_at) < self.limits.age_max / 2
                && log.last().saturating_sub(at) < self.limits.newer_max / 2;
            if is_recent && remembered.binary_search(identity).is_err() {
                return Err(
                    place.violation(format!("no record of the sessionless write in entry {at}"))
                );
            }
        }
        Ok(())
    }

    fn compare(
        &self,
        place: Place,
        membership: &Membership,
        settings: &Settings,
        time: Instant,
        applier: &Applier,
    ) -> Result {
        // Until the first such entry, each node uses the membership and settings it started with.
        if let Some((_, expected)) = self.memberships.range(..=place.index).next_back() {
            place.compare("membership", membership, expected)?;
        }

        if applier.settings().service_version() > 0 {
            // After a restore, only the metadata has the new cluster id until a leader completes
            // it.
            let cluster = if settings.cluster.is_complete() {
                settings.cluster
            } else {
                applier.settings().cluster
            };
            let settings = Settings {
                cluster,
                ..settings.clone()
            };
            place.compare("settings", &settings, applier.settings())?;
        }

        place.compare("log time", &time, &applier.sessions().time())
    }
}

fn is_sessionless_write(entry: &Entry) -> bool {
    entry.kind == EntryKind::Request && entry.request.session.is_none() && !entry.read_only
}

/// Context for a violation. `holder` is "applier", "log" or "snapshot".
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
        Err(self.violation(format!("{name} {found:?}, expected {expected:?}")))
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
