//! One outstanding request: its packets, and the state of its retransmission.

use std::time::Duration;

use bytes::Bytes;
use rand::Rng;

use super::bundles::Bundle;
use super::config::ClientConfig;
use super::congestion::Claim;
use super::outcome::{Completion, Kind, Outcome, Ticket};
use super::upload::{Part, Upload};
use crate::message::{MessageHead, write_chosen_packets, write_first_packet, write_later_packets};
use crate::rtt::RttEstimator;
use crate::wire::{self, Digest, DigestKey, Extensions, MessageType, Policy, Timing, digest, write_inquiry};
use crate::{Address, Instant};

/// Kind and state of an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    /// Not sent yet. The operation has neither rid nor seq.
    Held,
    /// Request for a session. It has no completion.
    Open { nonce: u64 },
    /// Update of a session. It has no completion. `number` tells it from the other updates.
    Update { client: u64, number: u32, acknowledged: u64, closes: bool },
    /// In flight within a session.
    Session { client: u64, seq: u64 },
    /// In flight without a session. `handshake`: the first packet waits for an ACK.
    Plain { nonce: Option<u64>, handshake: bool },
    /// Admin request to a single node. The node repeats the nonce in place of an entry index.
    Admin { node: Address, nonce: u64 },
}

impl Role {
    /// Returns whether this is an admin request.
    pub(super) const fn is_admin(self) -> bool {
        matches!(self, Self::Admin { .. })
    }

    /// Returns whether this is an update of a session.
    pub(super) const fn is_update(self) -> bool {
        matches!(self, Self::Update { .. })
    }

    /// Returns whether the request opens, updates or uses a session.
    pub(super) const fn has_session(self) -> bool {
        matches!(self, Self::Open { .. } | Self::Update { .. } | Self::Session { .. })
    }

    /// Returns the nonce of a request that has no session.
    pub(super) const fn nonce(self) -> Option<u64> {
        match self {
            Self::Plain { nonce, .. } => nonce,
            Self::Admin { nonce, .. } => Some(nonce),
            Self::Held | Self::Open { .. } | Self::Update { .. } | Self::Session { .. } => None,
        }
    }

    /// Returns whether a packet with these extensions names this request. A matching rid is not
    /// enough: rids recur, so an attacker can have recorded an answer for each rid.
    #[inline]
    pub(super) fn is_named_in(self, answer: &Extensions) -> bool {
        let Some(session) = answer.session else {
            return match self {
                Self::Plain { nonce: None, .. } => true,
                _ => self.nonce().is_some_and(|nonce| answer.entry_index == Some(nonce)),
            };
        };
        match self {
            Self::Open { nonce } => session.seq == nonce,
            Self::Session { client, seq } => (session.client, session.seq) == (client, seq),
            Self::Update { client, number, .. } => {
                (session.client, session.seq) == (client, 0) && session.first_unacked == u64::from(number)
            }
            Self::Held | Self::Plain { .. } | Self::Admin { .. } => false,
        }
    }
}

/// Destination of a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Path {
    /// Only the node that sent the latest answer.
    Sticky(Address),
    /// Only this node, as a direct read.
    Reader(Address),
    /// The group and possibly a single node, or the node of an admin request.
    Full,
}

/// The part that an operation has in a bundle.
#[derive(Debug)]
enum Bundling {
    Alone,
    /// The operation's copies and its timer are those of the bundle.
    Carrier(Box<Bundle>),
    /// The operation has no timer, and its copies are those of this carrier.
    Rider(Ticket),
}

/// An operation, admin request or session request that waits for an answer.
#[derive(Debug)]
pub(super) struct Operation {
    role: Role,
    kind: Kind,
    body: Bytes,
    submitted: Instant,
    /// Time at which the client gives the operation up.
    deadline: Instant,
    /// Rid of the operation. Undefined while the operation is held.
    rid: u16,
    /// Digest of the body, computed for the first multi-packet copy.
    digest: Option<Digest>,
    upload: Option<Box<Upload>>,
    /// Time at which the first packet of an answer has arrived.
    answer_began: Option<Instant>,
    /// The room in the congestion windows, if the operation needs any.
    claim: Option<Claim>,
    bundling: Bundling,
    copies: Copies,
}

/// When and where the copies of a request were sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Copies {
    first_sent: Instant,
    /// Time at which the caller has taken the first packet, which may be long after `first_sent`.
    left: Instant,
    /// Time at which the latest copy was sent.
    last_sent: Instant,
    attempts: u32,
    timeouts: u32,
    /// Current retransmission timeout, without jitter.
    wait: Duration,
    /// Destination of the latest copy.
    path: Path,
    to_each: bool,
    to_group: bool,
    was_direct: bool,
    is_backing_off: bool,
}

