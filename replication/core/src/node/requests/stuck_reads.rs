//! Keeps reads that may never return from occupying every member. See
//! docs/internals/protocol/hangs.md#reads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use r2p2::Instant;

use crate::Format;
use crate::applier::{MethodTag, ReadName, RunningReads};
use crate::consensus::Consensus;
use crate::id::MemberId;
use crate::message::{Message, Occupation};
use crate::node::context::Context;

/// The peers must know before the client hedges, which it does after a second.
const STUCK_AFTER: Duration = Duration::from_millis(500);
const INTERVAL: Duration = Duration::from_millis(100);
/// How long a peer's message counts, which allows for a few lost ones.
const VALID_FOR: Duration = Duration::from_millis(500);
/// How long a node announces its restart, so that two never decide on one at the same time.
const RESTART_NOTICE: Duration = Duration::from_millis(300);
/// How long a request to restart counts, unless the driver repeats it.
const REQUEST_VALID_FOR: Duration = Duration::from_secs(1);
/// Outlasts the retransmissions of a client with the default timeout.
const QUARANTINE: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct StuckReads {
    me: MemberId,
    next_look: Instant,
    /// When each read that is in the way of writes was first seen.
    seen_at: BTreeMap<ReadName, Instant>,
    /// What this node last said, or would have said.
    own: Occupation,
    /// Each member's latest message, and when it arrived.
    peers: BTreeMap<MemberId, (Instant, Occupation)>,
    /// When the driver first and last asked for a restart.
    restart_request: Option<(Instant, Instant)>,
    /// A method whose reads have been killing this node, and until when to refuse it.
    quarantine: Option<(MethodTag, Instant)>,
    is_last_free: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ServiceProgress {
    pub(crate) is_healthy: bool,
    /// How long entries have been waiting without any being executed.
    pub(crate) stalled_for: Duration,
    pub(crate) progress_at: Instant,
}

impl Occupation {
    fn needs_answers(&self) -> bool {
        self.wants_restart || !self.methods.is_empty()
    }
}

impl StuckReads {
    pub(crate) fn new(me: MemberId) -> Self {
        Self {
            me,
            next_look: Instant::ZERO,
            seen_at: BTreeMap::new(),
            own: Occupation::default(),
            peers: BTreeMap::new(),
            restart_request: None,
            quarantine: None,
            is_last_free: false,
        }
    }

    /// Records a member's message. [`advance`](Self::advance) must follow.
    pub(crate) fn record(&mut self, now: Instant, from: MemberId, occupation: Occupation) {
        // The other free members refuse the method until they hear from us, so answer at once.
        if occupation.needs_answers() && !self.is_any_peer_stuck() {
            self.next_look = now;
        }
        self.peers.insert(from, (now, occupation));
    }

    /// Looks for stuck reads, tells the peers, and updates the methods that `running` refuses.
    pub(crate) fn advance(
        &mut self,
        running: &RunningReads,
        service: ServiceProgress,
        cx: &mut Context<'_>,
    ) {
        let now = cx.now;
        let had_refusals = self.is_last_free || self.quarantine.is_some();
        self.peers.retain(|_, (at, _)| now.since(*at) < VALID_FOR);
        self.quarantine.take_if(|(_, until)| now >= *until);
        self.restart_request
            .take_if(|(_, last)| now.since(*last) >= REQUEST_VALID_FOR);

        if now >= self.next_look {
            self.next_look = now + INTERVAL;
            let own = self.look(now, running, service);
            // One more message ends the refusals without a delay.
            let was_stuck = std::mem::replace(&mut self.own, own).needs_answers();
            let has_news = was_stuck || self.own.needs_answers() || self.is_any_peer_stuck();
            if has_news && can_send(cx.raft) {
                let message = Message::Occupation(self.own.clone());
                for peer in cx.raft.membership().members.keys() {
                    if *peer != self.me {
                        cx.send(peer.node(), &message);
                    }
                }
            }
        }

        let membership = cx.raft.membership();
        let is_other_free =
            (self.peers.iter()).any(|(peer, (_, it))| it.is_free && membership.is_voter(*peer));
        let stuck_methods = self.peers.values().flat_map(|(_, it)| &it.methods);
        let mut refused: BTreeSet<_> = stuck_methods
            .filter(|_| !is_other_free && membership.is_voter(self.me))
            .map(|method| MethodTag(*method))
            .collect();
        self.is_last_free = !refused.is_empty();

        refused.extend(self.quarantine.map(|(method, _)| method));
        if had_refusals || !refused.is_empty() {
            running.set_refused(refused);
        }
    }

    fn look(
        &mut self,
        now: Instant,
        running: &RunningReads,
        service: ServiceProgress,
    ) -> Occupation {
        let earlier = std::mem::take(&mut self.seen_at);
        let mut methods = Vec::new();
        for (name, method) in running.in_the_way() {
            let mut since = earlier.get(&name).copied().unwrap_or(now);
            // All sessionless reads have the same name.
            if name.is_sessionless() {
                since = since.max(service.progress_at);
            }
            self.seen_at.insert(name, since);
            if now.since(since) >= STUCK_AFTER && !methods.contains(&method.0) {
                methods.push(method.0);
            }
        }
        methods.truncate(Occupation::METHODS_MAX);

        Occupation {
            is_free: methods.is_empty() && service.is_healthy && service.stalled_for < STUCK_AFTER,
            wants_restart: self.restart_request.is_some(),
            methods,
        }
    }

    fn is_any_peer_stuck(&self) -> bool {
        self.peers.values().any(|(_, it)| it.needs_answers())
    }

    /// Returns whether this node may restart now. It waits for up to `patience` until the others
    /// form a quorum without it, and those with lower ids go first.
    pub(crate) fn request_restart(
        &mut self,
        now: Instant,
        patience: Duration,
        raft: &Consensus,
    ) -> bool {
        let (first, last) = self.restart_request.get_or_insert((now, now));
        *last = now;
        let waited = now.since(*first);

        let membership = raft.membership();
        // Waiting can't help if the cluster has no voter to spare.
        if waited >= patience || !can_send(raft) || !membership.is_quorum(|it| it != self.me) {
            return true;
        }
        let is_next = (self.peers.range(..self.me)).all(|(_, (_, it))| !it.wants_restart);
        let has_answered = |member| {
            let message = self.peers.get(&member);
            message.is_some_and(|(at, _)| now.since(*at) < 2 * INTERVAL)
        };
        waited >= RESTART_NOTICE && is_next && membership.is_quorum(has_answered)
    }

    pub(crate) fn quarantine(&mut self, now: Instant, method: &str, running: &RunningReads) {
        let method = MethodTag::of(method);
        self.quarantine = Some((method, now + QUARANTINE));
        running.set_refused([method].into());
    }
}

/// Members of release 0.1 don't know the message.
fn can_send(raft: &Consensus) -> bool {
    raft.term() > 0 && raft.log().settings().service.format() >= Format::SECOND
}
