//! Checks that a snapshot agrees with the entries that it replaces.
//!
//! The membership, settings, log time and sessionless writes in a snapshot must be those that
//! result from executing the log up to the snapshot's index. A node's log is checked in the same
//! way, even after a snapshot has replaced it. The applier's part of a snapshot is left to
//! [`super::restored`]. See docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins.

use std::collections::BTreeMap;
use std::fmt::Debug;

use hovercraft_core::applier::Applier;
use hovercraft_core::in_flight::sessionless_dedup::SessionlessDedupLimits;
use hovercraft_core::log::Log;
use hovercraft_core::log::entry::{Entry, EntryKind};
use hovercraft_core::node::SnapshotMeta;
use hovercraft_core::snapshot::SnapshotRequest;
use hovercraft_core::{LogIndex, Membership, Node, NodeId, Settings};
use r2p2::{Digest, Instant};

use super::recent::trim_history;
use super::self_check;
use super::violation::{Result, Violation};

/// Checks snapshot metadata against the executed entries.
#[derive(Debug)]
pub struct Snapshots {
    limits: SessionlessDedupLimits,
    now: Instant,
    first_executed_index: Option<LogIndex>,
    memberships: BTreeMap<LogIndex, Membership>,
    writes: BTreeMap<Digest, SessionlessWrite>,
    /// Ids of the last two distinct snapshots read for a transfer, newest first.
    transferred: [Option<u64>; 2],
    interleavings: u64,
}

#[derive(Debug)]
struct SessionlessWrite {
    appended_at: Instant,
    first_executed_index: Option<LogIndex>,
}