impl Operation {
    /// Creates an operation that has not been sent, and that is given up at `deadline`.
    pub(super) fn new(role: Role, kind: Kind, body: Bytes, now: Instant, deadline: Instant) -> Self {
        Self {
            role,
            kind,
            body,
            submitted: now,
            deadline,
            rid: 0,
            digest: None,
            upload: None,
            answer_began: None,
            claim: None,
            bundling: Bundling::Alone,
            copies: Copies {
                first_sent: now,
                left: now,
                last_sent: now,
                attempts: 0,
                timeouts: 0,
                wait: Duration::ZERO,
                path: Path::Full,
                to_each: false,
                to_group: false,
                was_direct: false,
                is_backing_off: false,
            },
        }
    }

    pub(super) const fn role(&self) -> Role {
        self.role
    }

    pub(super) const fn kind(&self) -> Kind {
        self.kind
    }

    /// Returns the rid. It is undefined while the operation is held.
    pub(super) const fn rid(&self) -> u16 {
        self.rid
    }

    /// Returns the time at which the client gives the operation up.
    pub(super) const fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Returns the time at which the first copy was sent.
    pub(super) const fn first_sent(&self) -> Instant {
        self.copies.first_sent
    }

    /// Returns the time at which the operation was submitted.
    pub(super) const fn submitted(&self) -> Instant {
        self.submitted
    }

    /// Returns the time after which a held operation is too old to be sent into an overload. [Each
    /// operation is sent just before its deadline, and none is answered in time.]
    pub(super) fn half_time(&self) -> Instant {
        self.submitted + self.deadline.since(self.submitted) / 2
    }

    /// Returns the length of the body in bytes.
    pub(super) fn len(&self) -> usize {
        self.body.len()
    }

    /// Returns the body of the operation itself, also if it carries a bundle.
    pub(super) fn body(&self) -> &[u8] {
        &self.body
    }

    /// Returns the number of operations in the copies that this one sends.
    pub(super) const fn operations(&self) -> usize {
        if let Bundling::Carrier(bundle) = &self.bundling { 1 + bundle.riders.len() } else { 1 }
    }

    /// Returns the carrier of the bundle in which this operation is, whose own ticket is `ticket`.
    #[inline]
    pub(super) const fn carrier(&self, ticket: Ticket) -> Option<Ticket> {
        match self.bundling {
            Bundling::Alone => None,
            Bundling::Carrier(_) => Some(ticket),
            Bundling::Rider(carrier) => Some(carrier),
        }
    }

    /// Returns whether the operation is in the bundle of another one.
    pub(super) const fn is_rider(&self) -> bool {
        matches!(self.bundling, Bundling::Rider(_))
    }

    /// Lets this operation send `bundle` in place of its own body.
    pub(super) fn carry(&mut self, bundle: Bundle) {
        self.bundling = Bundling::Carrier(Box::new(bundle));
    }

    /// Leaves the copies of this operation to `carrier`.
    pub(super) fn ride(&mut self, carrier: Ticket) {
        self.bundling = Bundling::Rider(carrier);
    }

    /// Ends the bundle that this operation carries. Returns its riders, and the copies so far.
    pub(super) fn unload(&mut self) -> Option<(Vec<Ticket>, Copies)> {
        let Bundling::Carrier(bundle) = std::mem::replace(&mut self.bundling, Bundling::Alone) else { return None };
        Some((bundle.riders, self.copies))
    }

    /// Lets a rider continue alone, after the `copies` of its bundle.
    pub(super) fn alight(&mut self, copies: Copies) {
        (self.bundling, self.copies) = (Bundling::Alone, copies);
    }

    /// Returns the operation's room in the congestion windows.
    pub(super) const fn claim(&self) -> Option<Claim> {
        self.claim
    }

    pub(super) const fn set_claim(&mut self, claim: Option<Claim>) {
        self.claim = claim;
    }

    /// Returns the time at which the caller has taken the first packet.
    pub(super) const fn left(&self) -> Instant {
        self.copies.left
    }

    pub(super) const fn set_left(&mut self, now: Instant) {
        self.copies.left = now;
    }

    /// Returns the time at which the latest copy was sent.
    pub(super) const fn last_sent(&self) -> Instant {
        self.copies.last_sent
    }

