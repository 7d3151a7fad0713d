//! Messages of the service to clients: [`Unacknowledged`] keeps them until the clients acknowledge
//! them (protocol.md §5.10).
//!
//! The messages and their numbers are replicated state. *When* to repeat them is not: only the
//! leader does so, by its own clock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use r2p2::{Handle, Instant, OrderedSlab};

use crate::id::LogIndex;
use crate::session::{SnapshotError, mix, mix_bytes};

/// Maximum number of unacknowledged messages of one session. One more drops the oldest.
pub const MESSAGES_MAX: usize = 1024;

/// Maximum size of all unacknowledged messages, in bytes. Each counts with its body and
/// `MESSAGE_COST`. Beyond it, the oldest messages of all sessions are dropped.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Memory that a message takes beside its body, in bytes.
const MESSAGE_COST: usize = 128;

/// Time until a message is repeated for the first time. An acknowledgement takes 10 ms and two
/// round trips.
const REPEAT_AFTER_MIN: Duration = Duration::from_millis(50);

/// Maximum time between two repetitions.
const REPEAT_AFTER_MAX: Duration = Duration::from_secs(2);

/// Maximum number of messages that are repeated to one session at a time.
const REPEATED_MAX: usize = 16;

/// The unacknowledged messages of all sessions.
#[derive(Clone, Debug, Default)]
pub(super) struct Unacknowledged {
    queues: BTreeMap<u64, Queue>,
    /// All messages, in log order.
    messages: OrderedSlab<Message>,
    bytes: usize,
    /// Sum of the hashes of all queues and messages.
    sum: u64,
    repetition: Repetition,
}

/// The messages of one session. It exists from the first message until the session ends.
#[derive(Clone, Debug)]
struct Queue {
    /// The client has taken or missed all messages up to this number.
    acknowledged: u64,
    /// Number of the next message. The first one has number 1.
    next: u64,
    /// The kept messages, which are the newest ones.
    kept: VecDeque<Handle>,
    /// Local time of the next repetition of the kept messages, and the wait after that repetition.
    repeat: (Instant, Duration),
}

/// A message to a client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Message {
    pub(super) client: u64,
    pub(super) number: u64,
    /// Index of the entry that caused the message.
    pub(super) index: LogIndex,
    /// The contents; `None` if the client misses this message, because it was too long or the
    /// client is outdated.
    pub(super) body: Option<Bytes>,
    hash: u64,
}

/// The schedule by which this node repeats unacknowledged messages if it leads. Each session with
/// such messages is in exactly one of the two sets.
#[derive(Clone, Debug, Default)]
struct Repetition {
    /// Sessions without a time for the next repetition.
    fresh: BTreeSet<u64>,
    /// Sessions by the local time of their next repetition.
    due: BTreeSet<(Instant, u64)>,
}

/// A message on its way to a client.
#[derive(Debug)]
pub(super) struct Outgoing<'a> {
    pub(super) client: u64,
    pub(super) number: u64,
    /// Number of the oldest message that is kept for this client, which misses all earlier ones.
    pub(super) first: u64,
    pub(super) index: LogIndex,
    pub(super) body: Option<&'a Bytes>,
}

impl Queue {
    /// Number of the oldest message that is kept.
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
        Self { client, number, index, body, hash: mix(&[6, client, number, index, contents]) }
    }

    fn cost(&self) -> usize {
        self.body.as_ref().map_or(0, Bytes::len) + MESSAGE_COST
    }
}

