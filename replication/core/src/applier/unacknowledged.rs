//! Messages of the service to clients: [`Unacknowledged`] keeps them until the clients acknowledge
//! them (docs/internals/protocol/services.md#events).
//!
//! The messages and their numbers are replicated state. Their retransmission is not: only the
//! leader retransmits messages, when a SACK names them, and probes the clients that acknowledge
//! nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use r2p2::wire::{INBOX_BYTES, MESSAGE_COST, Sack};
use r2p2::{Handle, Instant, OrderedSlab};

use super::retransmitter::{Retransmitter, Round};
use crate::id::LogIndex;
use crate::mixing::{mix, mix_bytes};
use crate::session::SnapshotError;
use crate::session::fields::{FieldReader, write_body, write_u64s};

/// Maximum total size, in bytes, of the messages that the service has pushed to clients and that
/// are not acknowledged yet. Each message counts as its body length plus [`MESSAGE_COST`].
///
/// Beyond the limit, the oldest messages are dropped, even those of sessions that use little space.
/// Messages to dead clients can therefore push out messages that live clients still need
/// retransmitted. A cluster with very large replies keeps [more](message_bytes_max).
pub const MESSAGE_BYTES_MAX: usize = 24 << 20;

/// Returns the limit on unacknowledged messages in a cluster whose replies, and so messages, have
/// up to `reply_max` bytes: [`MESSAGE_BYTES_MAX`], or four such messages if that is more.
pub fn message_bytes_max(reply_max: usize) -> usize {
    MESSAGE_BYTES_MAX.max(reply_max.saturating_mul(4))
}

/// Time for which a message from the service may stay unacknowledged before the leader first probes
/// the client for an acknowledgement. An acknowledgement normally takes 10 ms and two round trips.
const PROBE_AFTER_MIN: Duration = Duration::from_millis(50);

/// Maximum time between two probes that the leader sends to a client which has not acknowledged
/// messages from the service.
const PROBE_AFTER_MAX: Duration = Duration::from_secs(2);

/// The unacknowledged messages of all sessions.
#[derive(Clone, Debug, Default)]
pub(super) struct Unacknowledged {
    queues: BTreeMap<u64, Queue>,
    /// All messages, in log order.
    messages: OrderedSlab<Message>,
    bytes: usize,
    /// Wrapping sum of the hashes of all unacknowledged messages to clients, and of the per-session
    /// queues that hold them.
    sum: u64,
    probes: Probes,
}

/// The messages that the service has pushed to one client session, kept until the client
/// acknowledges them. The queue exists from the first message until the session ends.
#[derive(Clone, Debug)]
struct Queue {
    /// The client has acknowledged all messages up to this number: it has received them, or learnt
    /// that it missed them.
    acknowledged: u64,
    /// Number of the next message. The first one has number 1.
    next: u64,
    /// The session's unacknowledged messages that have not been dropped, oldest first. They are
    /// always the newest ones.
    kept: VecDeque<Handle>,
    /// Memory charged for this session's unacknowledged messages, in bytes: their bodies plus a
    /// fixed overhead for each.
    bytes: usize,
    /// Local time at which the next probe is due, and the interval to wait after sending it. A
    /// probe asks the client which of the service's messages it has received.
    probe: (Instant, Duration),
    /// This node's state for retransmitting the service's messages to the client. It exists from
    /// the client's first selective acknowledgement (SACK) until the client has acknowledged all
    /// messages.
    retransmitter: Option<Box<Retransmitter>>,
}

/// A message that the service pushes to a client, as opposed to a reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Message {
    pub(super) client: u64,
    pub(super) number: u64,
    /// Index of the entry that caused the message.
    pub(super) index: LogIndex,
    /// Body of the message. `None` if the client does not get it, because it was too long or the
    /// client is incompatible with the current service version.
    pub(super) body: Option<Bytes>,
    hash: u64,
}

/// The schedule by which the leader asks clients which of the service's pushed messages they have
/// received. Each session with unacknowledged messages is in exactly one of the sets `fresh` and
/// `due`.
#[derive(Clone, Debug, Default)]
struct Probes {
    /// Ids of the sessions that have unacknowledged messages from the service, but no scheduled
    /// time yet for the leader to probe the client.
    fresh: BTreeSet<u64>,
    /// Ids of the sessions with unacknowledged messages, ordered by the local time at which the
    /// leader next probes their clients.
    due: BTreeSet<(Instant, u64)>,
}

