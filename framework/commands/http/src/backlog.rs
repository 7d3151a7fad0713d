//! Per-session event buffers that share one memory budget.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use serde_json::Value;

use crate::caller::KeyFile;
use crate::limits::Slots;
use crate::sse::encode_event;
use crate::sync::lock;

/// How many bytes of sent events a session keeps, so that a broken stream can resume. A successful
/// write doesn't prove that the caller received the event.
const RESUME_BYTES: usize = 1 << 20;
/// How far an open stream may lag. This is large because one retransmission can fill a gap and
/// release every out-of-order event queued after it.
const LAG_BYTES_MAX: usize = RESUME_BYTES + 2 * r2p2::wire::INBOX_BYTES;
const MESSAGE_OVERHEAD: usize = 256;

/// The event buffers of all sessions. An event counts against the budget until both its backlog and
/// the connection writing it have dropped it.
#[derive(Debug)]
pub(crate) struct Backlogs {
    memory: Arc<Slots>,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    by_key: BTreeMap<KeyFile, BTreeMap<u64, Queue>>,
    newest_id: u64,
    dropped_events: u64,
}

#[derive(Debug, Default)]
struct Queue {
    messages: VecDeque<Message>,
    bytes: usize,
    /// Number of the latest event, including missed ones.
    newest: u64,
}

#[derive(Debug)]
struct Message {
    number: u64,
    encoded: Bytes,
}

/// One session's share of [`Backlogs`]. Dropping it frees the session's events.
#[derive(Debug)]
pub(crate) struct Backlog {
    backlogs: Arc<Backlogs>,
    key: KeyFile,
    id: u64,
}

impl Backlogs {
    pub(crate) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            memory: Slots::new("bytes of events", bytes_max),
            table: Mutex::default(),
        })
    }

    pub(crate) fn open(self: &Arc<Self>, key: &KeyFile) -> Backlog {
        let mut table = lock(&self.table);
        table.newest_id += 1;
        let id = table.newest_id;
        table
            .by_key
            .entry(key.clone())
            .or_default()
            .insert(id, Queue::default());

        Backlog {
            backlogs: Arc::clone(self),
            key: key.clone(),
            id,
        }
    }

    pub(crate) fn report(&self) -> Value {
        let mut report = self.memory.report();
        report["dropped"] = lock(&self.table).dropped_events.into();
        report
    }
}

impl Table {
    fn queue_mut(&mut self, backlog: &Backlog) -> &mut Queue {
        self.by_key
            .get_mut(&backlog.key)
            .and_then(|queues| queues.get_mut(&backlog.id))
            .expect("only dropping a backlog removes its queue")
    }

    /// Frees memory for `key` by evicting the oldest events of the heaviest user's largest queue.
    /// Keys that use less memory than `key` are spared. Returns `false` if there was nothing to
    /// evict.
    fn evict(&mut self, memory: &Slots, key: &KeyFile) -> bool {
        let used_by_key = memory.used_by(key);
        let heaviest = self
            .by_key
            .iter_mut()
            .map(|(key, queues)| (memory.used_by(key), queues))
            .filter(|(used, _)| *used >= used_by_key)
            .filter(|(_, queues)| queues.values().any(|queue| queue.bytes > 0))
            .max_by_key(|(used, _)| *used);
        let Some((_, queues)) = heaviest else {
            return false;
        };
        let Some(largest) = queues.values_mut().max_by_key(|queue| queue.bytes) else {
            return false;
        };

        // Free an eighth at a time, so that not every small event triggers a scan of all sessions.
        let bytes_to_keep = largest.bytes / 8 * 7;
        while largest.bytes > bytes_to_keep {
            largest.drop_oldest();
            self.dropped_events += 1;
        }
        true
    }
}

impl Queue {
    fn drop_oldest(&mut self) {
        if let Some(oldest) = self.messages.pop_front() {
            self.bytes -= oldest.encoded.len() + MESSAGE_OVERHEAD;
        }
        if self.messages.len() < self.messages.capacity() / 4 {
            self.messages.shrink_to(2 * self.messages.len());
        }
    }

    /// Drops the oldest events until the queue is within its limit, which is higher while an open
    /// stream still has to deliver them.
    fn trim(&mut self, last_delivered: Option<u64>) {
        while let Some(oldest) = self.messages.front() {
            let is_undelivered = last_delivered.is_some_and(|last| last < oldest.number);
            let limit = if is_undelivered {
                LAG_BYTES_MAX
            } else {
                RESUME_BYTES
            };
            if self.bytes <= limit {
                break;
            }
            self.drop_oldest();
        }
    }
}

impl Backlog {
    /// Buffers an encoded event, or drops it if eviction can't free enough memory. `last_delivered`
    /// is `None` if the session has no open stream.
    pub(crate) fn push(&self, number: u64, event: Vec<u8>, last_delivered: Option<u64>) {
        let cost = event.len() + MESSAGE_OVERHEAD;
        let mut table = lock(&self.backlogs.table);
        let queue = table.queue_mut(self);
        queue.newest = number;
        queue.trim(last_delivered);

        let memory = &self.backlogs.memory;
        let slot = loop {
            if let Some(slot) = memory.try_acquire(&self.key, cost) {
                break slot;
            }
            if !table.evict(memory, &self.key) {
                table.dropped_events += 1;
                return;
            }
        };

        let queue = table.queue_mut(self);
        queue.bytes += cost;
        queue.messages.push_back(Message {
            number,
            encoded: slot.attach(event),
        });
    }

