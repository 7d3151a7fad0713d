//! One request in flight: its operations, its packets, and the state of its retransmission.

mod destinations;
mod upload;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rand::Rng;

use super::config::ClientConfig;
use super::congestion::{Claim, Length};
use super::outcome::{Class, Ticket};
use crate::message::{MessageHead, write_chosen_packets, write_first_packet, write_later_packets};
use crate::rtt::RttEstimator;
use crate::wire::{
    self, BundleWriter, Digest, DigestKey, Extensions, MessageType, Policy, Timing, digest,
    write_inquiry,
};
use crate::{Address, Instant};

pub(crate) use destinations::{Destinations, Path};
pub(crate) use upload::{Next, Part, Report, Upload};

/// One read or write that the application has submitted, or the content of a request that manages
/// the session, such as a keep-alive.
#[derive(Debug)]
pub(crate) struct Operation {
    pub(crate) ticket: Ticket,
    /// Sequence number of the operation in its session; 0 without a session.
    pub(crate) seq: u64,
    pub(crate) submitted: Instant,
    /// Time at which the client gives the operation up.
    pub(crate) deadline: Instant,
    pub(crate) body: Bytes,
}

impl Operation {
    /// Creates an operation that has no sequence number in a session yet.
    pub(crate) const fn new(
        ticket: Ticket,
        body: Bytes,
        submitted: Instant,
        deadline: Instant,
    ) -> Self {
        Self {
            ticket,
            seq: 0,
            submitted,
            deadline,
            body,
        }
    }

    /// Returns the time halfway between the operation's submission and its deadline. During an
    /// overload, the client does not send an operation that is still queued after this time.
    /// Without this rule, each operation would be sent just before its deadline, and none would be
    /// answered in time.
    pub(crate) const fn half_time(&self) -> Instant {
        Instant::from_nanos(self.submitted.as_nanos().midpoint(self.deadline.as_nanos()))
    }
}

/// The purpose of a request, with the values that identify it in replies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    /// A request to open a session. The application gets no completion for it.
    Open { nonce: u64 },
    /// A session update: a keep-alive, an acknowledgement of messages, or the end of the session.
    /// The application gets no completion for it. `number` distinguishes it from other updates.
    Update {
        client: u64,
        number: u32,
        acknowledged: u64,
        closes: bool,
    },
    /// The request carries operations of the session with the id `client`. `seq` is the sequence
    /// number of its first operation that is still pending.
    Session { client: u64, seq: u64 },
    /// An operation without a session. `handshake` is true while only the first of its packets has
    /// been sent, and the others wait for an ACK.
    Plain { nonce: Option<u64>, handshake: bool },
    /// Admin request to a single node. The node echoes `nonce` in the reply, in the header field
    /// that otherwise holds a log index.
    Admin { node: Address, nonce: u64 },
}

impl Role {
    /// Returns the `Role` (purpose and identifiers) for sending `operation` in a request of its
    /// own. `self` is the role of the request that currently carries it. For `Session`, the
    /// sequence number becomes that of `operation`. Other variants are returned unchanged.
    pub(crate) const fn of(self, operation: &Operation) -> Self {
        if let Self::Session { client, .. } = self {
            Self::Session {
                client,
                seq: operation.seq,
            }
        } else {
            self
        }
    }

    /// Returns whether the request has operations for the service.
    pub(crate) const fn is_operation(self) -> bool {
        matches!(self, Self::Session { .. } | Self::Plain { .. })
    }

    /// Returns whether the request comes from the application, which is then told the outcome. It
    /// is false for the client's internal requests.
    pub(crate) const fn has_completion(self) -> bool {
        self.is_operation() || self.is_admin()
    }

    /// Returns whether this is an admin request.
    pub(crate) const fn is_admin(self) -> bool {
        matches!(self, Self::Admin { .. })
    }

    /// Returns whether the request is a session update: a keep-alive, an acknowledgement of
    /// messages, or the end of the session.
    pub(crate) const fn is_update(self) -> bool {
        matches!(self, Self::Update { .. })
    }

