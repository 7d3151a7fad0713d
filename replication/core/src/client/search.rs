//! A client's search for the members of its group: when it queries the membership, and at which
//! node.
//!
//! The replies also name the cluster (docs/internals/protocol/clusters.md#cluster-id). A client
//! adopts the first cluster that has a leader, before it sends any operation to all nodes. It
//! changes to another cluster only if its own no longer answers its requests. It waits longer for
//! that if its own still answers membership queries.

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::client::{Client, ClientConfig, Completion, KeyRefusal, NewestEpoch, Outcome, Ticket};
use r2p2::{Address, Instant};

use super::directory::Directory;
use super::last_error::Observations;
use crate::admin::{AdminReply, MembersReport, Query};
use crate::id::GroupId;

/// Time that a node has to answer a membership query before the client asks another node.
const TIMEOUT: Duration = Duration::from_millis(100);
/// Time without any reply after which the client asks all nodes that it has ever known. It is
/// longer than most changes of leader. For a client with a long retransmission timeout it is
/// [`SILENCE_TIMEOUTS`] times that timeout.
const SILENCE: Duration = Duration::from_millis(250);
const SILENCE_TIMEOUTS: u32 = 4;
/// Initial pause after an unsuccessful membership query. The pause doubles after each query.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Maximum pause after an unsuccessful membership query.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Maximum pause between membership queries while the client's operations wait for the cluster id,
/// provided that some node answers the queries.
const PAUSE_WITHOUT_CLUSTER: Duration = Duration::from_millis(50);
/// How long the client's requests must go unanswered before it switches to another cluster, if its
/// old cluster still answers membership queries. The value is a multiple of the timeout `silence`.
/// After that time, the client assumes that the old cluster has no leader and that an administrator
/// has replaced it.
const SILENCES_WITHOUT_LEADER: u32 = 12;
/// Maximum number of nodes asked at a time.
const ASKED_MAX: usize = 8;

r2p2::counters! {
    /// Counters of the search for members.
    pub struct SearchCounters;

    /// Membership queries that the client sent because a reply named a newer membership version
    /// (epoch).
    asked_for_newer,
    /// Membership queries that the client has sent because no node answered any request.
    asked_in_silence,
    /// Membership queries sent to nodes because the client did not know the id of its cluster.
    asked_for_cluster,
    /// Replies that the client ignored because they came from a different cluster.
    other_cluster,
    /// Replies that the client ignored because they came from a different group.
    other_group,
    /// Times that the client found its cluster replaced by one with another cluster id.
    clusters_replaced,
    /// Replies to the client's membership queries that had a newer membership than the client knew.
    found,
    /// Answers to the client's membership queries that had no newer membership than it already
    /// knew.
    nothing_new,
    /// Membership queries of the client that were not answered in time.
    unanswered,
    /// Replies that could not be decoded.
    unreadable,
}

/// Queries nodes for the membership when a reply names a newer membership epoch, when no node
/// answers requests, or when the cluster id is unknown.
#[derive(Debug)]
pub(super) struct Search {
    group: GroupId,
    enabled: bool,
    /// How long the client may go without any reply before it asks all nodes for the membership.
    silence: Duration,
    /// The membership queries in flight, each with the time at which the client cancels it.
    asked: BTreeMap<Ticket, Instant>,
    /// When the last membership query was sent.
    asked_at: Option<Instant>,
    /// When a membership query was last answered.
    answered_at: Instant,
    /// Earliest time for the next membership query.
    not_before: Instant,
    pause: Duration,
    turn: usize,
    /// When a node of the client's own cluster last answered a membership query.
    own_heard: Instant,
    /// When the first silence since the latest reply began. The silence of a single request ends
    /// when it times out, which may be sooner than [`SILENCES_WITHOUT_LEADER`].
    unserved_since: Option<Instant>,
    counters: SearchCounters,
}

impl Search {
    /// Creates the state of a client's search for the members of its group. A client without
    /// sessions never queries the membership.
    pub(super) fn new(group: GroupId, config: &ClientConfig) -> Self {
        Self {
            group,
            enabled: config.sessions,
            silence: SILENCE.max(config.retransmit_min * SILENCE_TIMEOUTS),
            asked: BTreeMap::new(),
            asked_at: None,
            answered_at: Instant::ZERO,
            not_before: Instant::ZERO,
            pause: PAUSE_MIN,
            turn: 0,
            own_heard: Instant::ZERO,
            unserved_since: None,
            counters: SearchCounters::default(),
        }
    }