impl Snapshots {
    /// Creates a checker for nodes that deduplicate with these `limits`. Like
    /// [`super::plain_once`], it enforces only half of each.
    pub fn new(limits: SessionlessDedupLimits) -> Self {
        Self {
            limits,
            now: Instant::ZERO,
            first_executed_index: None,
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

    /// Records when a sessionless write first appears in any node's log.
    pub fn record_appended(&mut self, entry: &Entry) {
        if is_sessionless_write(entry) {
            self.writes
                .entry(entry.request.identity)
                .or_insert(SessionlessWrite {
                    appended_at: self.now,
                    first_executed_index: None,
                });
            trim_history(&mut self.writes);
        }
    }

    /// Records that a node reads a chunk of the snapshot `id` for a transfer.
    pub fn record_chunk_read(&mut self, id: u64) {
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

    /// Records the entry that `applier` has just executed, and compares the applier with the log.
    pub fn check_applied(
        &mut self,
        node: &Node,
        (entry, body): (&Entry, &[u8]),
        applier: &Applier,
    ) -> Result {
        let id = node.me().node();
        let index = applier.applied();
        self.first_executed_index.get_or_insert(index);

        match entry.kind {
            EntryKind::Membership => {
                if let Some(membership) = Membership::parse(body) {
                    self.memberships.insert(index, membership);
                }
            }
            EntryKind::Settings => {
                let site = CheckSite {
                    node: id,
                    index,
                    holder: "applier",
                };
                site.compare(
                    "settings",
                    &Some(applier.settings()),
                    &Settings::parse(body).as_ref(),
                )?;
                site.compare(
                    "session limits",
                    applier.sessions().limits(),
                    &applier.settings().sessions,
                )?;
            }
            _ => {
                if is_sessionless_write(entry)
                    && let Some(write) = self.writes.get_mut(&entry.request.identity)
                {
                    write.first_executed_index.get_or_insert(index);
                }
                if !index.is_multiple_of(self_check::CHECK_INTERVAL) {
                    return Ok(());
                }
            }
        }
        self.check_log(id, node.consensus().log(), applier)
    }

    /// Checks that a node's `log` and `applier` agree at the applied index.
    pub fn check_log(&self, node: NodeId, log: &Log, applier: &Applier) -> Result {
        let index = applier.applied();
        if !(log.first() - 1..=log.last()).contains(&index) {
            return Ok(());
        }

        let site = CheckSite {
            node,
            index,
            holder: "log",
        };
        let membership = log.membership_at(index);
        let settings = log.settings_at(index);
        self.compare(site, membership, settings, log.time_at(index), applier)
    }

    /// Checks the metadata of a snapshot just taken of the applier's state.
    pub fn check_taken(&self, node: &Node, wanted: &SnapshotRequest, applier: &Applier) -> Result {
        let index = applier.applied();
        let log = node.consensus().log();
        let site = CheckSite {
            node: node.me().node(),
            index,
            holder: "snapshot",
        };

        let meta = SnapshotMeta::parse(&wanted.meta)
            .ok_or_else(|| site.violation("unreadable metadata".into()))?;
        let term = log.term_at(index).unwrap_or(wanted.term);
        site.compare(
            "last entry",
            &[(meta.index, meta.term), (wanted.index, wanted.term)],
            &[(index, term); 2],
        )?;
        self.compare(
            site,
            &meta.membership,
            &meta.settings,
            meta.log_time,
            applier,
        )?;
        self.check_sessionless(site, &meta, log)
    }

    /// Checks that a snapshot remembers only executed sessionless writes, including all the recent
    /// ones.
    fn check_sessionless(&self, site: CheckSite, meta: &SnapshotMeta, log: &Log) -> Result {
        let index = site.index;
        let mut remembered: Vec<Digest> = meta
            .sessionless
            .iter()
            .map(|write| write.identity)
            .collect();
        let is_executed = |identity: &Digest| match self.writes.get(identity) {
            Some(write) => write.first_executed_index.is_some_and(|at| at <= index),
            // The write may come from the snapshot that the group started with.
            None => self.first_executed_index != Some(1),
        };
        if let Some(identity) = remembered.iter().find(|identity| !is_executed(identity)) {
            return Err(site.violation(format!(
                "the sessionless write {identity}, which no entry up to that index contains"
            )));
        }

        remembered.sort_unstable();
        for (identity, write) in &self.writes {
            let Some(at) = write.first_executed_index.filter(|at| *at <= index) else {
                continue;
            };
            let is_recent = self.now.since(write.appended_at) < self.limits.age_max / 2
                && log.last().saturating_sub(at) < self.limits.newer_max / 2;
            if is_recent && remembered.binary_search(identity).is_err() {
                return Err(
                    site.violation(format!("no record of the sessionless write in entry {at}"))
                );
            }
        }
        Ok(())
    }

    /// Compares the membership, settings and log time of a snapshot or log with the executed
    /// entries.
    fn compare(
        &self,
        site: CheckSite,
        membership: &Membership,
        settings: &Settings,
        time: Instant,
        applier: &Applier,
    ) -> Result {
        // Until a membership or settings entry is executed, each node uses those that it started
        // with.
        if let Some((_, expected)) = self.memberships.range(..=site.index).next_back() {
            site.compare("membership", membership, expected)?;
        }

        if applier.settings().service_version() > 0 {
            // Until a restored cluster's first settings, only the metadata has the new cluster id
            // and the later revocations that a replay has added.
            let mut settings = settings.clone();
            let exact = applier.settings();
            if !settings.cluster.is_complete() {
                settings.cluster = exact.cluster;
                if exact
                    .revoked
                    .iter()
                    .all(|it| it.is_covered_by(&settings.revoked))
                {
                    settings.revoked.clone_from(&exact.revoked);
                }
            }
            site.compare("settings", &settings, applier.settings())?;
        }

        site.compare("log time", &time, &applier.sessions().time())
    }
}

fn is_sessionless_write(entry: &Entry) -> bool {
    entry.kind == EntryKind::Request && entry.request.session.is_none() && !entry.read_only
}

#[derive(Clone, Copy)]
struct CheckSite {
    node: NodeId,
    index: LogIndex,
    holder: &'static str,
}

impl CheckSite {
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