    /// Returns whether the request opens, updates or uses a session.
    pub(crate) const fn has_session(self) -> bool {
        matches!(
            self,
            Self::Open { .. } | Self::Update { .. } | Self::Session { .. }
        )
    }

    /// Returns the nonce of a request that has no session.
    pub(crate) const fn nonce(self) -> Option<u64> {
        match self {
            Self::Plain { nonce, .. } => nonce,
            Self::Admin { nonce, .. } => Some(nonce),
            Self::Open { .. } | Self::Update { .. } | Self::Session { .. } => None,
        }
    }
}

/// The parameters that can differ between the transmissions of one request.
#[derive(Clone, Copy)]
pub(crate) struct Transmission {
    pub(crate) part: Part,
    pub(crate) path: Path,
    pub(crate) session: Option<wire::Session>,
    pub(crate) timing: Option<Timing>,
    /// Id of the cluster, or 0 while it is not known.
    pub(crate) cluster: u64,
}

/// Memory that the transmissions of all requests reuse.
#[derive(Debug, Default)]
pub(crate) struct Buffers {
    /// The body of the bundle that is being written.
    items: BundleWriter,
    /// The unused rest of the allocation that the latest packets share.
    chunk: BytesMut,
}

/// A request that waits for its replies. It has one operation, or several if it is a bundle.
///
/// Each transmission is encoded from the operations that have not ended. So no transmission has an
/// operation that was given up, and transmissions have the same bytes until an operation ends.
#[derive(Debug)]
pub(crate) struct Request {
    role: Role,
    class: Class,
    rid: u16,
    /// The operations that have not ended, by rising ticket and seq.
    operations: VecDeque<Operation>,
    /// Whether any operation of the request was answered.
    was_answered: bool,
    /// Digest of the body, computed when the request is first sent in several packets.
    digest: Option<Digest>,
    upload: Option<Box<Upload>>,
    /// Time at which the first packet of a reply has arrived.
    answer_began: Option<Instant>,
    /// The share of the congestion windows that all operations of the request occupy. `None` if
    /// they do not count against the windows.
    claim: Option<Claim>,
    copies: Copies,
}

/// When and where a request was transmitted, and the state of its retransmission timer.
#[derive(Clone, Copy, Debug)]
struct Copies {
    first_sent: Instant,
    /// Time at which the I/O code took the request's first packet from the client to send it. This
    /// may be long after `first_sent`.
    left: Instant,
    /// Time of the latest transmission of the request.
    last_sent: Instant,
    /// Time at which the next retransmission is due.
    retry_at: Instant,
    attempts: u32,
    timeouts: u32,
    /// Current retransmission timeout, without jitter.
    wait: Duration,
    /// Destination of the latest transmission.
    path: Path,
    to_each: bool,
    to_group: bool,
    was_direct: bool,
    is_backing_off: bool,
    is_released: bool,
}

impl Request {
    /// Creates a request whose first retransmission timeout is `wait`. `operations` must be empty;
    /// only its allocation is reused.
    pub(crate) const fn new(
        now: Instant,
        role: Role,
        class: Class,
        rid: u16,
        wait: Duration,
        operations: VecDeque<Operation>,
    ) -> Self {
        Self {
            role,
            class,
            rid,
            operations,
            was_answered: false,
            digest: None,
            upload: None,
            answer_began: None,
            claim: None,
            copies: Copies {
                first_sent: now,
                left: now,
                last_sent: now,
                retry_at: Instant::FAR_FUTURE,
                attempts: 0,
                timeouts: 0,
                wait,
                path: Path::Full,
                to_each: false,
                to_group: false,
                was_direct: false,
                is_backing_off: false,
                is_released: false,
            },
        }
    }

    pub(crate) const fn role(&self) -> Role {
        self.role
    }

    pub(crate) const fn class(&self) -> Class {
        self.class
    }

    pub(crate) const fn rid(&self) -> u16 {
        self.rid
    }

    /// Returns the operations that have not ended.
    pub(crate) const fn operations(&self) -> &VecDeque<Operation> {
        &self.operations
    }

    pub(crate) fn into_operations(self) -> VecDeque<Operation> {
        self.operations
    }