    /// Sends the membership queries that are due. Returns the time at which this method must be
    /// called again at the latest, if there is one.
    #[inline]
    pub(super) fn advance(
        &mut self,
        now: Instant,
        core: &mut Client,
        directory: &Directory,
    ) -> Option<Instant> {
        if !self.enabled {
            return None;
        }
        let next_cancel = if self.asked.is_empty() {
            None
        } else {
            self.cancel_overdue(now, core)
        };

        let newer = core
            .newest_epoch()
            .filter(|newest| newest.epoch > directory.epoch());
        let silent_at = core.silent_since().map(|since| since + self.silence);
        let is_silent = silent_at.is_some_and(|at| at <= now) || core.waits_for_cluster();
        if newer.is_none() && !is_silent {
            self.pause = PAUSE_MIN;
            return next_cancel.into_iter().chain(silent_at).min();
        }
        if next_cancel.is_some() {
            return next_cancel;
        }
        Some(self.ask_if_due(now, newer, is_silent, core, directory))
    }

    /// Cancels the queries that have timed out. Returns the next time to do so, unless no query is
    /// in flight.
    #[cold]
    fn cancel_overdue(&mut self, now: Instant, core: &mut Client) -> Option<Instant> {
        for (ticket, until) in &mut self.asked {
            if *until <= now {
                // The cancelled query ends in `handle_completion`.
                *until = Instant::FAR_FUTURE;
                core.cancel(now, *ticket);
            }
        }
        self.asked.values().copied().min()
    }

    /// Sends a round of queries, unless the pause after the previous round still lasts. Returns the
    /// time at which these queries time out, or else the pause ends.
    #[cold]
    fn ask_if_due(
        &mut self,
        now: Instant,
        newer: Option<NewestEpoch>,
        is_silent: bool,
        core: &mut Client,
        directory: &Directory,
    ) -> Instant {
        // A node that has answered since the last question can answer this one too. The pause is
        // for the nodes that did not.
        let alive = newer.filter(|newest| self.asked_at.is_none_or(|asked| newest.at > asked));
        if let (Some(_), Some(asked)) = (alive, self.asked_at) {
            self.pause = PAUSE_MIN;
            self.not_before = self.not_before.min(asked.max(self.answered_at) + PAUSE_MIN);
        }
        if now >= self.not_before {
            if is_silent {
                // The directory does not have the node that has named a newer epoch. It may be the
                // only one that is still there.
                if let Some(newest) = newer {
                    self.ask(now, core, newest.node);
                }
                for _ in 0..directory.known_len().min(ASKED_MAX - self.asked.len()) {
                    self.ask_next(now, core, directory);
                }
            } else if let Some(newest) = alive {
                self.ask(now, core, newest.node);
            } else {
                self.ask_next(now, core, directory);
            }
            let asked = self.asked.len() as u64;
            *match (core.waits_for_cluster(), is_silent) {
                (true, _) => &mut self.counters.asked_for_cluster,
                (false, true) => &mut self.counters.asked_in_silence,
                (false, false) => &mut self.counters.asked_for_newer,
            } += asked;
            self.asked_at = Some(now);
            self.not_before = now + self.pause;
            self.pause = (self.pause * 2).min(PAUSE_MAX);
        }
        self.asked
            .values()
            .copied()
            .min()
            .unwrap_or(self.not_before)
    }

    /// Returns whether `ticket` belongs to a membership query of this search.
    #[inline]
    pub(super) fn owns(&self, ticket: Ticket) -> bool {
        !self.asked.is_empty() && self.asked.contains_key(&ticket)
    }