    pub(super) const fn set_last_sent(&mut self, now: Instant) {
        self.copies.last_sent = now;
    }

    /// Records the arrival of a packet of an answer, and returns the arrival of the first one.
    pub(super) fn note_answer(&mut self, arrived: Instant) -> Instant {
        *self.answer_began.get_or_insert(arrived)
    }

    /// Returns the number of copies sent.
    pub(super) const fn attempts(&self) -> u32 {
        self.copies.attempts
    }

    /// Returns the repetitions of a request that was sent with a session and in several packets.
    pub(super) fn upload(&self) -> Option<&Upload> {
        self.upload.as_deref()
    }

    pub(super) fn upload_mut(&mut self) -> Option<&mut Upload> {
        self.upload.as_deref_mut()
    }

    /// Returns the number of timeouts without an answer.
    pub(super) const fn timeouts(&self) -> u32 {
        self.copies.timeouts
    }

    /// Returns the current retransmission timeout, without jitter.
    pub(super) const fn wait(&self) -> Duration {
        self.copies.wait
    }

    /// Returns the destination of the latest copy.
    pub(super) const fn path(&self) -> Path {
        self.copies.path
    }

    /// Returns whether the first copy went to each node, beside the group.
    pub(super) const fn went_to_each(&self) -> bool {
        self.copies.to_each
    }

    /// Returns whether further copies must go to the group, because the operation has timed out or
    /// got a NOT LEADER reply.
    pub(super) const fn needs_group(&self) -> bool {
        self.copies.to_group
    }

    /// Returns whether any copy was sent as a direct read.
    pub(super) const fn was_direct(&self) -> bool {
        self.copies.was_direct
    }

    /// Returns whether a DROP or NOT LEADER reply arrived after the latest copy. The operation's
    /// timer then means a retry, not a missing answer.
    pub(super) const fn is_backing_off(&self) -> bool {
        self.copies.is_backing_off
    }

    /// Returns the round-trip time that an answer at `now` shows. There is none if the answer may
    /// belong to another copy (Karn's algorithm), or if the request is no ordinary one.
    ///
    /// Packets that an ACK has asked for are no other copy. [Each long request loses a packet, so the
    /// timeout only ever doubles.]
    pub(super) fn round_trip(&self, now: Instant) -> Option<Duration> {
        let is_one_copy = self.copies.attempts == 1 || self.upload.is_some() && self.copies.timeouts == 0;
        let is_sample = is_one_copy && !self.copies.is_backing_off && !self.role.is_admin() && !self.role.is_update();
        is_sample.then(|| now.since(self.copies.first_sent))
    }

    /// Prepares the first copy, whose retransmission timeout is `wait`.
    pub(super) const fn start(&mut self, now: Instant, role: Role, rid: u16, wait: Duration) {
        (self.role, self.rid, self.copies.first_sent, self.copies.left, self.copies.wait) = (role, rid, now, now, wait);
    }

    /// Emits the packets of a copy. `cluster` is 0 while the id of the cluster is not known.
    ///
    /// Of a multi-packet request without a session only the first packet is emitted. The others
    /// follow in [`write_remainder`](Self::write_remainder).
    #[inline]
    pub(super) fn write_copy(
        &mut self,
        (now, part, path): (Instant, Part, Path),
        (session, timing): (Option<wire::Session>, Option<Timing>),
        cluster: u64,
        config: &ClientConfig,
        emit: &mut impl FnMut(Bytes),
    ) {
        let admin = self.role.is_admin();
        let cluster = Some(cluster).filter(|cluster| *cluster != 0 && session.is_some());
        let entry_index = self.role.nonce();
        let mut head = MessageHead {
            kind: MessageType::Request,
            policy: if admin || matches!(path, Path::Reader(_)) { Policy::Fixed } else { self.policy(config) },
            rid: self.rid,
            extensions: Extensions { session, timing, entry_index, admin, cluster, ..Extensions::default() },
        };
        if let Bundling::Carrier(bundle) = &self.bundling {
            head.extensions.bundle = Some(self.operations() as u8);
            let written = write_chosen_packets(&head, &bundle.body, config.packet_max, 0..1, emit);
            verify!(written == Ok(1), "a bundle fits one packet: {written:?}");
            return;
        }
        let has_several_packets = head.extensions.header_len() + self.body.len() > config.packet_max;
        let written = match &mut self.role {
            Role::Plain { handshake, .. } if has_several_packets => {
                *handshake = true;
                write_first_packet(&head, &self.body, config.packet_max, emit)
            }
            _ => {
                if has_several_packets {
                    let name = session.map(|session| (session.client, session.seq));
                    head.extensions.no_handshake = true;
                    head.extensions.digest =
                        Some(*self.digest.get_or_insert_with(|| digest(&DigestKey::default(), name, &self.body)));
                }
                let packet_max = config.packet_max;
                match &mut self.upload {
                    Some(upload) => {
                        let (chosen, inquires) = upload.take(now, part);
                        let written = write_chosen_packets(&head, &self.body, packet_max, chosen.iter().copied(), emit);
                        if inquires {
                            emit(write_inquiry(&head, now, upload.packets()));
                        }
                        written.map(drop)
                    }
                    None => write_chosen_packets(&head, &self.body, packet_max, 0..u16::MAX, emit).map(|packets| {
                        if packets > 1 && matches!(self.role, Role::Session { .. }) {
                            self.upload = Some(Box::new(Upload::new(now, packets)));
                        }
                    }),
                }
            }
        };
        verify!(written.is_ok(), "a body within request_max fits into the packets: {written:?}");
    }