    /// Returns whether a later operation can be added to this request, given the session and
    /// sequence number in its `role`. The session must be the same. The sequence number may exceed
    /// that of the request's first operation by at most `u16::MAX`.
    #[inline]
    pub(crate) fn can_name(&self, role: Role) -> bool {
        matches!((self.role, role), (Role::Session { client: own, seq: first }, Role::Session { client, seq })
            if client == own && seq - first <= u16::MAX.into())
    }

    /// Adds an operation to the request. `claim` is the room that the operation occupies in the
    /// congestion windows, and is added to the request's total.
    #[inline]
    pub(crate) fn append(&mut self, operation: Operation, claim: Option<Claim>) {
        self.operations.push_back(operation);
        match (&mut self.claim, claim) {
            (Some(whole), Some(claim)) => whole.add(claim),
            _ => self.claim = claim,
        }
    }

    /// Removes the operation at position `at`. The caller must then call `settle` to update the
    /// request's accounting.
    #[inline]
    pub(crate) fn take(&mut self, at: usize) -> Option<Operation> {
        if at == 0 {
            self.operations.pop_front()
        } else {
            self.operations.remove(at)
        }
    }

    /// Updates this request, which may carry several operations, after `taken` of them were
    /// removed. Returns the space that the removed operations occupied in the congestion windows.
    #[inline]
    pub(crate) fn settle(&mut self, taken: usize) -> Option<Claim> {
        self.role = self
            .operations
            .front()
            .map_or(self.role, |first| self.role.of(first));
        self.claim
            .as_mut()
            .map(|whole| whole.take_share(taken, taken + self.operations.len()))
    }

    /// Moves the operation at position `at` into a request of its own, which inherits this
    /// request's retransmission state. `operations` must be empty; only its allocation is reused.
    pub(crate) fn detach(&mut self, at: usize, operations: VecDeque<Operation>) -> Self {
        let role = self.role.of(&self.operations[at]);
        let mut own = Self::new(
            Instant::ZERO,
            role,
            self.class,
            self.rid,
            Duration::ZERO,
            operations,
        );
        own.copies = self.copies;
        own.operations.extend(self.take(at));
        own.claim = self.settle(1);
        own
    }

    /// Returns the position of the operation `seq` of the session `client`.
    #[inline]
    pub(crate) fn position_of(&self, client: u64, seq: u64) -> Option<usize> {
        let is_own = matches!(self.role, Role::Session { client: own, .. } if own == client);
        let is_first = self.operations.front().filter(|_| is_own)?.seq == seq;
        if is_first {
            Some(0)
        } else {
            self.operations
                .iter()
                .position(|operation| operation.seq == seq)
        }
    }

    /// Returns the position of the operation that the header extensions `packet` identify. A
    /// matching request id is not enough: ids recur, so an attacker may have recorded a reply for
    /// each id.
    #[inline]
    pub(crate) fn position_named(&self, packet: &Extensions) -> Option<usize> {
        let is_named = match (self.role, packet.session) {
            (Role::Plain { nonce: None, .. }, None) => true,
            (role, None) => role
                .nonce()
                .is_some_and(|nonce| packet.entry_index == Some(nonce)),
            (Role::Open { nonce }, Some(session)) => session.seq == nonce,
            (Role::Update { client, number, .. }, Some(session)) => {
                session
                    == wire::Session {
                        client,
                        seq: 0,
                        first_unacked: number.into(),
                    }
            }
            (_, Some(session)) => return self.position_of(session.client, session.seq),
        };
        is_named.then_some(0)
    }

    /// Returns the earliest deadline of the operations.
    pub(crate) fn deadline(&self) -> Instant {
        if self.operations.len() == 1 {
            return self.operations[0].deadline;
        }
        self.operations
            .iter()
            .fold(Instant::FAR_FUTURE, |earliest, operation| {
                earliest.min(operation.deadline)
            })
    }

    /// Returns the time of the request's first transmission.
    pub(crate) const fn first_sent(&self) -> Instant {
        self.copies.first_sent
    }

    /// Returns the room that this request takes up in the client's congestion windows, divided by
    /// its number of operations.
    pub(crate) fn claim(&self) -> Option<Claim> {
        self.claim
            .map(|mut whole| whole.take_share(1, self.operations.len()))
    }

