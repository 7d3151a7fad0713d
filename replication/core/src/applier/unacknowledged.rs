//! Events that clients have yet to acknowledge (docs/internals/protocol/services.md#events).
//!
//! Every node keeps the events and their numbers as replicated state. Only the leader retransmits
//! them and sends *probes*, which tell a client the oldest and newest events kept so that it can
//! detect losses.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use r2p2::wire::{INBOX_BYTES, MESSAGE_COST, Sack};
use r2p2::{Handle, Instant, OrderedSlab};

use super::retransmitter::{Backlog, Retransmitter, Round};
use crate::Format;
use crate::id::LogIndex;
use crate::mixing::{mix, mix_bytes};
use crate::session::SnapshotError;
use crate::session::fields::{FieldReader, write_body, write_u64s};

/// What an event adds to its session's backlog, besides its body. With [`MESSAGE_COST`], a few
/// hundred tiny private events would outweigh a share of a broadcast.
const BACKLOG_OVERHEAD: usize = 16;

/// Delay before the first probe. An acknowledgement normally takes 10 ms plus two round trips.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(50);

const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(2);

const QUEUE_HASH_TAG: u64 = 5;
const MESSAGE_HASH_TAG: u64 = 6;

#[derive(Clone, Debug, Default)]
pub(super) struct Unacknowledged {
    queues: BTreeMap<u64, Queue>,
    messages: OrderedSlab<Message>,
    bytes: usize,
    hash_sum: u64,
    probes: Probes,
    /// The sessions that have events, by backlog. It only exists from an eviction until half of the
    /// space is free again, so that other events don't pay for it.
    ranking: Option<BTreeSet<Rank>>,
}

/// The highest rank loses first. Among equals that is the lowest id, which a broadcast has usually
/// been sent to already.
type Rank = (usize, Reverse<u64>);

/// One session's events. Exists from its first event until the session closes.
#[derive(Clone, Debug)]
struct Queue {
    /// The client has received, or knows it missed, every event up to this number.
    acknowledged: u64,
    next_number: u64,
    /// The newest unacknowledged events, in order. Older ones may have been dropped.
    retained: VecDeque<Handle>,
    bytes: usize,
    /// Like `bytes`, but with [`BACKLOG_OVERHEAD`] for each event.
    backlog: usize,
    probe: ProbeTimer,
    /// Exists from the first SACK until everything is acknowledged.
    retransmitter: Option<Box<Retransmitter>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct ProbeTimer {
    due: Instant,
    interval: Duration,
}

impl ProbeTimer {
    fn scheduled_for(self, client: u64) -> ScheduledProbe {
        ScheduledProbe {
            due: self.due,
            client,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Message {
    pub(super) client: u64,
    pub(super) number: u64,
    pub(super) index: LogIndex,
    /// `None` if the event was too large or the client is incompatible.
    pub(super) body: Option<Bytes>,
    hash: u64,
}

/// The probe schedule. Each session with unacknowledged events is in exactly one of these sets.
#[derive(Clone, Debug, Default)]
struct Probes {
    unscheduled: BTreeSet<u64>,
    /// Sessions by the local time of their next probe.
    due: BTreeSet<ScheduledProbe>,
}

/// Ordered by time, then by session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct ScheduledProbe {
    due: Instant,
    client: u64,
}

#[derive(Debug)]
pub(super) struct Outgoing<'a> {
    pub(super) client: u64,
    /// The retransmission round's label, or 0.
    pub(super) label: u16,
    /// 0 for a probe.
    pub(super) number: u64,
    pub(super) first_retained: u64,
    pub(super) index: LogIndex,
    pub(super) body: Option<&'a [u8]>,
}

impl Queue {
    fn new(acknowledged: u64, next: u64) -> Self {
        Self {
            acknowledged,
            next_number: next,
            retained: VecDeque::new(),
            bytes: 0,
            backlog: 0,
            probe: ProbeTimer::default(),
            retransmitter: None,
        }
    }

    fn get<'a>(&self, number: u64, messages: &'a OrderedSlab<Message>) -> &'a Message {
        messages.get(self.retained[(number - self.first_retained()) as usize])
    }

