//! Membership discovery: when to query, and which node.
//!
//! A client adopts the first cluster with a leader before it sends any operation, and switches only
//! after that one has stopped serving requests (docs/internals/protocol/clusters.md#cluster-id).

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::client::{Client, ClientConfig, Completion, KeyRefusal, NewestEpoch, Outcome, Ticket};
use r2p2::{Address, Instant};

use super::directory::Directory;
use super::last_error::Observations;
use crate::admin::{AdminReply, MembersReport, Query};
use crate::id::GroupId;

const QUERY_TIMEOUT: Duration = Duration::from_millis(100);
/// Longer than most leader changes.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(250);
const SILENCE_RETRANSMITS_MIN: u32 = 4;
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Applies while operations wait for the cluster id and some node responds.
const BACKOFF_MAX_WITHOUT_CLUSTER: Duration = Duration::from_millis(50);
/// Silence timeouts for which a cluster may answer queries without serving requests, before we
/// assume that it was replaced.
const SILENCES_WITHOUT_LEADER: u32 = 12;
const IN_FLIGHT_MAX: usize = 8;

r2p2::counters! {
    /// Counters for membership discovery.
    pub struct SearchCounters;

    /// Queries sent because a reply carried a newer epoch.
    asked_for_newer,
    /// Queries sent because no node was replying.
    asked_in_silence,
    /// Queries sent to learn the cluster id.
    asked_for_cluster,
    /// Reports ignored because they came from another cluster.
    other_cluster,
    /// Reports ignored because they came from another group.
    other_group,
    /// Times the client switched to a replacement cluster.
    clusters_replaced,
    /// Reports with a newer membership.
    found,
    /// Reports without a newer membership.
    nothing_new,
    /// Queries that timed out.
    unanswered,
    /// Reports that could not be decoded.
    unreadable,
}

#[derive(Debug)]
pub(super) struct Search {
    group: GroupId,
    enabled: bool,
    silence_timeout: Duration,
    in_flight: BTreeMap<Ticket, Instant>,
    last_query_at: Option<Instant>,
    last_reply_at: Instant,
    next_query_at: Instant,
    backoff: Duration,
    node_cursor: usize,
    /// When the adopted cluster last answered a query.
    cluster_heard_at: Instant,
    /// When requests first went unanswered after the last reply. The client's `silent_since` won't
    /// do, because it resets when a request times out.
    unserved_since: Option<Instant>,
    counters: SearchCounters,
}

impl Search {
    pub(super) fn new(group: GroupId, config: &ClientConfig) -> Self {
        Self {
            group,
            enabled: config.sessions,
            silence_timeout: SILENCE_TIMEOUT.max(config.retransmit_min * SILENCE_RETRANSMITS_MIN),
            in_flight: BTreeMap::new(),
            last_query_at: None,
            last_reply_at: Instant::ZERO,
            next_query_at: Instant::ZERO,
            backoff: BACKOFF_MIN,
            node_cursor: 0,
            cluster_heard_at: Instant::ZERO,
            unserved_since: None,
            counters: SearchCounters::default(),
        }
    }

    /// Sends any queries that are due, and returns the deadline for the next call.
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
        let query_deadline = if self.in_flight.is_empty() {
            None
        } else {
            self.cancel_overdue(now, core)
        };

        // Query only if a reply has revealed a newer membership, or the group isn't replying.
        let newer_epoch = core
            .newest_epoch()
            .filter(|newest| newest.epoch > directory.epoch());
        let silence_deadline = core
            .silent_since()
            .map(|since| since + self.silence_timeout);
        let is_silent = silence_deadline.is_some_and(|at| at <= now) || core.waits_for_cluster();
        if newer_epoch.is_none() && !is_silent {
            self.backoff = BACKOFF_MIN;
            return query_deadline.into_iter().chain(silence_deadline).min();
        }