    /// Returns how much room this request, with all its operations, takes in the client's
    /// congestion windows.
    pub(crate) const fn whole_claim(&self) -> Option<Claim> {
        self.claim
    }

    /// Returns whether congestion control counts the request as short, which means that it fits
    /// into one packet. `false` if the request does not count against the client's congestion
    /// windows.
    pub(crate) fn is_short(&self) -> bool {
        self.claim
            .is_some_and(|claim| claim.length() == Length::Short)
    }

    /// Returns whether a part of a long reply has arrived.
    pub(crate) const fn is_downloading(&self) -> bool {
        self.answer_began.is_some()
    }

    /// Returns whether any operation of the request was answered.
    pub(crate) const fn was_answered(&self) -> bool {
        self.was_answered
    }

    pub(crate) const fn set_answered(&mut self) {
        self.was_answered = true;
    }

    /// Returns the time at which the request left the client, that is, when the caller took its
    /// first packet for sending.
    pub(crate) const fn left(&self) -> Instant {
        self.copies.left
    }

    pub(crate) const fn set_left(&mut self, now: Instant) {
        self.copies.left = now;
    }

    /// Returns the time of the request's latest transmission.
    pub(crate) const fn last_sent(&self) -> Instant {
        self.copies.last_sent
    }

    /// Records that a packet of a reply has `arrived`, and returns the arrival time of the reply's
    /// first packet.
    pub(crate) fn note_reply(&mut self, arrived: Instant) -> Instant {
        *self.answer_began.get_or_insert(arrived)
    }

    /// Returns the number of times that the request was transmitted.
    pub(crate) const fn attempts(&self) -> u32 {
        self.copies.attempts
    }

    /// Returns the state for retransmitting single packets of the request. `None` unless it was
    /// sent with a session and in several packets.
    pub(crate) fn upload(&self) -> Option<&Upload> {
        self.upload.as_deref()
    }

    pub(crate) fn upload_mut(&mut self) -> Option<&mut Upload> {
        self.upload.as_deref_mut()
    }

    /// Returns the number of timeouts without a reply.
    pub(crate) const fn timeouts(&self) -> u32 {
        self.copies.timeouts
    }

    /// Returns the current retransmission timeout, without jitter.
    pub(crate) const fn wait(&self) -> Duration {
        self.copies.wait
    }

    /// Returns the destination of the request's latest transmission.
    pub(crate) const fn path(&self) -> Path {
        self.copies.path
    }

    /// Returns whether the first transmission went to each node by unicast, in addition to the
    /// group's address.
    pub(crate) const fn went_to_each(&self) -> bool {
        self.copies.to_each
    }

    /// Returns whether further transmissions must go to the whole group, because the request has
    /// timed out or got a NOT LEADER reply.
    pub(crate) const fn needs_group(&self) -> bool {
        self.copies.to_group
    }

    /// Returns whether the request was ever sent as a direct read, which one node answers without a
    /// log entry.
    pub(crate) const fn was_direct(&self) -> bool {
        self.copies.was_direct
    }

    /// Returns whether a DROP or NOT LEADER reply arrived after the latest transmission. The
    /// request's timer then means a retry, not a missing reply.
    pub(crate) const fn is_backing_off(&self) -> bool {
        self.copies.is_backing_off
    }

    /// Returns whether the request's timer is set only to send a retransmission that the client
    /// postponed at the last timeout. When such a timer fires, it does not count as another
    /// timeout.
    pub(crate) const fn is_released(&self) -> bool {
        self.copies.is_released
    }

    /// Makes this request's deferred retransmission due at `now`. If `is_timeout` is true, the
    /// retransmission counts as another timeout of the request. Does nothing if the request is
    /// backing off after a DROP or NOT LEADER reply.
    pub(crate) const fn release(&mut self, now: Instant, is_timeout: bool) {
        if !self.copies.is_backing_off {
            (self.copies.is_released, self.copies.retry_at) = (!is_timeout, now);
        }
    }

