//! Commands that the server executes at one time of day, and their replies.

use std::io::Write as _;
use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::event::Event;
use crate::request::Mode;
use crate::resp::{Command, Parser, read, write};
use crate::table::Kind;

/// Bytes of earlier replies above which a write that lacked room gets another attempt.
const CROWDED: usize = 1 << 20;

/// Commands with everything that their execution depends on. A batch begins and ends in database 0
/// and RESP2, so a server can execute the writes again without the reads.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(super) bytes: Vec<u8>,
    pub(super) is_write: bool,
    pub(super) micros: u64,
    /// Number of commands, which is also the position of the next reply.
    pub(crate) len: usize,
    /// Position from which on commands are left for another entry.
    pub(super) cut: usize,
    /// `None` if a transaction may have selected another database.
    db: Option<u8>,
    resp3: bool,
    is_out_of_memory: bool,
}

impl Batch {
    /// Creates a batch for a time in microseconds since 1970.
    pub(crate) fn new(micros: u64, seed: u64, is_write: bool) -> Self {
        let mut bytes = Vec::with_capacity(4096);
        _ = write!(
            bytes,
            "*4\r\n$8\r\nhc.enter\r\n$20\r\n{micros:020}\r\n$20\r\n{seed:020}\r\n$1\r\n{}\r\n",
            u8::from(is_write)
        );
        Self { bytes, is_write, micros, len: 1, cut: usize::MAX, db: Some(0), resp3: false, is_out_of_memory: false }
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

    /// Makes the server treat scripts as at its memory limit, or ends that. Its real use of memory
    /// differs between replicas, so the limit is either one byte or none.
    fn limit_memory(&mut self, is_reached: bool) {
        if std::mem::replace(&mut self.is_out_of_memory, is_reached) != is_reached {
            self.push(&[b"config", b"set", b"maxmemory", if is_reached { b"1" } else { b"0" }]);
            // The first command ever beyond the limit reads the clock, which would count as work of
            // a script on only some replicas.
            self.push(&[b"ping"]);
        }
    }

    /// Adds commands of a client, and returns the positions of their replies.
    pub(crate) fn commands(&mut self, mode: Mode, commands: &[Command]) -> Range<usize> {
        self.select(mode.db);
        self.speak(mode.resp3);
        self.limit_memory(mode.is_out_of_memory);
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
        self.limit_memory(false);
        self.push_encoded(b"*1\r\n$8\r\nhc.leave\r\n");
        self
    }

    /// Removes the first write or transaction whose reply did not fit, and all commands behind it.
    /// So no batch is undone twice. Returns whether there was such a write.
    pub(super) fn refuse_unanswered(&mut self, replies: &Replies) -> bool {
        if !self.is_write || replies.dropped.is_empty() {
            return false;
        }
        let (mut input, mut parser) = (BytesMut::from(&self.bytes[..]), Parser::default());
        let mut all: Vec<_> = std::iter::from_fn(|| parser.next(&mut input, usize::MAX).ok()?).collect();
        let has_script_written = replies.events().any(|event| matches!(event, Event::ScriptWrote));
        let has_effect = |bytes: &Bytes| {
            Command::new(bytes.clone()).is_ok_and(|command| match command.kind {
                Kind::Script => has_script_written,
                kind => matches!(kind, Kind::Write | Kind::Grow | Kind::Blocking) && command.name != "xread",
            })
        };
        let [multi, exec, refusal] = ["multi", "exec", "hc.refuse"].map(|name| write::array(&[name.as_bytes()]));
        let with_transaction = |&last: &usize| {
            let first = if all[last] == exec { all[..last].iter().rposition(|it| *it == multi) } else { None };
            first.unwrap_or(last)..last + 1
        };
        let Some(unanswered) =
            replies.dropped.iter().map(with_transaction).find(|it| all[it.clone()].iter().any(has_effect))
        else {
            return false;
        };
        self.cut = if replies.join(0..unanswered.start).len() > CROWDED { unanswered.start } else { unanswered.end };
        // The batch still has to end in RESP2, without a memory limit, and with `hc.leave`.
        let resets = [write::array(&[b"hello", b"2"]), write::array(&[b"config", b"set", b"maxmemory", b"0"])];
        all[unanswered.start..self.len - 1]
            .iter_mut()
            .filter(|it| resets.iter().all(|reset| **it != *reset))
            .for_each(|it| *it = refusal.clone().into());
        self.bytes = all.concat();
        true
    }
}

/// The replies to a batch. One that did not fit is replaced by an error.
#[derive(Debug)]
pub(crate) struct Replies {
    /// All replies, and then a string with the encoded events.
    pub(super) bytes: Vec<u8>,
    /// Offset of each of these.
    pub(super) starts: Vec<usize>,
    /// Positions of the replies that did not fit, in ascending order.
    pub(super) dropped: Vec<usize>,
    pub(super) cut: usize,
}

impl Replies {
    /// Whether a write of the batch was undone.
    pub(crate) fn is_cut(&self) -> bool {
        self.cut != usize::MAX
    }

    /// Omits the commands that are left for another entry.
    pub(crate) fn answered(&self, positions: Range<usize>) -> Range<usize> {
        positions.start..self.cut.clamp(positions.start, positions.end)
    }

    pub(crate) fn get(&self, at: usize) -> &[u8] {
        self.join(at..at + 1)
    }

    pub(crate) fn join(&self, positions: Range<usize>) -> &[u8] {
        &self.bytes[self.starts[positions.start]..self.starts[positions.end]]
    }

    /// Length of a reply in bytes, unless it did not fit.
    pub(crate) fn len_of(&self, at: usize) -> Option<usize> {
        self.dropped.binary_search(&at).is_err().then(|| self.get(at).len())
    }

    pub(crate) fn events(&self) -> impl Iterator<Item = Event<'_>> {
        Event::parse_all(self.encoded_events().unwrap_or_default())
    }

    pub(super) fn encoded_events(&self) -> Option<&[u8]> {
        Some(read::string(&self.bytes[*self.starts.last()?..])?.0)
    }
}
