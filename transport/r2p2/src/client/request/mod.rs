mod destinations;
mod retries;
mod upload;
mod watch;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rand::RngExt;

use super::config::ClientConfig;
use super::congestion::{Claim, Length};
use super::outcome::{Class, Ticket, Waiting};
use crate::message::{MessageHead, write_chosen_packets, write_first_packet, write_later_packets};
use crate::rtt::RttEstimator;
use crate::wire::{
    self, BundleWriter, Digest, DigestKey, Extensions, MessageType, Policy, Retry, Timing, digest,
    write_inquiry,
};
use crate::{Address, Instant};

pub(crate) use destinations::{Destinations, Path};
pub(crate) use retries::Retries;
pub(crate) use upload::{AckReport, NextStep, Part, Upload};
pub(crate) use watch::Watch;

/// Early retransmissions of a request between two timeouts. Each restarts its timer, so without a
/// limit, a request that the servers ignore would never time out.
const HURRIES_MAX: u8 = 2;

/// The writes up to this seq say that the client can read packed events, as all session updates do.
/// The nodes only need to hear it once, and the extension takes them longer to parse.
const LAST_ANNOUNCING_SEQ: u64 = 8;

/// How an operation relates to the client's ordered writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Order {
    Any,
    Chained,
    /// It's in the chain, but the later writes may continue without it.
    Cancelled,
}

#[derive(Debug)]
pub(crate) struct Operation {
    pub(crate) ticket: Ticket,
    /// 0 without a session.
    pub(crate) seq: u64,
    pub(crate) order: Order,
    /// The seq of the write that this one must follow, or 0.
    pub(crate) after: u64,
    /// How many operations left the client before this one, or 0 while it is held. Tickets can't
    /// tell, because held operations overtake each other.
    pub(crate) send_order: u64,
    pub(crate) submitted: Instant,
    pub(crate) deadline: Instant,
    pub(crate) body: Bytes,
    /// Set for a read that waits for news.
    pub(crate) waiting: Option<Box<Waiting>>,
}

impl Operation {
    pub(crate) const fn new(
        ticket: Ticket,
        body: Bytes,
        submitted: Instant,
        deadline: Instant,
    ) -> Self {
        Self {
            ticket,
            seq: 0,
            order: Order::Any,
            after: 0,
            send_order: 0,
            submitted,
            deadline,
            body,
            waiting: None,
        }
    }

    /// Returns the midpoint between submission and deadline, when a held operation is shed under
    /// overload. Otherwise every operation would be sent too late to be answered in time.
    pub(crate) const fn shed_at(&self) -> Instant {
        Instant::from_nanos(self.submitted.as_nanos().midpoint(self.deadline.as_nanos()))
    }
}

/// The purpose of a request, with the values that identify it in replies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    Open {
        nonce: u64,
    },
    Update {
        client: u64,
        number: u32,
        acknowledged: u64,
        closes: bool,
    },
    /// Operations in a session. `seq` is that of the first pending one.
    Session {
        client: u64,
        seq: u64,
    },
    /// A sessionless operation. `handshake` is set while its later packets wait for an ACK.
    Plain {
        nonce: Option<u64>,
        handshake: bool,
    },
    /// The node echoes `nonce` in the reply's `entry_index` field.
    Admin {
        node: Address,
        nonce: u64,
    },
}

impl Role {
    pub(crate) const fn starting_at(self, operation: &Operation) -> Self {
        if let Self::Session { client, .. } = self {
            Self::Session {
                client,
                seq: operation.seq,
            }
        } else {
            self
        }
    }

    pub(crate) const fn is_operation(self) -> bool {
        matches!(self, Self::Session { .. } | Self::Plain { .. })
    }

    pub(crate) const fn is_waiting(self) -> bool {
        matches!(self, Self::Session { seq, .. } if wire::Session::is_waiting_seq(seq))
    }

    pub(crate) const fn has_completion(self) -> bool {
        self.is_operation() || self.is_admin()
    }