    pub(crate) fn record_missed(&self, count: u64) {
        let mut table = lock(&self.backlogs.table);
        let queue = table.queue_mut(self);
        queue.newest = queue.newest.saturating_add(count);
    }

    pub(crate) fn newest_number(&self) -> u64 {
        lock(&self.backlogs.table).queue_mut(self).newest
    }

    /// Returns the id and encoding of the event after `last`. A gap is reported as a `missed`
    /// event, whose id is that of the last event in the gap.
    pub(crate) fn next_after(&self, last: u64) -> Option<(u64, Bytes)> {
        let mut table = lock(&self.backlogs.table);
        let queue = table.queue_mut(self);
        let position = queue
            .messages
            .partition_point(|message| message.number <= last);
        let missed_until = match queue.messages.get(position) {
            Some(next) if next.number == last + 1 => {
                return Some((next.number, next.encoded.clone()));
            }
            Some(next) => next.number - 1,
            None => queue.newest,
        };
        if missed_until <= last {
            return None;
        }

        let count = (missed_until - last).to_string();
        let missed = encode_event("missed", Some(&missed_until), count.as_bytes());
        Some((missed_until, missed.into()))
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        let mut table = lock(&self.backlogs.table);
        let Some(queues) = table.by_key.get_mut(&self.key) else {
            return;
        };
        queues.remove(&self.id);
        if queues.is_empty() {
            table.by_key.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// What one [`push`] charges to the budget.
    const COST: usize = 1 << 16;

    #[test]
    fn a_reader_gets_each_event_or_learns_that_it_is_missed() {
        let backlog = Backlogs::new(usize::MAX / 4).open(&None);
        for number in 1..=1024 {
            backlog.push(number, b"a".into(), None);
        }
        assert_eq!(backlog.next_after(0), Some((1, "a".into())));
        assert_eq!(backlog.next_after(1024), None);

        backlog.record_missed(2);
        assert_eq!(
            (backlog.next_after(1024), backlog.next_after(1026)),
            (missed(1026, 2), None)
        );
        backlog.push(1027, b"b".into(), None);
        assert_eq!(backlog.next_after(1025), missed(1026, 1));

        backlog.push(1028, vec![b'c'; RESUME_BYTES], None);
        assert_eq!(backlog.next_after(0), Some((1, "a".into())));
        backlog.push(1029, b"d".into(), None);
        assert_eq!(
            (backlog.next_after(7), backlog.next_after(1028)),
            (missed(1028, 1021), Some((1029, "d".into())))
        );
    }

    #[test]
    fn an_open_stream_may_fall_behind_up_to_a_limit() {
        let backlog = Backlogs::new(usize::MAX / 4).open(&None);
        (0..=LAG_BYTES_MAX / COST).for_each(|_| push(&backlog, Some(0)));
        assert!(has(&backlog, 1));
        push(&backlog, Some(0));
        assert_eq!(backlog.next_after(0), missed(1, 1));
        push(&backlog, Some(backlog.newest_number()));
        assert_eq!(backlog.backlogs.report()["used"], RESUME_BYTES + COST);
    }

    #[test]
    fn the_largest_backlog_of_the_largest_key_is_trimmed_first() {
        let all = Backlogs::new(64 * COST);
        let [stalled, prompt, other] =
            ["a", "a", "b"].map(|name| all.open(&Some(Path::new(name).into())));
        (0..32).for_each(|_| push(&stalled, Some(0)));
        assert!(
            has(&stalled, 1) && all.report()["dropped"] == 0,
            "a key gets half of the budget"
        );

        push(&prompt, Some(0));
        assert_eq!(
            (stalled.next_after(0), &all.report()["dropped"]),
            (missed(4, 4), &4.into())
        );

        (0..20).for_each(|_| push(&other, Some(0)));
        (0..100).for_each(|_| push(&stalled, Some(0)));
        assert!(has(&prompt, 1) && has(&other, 1) && has(&stalled, 132));

        drop((stalled, prompt, other));
        assert!(all.report()["used"] == 0 && lock(&all.table).by_key.is_empty());
    }

    #[test]
    fn events_in_stalled_connections_count_for_their_own_key() {
        let all = Backlogs::new(9 * COST);
        let [stalled, other] = ["a", "b"].map(|name| all.open(&Some(Path::new(name).into())));
        push(&other, None);
        let write = |last| {
            push(&stalled, None);
            stalled.next_after(last)
        };
        let written: Vec<_> = (0..5).map(write).collect();
        assert_eq!(
            (&written[4], &all.report()["used"]),
            (&missed(5, 1), &(5 * COST).into())
        );
        assert!(has(&other, 1));
    }

    fn push(backlog: &Backlog, delivered: Option<u64>) {
        backlog.push(
            backlog.newest_number() + 1,
            vec![0; COST - MESSAGE_OVERHEAD],
            delivered,
        );
    }

    fn has(backlog: &Backlog, number: u64) -> bool {
        backlog
            .next_after(number - 1)
            .is_some_and(|(_, event)| event[0] == 0)
    }

    fn missed(id: u64, count: u64) -> Option<(u64, Bytes)> {
        Some((
            id,
            encode_event("missed", Some(&id), count.to_string().as_bytes()).into(),
        ))
    }
}
