//! Keeps reads that may never return from occupying every member. See
//! docs/internals/protocol/hangs.md#reads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use r2p2::Instant;

use crate::applier::{MethodTag, ReadName, RunningReads};
use crate::consensus::Consensus;
use crate::id::MemberId;
use crate::message::{Message, Occupation};
use crate::node::context::Context;

/// The peers must know before an application with a short timeout has retried the read.
const STUCK_AFTER: Duration = Duration::from_millis(500);
/// The same for a method in which a peer is stuck already, so that a quick retry finds no free
/// node.
const STUCK_TOO_AFTER: Duration = Duration::from_millis(20);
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
    next_message: Instant,
    /// When each read that is in the way of writes was first seen.
    seen_at: BTreeMap<ReadName, Instant>,
    /// This node's last announcement, even if it wasn't sent.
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
            next_message: Instant::ZERO,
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
            self.next_message = now;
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

        let is_due = now >= self.next_message;
        if is_due || self.is_any_peer_stuck() {
            let own = self.look(now, running, service);
            let earlier = std::mem::replace(&mut self.own, own);
            // One more message after the read ends the refusals without a delay.
            let is_of_interest =
                earlier.needs_answers() || self.own.needs_answers() || self.is_any_peer_stuck();
            if is_due {
                self.next_message = now + INTERVAL;
            }
            if is_of_interest && (is_due || earlier != self.own) && can_send(cx.raft) {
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
            let is_suspect = (self.peers.values()).any(|(_, it)| it.methods.contains(&method.0));
            let patience = if is_suspect {
                STUCK_TOO_AFTER
            } else {
                STUCK_AFTER
            };
            if now.since(since) >= patience && !methods.contains(&method.0) {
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
    raft.term() > 0 && raft.log().settings().has_format_2()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::{Parts, at};

    const SERVING: ServiceProgress = ServiceProgress {
        is_healthy: true,
        stalled_for: Duration::ZERO,
        progress_at: Instant::ZERO,
    };

    #[test]
    fn a_method_is_refused_only_while_a_peer_is_stuck_in_it_and_no_other_is_free() {
        let mut parts = Parts::following(|_| {});
        let raft = parts.replica.raft();
        let [me, stuck, other] = Vec::from_iter(raft.membership().voters())[..] else {
            panic!("the fixture has three voters");
        };
        let (mut reads, running) = (StuckReads::new(me), RunningReads::default());
        let [report, get] = ["report", "get"].map(MethodTag::of);
        let mut refuses = |millis, from, is_free, methods: &[u64]| {
            let occupation = Occupation {
                is_free,
                wants_restart: false,
                methods: methods.to_vec(),
            };
            reads.record(at(millis), from, occupation);
            let cx = &mut Context::new(at(millis), raft, &mut parts.out);
            reads.advance(&running, SERVING, cx);
            assert!(!running.refuses(get));
            running.refuses(report)
        };

        assert!(refuses(0, stuck, false, &[report.0]));
        assert!(!refuses(1, other, true, &[]));
        assert!(
            refuses(600, stuck, false, &[report.0]),
            "the other is silent"
        );
        assert!(refuses(700, other, false, &[]), "the other is stalled");
        assert!(!refuses(1200, other, false, &[]), "the stuck one is gone");
    }
}