    /// Reports the oldest and newest events kept, so that the client can detect losses.
    fn send_probe(&self, client: u64, label: u16, send: &mut dyn FnMut(&Outgoing<'_>)) {
        let newest = (self.next_number - 1).to_be_bytes();
        send(&Outgoing {
            client,
            label,
            number: 0,
            first_retained: self.first_retained(),
            index: 0,
            body: Some(&newest),
        });
    }

    fn first_retained(&self) -> u64 {
        self.next_number - self.retained.len() as u64
    }

    fn rank(&self, client: u64) -> Option<Rank> {
        (self.backlog > 0).then_some((self.backlog, Reverse(client)))
    }

    fn retain(&mut self, message: Message, messages: &mut OrderedSlab<Message>) {
        self.bytes += message.cost();
        self.backlog += message.weight();
        self.retained.push_back(messages.push_back(message));
    }

    fn has_unacknowledged(&self) -> bool {
        self.acknowledged + 1 < self.next_number
    }

    fn hash(&self, client: u64) -> u64 {
        mix(&[QUEUE_HASH_TAG, client, self.acknowledged, self.next_number])
    }
}

impl Message {
    fn new(client: u64, number: u64, index: LogIndex, body: Option<Bytes>) -> Self {
        let body_hash = body.as_ref().map_or(0, |body| mix_bytes(body));
        Self {
            client,
            number,
            index,
            body,
            hash: mix(&[MESSAGE_HASH_TAG, client, number, index, body_hash]),
        }
    }

    fn cost(&self) -> usize {
        self.body.as_ref().map_or(0, Bytes::len) + MESSAGE_COST
    }

    fn weight(&self) -> usize {
        self.cost() - MESSAGE_COST + BACKLOG_OVERHEAD
    }

    fn outgoing(&self, first_retained: u64, label: u16) -> Outgoing<'_> {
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
            first_retained,
            index,
            body: self.body.as_deref(),
        }
    }
}

impl Unacknowledged {
    /// Queues an event from entry `index`.
    ///
    /// Returns how many events were dropped to stay within `bytes_max`.
    pub(super) fn push(
        &mut self,
        client: u64,
        index: LogIndex,
        body: Option<Bytes>,
        (bytes_max, format): (usize, Format),
    ) -> u64 {
        if self.bytes < bytes_max / 2 {
            self.ranking = None;
        }

        let queue = self
            .queues
            .entry(client)
            .or_insert_with(|| Queue::new(0, 1));
        if queue.acknowledged + 1 == queue.next_number {
            self.probes.unscheduled.insert(client);
        }

        let message = Message::new(client, queue.next_number, index, body);
        // A queue only contributes to the hash from its first event on.
        if queue.next_number > 1 {
            self.hash_sum = self.hash_sum.wrapping_sub(queue.hash(client));
        }
        queue.next_number += 1;
        self.hash_sum = self
            .hash_sum
            .wrapping_add(queue.hash(client))
            .wrapping_add(message.hash);

        self.bytes += message.cost();
        let before = queue.rank(client);
        queue.retain(message, &mut self.messages);
        rerank(&mut self.ranking, before, queue.rank(client));

        let mut dropped = 0;
        while self.bytes > bytes_max
            && let Some(victim) = self.choose_victim(format)
            && let Some(queue) = self.queues.get_mut(&victim)
            && let Some(oldest) = queue.retained.pop_front()
        {
            self.remove(oldest);
            dropped += 1;
        }
        dropped
    }

    /// Returns the session that must give up its oldest event.
    fn choose_victim(&mut self, format: Format) -> Option<u64> {
        if format == Format::FIRST {
            return Some(self.messages.get(self.messages.front()?).client);
        }
        let ranking = self.ranking.get_or_insert_with(|| rank_all(&self.queues));
        ranking.last().map(|&(_, Reverse(client))| client)
    }

    /// Returns the newest event, or `None` if the client's buffer may be full and it must wait for
    /// a SACK.
    pub(super) fn first_transmission(&self, client: u64) -> Option<Outgoing<'_>> {
        let queue = self.queues.get(&client)?;
        // Dropped events no longer count in `bytes`, but may still occupy the client's buffer.
        let has_dropped = queue.first_retained() != queue.acknowledged + 1;
        // A single event is sent whatever its size, because the client always accepts the one that
        // its application is waiting for.
        let has_space = !has_dropped && (queue.bytes <= INBOX_BYTES || queue.retained.len() == 1);
        if !has_space {
            return None;
        }

