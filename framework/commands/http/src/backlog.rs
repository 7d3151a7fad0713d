//! The messages that sessions keep for their streams, within one budget of memory.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use serde_json::Value;

use crate::caller::KeyFile;
use crate::limits::Slots;
use crate::sse::event;
use crate::sync::lock;

/// Size of the newest messages that a session keeps so that a broken stream can resume, in bytes. A
/// successful write to a connection does not prove that the caller has a message.
const RESUME_BYTES: usize = 1 << 20;
/// Maximum total size in bytes of the messages kept for one session while its HTTP event stream
/// lags behind. The limit is large because one retransmission can fill a gap, which releases all
/// the out-of-order messages behind it at once.
const LAG_BYTES_MAX: usize = RESUME_BYTES + 2 * r2p2::wire::INBOX_BYTES;
/// Memory that a kept message needs beside its text, in bytes.
const MESSAGE_OVERHEAD: usize = 256;

/// Buffers the messages that the service pushes to the HTTP server's event streams. Each session
/// has its own backlog, and all share one memory budget.
///
/// A message counts towards the budget until it has left both its backlog and the connection that
/// writes it. If a new message does not fit, the server picks the client credential whose sessions
/// use the most memory. It drops the oldest messages from that credential's largest backlog. So
/// readers that fall behind miss messages, and prompt ones do not.
#[derive(Debug)]
pub(crate) struct Backlogs {
    memory: Arc<Slots>,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    /// The message queue of each session, indexed first by the caller's credential (key file) and
    /// then by the queue's id.
    by_key: BTreeMap<KeyFile, BTreeMap<u64, Queue>>,
    newest_id: u64,
    /// Number of messages that were dropped to stay within the budget.
    dropped: u64,
}

/// The messages from the service that the HTTP server buffers for one session, to send them as
/// server-sent events.
#[derive(Debug, Default)]
struct Queue {
    /// The session's messages, each as its number and its encoded server-sent event.
    messages: VecDeque<(u64, Bytes)>,
    bytes: usize,
    /// Number of the newest message from the service to this session, counting messages that were
    /// missed.
    newest: u64,
}

/// Handle to the service's messages that the HTTP server buffers for one session's event stream, in
/// the shared [`Backlogs`]. Dropping it frees these messages.
#[derive(Debug)]
pub(crate) struct Backlog {
    of: Arc<Backlogs>,
    key: KeyFile,
    id: u64,
}

impl Backlogs {
    pub(crate) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            memory: Slots::new("bytes of messages", bytes_max),
            table: Mutex::default(),
        })
    }

    /// Creates an empty backlog, which buffers the service's messages for the event stream of one
    /// HTTP session. `key` is the credential of the session's caller.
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
            of: Arc::clone(self),
            key: key.clone(),
            id,
        }
    }

    pub(crate) fn report(&self) -> Value {
        let mut report = self.memory.report();
        report["dropped"] = lock(&self.table).dropped.into();
        report
    }
}

impl Table {
    fn queue(&mut self, backlog: &Backlog) -> &mut Queue {
        let queues = self.by_key.get_mut(&backlog.key);
        queues
            .and_then(|queues| queues.get_mut(&backlog.id))
            .expect("only dropping a backlog removes its queue")
    }

    /// Frees memory for a new message to an HTTP caller with the credential `key`. Drops old queued
    /// messages of the credential that uses the most `memory`. Credentials that use less memory
    /// than `key` does are spared. Returns whether any message was dropped.
    fn make_room(&mut self, memory: &Slots, key: &KeyFile) -> bool {
        let own = memory.used_by(key);
        let keys = self
            .by_key
            .iter_mut()
            .map(|(key, queues)| (memory.used_by(key), queues));
        let keys = keys
            .filter(|(used, queues)| *used >= own && queues.values().any(|queue| queue.bytes > 0));
        let queues = keys
            .max_by_key(|(used, _)| *used)
            .into_iter()
            .flat_map(|(_, queues)| queues.values_mut());
        let Some(largest) = queues.max_by_key(|queue| queue.bytes) else {
            return false;
        };
        // An eighth at once, so that short messages do not each cause a search of all sessions.
        let keep = largest.bytes / 8 * 7;
        while largest.bytes > keep {
            largest.drop_oldest();
            self.dropped += 1;
        }
        true
    }
}

impl Queue {
    fn drop_oldest(&mut self) {
        self.bytes -= self
            .messages
            .pop_front()
            .map_or(0, |(_, oldest)| oldest.len() + MESSAGE_OVERHEAD);
        if self.messages.len() < self.messages.capacity() / 4 {
            self.messages.shrink_to(2 * self.messages.len());
        }
    }
}

