//! The newest messages of a session, from which a broken stream resumes.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::events::event;

/// Maximum number of messages that a session keeps.
const MESSAGES_MAX: usize = 1024;
/// Maximum total size of the messages that a session keeps, in bytes. The newest message is kept
/// even if it is larger.
const BYTES_MAX: usize = 1 << 20;

/// The newest messages of a session. A successful write to a connection does not prove that the
/// caller has a message, so only the limits remove one.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// The messages as events, with their numbers.
    messages: VecDeque<(u64, Bytes)>,
    bytes: usize,
    /// Number of the newest message that has arrived or was missed.
    newest: u64,
}

impl Backlog {
    pub(crate) fn push(&mut self, number: u64, text: &[u8]) {
        self.keep(number, event("message", Some(number), text));
    }

    /// Notes that this server cannot decode the message `number`, for this reason.
    pub(crate) fn push_unreadable(&mut self, number: u64, reason: &str) {
        self.keep(number, event("unreadable", Some(number), reason.as_bytes()));
    }

    fn keep(&mut self, number: u64, message: Bytes) {
        (self.newest, self.bytes) = (number, self.bytes + message.len());
        self.messages.push_back((number, message));
        while self.messages.len() > MESSAGES_MAX || self.bytes > BYTES_MAX && self.messages.len() > 1 {
            self.bytes -= self.messages.pop_front().map_or(0, |(_, oldest)| oldest.len());
        }
    }

    /// Notes that the next `count` messages are lost.
    pub(crate) const fn miss(&mut self, count: u64) {
        self.newest = self.newest.saturating_add(count);
    }

    pub(crate) const fn newest(&self) -> u64 {
        self.newest
    }

    /// Returns the event that follows the one with the id `last`, and its own id. The id of a
    /// `missed` event is the number of the last missed message.
    pub(crate) fn after(&self, last: u64) -> Option<(u64, Bytes)> {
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
        (1..=MESSAGES_MAX as u64).for_each(|number| backlog.push(number, b"a"));
        assert_eq!(backlog.after(0), Some((1, event("message", Some(1), b"a"))));
        assert_eq!(backlog.after(1024), None);
        backlog.miss(2);
        assert_eq!((backlog.after(1024), backlog.after(1026)), (missed(1026, 2), None));
        backlog.push(1027, b"b");
        assert_eq!((backlog.after(0), backlog.after(1025)), (missed(1, 1), missed(1026, 1)));
        backlog.push(1028, &vec![b'c'; BYTES_MAX]);
        assert_eq!((backlog.after(7), backlog.messages.len()), (missed(1027, 1020), 1));
    }
}