    /// Emits all packets but the first, after a server has acknowledged the first. Returns `false`
    /// if the operation waits for no ACK.
    pub(super) fn write_remainder(&mut self, config: &ClientConfig, emit: &mut impl FnMut(Bytes)) -> bool {
        let Role::Plain { nonce, handshake: true } = self.role else { return false };
        self.role = Role::Plain { nonce, handshake: false };
        let extensions = Extensions { entry_index: nonce, ..Extensions::default() };
        let head = MessageHead { kind: MessageType::Request, policy: self.policy(config), rid: self.rid, extensions };
        let written = write_later_packets(&head, &self.body, config.packet_max, emit);
        verify!(written.is_ok(), "the first packet was written with the same limits: {written:?}");
        true
    }

    fn policy(&self, config: &ClientConfig) -> Policy {
        config.policy.unwrap_or(self.kind.policy())
    }

    /// Records that a copy was sent on `path`, and whether it also went to each node.
    pub(super) const fn sent(&mut self, path: Path, to_each: bool) {
        self.copies.path = path;
        self.copies.to_each |= to_each;
        self.copies.was_direct |= matches!(path, Path::Reader(_));
        self.copies.is_backing_off = false;
        self.copies.attempts = self.copies.attempts.saturating_add(1);
    }

    /// Records that the latest copy got no answer, and doubles the retransmission timeout.
    pub(super) fn timed_out(&mut self, rtt: &mut RttEstimator) {
        if !self.role.is_admin() && !self.role.is_update() {
            rtt.timed_out(self.copies.wait);
        }
        self.copies.wait = rtt.doubled(self.copies.wait);
        self.copies.timeouts = self.copies.timeouts.saturating_add(1);
        self.copies.to_group = true;
    }

    /// Records a DROP, and doubles the time until the next copy.
    pub(super) fn dropped(&mut self, rtt: &RttEstimator) {
        self.copies.is_backing_off = true;
        self.copies.wait = rtt.doubled(self.copies.wait);
    }

    /// Records a NOT LEADER reply. Returns the node that was wrongly taken for the leader, or `None`
    /// if the reply changes nothing, because the group has the operation or a retry is scheduled.
    pub(super) const fn missed_leader(&mut self) -> Option<Address> {
        self.answer_began = None;
        let (Path::Sticky(node), false) = (self.copies.path, self.copies.is_backing_off) else { return None };
        (self.copies.is_backing_off, self.copies.to_group) = (true, true);
        Some(node)
    }

    /// Reduces the retransmission timeout to at most `wait`.
    pub(super) fn limit_wait(&mut self, wait: Duration) {
        self.copies.wait = self.copies.wait.min(wait);
    }

    /// Returns the time for the operation's timer: after `wait` and a jitter of up to a quarter of
    /// it, but not after the deadline. A request without a session is never retransmitted, so its timer
    /// fires at the deadline.
    pub(super) fn wake_time(&self, now: Instant, wait: Duration, rng: &mut impl Rng) -> Instant {
        let jitter = wait / 4 * rng.random_range(0..1024) / 1024;
        if matches!(self.role, Role::Plain { .. }) { self.deadline } else { self.deadline.min(now + wait + jitter) }
    }