impl Backlog {
    /// Stores `event`, the server-sent event for the message `number`, and drops old messages if
    /// necessary. If that frees too little memory, drops `event` too. `delivered` is the id of the
    /// last event that the session's stream has delivered, if a stream is open.
    pub(crate) fn push(&self, number: u64, event: Vec<u8>, delivered: Option<u64>) {
        let cost = event.len() + MESSAGE_OVERHEAD;
        let mut table = lock(&self.of.table);
        let queue = table.queue(self);
        queue.newest = number;
        while let Some((oldest, _)) = queue.messages.front()
            && queue.bytes
                > if delivered.is_some_and(|last| last < *oldest) {
                    LAG_BYTES_MAX
                } else {
                    RESUME_BYTES
                }
        {
            queue.drop_oldest();
        }
        let slot = loop {
            match self.of.memory.try_take(&self.key, cost) {
                Some(slot) => break slot,
                None if table.make_room(&self.of.memory, &self.key) => {}
                None => return table.dropped += 1,
            }
        };
        let queue = table.queue(self);
        queue.bytes += cost;
        queue.messages.push_back((number, slot.attach(event)));
    }

    /// Notes that the next `count` messages from the service to this HTTP session are lost, by
    /// skipping their numbers.
    pub(crate) fn miss(&self, count: u64) {
        let mut table = lock(&self.of.table);
        let queue = table.queue(self);
        queue.newest = queue.newest.saturating_add(count);
    }

    pub(crate) fn newest(&self) -> u64 {
        lock(&self.of.table).queue(self).newest
    }

    /// Returns the id and the text of the server-sent event that follows the id `last`. If messages
    /// are missing there, it is a `missed` event, whose id is the number of the last missed
    /// message.
    pub(crate) fn after(&self, last: u64) -> Option<(u64, Bytes)> {
        let mut table = lock(&self.of.table);
        let Queue {
            messages, newest, ..
        } = table.queue(self);
        let missed_until =
            match messages.get(messages.partition_point(|(number, _)| *number <= last)) {
                Some((number, message)) if *number == last + 1 => {
                    return Some((*number, message.clone()));
                }
                Some((number, _)) => number - 1,
                None => *newest,
            };
        let count = missed_until.checked_sub(last).filter(|count| *count > 0)?;
        Some((
            missed_until,
            event("missed", Some(missed_until), count.to_string().as_bytes()).into(),
        ))
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        let mut table = lock(&self.of.table);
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

    /// Cost of a message of [`push`].
    const COST: usize = 1 << 16;

    #[test]
    fn a_reader_gets_each_message_or_learns_that_it_is_missed() {
        let backlog = Backlogs::new(usize::MAX / 4).open(&None);
        (1..=1024).for_each(|number| backlog.push(number, b"a".into(), None));
        assert_eq!(backlog.after(0), Some((1, "a".into())));
        assert_eq!(backlog.after(1024), None);
        backlog.miss(2);
        assert_eq!(
            (backlog.after(1024), backlog.after(1026)),
            (missed(1026, 2), None)
        );
        backlog.push(1027, b"b".into(), None);
        assert_eq!(backlog.after(1025), missed(1026, 1));
        backlog.push(1028, vec![b'c'; RESUME_BYTES], None);
        assert_eq!(backlog.after(0), Some((1, "a".into())));
        backlog.push(1029, b"d".into(), None);
        assert_eq!(
            (backlog.after(7), backlog.after(1028)),
            (missed(1028, 1021), Some((1029, "d".into())))
        );
    }

    #[test]
    fn an_open_stream_may_fall_behind_up_to_a_limit() {
        let backlog = Backlogs::new(usize::MAX / 4).open(&None);
        (0..=LAG_BYTES_MAX / COST).for_each(|_| push(&backlog, Some(0)));
        assert!(has(&backlog, 1));
        push(&backlog, Some(0));
        assert_eq!(backlog.after(0), missed(1, 1));
        push(&backlog, Some(backlog.newest()));
        assert_eq!(backlog.of.report()["used"], RESUME_BYTES + COST);
    }

    #[test]
    fn the_largest_backlog_of_the_largest_key_makes_room() {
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
            (stalled.after(0), &all.report()["dropped"]),
            (missed(4, 4), &4.into())
        );
        (0..20).for_each(|_| push(&other, Some(0)));
        (0..100).for_each(|_| push(&stalled, Some(0)));
        assert!(has(&prompt, 1) && has(&other, 1) && has(&stalled, 132));
        drop((stalled, prompt, other));
        assert!(all.report()["used"] == 0 && lock(&all.table).by_key.is_empty());
    }

    #[test]
    fn messages_in_stalled_connections_count_for_their_own_key() {
        let all = Backlogs::new(9 * COST);
        let [stalled, other] = ["a", "b"].map(|name| all.open(&Some(Path::new(name).into())));
        push(&other, None);
        let write = |last| {
            push(&stalled, None);
            stalled.after(last)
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
            backlog.newest() + 1,
            vec![0; COST - MESSAGE_OVERHEAD],
            delivered,
        );
    }

    fn has(backlog: &Backlog, number: u64) -> bool {
        backlog
            .after(number - 1)
            .is_some_and(|(_, event)| event[0] == 0)
    }

    fn missed(id: u64, count: u64) -> Option<(u64, Bytes)> {
        Some((
            id,
            event("missed", Some(id), count.to_string().as_bytes()).into(),
        ))
    }
}