    /// Returns the round-trip sample for a reply that arrives at `now`. Returns `None` if it is
    /// unclear which transmission the reply answers (Karn's algorithm). Admin requests and session
    /// updates, such as keep-alives, also give `None`.
    ///
    /// Resending packets that a server's ACK has listed as missing does not invalidate the sample.
    /// Otherwise, if every long request lost a packet, there would be no samples and the timeout
    /// would keep doubling.
    pub(crate) fn round_trip(&self, now: Instant) -> Option<Duration> {
        let is_one_copy =
            self.copies.attempts == 1 || self.upload.is_some() && self.copies.timeouts == 0;
        let is_sample = is_one_copy
            && !self.copies.is_backing_off
            && !self.role.is_admin()
            && !self.role.is_update();
        is_sample.then(|| now.since(self.copies.first_sent))
    }

    /// Emits the packets for one transmission of the request.
    ///
    /// If the request has several packets and no session, only its first packet is emitted.
    /// [`write_remainder`](Self::write_remainder) emits the others later.
    #[inline]
    pub(crate) fn write_copy(
        &mut self,
        now: Instant,
        Transmission {
            part,
            path,
            session,
            timing,
            cluster,
        }: Transmission,
        config: &ClientConfig,
        Buffers { items, chunk }: &mut Buffers,
        emit: &mut impl FnMut(Bytes),
    ) {
        let admin = self.role.is_admin();
        let cluster = Some(cluster).filter(|cluster| *cluster != 0 && session.is_some());
        let entry_index = self.role.nonce();
        let policy = match path {
            Path::Reader(_) => Policy::Fixed,
            Path::AnyReader => Policy::LoadBalanced,
            Path::Sticky(_) | Path::Full if admin => Policy::Fixed,
            Path::Sticky(_) | Path::Full => self.policy(config),
        };
        let mut head = MessageHead {
            kind: MessageType::Request,
            policy,
            rid: self.rid,
            extensions: Extensions {
                session,
                timing,
                entry_index,
                admin,
                cluster,
                ..Extensions::default()
            },
        };
        let body = if self.operations.len() == 1 {
            &self.operations[0].body[..]
        } else {
            items.clear();
            let has_all = self
                .operations
                .iter()
                .all(|of| items.push((self.rid, of.seq), None, &of.body, usize::MAX));
            head.extensions.bundle = Some(items.count());
            let len = head.extensions.header_len() + items.as_bytes().len();
            verify!(
                has_all && len <= config.packet_max,
                "a bundle fits one packet, and has {len} bytes"
            );
            items.as_bytes()
        };

        match head.single_packet_in(chunk, body, config.packet_max) {
            Some(packet) => emit(packet),
            // A bundle always fits, so this is a single operation.
            None => self.write_large(now, part, head, config.packet_max, emit),
        }
    }

    /// Emits the packets for one transmission of an operation that does not fit into one packet.
    #[inline(never)]
    fn write_large(
        &mut self,
        now: Instant,
        part: Part,
        mut head: MessageHead,
        packet_max: usize,
        emit: &mut dyn FnMut(Bytes),
    ) {
        let body = &self.operations[0].body;
        let written = if let Role::Plain { handshake, .. } = &mut self.role {
            *handshake = true;
            write_first_packet(&head, body, packet_max, emit)
        } else {
            let name = head
                .extensions
                .session
                .map(|session| (session.client, session.seq));
            let digest = self
                .digest
                .get_or_insert_with(|| digest(&DigestKey::default(), name, body));
            head.extensions.digest = Some(*digest);
            head.extensions.no_handshake = true;

            match &mut self.upload {
                Some(upload) => {
                    let (chosen, inquires) = upload.take(now, part);
                    let written =
                        write_chosen_packets(&head, body, packet_max, chosen.iter().copied(), emit);
                    if inquires {
                        emit(write_inquiry(&head, now, upload.packets()));
                    }
                    written.map(drop)
                }
                None => write_chosen_packets(&head, body, packet_max, 0..u16::MAX, emit).map(
                    |packets| {
                        if packets > 1 && matches!(self.role, Role::Session { .. }) {
                            self.upload = Some(Box::new(Upload::new(now, packets)));
                        }
                    },
                ),
            }
        };
        verify!(
            written.is_ok(),
            "a body within request_max fits into the packets: {written:?}"
        );
    }

