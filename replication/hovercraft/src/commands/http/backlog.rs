//! The newest messages of a session, from which a broken stream resumes.

use std::collections::VecDeque;

use bytes::Bytes;
use hovercraft_core::applier::MESSAGE_COST;

use super::events::event;

/// Maximum size of the messages that a session keeps beside its newest one, in bytes. Each counts
/// with its text and [`MESSAGE_COST`].
const BYTES_MAX: usize = 1 << 20;

/// The newest messages of a session. A successful write to a connection does not prove that the
/// caller has a message, so only the limit removes one.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The messages as events, with their numbers.
    messages: VecDeque<(u64, Bytes)>,
    bytes: usize,
    /// Number of the newest message that has arrived or was missed.
    newest: u64,
}

impl Backlog {
    pub(super) fn push(&mut self, number: u64, text: &[u8]) {
        self.keep(number, event("message", Some(number), text));
    }

    /// Notes that this server cannot decode the message `number`, for this reason.
    pub(super) fn push_unreadable(&mut self, number: u64, reason: &str) {
        self.keep(number, event("unreadable", Some(number), reason.as_bytes()));
    }

    fn keep(&mut self, number: u64, message: Bytes) {
        while self.bytes > BYTES_MAX {
            self.bytes -= self.messages.pop_front().map_or(0, |(_, oldest)| oldest.len() + MESSAGE_COST);
        }
        (self.newest, self.bytes) = (number, self.bytes + message.len() + MESSAGE_COST);
        self.messages.push_back((number, message));
    }

    /// Returns the number of the last message that the next one will displace, if there is any.
    pub(super) fn displaced_next(&self) -> Option<u64> {
        let mut bytes = self.bytes;
        let displaced = self.messages.iter().take_while(|(_, message)| {
            let is_full = bytes > BYTES_MAX;
            bytes -= message.len() + MESSAGE_COST;
            is_full
        });
        displaced.last().map(|(number, _)| *number)
    }

    /// Notes that the next `count` messages are lost.
    pub(super) const fn miss(&mut self, count: u64) {
        self.newest = self.newest.saturating_add(count);
    }

    pub(super) const fn newest(&self) -> u64 {
        self.newest
    }

    /// Returns the event that follows the one with the id `last`, and its own id. The id of a
    /// `missed` event is the number of the last missed message.
    pub(super) fn after(&self, last: u64) -> Option<(u64, Bytes)> {
        let missed_until = match self.messages.get(self.messages.partition_point(|(number, _)| *number <= last)) {
            Some((number, message)) if *number == last + 1 => return Some((*number, message.clone())),
            Some((number, _)) => number - 1,
            None => self.newest,
        };
        let count = missed_until.checked_sub(last).filter(|count| *count > 0)?;
        Some((missed_until, event("missed", Some(missed_until), count.to_string().as_bytes())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_gets_each_message_or_learns_that_it_is_missed() {
        let mut backlog = Backlog::default();
        let missed = |id, count: u64| Some((id, event("missed", Some(id), count.to_string().as_bytes())));
        (1..=1024).for_each(|number| backlog.push(number, b"a"));
        assert_eq!(backlog.after(0), Some((1, event("message", Some(1), b"a"))));
        assert_eq!(backlog.after(1024), None);
        backlog.miss(2);
        assert_eq!((backlog.after(1024), backlog.after(1026)), (missed(1026, 2), None));
        backlog.push(1027, b"b");
        assert_eq!((backlog.after(1025), backlog.displaced_next()), (missed(1026, 1), None));
        backlog.push(1028, &vec![b'c'; BYTES_MAX]);
        assert_eq!((backlog.after(0).map(|(id, _)| id), backlog.displaced_next()), (Some(1), Some(1028)));
        backlog.push(1029, b"d");
        assert_eq!((backlog.after(7), backlog.messages.len()), (missed(1028, 1021), 1));
    }
}