    pub(crate) const fn is_admin(self) -> bool {
        matches!(self, Self::Admin { .. })
    }

    pub(crate) const fn is_update(self) -> bool {
        matches!(self, Self::Update { .. })
    }

    pub(crate) const fn has_session(self) -> bool {
        matches!(
            self,
            Self::Open { .. } | Self::Update { .. } | Self::Session { .. }
        )
    }

    pub(crate) const fn nonce(self) -> Option<u64> {
        match self {
            Self::Plain { nonce, .. } => nonce,
            Self::Admin { nonce, .. } => Some(nonce),
            Self::Open { .. } | Self::Update { .. } | Self::Session { .. } => None,
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Transmission {
    pub(crate) part: Part,
    pub(crate) path: Path,
    pub(crate) session: Option<wire::Session>,
    pub(crate) timing: Option<Timing>,
    pub(crate) wait: Option<wire::Wait>,
    /// 0 if unknown.
    pub(crate) cluster: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Buffers {
    bundle_writer: BundleWriter,
    /// Spare capacity of the allocation that recent packets share.
    chunk: BytesMut,
}

/// One operation, or a bundle of them, awaiting replies.
///
/// Each transmission is encoded from the pending operations, so it never includes an abandoned one,
/// and the body stays the same until one completes.
#[derive(Debug)]
pub(crate) struct Request {
    role: Role,
    class: Class,
    rid: u16,
    /// Pending operations, ordered by seq.
    operations: VecDeque<Operation>,
    was_answered: bool,
    digest: Option<Digest>,
    /// Only for multi-packet requests in a session.
    upload: Option<Box<Upload>>,
    /// Only for a read that a node has reported as in progress.
    watch: Option<Box<Watch>>,
    reply_started_at: Option<Instant>,
    /// Total for all operations, or `None` if exempt from congestion control.
    claim: Option<Claim>,
    transmissions: Transmissions,
}

#[derive(Clone, Copy, Debug)]
struct Transmissions {
    first_sent: Instant,
    /// When the I/O layer took the first packet, which may be long after `first_sent`.
    polled_at: Instant,
    last_sent: Instant,
    retry_at: Instant,
    attempts: u32,
    timeouts: u32,
    /// The timeouts that only a single node was responsible for.
    reader_timeouts: u32,
    retries: Retries,
    /// Current retransmission timeout, without jitter.
    retransmit_timeout: Duration,
    path: Path,
    was_unicast_to_all: bool,
    needs_group: bool,
    was_direct: bool,
    is_backing_off: bool,
    is_released: bool,
    /// Whether the latest copy has arrived before the write that it must follow.
    is_parked: bool,
    /// Whether the copy before the latest was parked, and so can't get another answer.
    was_parked: bool,
    hurries: u8,
    /// Whether the node has yet to answer the question about a waiting read.
    is_asking: bool,
}

impl Request {
    /// `wait` is the initial retransmission timeout, and `operations` an empty buffer to reuse.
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
            watch: None,
            reply_started_at: None,
            claim: None,
            transmissions: Transmissions {
                first_sent: now,
                polled_at: now,
                last_sent: now,
                retry_at: Instant::FAR_FUTURE,
                attempts: 0,
                timeouts: 0,
                reader_timeouts: 0,
                retries: Retries::NONE,
                retransmit_timeout: wait,
                path: Path::Full,
                was_unicast_to_all: false,
                needs_group: false,
                was_direct: false,
                is_backing_off: false,
                is_released: false,
                is_parked: false,
                was_parked: false,
                hurries: 0,
                is_asking: false,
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

    pub(crate) const fn operations(&self) -> &VecDeque<Operation> {
        &self.operations
    }

    pub(crate) fn into_operations(self) -> VecDeque<Operation> {
        self.operations
    }

    #[inline(always)]
    pub(crate) fn can_append(&self, role: Role, operation: &Operation) -> bool {
        if self.is_ordered() != (operation.order != Order::Any) {
            return false;
        }
        let Role::Session {
            client: own_client,
            seq: first_seq,
        } = self.role
        else {
            return false;
        };
        let Role::Session { client, seq } = role else {
            return false;
        };
        // An item stores its seq as a 16-bit offset from the first.
        client == own_client && seq - first_seq <= u16::MAX.into()
    }

    #[inline]
    pub(crate) fn is_ordered(&self) -> bool {
        (self.operations.front()).is_some_and(|first| first.order != Order::Any)
    }

    /// Returns the position of the first ordered write whose predecessor isn't next to it.
    pub(crate) fn first_gap(&self) -> Option<usize> {
        (1..self.operations.len())
            .find(|&position| self.operations[position].after != self.operations[position - 1].seq)
    }

    pub(crate) fn mark_cancelled(&mut self, position: usize) {
        let operation = &mut self.operations[position];
        if operation.order == Order::Chained {
            operation.order = Order::Cancelled;
        }
    }

    /// Records whether a waiting read has an open question, and returns whether it had one.
    pub(crate) const fn set_asking(&mut self, is_asking: bool) -> bool {
        std::mem::replace(&mut self.transmissions.is_asking, is_asking)
    }

    pub(crate) fn waiting_mut(&mut self) -> &mut Option<Box<Waiting>> {
        &mut self.operations[0].waiting
    }

    pub(crate) const fn is_parked(&self) -> bool {
        self.transmissions.is_parked
    }

    pub(crate) const fn park(&mut self) {
        self.transmissions.is_parked = true;
    }

    /// Whether the request may be retransmitted before its timeout. Long ones have their own
    /// repair.
    pub(crate) const fn may_hurry(&self) -> bool {
        let sent = &self.transmissions;
        let is_in_transit = (self.upload.is_some() && !sent.is_parked) || self.is_downloading();
        sent.hurries < HURRIES_MAX && !sent.is_backing_off && !is_in_transit
    }

    pub(crate) const fn hurry(&mut self) {
        self.transmissions.hurries = self.transmissions.hurries.saturating_add(1);
    }

    /// The value of the *after* extension. A request that has it keeps it, because a shorter header
    /// would move the boundaries between its packets.
    #[inline]
    pub(crate) fn distance_to_predecessor(&self, session: Option<wire::Session>) -> Option<u16> {
        let after = self.operations.front()?.after;
        let session = session.filter(|_| after != 0)?;
        // The seq window bounds the distance.
        Some(if after < session.first_unacked {
            0
        } else {
            (session.seq - after) as u16
        })
    }

    #[inline]
    pub(crate) fn append(&mut self, operation: Operation, claim: Option<Claim>) {
        self.operations.push_back(operation);
        match (&mut self.claim, claim) {
            (Some(whole), Some(claim)) => whole.add(claim),
            _ => self.claim = claim,
        }
    }

    /// Removes an operation.
    ///
    /// Must be followed by [`Self::finish_removal`].
    #[inline]
    pub(crate) fn take_operation(&mut self, position: usize) -> Option<Operation> {
        if position == 0 {
            self.operations.pop_front()
        } else {
            self.operations.remove(position)
        }
    }

    #[inline]
    pub(crate) fn finish_removal(&mut self, removed: usize) -> Option<Claim> {
        if let Some(first) = self.operations.front() {
            // A bundle's header has to name its first operation, which may have just changed.
            self.role = self.role.starting_at(first);
            self.transmissions.retries.on_shrunk();
        }
        let total = removed + self.operations.len();
        Some(self.claim.as_mut()?.split_off(removed, total))
    }

    /// Moves an operation into its own request. `operations` is an empty buffer to reuse.
    pub(crate) fn detach(&mut self, position: usize, operations: VecDeque<Operation>) -> Self {
        let role = self.role.starting_at(&self.operations[position]);
        let mut detached = Self::new(
            Instant::ZERO,
            role,
            self.class,
            self.rid,
            Duration::ZERO,
            operations,
        );
        detached.operations.extend(self.take_operation(position));
        detached.claim = self.finish_removal(1);
        // The operation has been in every copy of the bundle, so it keeps their timer and history.
        detached.transmissions = self.transmissions;
        detached
    }

    #[inline]
    pub(crate) fn position_of(&self, client: u64, seq: u64) -> Option<usize> {
        if !matches!(self.role, Role::Session { client: id, .. } if id == client) {
            return None;
        }
        if self.operations.front()?.seq == seq {
            return Some(0);
        }
        self.operations
            .iter()
            .position(|operation| operation.seq == seq)
    }

    /// Returns the position of the operation that `packet` identifies.
    ///
    /// The rid isn't enough to match on, because rids are reused and an attacker could replay a
    /// recorded reply for each.
    #[inline]
    pub(crate) fn position_matching(&self, packet: &Extensions) -> Option<usize> {
        let is_match = match (self.role, packet.session) {
            (Role::Plain { nonce: None, .. }, None) => true,
            (role, None) => role
                .nonce()
                .is_some_and(|nonce| packet.entry_index == Some(nonce)),
            (Role::Open { nonce }, Some(session)) => session.seq == nonce,
            (Role::Update { client, number, .. }, Some(session)) => {
                session.client == client
                    && session.seq == 0
                    && session.first_unacked == u64::from(number)
            }
            (_, Some(session)) => return self.position_of(session.client, session.seq),
        };
        if is_match { Some(0) } else { None }
    }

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

    pub(crate) const fn first_sent(&self) -> Instant {
        self.transmissions.first_sent
    }

    pub(crate) fn claim(&self) -> Option<Claim> {
        self.claim
            .map(|mut whole| whole.split_off(1, self.operations.len()))
    }

    /// Exempts the request from congestion control. The caller must release the claim.
    pub(crate) const fn take_claim(&mut self) -> Option<Claim> {
        self.claim.take()
    }

    pub(crate) const fn total_claim(&self) -> Option<Claim> {
        self.claim
    }

    /// Always `false` if the request is exempt from congestion control.
    pub(crate) fn is_short(&self) -> bool {
        self.claim
            .is_some_and(|claim| claim.length() == Length::Short)
    }

    pub(crate) const fn is_downloading(&self) -> bool {
        self.reply_started_at.is_some()
    }

    pub(crate) const fn was_answered(&self) -> bool {
        self.was_answered
    }

    pub(crate) const fn set_answered(&mut self) {
        self.was_answered = true;
    }

    pub(crate) const fn polled_at(&self) -> Instant {
        self.transmissions.polled_at
    }

    pub(crate) const fn mark_polled(&mut self, now: Instant) {
        self.transmissions.polled_at = now;
    }

    pub(crate) const fn last_sent(&self) -> Instant {
        self.transmissions.last_sent
    }

    /// Returns when the reply's first packet arrived, recording this one if it is the first.
    pub(crate) fn record_reply(&mut self, arrived: Instant) -> Instant {
        *self.reply_started_at.get_or_insert(arrived)
    }

    pub(crate) const fn attempts(&self) -> u32 {
        self.transmissions.attempts
    }

    pub(crate) fn upload(&self) -> Option<&Upload> {
        self.upload.as_deref()
    }

    pub(crate) fn upload_mut(&mut self) -> Option<&mut Upload> {
        self.upload.as_deref_mut()
    }

    pub(crate) const fn timeouts(&self) -> u32 {
        self.transmissions.timeouts
    }

    /// Counts the timeouts that may mean that packets to the group get lost.
    pub(crate) const fn group_timeouts(&self) -> u32 {
        self.transmissions.timeouts - self.transmissions.reader_timeouts
    }

    pub(crate) const fn retries(&self) -> Retries {
        self.transmissions.retries
    }

    pub(crate) const fn retries_mut(&mut self) -> &mut Retries {
        &mut self.transmissions.retries
    }

    /// Decides which nodes may start the transmission that follows a timeout, if it is a read.
    #[cold]
    pub(crate) fn begin_retry(&mut self, is_up: impl Fn(Address) -> bool) -> Retry {
        // Once a reply has begun to arrive, the original is no longer running.
        let has_finished = self.is_downloading() && !self.retries().has_begun();
        let sent = &mut self.transmissions;
        let is_down = matches!(sent.path, Path::Reader(node) if !is_up(node));
        let is_worth_asking = !has_finished && !is_down;
        let retry = sent
            .retries
            .begin(sent.timeouts, is_worth_asking, sent.path == Path::Full);
        // The next copy goes to the same single node, so these timeouts say nothing about the path
        // to the group.
        if retry.is_question() && matches!(sent.path, Path::Reader(_)) {
            sent.reader_timeouts = sent.timeouts;
        }
        retry
    }

    pub(crate) fn is_watched(&self) -> bool {
        self.watch.as_ref().is_some_and(|watch| watch.is_active())
    }

    /// The node that has reported the read as in progress, unless it has fallen silent.
    pub(crate) fn watched_node(&self) -> Option<Address> {
        self.watch.as_ref()?.node()
    }

    pub(crate) fn watch_mut(&mut self) -> &mut Watch {
        self.watch.get_or_insert_default()
    }

    pub(crate) const fn retransmit_timeout(&self) -> Duration {
        self.transmissions.retransmit_timeout
    }

    pub(crate) const fn path(&self) -> Path {
        self.transmissions.path
    }

    pub(crate) const fn was_unicast_to_all(&self) -> bool {
        self.transmissions.was_unicast_to_all
    }

    pub(crate) const fn needs_group(&self) -> bool {
        self.transmissions.needs_group
    }

    pub(crate) const fn was_direct(&self) -> bool {
        self.transmissions.was_direct
    }

    pub(crate) const fn is_backing_off(&self) -> bool {
        self.transmissions.is_backing_off
    }

    /// Returns whether the timer is for a deferred retransmission, and so isn't another timeout.
    pub(crate) const fn is_released(&self) -> bool {
        self.transmissions.is_released
    }

    /// Makes a deferred retransmission due `now`, unless the request is backing off.
    pub(crate) const fn release_deferred(&mut self, now: Instant, is_timeout: bool) {
        if !self.transmissions.is_backing_off {
            self.transmissions.is_released = !is_timeout;
            self.transmissions.retry_at = now;
        }
    }

    /// Returns the RTT sample for a reply at `now`, unless it is ambiguous (Karn's algorithm).
    ///
    /// Selective retransmissions don't invalidate the sample. Otherwise, if every long request lost
    /// a packet, there would be no samples and the timeout would keep doubling.
    pub(crate) fn rtt_sample(&self, now: Instant) -> Option<Duration> {
        // No new write is sent during a repair, so nothing else would undo the backoff.
        if self.transmissions.was_parked {
            return Some(now.since(self.transmissions.last_sent));
        }
        let is_unambiguous = self.transmissions.attempts == 1
            || (self.upload.is_some() && self.transmissions.timeouts == 0);
        // The leader collects updates before it orders them, admin requests go to any node, and
        // waiting reads are held, so none of these shows how long an operation takes.
        if !is_unambiguous
            || self.transmissions.is_backing_off
            || self.role.is_admin()
            || self.role.is_update()
            || self.role.is_waiting()
        {
            return None;
        }
        Some(now.since(self.transmissions.first_sent))
    }

    /// Emits the packets of one transmission.
    ///
    /// Without a session this emits only the first packet, and
    /// [`write_remainder`](Self::write_remainder) the rest.
    #[inline]
    pub(crate) fn write_transmission(
        &mut self,
        now: Instant,
        transmission: Transmission,
        config: &ClientConfig,
        buffers: &mut Buffers,
        emit: &mut impl FnMut(Bytes),
    ) {
        let Transmission {
            part,
            path,
            session,
            timing,
            wait,
            cluster,
        } = transmission;
        let Buffers {
            bundle_writer: items,
            chunk,
        } = buffers;
        let admin = self.role.is_admin();
        let cluster = if cluster != 0 && session.is_some() {
            Some(cluster)
        } else {
            None
        };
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
                after: self.distance_to_predecessor(session),
                wait,
                packs: match self.role {
                    Role::Session { seq, .. } => {
                        seq <= LAST_ANNOUNCING_SEQ && self.class == Class::Write
                    }
                    role => role.is_update(),
                },
                ..Extensions::default()
            },
        };

        let body = if self.operations.len() == 1 {
            &self.operations[0].body[..]
        } else {
            items.clear();
            let mut is_complete = true;
            for operation in &self.operations {
                is_complete &=
                    items.push((self.rid, operation.seq), None, &operation.body, usize::MAX);
            }
            head.extensions.bundle = Some(items.count());
            let len = head.extensions.header_len() + items.as_bytes().len();
            verify!(
                is_complete && len <= config.packet_max,
                "a bundle of {len} bytes must fit in one packet"
            );
            items.as_bytes()
        };

        match head.single_packet_in(chunk, body, config.packet_max) {
            Some(packet) => emit(packet),
            // A bundle always fits, so this is a single operation.
            None => self.write_multi_packet(now, part, head, config.packet_max, emit),
        }
    }

    /// Emits `part` of a multi-packet request.
    #[inline(never)]
    fn write_multi_packet(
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
            let operation_id = head
                .extensions
                .session
                .map(|session| (session.client, session.seq));
            let digest = self
                .digest
                .get_or_insert_with(|| digest(&DigestKey::default(), operation_id, body));
            head.extensions.digest = Some(*digest);
            // A handshake would direct the remaining packets to one server, but every replica needs
            // them.
            head.extensions.no_handshake = true;

            match &mut self.upload {
                Some(upload) => {
                    let selection = upload.select_packets(now, part);
                    let chosen = selection.packets.iter().copied();
                    let written = write_chosen_packets(&head, body, packet_max, chosen, emit);
                    if selection.needs_inquiry {
                        emit(write_inquiry(&head, now, upload.packets()));
                    }
                    written.map(drop)
                }
                None => {
                    let written = write_chosen_packets(&head, body, packet_max, 0..u16::MAX, emit);
                    if let Ok(packets) = written
                        && packets > 1
                        && matches!(self.role, Role::Session { .. })
                    {
                        self.upload = Some(Box::new(Upload::new(now, packets)));
                    }
                    written.map(drop)
                }
            }
        };

        verify!(
            written.is_ok(),
            "a body within request_max fits into the packets: {written:?}"
        );
    }

    /// Emits the remaining packets after the first was acknowledged.
    ///
    /// Returns `false` if no ACK was expected.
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

    pub(crate) fn policy(&self, config: &ClientConfig) -> Policy {
        config.policy.unwrap_or(self.class.policy())
    }

    pub(crate) const fn record_transmission(&mut self, now: Instant, path: Path, to_each: bool) {
        self.transmissions.last_sent = now;
        self.transmissions.path = path;
        self.transmissions.was_unicast_to_all |= to_each;
        self.transmissions.was_direct |= matches!(path, Path::Reader(_) | Path::AnyReader);
        self.transmissions.is_backing_off = false;
        self.transmissions.is_released = false;
        self.transmissions.was_parked = std::mem::replace(&mut self.transmissions.is_parked, false);
        self.transmissions.attempts = self.transmissions.attempts.saturating_add(1);
    }

    pub(crate) fn on_timeout(&mut self, rtt: &mut RttEstimator) {
        if !self.role.is_admin() && !self.role.is_update() {
            rtt.timed_out(self.transmissions.retransmit_timeout);
        }
        self.transmissions.retransmit_timeout = rtt.doubled(self.transmissions.retransmit_timeout);
        self.transmissions.timeouts = self.transmissions.timeouts.saturating_add(1);
        self.transmissions.hurries = 0;
        // The presumed leader may be dead, and only the group reaches its successor.
        self.transmissions.needs_group = true;
    }

    pub(crate) fn on_drop(&mut self, rtt: &RttEstimator) {
        self.transmissions.is_backing_off = true;
        self.transmissions.retransmit_timeout = rtt.doubled(self.transmissions.retransmit_timeout);
    }

    /// Returns the presumed leader, or `None` if the request already went to the group or is
    /// backing off.
    pub(crate) const fn on_not_leader(&mut self) -> Option<Address> {
        self.reply_started_at = None;
        let Path::Sticky(node) = self.transmissions.path else {
            return None;
        };
        if self.transmissions.is_backing_off {
            return None;
        }

        self.transmissions.is_backing_off = true;
        self.transmissions.needs_group = true;
        Some(node)
    }

    pub(crate) fn cap_retransmit_timeout(&mut self, wait: Duration) {
        self.transmissions.retransmit_timeout = self.transmissions.retransmit_timeout.min(wait);
    }

    /// Schedules a retransmission after `wait` plus up to 25 % jitter, unless the role is `Plain`.
    pub(crate) fn schedule_retry(&mut self, now: Instant, wait: Duration, rng: &mut impl RngExt) {
        // Use nanoseconds, because dividing a `Duration` is several times slower.
        let wait = wait.as_nanos();
        let jitter = wait / 4 * u128::from(rng.random_range(0..1024_u32)) / 1024;
        // Without a session, the servers would execute a retransmission a second time.
        if !matches!(self.role, Role::Plain { .. }) {
            let at = u128::from(now.as_nanos()) + wait + jitter;
            self.transmissions.retry_at =
                u64::try_from(at).map_or(Instant::FAR_FUTURE, Instant::from_nanos);
        }
    }

    pub(crate) fn wake_time(&self) -> Instant {
        self.transmissions.retry_at.min(self.deadline())
    }

    pub(crate) fn timer_reason(&self, at: Instant) -> &'static str {
        match self.role {
            _ if at < self.transmissions.retry_at => "give up operation",
            _ if self.is_watched() => "poll a slow read",
            _ if self.transmissions.is_backing_off => "retry after refusal",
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
        request.record_transmission(Instant::ZERO, Path::Full, false);
        assert_eq!(request.rtt_sample(now), Some(WAIT));
        request.on_drop(&RttEstimator::new(WAIT, WAIT, 10 * WAIT));
        assert_eq!(
            (request.rtt_sample(now), request.retransmit_timeout()),
            (None, 2 * WAIT)
        );
        request.record_transmission(Instant::ZERO, Path::Full, false);
        assert_eq!(request.rtt_sample(now), None);
    }

    #[test]
    fn packets_that_an_ack_has_asked_for_leave_the_round_trip_measurable() {
        let mut request = started(IN_SESSION, 4000);
        let now = Instant::ZERO + WAIT;
        request.upload = Some(Box::new(Upload::new(Instant::ZERO, 3)));
        for _ in 0..2 {
            request.record_transmission(Instant::ZERO, Path::Full, false);
        }
        assert_eq!(request.rtt_sample(now), Some(WAIT));
        request.on_timeout(&mut RttEstimator::new(WAIT, WAIT, 10 * WAIT));
        assert_eq!(request.rtt_sample(now), None);
    }

    #[test]
    fn not_leader_counts_once_and_only_for_a_copy_to_a_single_node() {
        let mut request = started(IN_SESSION, 1);
        request.record_transmission(Instant::ZERO, Path::Sticky(NODE), false);
        assert_eq!(
            [request.on_not_leader(), request.on_not_leader()],
            [Some(NODE), None]
        );
        assert!(request.needs_group());
        request.record_transmission(Instant::ZERO, Path::Full, false);
        assert_eq!(request.on_not_leader(), None);
    }

    #[test]
    fn a_long_request_without_a_session_waits_for_one_ack() {
        let mut request = started(PLAIN, 4000);
        let config = ClientConfig::default();
        let mut packets = Vec::new();
        request.write_transmission(
            Instant::ZERO,
            Transmission {
                part: Part::Whole,
                path: Path::Full,
                session: None,
                timing: None,
                wait: None,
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
            request.schedule_retry(Instant::ZERO, wait, &mut rng);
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