        // Let the current round of queries finish before starting another.
        if query_deadline.is_some() {
            return query_deadline;
        }
        Some(self.query_if_due(now, newer_epoch, is_silent, core, directory))
    }

    #[cold]
    fn cancel_overdue(&mut self, now: Instant, core: &mut Client) -> Option<Instant> {
        for (ticket, deadline) in &mut self.in_flight {
            if *deadline <= now {
                // `handle_completion` removes the entry.
                *deadline = Instant::FAR_FUTURE;
                core.cancel(now, *ticket);
            }
        }
        self.next_deadline()
    }

    /// Sends a round of queries unless backing off.
    ///
    /// Returns when the queries time out or the backoff ends.
    #[cold]
    fn query_if_due(
        &mut self,
        now: Instant,
        newer_epoch: Option<NewestEpoch>,
        is_silent: bool,
        core: &mut Client,
        directory: &Directory,
    ) -> Instant {
        // Reset the backoff if the node with the newer epoch has replied since the last query.
        let responsive =
            newer_epoch.filter(|newest| self.last_query_at.is_none_or(|at| newest.at > at));
        if responsive.is_some()
            && let Some(queried_at) = self.last_query_at
        {
            let last_activity = queried_at.max(self.last_reply_at);
            self.backoff = BACKOFF_MIN;
            self.next_query_at = self.next_query_at.min(last_activity + BACKOFF_MIN);
        }
        if now < self.next_query_at {
            return self.next_deadline().unwrap_or(self.next_query_at);
        }

        if is_silent {
            // The node that reported a newer epoch isn't in the directory, but may be the only one
            // left.
            if let Some(newest) = newer_epoch {
                self.query_node(now, core, newest.node);
            }
            let free_slots = IN_FLIGHT_MAX - self.in_flight.len();
            for _ in 0..directory.known_len().min(free_slots) {
                self.query_next_node(now, core, directory);
            }
        } else if let Some(newest) = responsive {
            self.query_node(now, core, newest.node);
        } else {
            self.query_next_node(now, core, directory);
        }

        let sent = self.in_flight.len() as u64;
        if core.waits_for_cluster() {
            self.counters.asked_for_cluster += sent;
        } else if is_silent {
            self.counters.asked_in_silence += sent;
        } else {
            self.counters.asked_for_newer += sent;
        }

        self.last_query_at = Some(now);
        self.next_query_at = now + self.backoff;
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
        self.next_deadline().unwrap_or(self.next_query_at)
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.in_flight.values().copied().min()
    }

    #[inline]
    pub(super) fn is_own_query(&self, ticket: Ticket) -> bool {
        !self.in_flight.is_empty() && self.in_flight.contains_key(&ticket)
    }

    /// Handles the outcome of a `members` query, and adopts the reported membership if it is newer
    /// and belongs to our cluster.
    #[cold]
    pub(super) fn handle_completion(
        &mut self,
        now: Instant,
        completion: &Completion,
        core: &mut Client,
        directory: &mut Directory,
        seen: &mut Observations,
    ) {
        self.in_flight.remove(&completion.ticket);
        let Outcome::Ok(reply) = &completion.outcome else {
            self.counters.unanswered += 1;
            return;
        };

        // Back off from the reply too, or a round trip longer than the backoff would cause
        // back-to-back queries.
        self.last_reply_at = now;
        self.next_query_at = self.next_query_at.max(now + BACKOFF_MIN);

        // Only a revoked key is forbidden to query the members.
        if AdminReply::decode_forbidden(reply).is_some() {
            core.refuse_key(KeyRefusal::Revoked);
            return;
        }

        let report = match MembersReport::decode(reply) {
            Some(report) => Some(report),
            None if AdminReply::decode_waiting(reply).is_some() => None,
            None => {
                self.counters.unreadable += 1;
                return;
            }
        };

        if core.waits_for_cluster() {
            // A node is up, so retry soon: the backoff may have grown longer than an election.
            self.backoff = self.backoff.min(BACKOFF_MAX_WITHOUT_CLUSTER);
            self.next_query_at = self.next_query_at.min(now + BACKOFF_MAX_WITHOUT_CLUSTER);
            self.cap_deadlines(now);
        }

        let Some(report) = report else {
            seen.record_waiting(now);
            return;
        };
        if guard!("client-reaches-other-group", report.group != self.group) {
            self.counters.other_group += 1;
            seen.record_other_group(now, report.group);
            return;
        }

        seen.record_report(now, report.leader.is_some());
        if !self.check_or_adopt_cluster(now, &report, core, directory) {
            self.counters.other_cluster += 1;
            return;
        }

        let previous_epoch = directory.epoch();
        if !directory.update_if_newer(&report.membership) {
            self.counters.nothing_new += 1;
            return;
        }
        verify!(
            directory.epoch() > previous_epoch,
            "a client adopts only a newer membership"
        );
        verify!(
            !core.config().needs_cluster || report.cluster.0 == core.cluster(),
            "a client adopts only the members of its own cluster"
        );

        self.counters.found += 1;
        // Don't log the initial discovery: a front end creates a client per session.
        if previous_epoch != 0 {
            let nodes: Vec<String> = directory
                .nodes()
                .iter()
                .map(|(node, address)| format!("{node} at {address}"))
                .collect();
            tracing::info!(
                epoch = directory.epoch(),
                nodes = nodes.join(", "),
                "membership changed"
            );
        }
        core.set_nodes(now, &directory.addresses());
    }

    /// Returns whether `report` is from the client's cluster, after adopting its cluster if the
    /// client has none or its own seems replaced.
    fn check_or_adopt_cluster(
        &mut self,
        now: Instant,
        report: &MembersReport,
        core: &mut Client,
        directory: &mut Directory,
    ) -> bool {
        let ours = core.cluster();
        let theirs = report.cluster;
        if !core.config().needs_cluster || theirs.0 == ours {
            self.cluster_heard_at = now;
            return true;
        }

        // A leaderless cluster may just be one node that was restored on its own.
        if !theirs.is_complete() || report.leader.is_none() {
            guard!("client-joins-leaderless-cluster");
            return false;
        }

        // 0 means that no cluster has been adopted yet.
        if ours != 0 {
            let Some(silent_since) = core.silent_since() else {
                return false;
            };
            let silent_for = now.since(silent_since);

            // A reply restarts the time without service.
            self.unserved_since
                .take_if(|since| *since < core.last_heard());
            let unserved_since = *self.unserved_since.get_or_insert(silent_since);

            let is_unreachable = self.cluster_heard_at <= silent_since;
            let is_leaderless =
                now.since(unserved_since) >= SILENCES_WITHOUT_LEADER * self.silence_timeout;
            if silent_for < 2 * self.silence_timeout || !(is_unreachable || is_leaderless) {
                guard!("client-leaves-live-cluster");
                return false;
            }

            tracing::warn!(cluster = %theirs, "the cluster has been replaced by another one");
            self.counters.clusters_replaced += 1;
            directory.reset_epoch();
        }

        self.cluster_heard_at = now;
        core.set_cluster(now, theirs.0);
        true
    }

    pub(super) fn reset_backoff(&mut self) {
        self.next_query_at = Instant::ZERO;
        self.backoff = BACKOFF_MIN;
        self.cap_deadlines(self.last_query_at.unwrap_or(Instant::ZERO));
    }

    /// Cancelled queries keep their `FAR_FUTURE` deadline.
    fn cap_deadlines(&mut self, from: Instant) {
        for deadline in self.in_flight.values_mut() {
            if *deadline != Instant::FAR_FUTURE {
                *deadline = (*deadline).min(from + QUERY_TIMEOUT);
            }
        }
    }

    pub(super) fn outstanding(&self) -> usize {
        self.in_flight.len()
    }

    pub(super) fn group(&self) -> GroupId {
        self.group
    }

    pub(super) fn counters(&self) -> &SearchCounters {
        &self.counters
    }

    fn query_next_node(&mut self, now: Instant, core: &mut Client, directory: &Directory) {
        // Only advance if the query was sent, or every round could skip the same nodes.
        if let Some(node) = directory.known_address(self.node_cursor)
            && self.query_node(now, core, node)
        {
            self.node_cursor = self.node_cursor.wrapping_add(1);
        }
    }

    /// Sends a `members` query to `node`.
    fn query_node(&mut self, now: Instant, core: &mut Client, node: Address) -> bool {
        let Ok(ticket) = core.submit_admin(now, node, Query::Members.encode()) else {
            return false;
        };

        let wanted = if core.waits_for_cluster() {
            // Nothing can proceed without the cluster id, so even a late reply is worth waiting
            // for.
            self.backoff
        } else {
            // With a fixed timeout, a distant client would cancel every query before its reply.
            core.smoothed_rtt().unwrap_or_default() * 2
        };
        let timeout = wanted.clamp(QUERY_TIMEOUT, BACKOFF_MAX);
        self.in_flight.insert(ticket, now + timeout);
        true
    }
}