    /// Says what the client does when the operation's timer fires at `at`.
    pub(super) fn timer_reason(&self, at: Instant) -> &'static str {
        match self.role {
            Role::Held => "give up held operation",
            _ if at == self.deadline => "give up operation",
            _ if self.copies.is_backing_off => "retry after refusal",
            Role::Open { .. } | Role::Update { .. } => "retransmit session request",
            Role::Session { .. } | Role::Plain { .. } | Role::Admin { .. } => "retransmit request",
        }
    }

    /// Returns the completion of the operation. `from` is the node that has answered, if any.
    pub(super) fn completion(
        &self,
        ticket: Ticket,
        outcome: Outcome,
        entry_index: Option<u64>,
        from: Option<Address>,
    ) -> Completion {
        Completion { ticket, outcome, entry_index, from, attempts: self.copies.attempts, submitted: self.submitted }
    }

    /// Checks that exactly the held operations, the gathered ones and riders have sent no copy.
    pub(super) fn check(&self, is_gathered: bool) -> Result<(), String> {
        invariant!(
            (self.role == Role::Held || is_gathered || self.is_rider()) == (self.copies.attempts == 0),
            "{:?} was sent {} times",
            self.role,
            self.copies.attempts
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

    const NODE: Address = Address::v4(Ipv4Addr::LOCALHOST, 1);
    const WAIT: Duration = Duration::from_millis(20);
    const PLAIN: Role = Role::Plain { nonce: None, handshake: false };
    const IN_SESSION: Role = Role::Session { client: 1, seq: 1 };

    fn started(role: Role, len: usize) -> Operation {
        let mut operation =
            Operation::new(Role::Held, Kind::Write, vec![0; len].into(), Instant::ZERO, Instant::ZERO + 10 * WAIT);
        operation.start(Instant::ZERO, role, 7, WAIT);
        operation
    }

    #[test]
    fn only_the_answer_to_a_single_copy_gives_a_round_trip() {
        let (mut operation, now) = (started(IN_SESSION, 1), Instant::ZERO + WAIT);
        assert!(operation.check(false).is_err(), "in flight without a copy");
        operation.sent(Path::Full, false);
        assert_eq!((operation.round_trip(now), operation.check(false)), (Some(WAIT), Ok(())));
        operation.dropped(&RttEstimator::new(WAIT, WAIT, 10 * WAIT));
        assert_eq!((operation.round_trip(now), operation.wait()), (None, 2 * WAIT));
        operation.sent(Path::Full, false);
        assert_eq!(operation.round_trip(now), None);
    }

    #[test]
    fn packets_that_an_ack_has_asked_for_leave_the_round_trip_measurable() {
        let (mut operation, now) = (started(IN_SESSION, 4000), Instant::ZERO + WAIT);
        operation.upload = Some(Box::new(Upload::new(Instant::ZERO, 3)));
        (0..2).for_each(|_| operation.sent(Path::Full, false));
        assert_eq!(operation.round_trip(now), Some(WAIT));
        operation.timed_out(&mut RttEstimator::new(WAIT, WAIT, 10 * WAIT));
        assert_eq!(operation.round_trip(now), None);
    }

    #[test]
    fn not_leader_counts_once_and_only_for_a_copy_to_a_single_node() {
        let mut operation = started(IN_SESSION, 1);
        operation.sent(Path::Sticky(NODE), false);
        assert_eq!([operation.missed_leader(), operation.missed_leader()], [Some(NODE), None]);
        assert!(operation.needs_group());
        operation.sent(Path::Full, false);
        assert_eq!(operation.missed_leader(), None);
    }

    #[test]
    fn a_long_request_without_a_session_waits_for_one_ack() {
        let (mut operation, config, mut packets) = (started(PLAIN, 4000), ClientConfig::default(), Vec::new());
        operation.write_copy((Instant::ZERO, Part::Whole, Path::Full), (None, None), 0, &config, &mut |packet| {
            packets.push(packet)
        });
        assert_eq!(packets.len(), 1);
        assert!(operation.write_remainder(&config, &mut |packet| packets.push(packet)));
        assert!(packets.iter().map(Bytes::len).sum::<usize>() > 4000);
        assert!(!operation.write_remainder(&config, &mut |_| panic!("the packets were sent twice")));
    }

    #[test]
    fn the_timer_fires_by_the_deadline() {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut wake = |role, wait| started(role, 1).wake_time(Instant::ZERO, wait, &mut rng).since(Instant::ZERO);
        assert!((WAIT..WAIT * 5 / 4).contains(&wake(IN_SESSION, WAIT)));
        assert_eq!(wake(IN_SESSION, 20 * WAIT), 10 * WAIT);
        assert_eq!(wake(PLAIN, WAIT), 10 * WAIT, "a request without a session is not retransmitted");
    }
}