/// A message that the service pushes to a client, or a probe, which only tells the client which
/// messages are kept for it.
#[derive(Debug)]
pub(super) struct Outgoing<'a> {
    pub(super) client: u64,
    /// Label of the round of retransmissions to which this packet belongs; 0 for none. The client
    /// echoes it in its next SACK.
    pub(super) label: u16,
    /// Sequence number of the message within the client's session. It is 0 for a probe, which only
    /// tells the client which messages are kept for it.
    pub(super) number: u64,
    /// Number of the oldest message from the service that is still kept for this client. Earlier
    /// messages can no longer be retransmitted.
    pub(super) first: u64,
    pub(super) index: LogIndex,
    pub(super) body: Option<&'a [u8]>,
}

impl Queue {
    fn new(acknowledged: u64, next: u64) -> Self {
        Self {
            acknowledged,
            next,
            kept: VecDeque::new(),
            bytes: 0,
            probe: Default::default(),
            retransmitter: None,
        }
    }

    /// Returns this client's unacknowledged message with the sequence number `number`. `messages`
    /// stores the messages of all clients.
    fn get<'a>(&self, number: u64, messages: &'a OrderedSlab<Message>) -> &'a Message {
        messages.get(self.kept[(number - self.first()) as usize])
    }

    /// Passes a probe to `send`: a packet with the numbers of the oldest and the newest message
    /// kept for this client. It lets the client detect lost messages.
    fn send_probe(&self, client: u64, label: u16, send: &mut dyn FnMut(&Outgoing<'_>)) {
        let newest = (self.next - 1).to_be_bytes();
        send(&Outgoing {
            client,
            label,
            number: 0,
            first: self.first(),
            index: 0,
            body: Some(&newest),
        });
    }

    /// Sequence number of the oldest message to this session's client that is still kept for
    /// retransmission.
    fn first(&self) -> u64 {
        self.next - self.kept.len() as u64
    }

    fn hash(&self, client: u64) -> u64 {
        mix(&[5, client, self.acknowledged, self.next])
    }
}

impl Message {
    fn new(client: u64, number: u64, index: LogIndex, body: Option<Bytes>) -> Self {
        let contents = body.as_ref().map_or(0, |body| mix_bytes(body));
        Self {
            client,
            number,
            index,
            body,
            hash: mix(&[6, client, number, index, contents]),
        }
    }

    fn cost(&self) -> usize {
        self.body.as_ref().map_or(0, Bytes::len) + MESSAGE_COST
    }

    /// Prepares this message for sending. `first` is the number of the oldest message kept for its
    /// client, and `label` names the round of retransmissions, or is 0.
    fn outgoing(&self, first: u64, label: u16) -> Outgoing<'_> {
        let Self {
            client,
            number,
            index,
            ..
        } = *self;
        Outgoing {
            client,
            label,
            number,
            first,
            index,
            body: self.body.as_deref(),
        }
    }
}

impl Unacknowledged {
    /// Stores a message from the service for the open session `client`, until the client
    /// acknowledges it. `index` is the log entry that produced the message. Returns how many older
    /// messages were dropped to stay within `bytes_max`.
    pub(super) fn push(
        &mut self,
        client: u64,
        index: LogIndex,
        body: Option<Bytes>,
        bytes_max: usize,
    ) -> u64 {
        let queue = self
            .queues
            .entry(client)
            .or_insert_with(|| Queue::new(0, 1));
        if queue.acknowledged + 1 == queue.next {
            self.probes.fresh.insert(client);
        }
        let message = Message::new(client, queue.next, index, body);
        if queue.next > 1 {
            self.sum = self.sum.wrapping_sub(queue.hash(client));
        }
        queue.next += 1;
        self.sum = self
            .sum
            .wrapping_add(queue.hash(client))
            .wrapping_add(message.hash);
        (self.bytes, queue.bytes) = (self.bytes + message.cost(), queue.bytes + message.cost());
        queue.kept.push_back(self.messages.push_back(message));
        let mut dropped = 0;
        while self.bytes > bytes_max
            && let Some(oldest) = self.messages.front()
        {
            let client = self.messages.get(oldest).client;
            // The oldest message of all is also the oldest of its session.
            self.queues
                .get_mut(&client)
                .and_then(|queue| queue.kept.pop_front());
            self.remove(oldest);
            dropped += 1;
        }
        dropped
    }