    /// Emits all packets but the first, after a server has acknowledged the first. Returns `false`
    /// if the request waits for no ACK.
    pub(crate) fn write_remainder(
        &mut self,
        config: &ClientConfig,
        emit: &mut impl FnMut(Bytes),
    ) -> bool {
        let Role::Plain {
            nonce,
            handshake: true,
        } = self.role
        else {
            return false;
        };
        self.role = Role::Plain {
            nonce,
            handshake: false,
        };
        let extensions = Extensions {
            entry_index: nonce,
            ..Extensions::default()
        };
        let head = MessageHead {
            kind: MessageType::Request,
            policy: self.policy(config),
            rid: self.rid,
            extensions,
        };
        let written = write_later_packets(&head, &self.operations[0].body, config.packet_max, emit);
        verify!(
            written.is_ok(),
            "the first packet was written with the same limits: {written:?}"
        );
        true
    }

    fn policy(&self, config: &ClientConfig) -> Policy {
        config.policy.unwrap_or(self.class.policy())
    }

    /// Records that the request was transmitted on `path`. `to_each` is whether it also went to
    /// each node by unicast.
    pub(crate) const fn sent(&mut self, now: Instant, path: Path, to_each: bool) {
        (self.copies.last_sent, self.copies.path) = (now, path);
        self.copies.to_each |= to_each;
        self.copies.was_direct |= matches!(path, Path::Reader(_) | Path::AnyReader);
        (self.copies.is_backing_off, self.copies.is_released) = (false, false);
        self.copies.attempts = self.copies.attempts.saturating_add(1);
    }

    /// Records that the latest transmission got no reply, and doubles the retransmission timeout.
    pub(crate) fn timed_out(&mut self, rtt: &mut RttEstimator) {
        if !self.role.is_admin() && !self.role.is_update() {
            rtt.timed_out(self.copies.wait);
        }
        self.copies.wait = rtt.doubled(self.copies.wait);
        self.copies.timeouts = self.copies.timeouts.saturating_add(1);
        self.copies.to_group = true;
    }

    /// Records that a server has refused the request with a DROP, and doubles the time until the
    /// next retransmission.
    pub(crate) fn dropped(&mut self, rtt: &RttEstimator) {
        self.copies.is_backing_off = true;
        self.copies.wait = rtt.doubled(self.copies.wait);
    }

    /// Records a NOT LEADER reply to this request, and returns the node that the client wrongly
    /// took for the leader. Returns `None` if the reply needs no action: the request already went
    /// to all nodes, or a retry is already scheduled.
    pub(crate) const fn missed_leader(&mut self) -> Option<Address> {
        self.answer_began = None;
        let (Path::Sticky(node), false) = (self.copies.path, self.copies.is_backing_off) else {
            return None;
        };
        (self.copies.is_backing_off, self.copies.to_group) = (true, true);
        Some(node)
    }

    /// Reduces the retransmission timeout to at most `wait`.
    pub(crate) fn limit_wait(&mut self, wait: Duration) {
        self.copies.wait = self.copies.wait.min(wait);
    }

    /// Makes the next retransmission due after `wait`, plus a jitter of up to a quarter of `wait`.
    /// An operation without a session is never retransmitted.
    pub(crate) fn retry_after(&mut self, now: Instant, wait: Duration, rng: &mut impl Rng) {
        // Divisions of a `Duration` would cost several times as much.
        let wait = wait.as_nanos();
        let jitter = wait / 4 * u128::from(rng.random_range(0..1024_u32)) / 1024;
        if !matches!(self.role, Role::Plain { .. }) {
            let at = u128::from(now.as_nanos()) + wait + jitter;
            self.copies.retry_at =
                u64::try_from(at).map_or(Instant::FAR_FUTURE, Instant::from_nanos);
        }
    }

    /// Returns when the request's timer must fire: at the next retransmission, or at an operation's
    /// deadline if that is earlier.
    pub(crate) fn wake_time(&self) -> Instant {
        self.copies.retry_at.min(self.deadline())
    }