        let newest = self.messages.get(*queue.retained.back()?);
        Some(newest.outgoing(queue.first_retained(), 0))
    }

    pub(super) fn acknowledge(&mut self, client: u64, number: u64) {
        let Some(queue) = self.queues.get_mut(&client) else {
            return;
        };
        // The number comes from the client, which must not acknowledge events that don't exist yet.
        let number = number.min(queue.next_number - 1);
        if number <= queue.acknowledged {
            return;
        }

        self.hash_sum = self.hash_sum.wrapping_sub(queue.hash(client));
        queue.acknowledged = number;
        self.hash_sum = self.hash_sum.wrapping_add(queue.hash(client));

        let mut removed = Vec::new();
        while queue.first_retained() <= number
            && let Some(oldest) = queue.retained.pop_front()
        {
            removed.push(oldest);
        }

        // The client is alive, so reset the probe backoff.
        let probe = std::mem::take(&mut queue.probe);
        self.probes.due.remove(&probe.scheduled_for(client));
        let is_fully_acknowledged = queue.acknowledged + 1 == queue.next_number;
        if is_fully_acknowledged {
            queue.retransmitter = None;
            // Don't let an idle session hold on to the memory of a backlog.
            queue.retained.shrink_to(64);
            self.probes.unscheduled.remove(&client);
        } else {
            self.probes.unscheduled.insert(client);
        }

        for handle in removed {
            self.remove(handle);
        }
    }

    pub(super) fn remove_session(&mut self, client: u64) {
        let Some(queue) = self.queues.remove(&client) else {
            return;
        };

        self.hash_sum = self.hash_sum.wrapping_sub(queue.hash(client));
        self.probes.unscheduled.remove(&client);
        self.probes.due.remove(&queue.probe.scheduled_for(client));
        rerank(&mut self.ranking, queue.rank(client), None);
        for handle in queue.retained {
            self.remove(handle);
        }
    }

    pub(super) fn has_unacknowledged(&self) -> bool {
        !self.probes.unscheduled.is_empty() || !self.probes.due.is_empty()
    }

    /// Responds to a numbered SACK, resending as many missing events as the window allows.
    pub(super) fn retransmit(
        &mut self,
        now: Instant,
        client: u64,
        sack: (u32, &Sack),
        initial_round: Option<u64>,
        send: &mut dyn FnMut(&Outgoing<'_>),
    ) {
        let Some(queue) = self
            .queues
            .get_mut(&client)
            .filter(|queue| queue.has_unacknowledged())
        else {
            return;
        };
        let mut retransmitter = queue.retransmitter.take().unwrap_or_else(|| {
            Box::new(match initial_round {
                Some(round) => Retransmitter::with_initial_round(now, round),
                None => Retransmitter::new(now),
            })
        });

        let first = queue.first_retained();
        let backlog = Backlog {
            numbers: first..queue.next_number,
            bytes: queue.bytes,
        };
        let cost_of = |number| queue.get(number, &self.messages).cost();
        match retransmitter.handle_sack(now, sack, backlog, cost_of) {
            Some((label, Round::Messages(numbers))) => {
                for number in numbers {
                    send(&queue.get(number, &self.messages).outgoing(first, label));
                }
            }
            Some((label, Round::Probe)) => queue.send_probe(client, label, send),
            None => {}
        }
        queue.retransmitter = Some(retransmitter);
    }

    /// Sends up to `budget` due probes.
    pub(super) fn probe(
        &mut self,
        now: Instant,
        probe_all: bool,
        budget: usize,
        send: &mut dyn FnMut(&Outgoing<'_>),
    ) {
        self.schedule_probes(now, probe_all);

        let mut sent = 0;
        while sent < budget
            && let Some(&ScheduledProbe { due, client }) = self.probes.due.first()
            && due <= now
        {
            self.probes.due.pop_first();
            let Some(queue) = self.queues.get_mut(&client) else {
                continue;
            };

            queue.probe.due = now + queue.probe.interval;
            // The client may be dead, and its session can last for minutes.
            queue.probe.interval = (queue.probe.interval * 2).min(PROBE_INTERVAL_MAX);
            self.probes.due.insert(queue.probe.scheduled_for(client));

            // A probe counts as a round, so its echo shows that earlier retransmissions which are
            // still missing were lost.
            let label = queue
                .retransmitter
                .as_mut()
                .map_or(0, |retransmitter| retransmitter.begin_round(now));
            queue.send_probe(client, label, send);
            sent += 1;
        }
    }

    /// Schedules the first probe of each session that has none, and with `probe_all` moves every
    /// probe up to `now`.
    fn schedule_probes(&mut self, now: Instant, probe_all: bool) {
        let delay = if probe_all {
            Duration::ZERO
        } else {
            PROBE_INTERVAL_MIN
        };
        for client in std::mem::take(&mut self.probes.unscheduled) {
            if let Some(queue) = self.queues.get_mut(&client) {
                queue.probe = ProbeTimer {
                    due: now + delay,
                    interval: PROBE_INTERVAL_MIN,
                };
                self.probes.due.insert(queue.probe.scheduled_for(client));
            }
        }

        if probe_all {
            for ScheduledProbe { due, client } in std::mem::take(&mut self.probes.due) {
                let due = due.min(now);
                if let Some(queue) = self.queues.get_mut(&client) {
                    queue.probe = ProbeTimer {
                        due,
                        interval: PROBE_INTERVAL_MIN,
                    };
                    self.probes.due.insert(ScheduledProbe { due, client });
                }
            }
        }
    }

    /// Hash of the events and their numbering; 0 if no open session has been sent any.
    pub(super) fn hash(&self) -> u64 {
        self.hash_sum
    }

    /// Returns the number of events kept and their total cost in bytes.
    pub(super) fn usage(&self) -> (usize, usize) {
        (self.messages.len(), self.bytes)
    }

    pub(super) fn clients(&self) -> impl Iterator<Item = u64> {
        self.queues.keys().copied()
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let queue_hashes = self
            .queues
            .iter()
            .map(|(client, queue)| queue.hash(*client));
        let message_hashes = self.messages.iter().map(|message| message.hash);
        let sum = queue_hashes
            .chain(message_hashes)
            .fold(0, u64::wrapping_add);
        let total_bytes: usize = self.messages.iter().map(Message::cost).sum();
        invariant!(
            sum == self.hash_sum && total_bytes == self.bytes,
            "the hash and the size of the unacknowledged messages are those of their contents"
        );

        invariant!(
            self.ranking
                .as_ref()
                .is_none_or(|it| *it == rank_all(&self.queues)),
            "the ranking has the current backlog of each session"
        );

        let Probes { unscheduled, due } = &self.probes;
        for (client, queue) in &self.queues {
            let bytes: usize = queue
                .retained
                .iter()
                .map(|kept| self.messages.get(*kept).cost())
                .sum();
            invariant!(
                bytes == queue.bytes
                    && bytes
                        == queue.backlog + queue.retained.len() * (MESSAGE_COST - BACKLOG_OVERHEAD),
                "session {client} counts {} of {bytes} bytes",
                queue.bytes
            );

            let ids = queue
                .retained
                .iter()
                .map(|kept| self.messages.get(*kept))
                .map(|message| (message.client, message.number));
            let is_contiguous =
                ids.eq((queue.first_retained()..queue.next_number).map(|number| (*client, number)));
            invariant!(
                is_contiguous && queue.first_retained() > queue.acknowledged,
                "a session keeps its newest unacknowledged messages"
            );

            if let Some(retransmitter) = &queue.retransmitter {
                retransmitter.check()?;
            }

            let scheduled_probes = usize::from(unscheduled.contains(client))
                + usize::from(due.contains(&queue.probe.scheduled_for(*client)));
            let is_scheduled_correctly =
                scheduled_probes == usize::from(queue.has_unacknowledged());
            invariant!(
                is_scheduled_correctly,
                "exactly the sessions with unacknowledged messages are scheduled for a probe"
            );
        }

        let waiting = self
            .queues
            .values()
            .filter(|queue| queue.has_unacknowledged())
            .count();
        invariant!(
            unscheduled.len() + due.len() == waiting,
            "no other probe is scheduled"
        );

        let kept: usize = self.queues.values().map(|queue| queue.retained.len()).sum();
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
            let before = queue.rank(message.client);
            queue.bytes -= message.cost();
            queue.backlog -= message.weight();
            rerank(&mut self.ranking, before, queue.rank(message.client));
        }
        self.hash_sum = self.hash_sum.wrapping_sub(message.hash);
    }

    pub(super) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        write_u64s(to, [self.queues.len() as u64])?;
        for (client, queue) in &self.queues {
            write_u64s(to, [*client, queue.acknowledged, queue.next_number])?;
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

    /// The inverse of [`Self::write`].
    ///
    /// Safe to call on arbitrary bytes.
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
            table.hash_sum = table.hash_sum.wrapping_add(queue.hash(client));
            if queue.has_unacknowledged() {
                table.probes.unscheduled.insert(client);
            }
            table.queues.insert(client, queue);
        }

        let mut next_numbers = BTreeMap::new();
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
            let Some(next) = number.checked_add(1) else {
                return Err(damaged);
            };
            let expected = next_numbers.insert(client, next);
            if expected.is_some_and(|expected| expected != number) {
                return Err(damaged);
            }

            let message = Message::new(client, number, index, body);
            table.hash_sum = table.hash_sum.wrapping_add(message.hash);
            table.bytes += message.cost();
            queue.retain(message, &mut table.messages);
        }

        let has_gap_at_end = next_numbers
            .iter()
            .any(|(client, next)| table.queues[client].next_number != *next);
        if has_gap_at_end {
            return Err(damaged);
        }
        Ok(table)
    }
}