    /// Returns the service's newest message to `client`, so that it can be sent for the first time.
    /// Returns `None` if the client's receive buffer may be too full. The message is then sent
    /// later, when the client reports it missing in a SACK.
    pub(super) fn first_copy(&self, client: u64) -> Option<Outgoing<'_>> {
        let queue = self.queues.get(&client)?;
        // Dropped messages are missing from `bytes`, but may still fill the client's room.
        let is_counted = queue.first() == queue.acknowledged + 1;
        let has_room = is_counted && (queue.bytes <= INBOX_BYTES || queue.kept.len() == 1);
        queue
            .kept
            .back()
            .filter(|_| has_room)
            .map(|newest| self.messages.get(*newest).outgoing(queue.first(), 0))
    }

    /// Removes the messages of session `client` up to `number`, which the client has acknowledged
    /// as received or missed.
    pub(super) fn acknowledge(&mut self, client: u64, number: u64) {
        let Some(queue) = self.queues.get_mut(&client) else {
            return;
        };
        let number = number.min(queue.next - 1);
        if number <= queue.acknowledged {
            return;
        }
        self.sum = self.sum.wrapping_sub(queue.hash(client));
        queue.acknowledged = number;
        self.sum = self.sum.wrapping_add(queue.hash(client));
        let mut removed = Vec::new();
        while queue.first() <= number
            && let Some(oldest) = queue.kept.pop_front()
        {
            removed.push(oldest);
        }
        let (at, _) = std::mem::take(&mut queue.probe);
        let is_complete = queue.acknowledged + 1 == queue.next;
        self.probes.due.remove(&(at, client));
        // The client is alive, so its next probes do not have the long waits of a silent one.
        if is_complete {
            queue.retransmitter = None;
            // A backlog must not leave its memory with an idle session.
            queue.kept.shrink_to(64);
            self.probes.fresh.remove(&client);
        } else {
            self.probes.fresh.insert(client);
        }
        removed.into_iter().for_each(|handle| self.remove(handle));
    }

    /// Removes everything about a session that has ended.
    pub(super) fn forget(&mut self, client: u64) {
        let Some(queue) = self.queues.remove(&client) else {
            return;
        };
        self.sum = self.sum.wrapping_sub(queue.hash(client));
        self.probes.fresh.remove(&client);
        self.probes.due.remove(&(queue.probe.0, client));
        queue
            .kept
            .into_iter()
            .for_each(|handle| self.remove(handle));
    }

    /// Whether any client has messages to acknowledge.
    pub(super) fn is_awaiting(&self) -> bool {
        !self.probes.fresh.is_empty() || !self.probes.due.is_empty()
    }

    /// Retransmits the messages that the service has pushed to `client`, and that the client
    /// reports as missing. Passes as many of them to `send` as the session's congestion window
    /// permits.
    ///
    /// `sack` is a pair of a sequence number and the client's selective acknowledgement that has
    /// this number. `rounds_after` is the initial value of the counter that numbers the
    /// retransmission rounds; see
    /// [`ApplierConfig::rounds_after`](super::ApplierConfig::rounds_after).
    pub(super) fn retransmit(
        &mut self,
        now: Instant,
        client: u64,
        sack: (u32, &Sack),
        rounds_after: Option<u64>,
        send: &mut dyn FnMut(&Outgoing<'_>),
    ) {
        let Some(queue) = self
            .queues
            .get_mut(&client)
            .filter(|queue| queue.acknowledged + 1 < queue.next)
        else {
            return;
        };
        let new = || {
            Box::new(rounds_after.map_or_else(
                || Retransmitter::new(now),
                |round| Retransmitter::after_round(now, round),
            ))
        };
        let mut retransmitter = queue.retransmitter.take().unwrap_or_else(new);
        let first = queue.first();
        let kept = (first..queue.next, queue.bytes);
        match retransmitter.follow(now, sack, kept, |number| {
            queue.get(number, &self.messages).cost()
        }) {
            Some((label, Round::Messages(numbers))) => {
                numbers.into_iter().for_each(|number| {
                    send(&queue.get(number, &self.messages).outgoing(first, label))
                });
            }
            Some((label, Round::Probe)) => queue.send_probe(client, label, send),
            None => {}
        }
        queue.retransmitter = Some(retransmitter);
    }

    /// Passes at most `budget` of the probes that are due at `now` to `send`. A probe asks a client
    /// which of the service's pushed messages it has received. With `all`, a probe is due for every
    /// session with unacknowledged messages.
    pub(super) fn probe(
        &mut self,
        now: Instant,
        all: bool,
        budget: usize,
        send: &mut dyn FnMut(&Outgoing<'_>),
    ) {
        let wait = if all { Duration::ZERO } else { PROBE_AFTER_MIN };
        for client in std::mem::take(&mut self.probes.fresh) {
            if let Some(queue) = self.queues.get_mut(&client) {
                queue.probe = (now + wait, PROBE_AFTER_MIN);
                self.probes.due.insert((queue.probe.0, client));
            }
        }
        if all {
            for (at, client) in std::mem::take(&mut self.probes.due) {
                let at = at.min(now);
                if let Some(queue) = self.queues.get_mut(&client) {
                    queue.probe = (at, PROBE_AFTER_MIN);
                    self.probes.due.insert((at, client));
                }
            }
        }
        let mut sent = 0;
        while sent < budget
            && let Some(&(at, client)) = self.probes.due.first()
            && at <= now
        {
            self.probes.due.pop_first();
            let Some(queue) = self.queues.get_mut(&client) else {
                continue;
            };
            queue.probe = (
                now + queue.probe.1,
                (queue.probe.1 * 2).min(PROBE_AFTER_MAX),
            );
            self.probes.due.insert((queue.probe.0, client));
            let label = queue
                .retransmitter
                .as_mut()
                .map_or(0, |retransmitter| retransmitter.begin_round(now));
            queue.send_probe(client, label, send);
            sent += 1;
        }
    }

    /// Returns a hash of the service's messages that clients have not acknowledged yet, and of
    /// their sequence numbers. Both are replicated state. It is 0 if no session has ever received a
    /// message.
    pub(super) fn hash(&self) -> u64 {
        self.sum
    }

    /// Number of unacknowledged messages, and their size in bytes.
    pub(super) fn fill(&self) -> (usize, usize) {
        (self.messages.len(), self.bytes)
    }

    /// Returns the ids of the open client sessions to which the service has sent at least one
    /// message.
    pub(super) fn clients(&self) -> impl Iterator<Item = u64> {
        self.queues.keys().copied()
    }

    /// Checks the bookkeeping of the service's messages that clients have not acknowledged yet. The
    /// running hash, the byte counts and the schedule for probing the clients must agree with the
    /// stored messages. The error names the violated invariant.
    pub(super) fn check(&self) -> Result<(), String> {
        let queues = self
            .queues
            .iter()
            .map(|(client, queue)| queue.hash(*client));
        let sum = queues
            .chain(self.messages.iter().map(|message| message.hash))
            .fold(0, u64::wrapping_add);
        let is_counted =
            sum == self.sum && self.messages.iter().map(Message::cost).sum::<usize>() == self.bytes;
        invariant!(
            is_counted,
            "the hash and the size of the unacknowledged messages are those of their contents"
        );
        let Probes { fresh, due } = &self.probes;
        for (client, queue) in &self.queues {
            let bytes: usize = queue
                .kept
                .iter()
                .map(|kept| self.messages.get(*kept).cost())
                .sum();
            invariant!(
                bytes == queue.bytes,
                "session {client} counts {} of {bytes} bytes",
                queue.bytes
            );
            let names = queue
                .kept
                .iter()
                .map(|kept| self.messages.get(*kept))
                .map(|of| (of.client, of.number));
            let is_complete = names.eq((queue.first()..queue.next).map(|number| (*client, number)));
            invariant!(
                is_complete && queue.first() > queue.acknowledged,
                "a session keeps its newest unacknowledged messages"
            );
            queue
                .retransmitter
                .as_deref()
                .map_or(Ok(()), Retransmitter::check)?;
            let schedules = usize::from(fresh.contains(client))
                + usize::from(due.contains(&(queue.probe.0, *client)));
            let is_right = schedules == usize::from(queue.acknowledged + 1 < queue.next);
            invariant!(
                is_right,
                "exactly the sessions with unacknowledged messages are scheduled for a probe"
            );
        }
        let waiting = self
            .queues
            .values()
            .filter(|queue| queue.acknowledged + 1 < queue.next)
            .count();
        invariant!(
            fresh.len() + due.len() == waiting,
            "no other probe is scheduled"
        );
        let kept: usize = self.queues.values().map(|queue| queue.kept.len()).sum();
        invariant!(
            kept == self.messages.len(),
            "each message belongs to an open session"
        );
        Ok(())
    }

    fn remove(&mut self, handle: Handle) {
        let message = self.messages.remove(handle);
        self.bytes -= message.cost();
        if let Some(queue) = self.queues.get_mut(&message.client) {
            queue.bytes -= message.cost();
        }
        self.sum = self.sum.wrapping_sub(message.hash);
    }

    /// Serializes the state of each client's message queue, and the service's messages that the
    /// clients have not acknowledged yet.
    pub(super) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        write_u64s(to, [self.queues.len() as u64])?;
        for (client, queue) in &self.queues {
            write_u64s(to, [*client, queue.acknowledged, queue.next])?;
        }

        write_u64s(to, [self.messages.len() as u64])?;
        for message in self.messages.iter() {
            write_u64s(to, [message.client, message.number, message.index])?;
            to.write_all(&[u8::from(message.body.is_some())])?;
            if let Some(body) = &message.body {
                write_body(to, body)?;
            }
        }
        Ok(())
    }

    /// Decodes the output of [`Self::write`]. It is safe to call with arbitrary bytes.
    pub(super) fn read(from: &mut FieldReader<'_>) -> Result<Self, SnapshotError> {
        let damaged = SnapshotError::Damaged("a message to a client is out of order");
        let mut table = Self::default();
        for _ in 0..from.u64()? {
            let client = from.u64()?;
            let acknowledged = from.u64()?;
            let next = from.u64()?;
            if acknowledged >= next {
                return Err(damaged);
            }
            let queue = Queue::new(acknowledged, next);
            table.sum = table.sum.wrapping_add(queue.hash(client));
            if acknowledged + 1 < next {
                table.probes.fresh.insert(client);
            }
            table.queues.insert(client, queue);
        }
        // The number that the next message of each session must have.
        let mut expected = BTreeMap::new();
        for _ in 0..from.u64()? {
            let client = from.u64()?;
            let number = from.u64()?;
            let index = from.u64()?;
            let body = if from.u8()? == 0 {
                None
            } else {
                Some(from.body()?.into())
            };
            let Some(queue) = table.queues.get_mut(&client) else {
                return Err(damaged);
            };
            if expected
                .insert(client, number + 1)
                .is_some_and(|expected| expected != number)
            {
                return Err(damaged);
            }
            let message = Message::new(client, number, index, body);
            table.sum = table.sum.wrapping_add(message.hash);
            (table.bytes, queue.bytes) =
                (table.bytes + message.cost(), queue.bytes + message.cost());
            queue.kept.push_back(table.messages.push_back(message));
        }
        if expected
            .iter()
            .any(|(client, expected)| table.queues[client].next != *expected)
        {
            return Err(damaged);
        }
        Ok(table)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Buf;

    use super::*;

    fn push(table: &mut Unacknowledged, client: u64, index: LogIndex, body: Option<Bytes>) -> u64 {
        table.push(client, index, body, MESSAGE_BYTES_MAX)
    }

    fn read(from: &mut &[u8]) -> Result<Unacknowledged, SnapshotError> {
        Unacknowledged::read(&mut FieldReader::new(from, u64::MAX))
    }

    fn bytes(text: &str) -> Option<Bytes> {
        Some(Bytes::copy_from_slice(text.as_bytes()))
    }

    fn at(millis: u64) -> Instant {
        Instant::from_nanos(millis * 1_000_000)
    }

    /// The probes that are due: their session, its newest message, and its oldest kept one.
    fn probes(table: &mut Unacknowledged, now: Instant, all: bool) -> Vec<(u64, u64, u64)> {
        let mut sent = Vec::new();
        table.probe(now, all, 100, &mut |probe| {
            sent.push((probe.client, probe.body.unwrap().get_u64(), probe.first))
        });
        assert_eq!(table.check(), Ok(()));
        sent
    }

    /// The numbers that follow a SACK of session 7 with this gap. 0 is a probe.
    fn retransmitted(table: &mut Unacknowledged, gap: std::ops::Range<u64>) -> Vec<u64> {
        let sack = Sack {
            newest: 99,
            room: 1 << 20,
            gaps: vec![gap],
            ..Sack::default()
        };
        let mut sent = Vec::new();
        table.retransmit(at(0), 7, (1, &sack), None, &mut |message| {
            sent.push(message.number)
        });
        sent
    }

    #[test]
    fn clients_are_probed_until_they_have_acknowledged_their_messages() {
        let mut table = Unacknowledged::default();
        for (client, text) in [(7, "a"), (8, "b"), (7, "c")] {
            assert_eq!(push(&mut table, client, 5, bytes(text)), 0);
        }
        assert_eq!(
            table
                .first_copy(7)
                .map(|message| (message.number, message.body)),
            Some((2, Some(&b"c"[..])))
        );
        assert_eq!(probes(&mut table, at(0), false), []);
        assert_eq!(probes(&mut table, at(49), false), []);
        assert_eq!(probes(&mut table, at(50), false), [(7, 2, 1), (8, 1, 1)]);
        assert_eq!(probes(&mut table, at(99), false), []);
        table.acknowledge(7, 1);
        table.acknowledge(8, 9);
        assert_eq!(
            (
                probes(&mut table, at(99), true),
                retransmitted(&mut table, 1..9)
            ),
            (vec![(7, 2, 2)], vec![2])
        );
        table.acknowledge(7, 2);
        assert!(!table.is_awaiting() && probes(&mut table, at(9999), true).is_empty());
        assert_eq!(table.fill(), (0, 0));
        table.forget(7);
        table.forget(8);
        assert_eq!(table.hash(), 0);
    }

    #[test]
    fn a_silent_client_learns_that_it_has_missed_the_oldest_messages() {
        let mut table = Unacknowledged::default();
        let body = Bytes::from(vec![0; (1 << 20) - MESSAGE_COST]);
        let count = MESSAGE_BYTES_MAX as u64 >> 20;
        for number in 1..=count {
            assert_eq!(push(&mut table, 7, 5, Some(body.clone())), 0);
            assert_eq!(
                table.first_copy(7).is_some(),
                number <= INBOX_BYTES as u64 >> 20,
                "message {number}"
            );
        }
        assert_eq!(
            (table.fill().1, push(&mut table, 7, 6, bytes("b"))),
            (MESSAGE_BYTES_MAX, 1)
        );
        assert_eq!(
            (
                retransmitted(&mut table, 1..2),
                probes(&mut table, at(0), true)
            ),
            (vec![0], vec![(7, count + 1, 2)])
        );
        // Another client's message drops all of them.
        assert_eq!(
            push(
                &mut table,
                8,
                7,
                Some(vec![0; MESSAGE_BYTES_MAX - MESSAGE_COST].into())
            ),
            count
        );
        assert!(table.first_copy(8).is_some(), "one message always has room");
        assert_eq!(
            probes(&mut table, at(50), true),
            [(7, count + 1, count + 2), (8, 1, 1)]
        );
        table.acknowledge(7, count + 1);
        assert_eq!(probes(&mut table, at(50), true), [(8, 1, 1)]);
    }

    #[test]
    fn first_copies_end_although_many_silent_clients_share_the_room() {
        let mut table = Unacknowledged::default();
        let body = Bytes::from(vec![0; (1 << 20) - MESSAGE_COST]);
        // 16 MiB more than the limit, so client 3 loses its first two messages.
        for _ in 0..((MESSAGE_BYTES_MAX >> 20) + 16) / 10 {
            (0..10).for_each(|client| _ = push(&mut table, client, 5, Some(body.clone())));
        }
        assert!((0..10).all(|client| table.first_copy(client).is_none()));
        table.acknowledge(3, 2);
        push(&mut table, 3, 6, bytes("a"));
        assert!(
            table.first_copy(3).is_some(),
            "the client has acknowledged what it has missed"
        );
    }

    #[test]
    fn a_snapshot_has_the_same_messages() {
        let mut table = Unacknowledged::default();
        for (client, body) in [(7, bytes("a")), (8, None), (7, bytes("")), (7, bytes("d"))] {
            push(&mut table, client, 5, body);
        }
        table.acknowledge(7, 1);
        let mut snapshot = Vec::new();
        table.write(&mut snapshot).unwrap();
        let mut from = &snapshot[..];
        let mut restored = read(&mut from).unwrap();
        assert_eq!(
            (restored.hash(), restored.fill(), from),
            (table.hash(), table.fill(), &[][..])
        );
        assert_eq!(
            probes(&mut restored, at(0), true),
            probes(&mut table, at(0), true)
        );
        assert_eq!(retransmitted(&mut restored, 1..9), [2, 3]);
        for len in 0..snapshot.len() {
            assert!(read(&mut &snapshot[..len]).is_err(), "{len} bytes");
        }
    }
}