    /// Says what the client does when the request's timer fires at `at`.
    pub(crate) fn timer_reason(&self, at: Instant) -> &'static str {
        match self.role {
            _ if at < self.copies.retry_at => "give up operation",
            _ if self.copies.is_backing_off => "retry after refusal",
            Role::Open { .. } | Role::Update { .. } => "retransmit session request",
            Role::Session { .. } | Role::Plain { .. } | Role::Admin { .. } => "retransmit request",
        }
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
    const PLAIN: Role = Role::Plain {
        nonce: None,
        handshake: false,
    };
    const IN_SESSION: Role = Role::Session { client: 1, seq: 1 };

    fn started(role: Role, len: usize) -> Request {
        let mut request = Request::new(Instant::ZERO, role, Class::Write, 7, WAIT, VecDeque::new());
        request.append(
            Operation::new(
                Ticket(1),
                vec![0; len].into(),
                Instant::ZERO,
                Instant::ZERO + 10 * WAIT,
            ),
            None,
        );
        request
    }

    #[test]
    fn only_the_reply_to_a_single_copy_gives_a_round_trip() {
        let mut request = started(IN_SESSION, 1);
        let now = Instant::ZERO + WAIT;
        request.sent(Instant::ZERO, Path::Full, false);
        assert_eq!(request.round_trip(now), Some(WAIT));
        request.dropped(&RttEstimator::new(WAIT, WAIT, 10 * WAIT));
        assert_eq!((request.round_trip(now), request.wait()), (None, 2 * WAIT));
        request.sent(Instant::ZERO, Path::Full, false);
        assert_eq!(request.round_trip(now), None);
    }

    #[test]
    fn packets_that_an_ack_has_asked_for_leave_the_round_trip_measurable() {
        let mut request = started(IN_SESSION, 4000);
        let now = Instant::ZERO + WAIT;
        request.upload = Some(Box::new(Upload::new(Instant::ZERO, 3)));
        (0..2).for_each(|_| request.sent(Instant::ZERO, Path::Full, false));
        assert_eq!(request.round_trip(now), Some(WAIT));
        request.timed_out(&mut RttEstimator::new(WAIT, WAIT, 10 * WAIT));
        assert_eq!(request.round_trip(now), None);
    }

    #[test]
    fn not_leader_counts_once_and_only_for_a_copy_to_a_single_node() {
        let mut request = started(IN_SESSION, 1);
        request.sent(Instant::ZERO, Path::Sticky(NODE), false);
        assert_eq!(
            [request.missed_leader(), request.missed_leader()],
            [Some(NODE), None]
        );
        assert!(request.needs_group());
        request.sent(Instant::ZERO, Path::Full, false);
        assert_eq!(request.missed_leader(), None);
    }

    #[test]
    fn a_long_request_without_a_session_waits_for_one_ack() {
        let mut request = started(PLAIN, 4000);
        let config = ClientConfig::default();
        let mut packets = Vec::new();
        request.write_copy(
            Instant::ZERO,
            Transmission {
                part: Part::Whole,
                path: Path::Full,
                session: None,
                timing: None,
                cluster: 0,
            },
            &config,
            &mut Buffers::default(),
            &mut |packet| packets.push(packet),
        );
        assert_eq!(packets.len(), 1);
        assert!(request.write_remainder(&config, &mut |packet| packets.push(packet)));
        assert!(packets.iter().map(Bytes::len).sum::<usize>() > 4000);
        assert!(!request.write_remainder(&config, &mut |_| panic!("the packets were sent twice")));
    }

    #[test]
    fn the_timer_fires_by_the_deadline() {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut wake = |role, wait| {
            let mut request = started(role, 1);
            request.retry_after(Instant::ZERO, wait, &mut rng);
            request.wake_time().since(Instant::ZERO)
        };
        assert!((WAIT..WAIT * 5 / 4).contains(&wake(IN_SESSION, WAIT)));
        assert_eq!(wake(IN_SESSION, 20 * WAIT), 10 * WAIT);
        assert_eq!(
            wake(PLAIN, WAIT),
            10 * WAIT,
            "a request without a session is not retransmitted"
        );
    }
}