fn rank_all(queues: &BTreeMap<u64, Queue>) -> BTreeSet<Rank> {
    let ranks = queues.iter().map(|(client, queue)| queue.rank(*client));
    ranks.flatten().collect()
}

fn rerank(ranking: &mut Option<BTreeSet<Rank>>, before: Option<Rank>, after: Option<Rank>) {
    if let Some(ranking) = ranking {
        if let Some(before) = before {
            ranking.remove(&before);
        }
        ranking.extend(after);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Buf;

    use super::*;
    use crate::service::events::MESSAGE_BYTES_MAX;

    fn push(table: &mut Unacknowledged, client: u64, index: LogIndex, body: Option<Bytes>) -> u64 {
        table.push(client, index, body, (MESSAGE_BYTES_MAX, Format::FIRST))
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

    /// Returns the session, newest event and oldest kept event of each due probe.
    fn probes(table: &mut Unacknowledged, now: Instant, all: bool) -> Vec<(u64, u64, u64)> {
        let mut sent = Vec::new();
        table.probe(now, all, 100, &mut |probe| {
            sent.push((
                probe.client,
                probe.body.unwrap().get_u64(),
                probe.first_retained,
            ))
        });
        assert_eq!(table.check(), Ok(()));
        sent
    }

    /// The event numbers sent in response to a SACK from session 7; 0 is a probe.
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
    fn clients_are_probed_until_they_have_acknowledged_their_events() {
        let mut table = Unacknowledged::default();
        for (client, text) in [(7, "a"), (8, "b"), (7, "c")] {
            assert_eq!(push(&mut table, client, 5, bytes(text)), 0);
        }
        assert_eq!(
            table
                .first_transmission(7)
                .map(|message| (message.number, message.body)),
            Some((2, Some(&b"c"[..])))
        );

        assert_eq!(probes(&mut table, at(0), false), []);
        assert_eq!(probes(&mut table, at(49), false), []);
        assert_eq!(probes(&mut table, at(50), false), [(7, 2, 1), (8, 1, 1)]);
        assert_eq!(probes(&mut table, at(99), false), []);

        table.acknowledge(7, 1);
        table.acknowledge(8, 9);
        assert_eq!(probes(&mut table, at(99), true), [(7, 2, 2)]);
        assert_eq!(retransmitted(&mut table, 1..9), [2]);

        table.acknowledge(7, 2);
        assert!(!table.has_unacknowledged() && probes(&mut table, at(9999), true).is_empty());
        assert_eq!(table.usage(), (0, 0));
        table.remove_session(7);
        table.remove_session(8);
        assert_eq!(table.hash(), 0);
    }

    #[test]
    fn a_silent_client_learns_that_it_has_missed_the_oldest_events() {
        let mut table = Unacknowledged::default();
        let body = Bytes::from(vec![0; (1 << 20) - MESSAGE_COST]);
        let count = MESSAGE_BYTES_MAX as u64 >> 20;
        for number in 1..=count {
            assert_eq!(push(&mut table, 7, 5, Some(body.clone())), 0);
            assert_eq!(
                table.first_transmission(7).is_some(),
                number <= INBOX_BYTES as u64 >> 20,
                "message {number}"
            );
        }

        assert_eq!(table.usage().1, MESSAGE_BYTES_MAX);
        assert_eq!(push(&mut table, 7, 6, bytes("b")), 1);
        assert_eq!(retransmitted(&mut table, 1..2), [0]);
        assert_eq!(probes(&mut table, at(0), true), [(7, count + 1, 2)]);
        // Another client's event pushes them all out.
        let huge = vec![0; MESSAGE_BYTES_MAX - MESSAGE_COST];
        assert_eq!(push(&mut table, 8, 7, Some(huge.into())), count);
        assert!(
            table.first_transmission(8).is_some(),
            "one message always has room"
        );
        assert_eq!(
            probes(&mut table, at(50), true),
            [(7, count + 1, count + 2), (8, 1, 1)]
        );

        table.acknowledge(7, count + 1);
        assert_eq!(probes(&mut table, at(50), true), [(8, 1, 1)]);
    }

    #[test]
    fn first_copies_end_although_many_silent_clients_share_the_capacity() {
        let mut table = Unacknowledged::default();
        let body = Bytes::from(vec![0; (1 << 20) - MESSAGE_COST]);
        // 16 MiB more than the limit, so client 3 loses its first two messages.
        for _ in 0..((MESSAGE_BYTES_MAX >> 20) + 16) / 10 {
            for client in 0..10 {
                push(&mut table, client, 5, Some(body.clone()));
            }
        }
        assert!((0..10).all(|client| table.first_transmission(client).is_none()));

        table.acknowledge(3, 2);
        push(&mut table, 3, 6, bytes("a"));
        assert!(
            table.first_transmission(3).is_some(),
            "the client has acknowledged what it has missed"
        );
    }

    #[test]
    fn a_broadcast_does_not_push_out_private_events() {
        const OWNER: u64 = 1;
        let first_kept = |format: Format| {
            let mut table = Unacknowledged::default();
            let limit = (MESSAGE_BYTES_MAX / 10, format);
            for _ in 0..700 {
                table.push(OWNER, 5, bytes("own"), limit);
                for watcher in (2..32).flat_map(|watcher| [watcher; 2]) {
                    table.push(watcher, 5, bytes("a tick of twenty-six bytes"), limit);
                }
            }
            assert!(table.check().is_ok() && table.usage().1 <= limit.0);
            table.queues[&OWNER].first_retained()
        };
        assert_eq!([Format::FIRST, Format::SECOND].map(first_kept), [433, 1]);
    }

    proptest::proptest! {
        /// A replica that has just loaded a snapshot has no ranking.
        #[test]
        fn evictions_depend_only_on_the_replicated_state(
            steps in proptest::collection::vec((0..5_u64, 0..900_usize, 0..10_u8), 1..80),
        ) {
            let mut table = Unacknowledged::default();
            for (client, len, action) in steps {
                let mut snapshot = Vec::new();
                table.write(&mut snapshot).unwrap();
                let mut loaded = read(&mut &snapshot[..]).unwrap();
                for table in [&mut table, &mut loaded] {
                    match action {
                        0 => table.remove_session(client),
                        1 => table.acknowledge(client, len as u64 / 50),
                        _ => {
                            let body = Some(vec![0; len].into());
                            table.push(client, 5, body, (4000, Format::SECOND));
                        }
                    }
                    assert_eq!(table.check(), Ok(()));
                }
                assert!(table.hash() == loaded.hash() && table.usage().1 <= 4000);
            }
        }
    }

    #[test]
    fn a_snapshot_has_the_same_events() {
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
            (restored.hash(), restored.usage(), from),
            (table.hash(), table.usage(), &[][..])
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

    #[test]
    fn an_event_number_that_overflows_is_damage() {
        let client = 7;
        // With wrapping arithmetic, the second sequence would look contiguous.
        for numbers in [&[u64::MAX][..], &[u64::MAX, 0, 1]] {
            let mut snapshot = Vec::new();
            // One session, which has acknowledged nothing and whose next event is number 2.
            write_u64s(&mut snapshot, [1, client, 0, 2]).unwrap();
            write_u64s(&mut snapshot, [numbers.len() as u64]).unwrap();
            for &number in numbers {
                write_u64s(&mut snapshot, [client, number, 5]).unwrap();
                snapshot.push(0); // No body.
            }

            let result = read(&mut &snapshot[..]);
            assert!(
                matches!(result, Err(SnapshotError::Damaged(_))),
                "{numbers:?}"
            );
        }
    }
}