    /// Handles the end of a membership query that this search [owns](Self::owns).
    #[cold]
    pub(super) fn handle_completion(
        &mut self,
        now: Instant,
        completion: &Completion,
        core: &mut Client,
        directory: &mut Directory,
        seen: &mut Observations,
    ) {
        self.asked.remove(&completion.ticket);
        let Outcome::Ok(report) = &completion.outcome else {
            self.counters.unanswered += 1;
            return;
        };
        // Failure that this prevents: the round trip is longer than the pause, and each useless
        // answer causes the next query at once.
        (self.answered_at, self.not_before) = (now, self.not_before.max(now + PAUSE_MIN));
        // Every key may ask for the members, unless it is revoked.
        if AdminReply::forbidden(report).is_some() {
            core.refuse_key(KeyRefusal::Revoked);
            return;
        }
        let report = match MembersReport::decode(report) {
            Some(report) => Some(report),
            None if AdminReply::waiting(report).is_some() => None,
            None => {
                self.counters.unreadable += 1;
                return;
            }
        };
        if core.waits_for_cluster() {
            // An election takes less than the pause that a long silence has caused.
            self.pause = self.pause.min(PAUSE_WITHOUT_CLUSTER);
            self.not_before = self.not_before.min(now + PAUSE_WITHOUT_CLUSTER);
            self.end_long_waits(now);
        }
        let Some(report) = report else {
            seen.note_waiting(now);
            return;
        };
        if guard!("client-reaches-other-group", report.group != self.group) {
            self.counters.other_group += 1;
            seen.note_other_group(now, report.group);
            return;
        }
        seen.note_report(now, report.leader.is_some());
        if !self.follow_cluster(now, &report, core, directory) {
            self.counters.other_cluster += 1;
            return;
        }
        let before = directory.epoch();
        if !directory.learn(&report.membership) {
            self.counters.nothing_new += 1;
            return;
        }
        verify!(
            directory.epoch() > before,
            "a client adopts only a newer membership"
        );
        verify!(
            !core.config().needs_cluster || report.cluster.0 == core.cluster(),
            "a client adopts only the members of its own cluster"
        );
        self.counters.found += 1;
        // Every new client learns the members once, and a front end has one for each session.
        if before != 0 {
            tracing::info!(epoch = directory.epoch(), nodes = ?directory.nodes(), "the membership has changed");
        }
        core.set_nodes(now, &directory.addresses());
    }

    /// Returns whether `report` comes from the client's cluster. First adopts the report's cluster
    /// if the client knows none, or if its former cluster has ended.
    fn follow_cluster(
        &mut self,
        now: Instant,
        report: &MembersReport,
        core: &mut Client,
        directory: &mut Directory,
    ) -> bool {
        let ours = core.cluster();
        let theirs = report.cluster;
        if !core.config().needs_cluster || theirs.0 == ours {
            self.own_heard = now;
            return true;
        }
        // A cluster without a leader may be a node that was restored alone.
        if !theirs.is_complete() || report.leader.is_none() {
            guard!("client-joins-leaderless-cluster");
            return false;
        }
        if ours != 0 {
            let Some(since) = core.silent_since() else {
                return false;
            };
            let silent_for = now.since(since);
            self.unserved_since
                .take_if(|unserved| *unserved < core.last_heard());
            let unserved_for = now.since(*self.unserved_since.get_or_insert(since));
            let is_gone = self.own_heard <= since;
            let is_replaced = unserved_for >= SILENCES_WITHOUT_LEADER * self.silence;
            if silent_for < 2 * self.silence || !(is_gone || is_replaced) {
                guard!("client-leaves-live-cluster");
                return false;
            }
            tracing::warn!(cluster = %theirs, "another cluster has taken the place of the former one");
            self.counters.clusters_replaced += 1;
            directory.forget_epoch();
        }
        self.own_heard = now;
        core.set_cluster(now, theirs.0);
        true
    }

    /// Ends the pause between membership queries, because there are new addresses to ask.
    pub(super) fn resume(&mut self) {
        (self.not_before, self.pause) = (Instant::ZERO, PAUSE_MIN);
        self.end_long_waits(self.asked_at.unwrap_or(Instant::ZERO));
    }

    /// Makes every membership query in flight time out at most [`TIMEOUT`] after `from`.
    fn end_long_waits(&mut self, from: Instant) {
        let waiting = self
            .asked
            .values_mut()
            .filter(|until| **until != Instant::FAR_FUTURE);
        waiting.for_each(|until| *until = (*until).min(from + TIMEOUT));
    }

    /// Number of membership queries in flight.
    pub(super) fn outstanding(&self) -> usize {
        self.asked.len()
    }

    pub(super) fn group(&self) -> GroupId {
        self.group
    }

    pub(super) fn counters(&self) -> &SearchCounters {
        &self.counters
    }

    fn ask_next(&mut self, now: Instant, core: &mut Client, directory: &Directory) {
        // A node that was not asked keeps its turn. Otherwise each round could skip the same nodes.
        if directory
            .known(self.turn)
            .is_some_and(|node| self.ask(now, core, node))
        {
            self.turn = self.turn.wrapping_add(1);
        }
    }

    /// Asks a node for the members. Returns false if the client core has no room for the query.
    fn ask(&mut self, now: Instant, core: &mut Client, node: Address) -> bool {
        let Ok(ticket) = core.submit_admin(now, node, Query::Members.encode()) else {
            return false;
        };
        // Without the cluster nothing else is in flight, so a late reply is the only way on.
        let timeout = if core.waits_for_cluster() {
            TIMEOUT.max(self.pause)
        } else {
            TIMEOUT
        };
        self.asked.insert(ticket, now + timeout);
        true
    }
}