impl Unacknowledged {
    /// Adds a message to an open session, and returns how many old messages were dropped for it.
    pub(super) fn push(&mut self, client: u64, index: LogIndex, body: Option<Bytes>) -> u64 {
        let new = Queue { acknowledged: 0, next: 1, kept: VecDeque::new(), repeat: Default::default() };
        let queue = self.queues.entry(client).or_insert(new);
        if queue.acknowledged + 1 == queue.next {
            self.repetition.fresh.insert(client);
        }
        let message = Message::new(client, queue.next, index, body);
        if queue.next > 1 {
            self.sum = self.sum.wrapping_sub(queue.hash(client));
        }
        queue.next += 1;
        self.sum = self.sum.wrapping_add(queue.hash(client)).wrapping_add(message.hash);
        self.bytes += message.cost();
        queue.kept.push_back(self.messages.push_back(message));
        let mut dropped = 0;
        if queue.kept.len() > MESSAGES_MAX
            && let Some(oldest) = queue.kept.pop_front()
        {
            self.remove(oldest);
            dropped += 1;
        }
        while self.bytes > MESSAGE_BYTES_MAX
            && let Some(oldest) = self.messages.front()
        {
            let client = self.messages.get(oldest).client;
            // The oldest message of all is also the oldest of its session.
            self.queues.get_mut(&client).and_then(|queue| queue.kept.pop_front());
            self.remove(oldest);
            dropped += 1;
        }
        dropped
    }

