//! Commands that the server executes at one time of day, and their replies.

use std::ops::Range;

use crate::request::Mode;
use crate::resp::{Command, write};

/// Commands with everything that their execution depends on. A batch begins and ends in database 0
/// and RESP2, so a server can execute the writes again without the reads.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(super) bytes: Vec<u8>,
    pub(super) is_write: bool,
    pub(super) micros: u64,
    /// Number of commands, which is also the position of the next reply.
    pub(crate) len: usize,
    /// `None` if a transaction may have selected another database.
    db: Option<u8>,
    resp3: bool,
}

impl Batch {
    /// Creates a batch for a time in microseconds since 1970.
    pub(crate) fn new(micros: u64, seed: u64, is_write: bool) -> Self {
        let bytes = format!("hc.enter {micros} {seed} {}\r\n", u8::from(is_write)).into_bytes();
        Self { bytes, is_write, micros, len: 1, db: Some(0), resp3: false }
    }

    /// Adds a command, and returns the position of its reply.
    pub(crate) fn push(&mut self, arguments: &[&[u8]]) -> usize {
        self.push_encoded(&write::array(arguments))
    }

    fn push_encoded(&mut self, command: &[u8]) -> usize {
        self.bytes.extend_from_slice(command);
        self.len += 1;
        self.len - 1
    }

    pub(crate) fn select(&mut self, db: u8) {
        if self.db.replace(db) != Some(db) {
            self.push(&[b"select", db.to_string().as_bytes()]);
        }
    }

    fn speak(&mut self, resp3: bool) {
        if std::mem::replace(&mut self.resp3, resp3) != resp3 {
            self.push(&[b"hello", if resp3 { b"3" } else { b"2" }]);
        }
    }

    /// Adds commands of a client, and returns the positions of their replies.
    pub(crate) fn commands(&mut self, mode: Mode, commands: &[Command]) -> Range<usize> {
        self.select(mode.db);
        self.speak(mode.resp3);
        commands.iter().for_each(|command| _ = self.push_encoded(&command.bytes));
        self.len - commands.len()..self.len
    }

    /// Adds a transaction, and returns the position of its reply. No command blocks in it.
    pub(crate) fn transaction(&mut self, mode: Mode, commands: &[Command]) -> usize {
        self.commands(mode, &[]);
        self.push(&[b"multi"]);
        self.commands(mode, commands);
        self.db = None;
        self.push(&[b"exec"])
    }

    pub(super) fn finish(mut self) -> Self {
        self.speak(false);
        self.push_encoded(b"*1\r\n$8\r\nhc.leave\r\n");
        self.bytes.shrink_to_fit();
        self
    }
}

/// The replies to a batch.
#[derive(Debug)]
pub(crate) struct Replies {
    /// `None` for a reply that did not fit.
    pub(crate) all: Vec<Option<Vec<u8>>>,
    /// Encoded [events](crate::event::Event).
    pub(crate) events: Vec<u8>,
}

impl Replies {
    /// The reply at this position, or an error for the client of a write if it did not fit.
    pub(crate) fn get(&self, at: usize) -> &[u8] {
        self.all[at].as_deref().unwrap_or(b"-ERR executed, but the reply is too long; request less at a time\r\n")
    }

    pub(crate) fn last(&self) -> &[u8] {
        self.get(self.all.len() - 1)
    }
}
