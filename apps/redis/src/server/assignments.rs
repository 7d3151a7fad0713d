//! Values that a server has yet to get. It executes one `MSET` in half the time of as many `SET`s.

use std::io::Write as _;

/// Bytes of keys and values that are worth waking the server. A later command waits for at most so
/// many.
const LEN_MAX: usize = 12 << 10;

/// Suppresses the reply to the next command. It has no effect while a journal is replayed.
const SKIP: &str = "*3\r\n$6\r\nclient\r\n$5\r\nreply\r\n$4\r\nskip\r\n";

/// Keys and values of one database, in log order.
#[derive(Debug, Default)]
pub(super) struct Assignments {
    db: u8,
    strings: usize,
    encoded: Vec<u8>,
}

impl Assignments {
    pub(super) fn has_room(&self, db: u8) -> bool {
        self.db == db && self.encoded.len() < LEN_MAX
    }

    /// Adds so many encoded strings. Unless there [is room](Self::has_room), [`take`](Self::take)
    /// comes first.
    pub(super) fn push(&mut self, db: u8, strings: usize, encoded: &[u8]) {
        self.db = db;
        self.strings += strings;
        self.encoded.extend_from_slice(encoded);
    }

    /// Returns commands without replies, which begin and end in database 0.
    pub(super) fn take(&mut self) -> Option<Vec<u8>> {
        let strings = Some(std::mem::take(&mut self.strings)).filter(|strings| *strings > 0)?;
        let select = |db| if self.db == 0 { String::new() } else { format!("{SKIP}select {db}\r\n") };
        let mut commands = Vec::with_capacity(self.encoded.len() + 160);
        _ = write!(commands, "{}{SKIP}*{}\r\n$4\r\nmset\r\n", select(self.db), strings + 1);
        commands.append(&mut self.encoded);
        commands.extend_from_slice(select(0).as_bytes());
        self.encoded.shrink_to(2 * LEN_MAX);
        Some(commands)
    }
}