    /// The newest message of a session.
    pub(super) fn newest(&self, client: u64) -> Option<Outgoing<'_>> {
        self.queues.get(&client).map(|queue| self.outgoing(client, queue, queue.next - 1))
    }

    /// Removes the messages up to `number`, which the client has taken or missed.
    pub(super) fn acknowledge(&mut self, client: u64, number: u64) {
        let Some(queue) = self.queues.get_mut(&client) else { return };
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
        let (at, _) = std::mem::take(&mut queue.repeat);
        let is_complete = queue.acknowledged + 1 == queue.next;
        self.repetition.due.remove(&(at, client));
        // The client is alive, so the next messages are not repeated with the long waits of a
        // silent one.
        if is_complete {
            self.repetition.fresh.remove(&client);
        } else {
            self.repetition.fresh.insert(client);
        }
        removed.into_iter().for_each(|handle| self.remove(handle));
    }

    /// Removes everything about a session that has ended.
    pub(super) fn forget(&mut self, client: u64) {
        let Some(queue) = self.queues.remove(&client) else { return };
        self.sum = self.sum.wrapping_sub(queue.hash(client));
        self.repetition.fresh.remove(&client);
        self.repetition.due.remove(&(queue.repeat.0, client));
        queue.kept.into_iter().for_each(|handle| self.remove(handle));
    }

    /// Whether any client has messages to acknowledge.
    pub(super) fn is_awaiting(&self) -> bool {
        !self.repetition.fresh.is_empty() || !self.repetition.due.is_empty()
    }

    /// Passes the messages whose repetition is due at `now` to `send`. With `all`, the messages of
    /// every session are due. After `budget` messages, it begins with no further session.
    pub(super) fn repeat(&mut self, now: Instant, all: bool, budget: usize, send: &mut dyn FnMut(&Outgoing<'_>)) {
        let wait = if all { Duration::ZERO } else { REPEAT_AFTER_MIN };
        for client in std::mem::take(&mut self.repetition.fresh) {
            if let Some(queue) = self.queues.get_mut(&client) {
                queue.repeat = (now + wait, REPEAT_AFTER_MIN);
                self.repetition.due.insert((queue.repeat.0, client));
            }
        }
        if all {
            for (at, client) in std::mem::take(&mut self.repetition.due) {
                let at = at.min(now);
                if let Some(queue) = self.queues.get_mut(&client) {
                    queue.repeat = (at, REPEAT_AFTER_MIN);
                    self.repetition.due.insert((at, client));
                }
            }
        }
        let mut sent = 0;
        while sent < budget
            && let Some(&(at, client)) = self.repetition.due.first()
            && at <= now
        {
            self.repetition.due.pop_first();
            let Some(queue) = self.queues.get_mut(&client) else { continue };
            queue.repeat = (now + queue.repeat.1, (queue.repeat.1 * 2).min(REPEAT_AFTER_MAX));
            self.repetition.due.insert((queue.repeat.0, client));
            let queue = &self.queues[&client];
            // If all messages were dropped, the last number tells the client that it has missed
            // them.
            let numbers = queue.first().min(queue.next - 1)..queue.next;
            for number in numbers.take(REPEATED_MAX) {
                send(&self.outgoing(client, queue, number));
                sent += 1;
            }
        }
    }

    /// Hash of the replicated part; 0 if no session has ever received a message.
    pub(super) fn hash(&self) -> u64 {
        self.sum
    }

    /// Number of unacknowledged messages, and their size in bytes.
    pub(super) fn fill(&self) -> (usize, usize) {
        (self.messages.len(), self.bytes)
    }

    /// The sessions that have received a message and have not ended.
    pub(super) fn clients(&self) -> impl Iterator<Item = u64> {
        self.queues.keys().copied()
    }

    /// Checks the sums and the schedule against the messages. Returns the violated invariant.
    pub(super) fn check(&self) -> Result<(), String> {
        let queues = self.queues.iter().map(|(client, queue)| queue.hash(*client));
        let sum = queues.chain(self.messages.iter().map(|message| message.hash)).fold(0, u64::wrapping_add);
        let is_counted = sum == self.sum && self.messages.iter().map(Message::cost).sum::<usize>() == self.bytes;
        invariant!(is_counted, "the hash and the size of the unacknowledged messages are those of their contents");
        let Repetition { fresh, due } = &self.repetition;
        for (client, queue) in &self.queues {
            let schedules = usize::from(fresh.contains(client)) + usize::from(due.contains(&(queue.repeat.0, *client)));
            let is_right = schedules == usize::from(queue.acknowledged + 1 < queue.next);
            invariant!(is_right, "exactly the sessions with unacknowledged messages are scheduled for a repetition");
        }
        Ok(())
    }

    fn outgoing<'a>(&'a self, client: u64, queue: &Queue, number: u64) -> Outgoing<'a> {
        let first = queue.first();
        let place = number.checked_sub(first).and_then(|place| queue.kept.get(place as usize));
        let message = place.map(|handle| self.messages.get(*handle));
        let (index, body) = message.map_or((0, None), |message| (message.index, message.body.as_ref()));
        Outgoing { client, number, first, index, body }
    }

    fn remove(&mut self, handle: Handle) {
        let message = self.messages.remove(handle);
        self.bytes -= message.cost();
        self.sum = self.sum.wrapping_sub(message.hash);
    }

    /// Encodes the queues and messages.
    pub(super) fn emit(&self, to: &mut Vec<u8>) {
        to.put_u64(self.queues.len() as u64);
        for (client, queue) in &self.queues {
            [*client, queue.acknowledged, queue.next].into_iter().for_each(|number| to.put_u64(number));
        }
        to.put_u64(self.messages.len() as u64);
        for message in self.messages.iter() {
            [message.client, message.number, message.index].into_iter().for_each(|number| to.put_u64(number));
            to.put_u8(u8::from(message.body.is_some()));
            if let Some(body) = &message.body {
                to.put_u64(body.len() as u64);
                to.put_slice(body);
            }
        }
    }

    /// Decodes what [`Self::emit`] has written. Any bytes are safe.
    pub(super) fn parse(from: &mut &[u8]) -> Result<Self, SnapshotError> {
        let damaged = SnapshotError::Damaged("a message to a client is out of order");
        let mut table = Self::default();
        for _ in 0..from.try_get_u64()? {
            let (client, acknowledged, next) = (from.try_get_u64()?, from.try_get_u64()?, from.try_get_u64()?);
            if acknowledged >= next {
                return Err(damaged);
            }
            let queue = Queue { acknowledged, next, kept: VecDeque::new(), repeat: Default::default() };
            table.sum = table.sum.wrapping_add(queue.hash(client));
            if acknowledged + 1 < next {
                table.repetition.fresh.insert(client);
            }
            table.queues.insert(client, queue);
        }
        // The number that the next message of each session must have.
        let mut expected = BTreeMap::new();
        for _ in 0..from.try_get_u64()? {
            let (client, number, index) = (from.try_get_u64()?, from.try_get_u64()?, from.try_get_u64()?);
            let body = if from.try_get_u8()? == 0 {
                None
            } else {
                let len = usize::try_from(from.try_get_u64()?).map_err(|_| SnapshotError::Truncated)?;
                let (body, rest) = from.split_at_checked(len).ok_or(SnapshotError::Truncated)?;
                *from = rest;
                Some(Bytes::copy_from_slice(body))
            };
            let Some(queue) = table.queues.get_mut(&client) else { return Err(damaged) };
            if expected.insert(client, number + 1).is_some_and(|expected| expected != number) {
                return Err(damaged);
            }
            let message = Message::new(client, number, index, body);
            table.sum = table.sum.wrapping_add(message.hash);
            table.bytes += message.cost();
            queue.kept.push_back(table.messages.push_back(message));
        }
        if expected.iter().any(|(client, expected)| table.queues[client].next != *expected) {
            return Err(damaged);
        }
        Ok(table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(text: &str) -> Option<Bytes> {
        Some(Bytes::copy_from_slice(text.as_bytes()))
    }

    fn at(millis: u64) -> Instant {
        Instant::from_nanos(millis * 1_000_000)
    }

    /// The numbers that are repeated, each with the oldest number that is kept.
    fn repeated(table: &mut Unacknowledged, now: Instant, all: bool) -> Vec<(u64, u64, u64)> {
        let mut sent = Vec::new();
        table.repeat(now, all, 100, &mut |message| sent.push((message.client, message.number, message.first)));
        assert_eq!(table.check(), Ok(()));
        sent
    }

    #[test]
    fn messages_are_repeated_until_they_are_acknowledged() {
        let mut table = Unacknowledged::default();
        for (client, text) in [(7, "a"), (8, "b"), (7, "c")] {
            assert_eq!(table.push(client, 5, bytes(text)), 0);
        }
        assert_eq!(table.newest(7).map(|message| (message.number, message.body.cloned())), Some((2, bytes("c"))));
        assert_eq!(repeated(&mut table, at(0), false), []);
        assert_eq!(repeated(&mut table, at(49), false), []);
        assert_eq!(repeated(&mut table, at(50), false), [(7, 1, 1), (7, 2, 1), (8, 1, 1)]);
        assert_eq!(repeated(&mut table, at(99), false), []);
        table.acknowledge(7, 1);
        table.acknowledge(8, 9);
        assert_eq!(repeated(&mut table, at(99), true), [(7, 2, 2)]);
        table.acknowledge(7, 2);
        assert!(!table.is_awaiting() && repeated(&mut table, at(9999), true).is_empty());
        assert_eq!(table.fill(), (0, 0));
        table.forget(7);
        table.forget(8);
        assert_eq!(table.hash(), 0);
    }

    #[test]
    fn a_silent_client_learns_that_it_has_missed_the_oldest_messages() {
        let mut table = Unacknowledged::default();
        for _ in 0..MESSAGES_MAX {
            assert_eq!(table.push(7, 5, bytes("a")), 0);
        }
        assert_eq!(table.push(7, 6, bytes("b")), 1);
        assert_eq!(repeated(&mut table, at(0), true)[0], (7, 2, 2));
        // Another client's messages drop all of them.
        let large = Bytes::from(vec![0; MESSAGE_BYTES_MAX - MESSAGE_COST]);
        assert_eq!(table.push(8, 7, Some(large)), MESSAGES_MAX as u64);
        let next = MESSAGES_MAX as u64 + 2;
        assert_eq!(repeated(&mut table, at(50), true), [(7, next - 1, next), (8, 1, 1)]);
        assert_eq!(table.fill().1, MESSAGE_BYTES_MAX);
        table.acknowledge(7, next - 1);
        assert_eq!(repeated(&mut table, at(50), true), [(8, 1, 1)]);
    }

    #[test]
    fn a_snapshot_has_the_same_messages() {
        let mut table = Unacknowledged::default();
        for (client, body) in [(7, bytes("a")), (8, None), (7, bytes("")), (7, bytes("d"))] {
            table.push(client, 5, body);
        }
        table.acknowledge(7, 1);
        let mut snapshot = Vec::new();
        table.emit(&mut snapshot);
        let mut from = &snapshot[..];
        let mut restored = Unacknowledged::parse(&mut from).unwrap();
        assert_eq!((restored.hash(), restored.fill(), from), (table.hash(), table.fill(), &[][..]));
        assert_eq!(repeated(&mut restored, at(0), true), repeated(&mut table, at(0), true));
        for len in 0..snapshot.len() {
            assert!(Unacknowledged::parse(&mut &snapshot[..len]).is_err(), "{len} bytes");
        }
    }
}
