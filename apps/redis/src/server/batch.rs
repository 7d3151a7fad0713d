//! Batches of commands that run at one fixed time, and their replies.

use std::io::{self, BufRead as _, Read, Write as _};
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use hovercraft::Class;

use super::marks::{INNER, MALFORMED_REPLY, OUTER, Reader};
use crate::event::Event;
use crate::request::Mode;
use crate::resp::{Command, Parser, read, write};
use crate::table::Kind;

/// A write whose reply doesn't fit is deferred to a later entry if the replies before it exceed
/// this many bytes, and rejected otherwise.
const DEFER_THRESHOLD: usize = 1 << 20;

/// Replies up to this size are kept even when the budget is spent.
const SHORT_REPLY_MAX: usize = 1024;

/// A run of commands followed by a [mark](super::marks), which doesn't count as a position.
#[derive(Clone, Copy, Debug)]
struct Segment {
    /// Position of the first client command, or `end` if all are the service's own.
    client_start: usize,
    end: usize,
    /// Whether the segment ends in a transaction with a mark after every command.
    has_inner_marks: bool,
}

/// Commands, along with everything that their execution depends on. Every batch starts and ends in
/// database 0 and RESP2, so writes can be replayed without the reads between them.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(super) bytes: Vec<u8>,
    pub(super) is_write: bool,
    pub(super) micros: u64,
    /// Number of commands, and so the *position* of the next one.
    pub(crate) len: usize,
    /// The first command deferred to a later log entry, or `usize::MAX`.
    deferred_from: usize,
    segments: Vec<Segment>,
    /// The selected database, or `None` if a transaction may have changed it.
    db: Option<u8>,
    resp3: bool,
    is_out_of_memory: bool,
}

impl Batch {
    /// Creates a batch that runs at `micros` since 1970, with `seed` for its random numbers.
    pub(crate) fn new(micros: u64, seed: u64, class: Class) -> Self {
        let is_write = class == Class::Write;
        let mut bytes = Vec::with_capacity(4096);
        _ = write!(
            bytes,
            "*4\r\n$8\r\nhc.enter\r\n$20\r\n{micros:020}\r\n$20\r\n{seed:020}\r\n$1\r\n{}\r\n",
            u8::from(is_write)
        );
        Self {
            bytes,
            is_write,
            micros,
            len: 1,
            deferred_from: usize::MAX,
            segments: Vec::new(),
            db: Some(0),
            resp3: false,
            is_out_of_memory: false,
        }
    }

    pub(crate) fn push(&mut self, arguments: &[&[u8]]) -> usize {
        self.push_encoded(&write::array(arguments))
    }

    fn push_encoded(&mut self, command: &[u8]) -> usize {
        self.bytes.extend_from_slice(command);
        self.len += 1;
        self.len - 1
    }

    /// Ends one connection's commands, so their replies can't be mistaken for later ones.
    pub(crate) fn push_mark(&mut self) {
        self.end_segment(self.len, false);
    }

    fn end_segment(&mut self, client_start: usize, has_inner_marks: bool) {
        if self.segments.last().is_none_or(|last| last.end < self.len) {
            self.bytes.extend_from_slice(OUTER.command());
            self.segments.push(Segment {
                client_start,
                end: self.len,
                has_inner_marks,
            });
        }
    }

    pub(crate) fn select(&mut self, db: u8) {
        if self.db.replace(db) != Some(db) {
            self.push(&[b"select", db.to_string().as_bytes()]);
        }
    }

    fn set_protocol(&mut self, resp3: bool) {
        if std::mem::replace(&mut self.resp3, resp3) != resp3 {
            self.push(&[b"hello", if resp3 { b"3" } else { b"2" }]);
        }
    }

    /// Makes scripts see the memory limit as reached or not. Real usage differs between replicas,
    /// so we set `maxmemory` to one byte or to unlimited.
    fn limit_memory(&mut self, is_reached: bool) {
        if self.is_out_of_memory == is_reached {
            return;
        }
        self.is_out_of_memory = is_reached;

        let limit = if is_reached { b"1" } else { b"0" };
        self.push(&[b"config", b"set", b"maxmemory", limit]);
        // The first command over the limit reads the clock. That must be ours, or it would count as
        // script work on only some replicas.
        self.push(&[b"ping"]);
    }

    fn set_mode(&mut self, mode: Mode) {
        self.select(mode.db);
        self.set_protocol(mode.resp3);
        self.limit_memory(mode.is_out_of_memory);
    }

    /// Adds one client's commands, and returns their positions.
    pub(crate) fn push_commands(&mut self, mode: Mode, commands: &[Command]) -> Range<usize> {
        self.set_mode(mode);

        // A script gets its own segment, so that a crash doesn't take other commands with it.
        let segments =
            commands.chunk_by(|one, next| !one.may_split_error() && !next.may_split_error());
        for segment in segments {
            for command in segment {
                self.push_encoded(&command.bytes);
            }
            self.end_segment(self.len - segment.len(), false);
        }
        self.len - commands.len()..self.len
    }

    /// Adds a transaction, in which no command blocks, and returns the position of `EXEC`.
    pub(crate) fn push_transaction(&mut self, mode: Mode, commands: &[Command]) -> usize {
        let has_inner_marks = commands.iter().any(Command::may_split_error);
        self.set_mode(mode);

        let start = self.push(&[b"multi"]);
        for command in commands {
            self.push_encoded(&command.bytes);
            if has_inner_marks {
                self.push_encoded(INNER.command());
            }
        }

        self.db = None;
        let exec = self.push(&[b"exec"]);
        self.end_segment(start, has_inner_marks);
        exec
    }

    /// Appends the closing commands. They follow the last mark, and contain no client data.
    pub(super) fn finish(mut self) -> Self {
        self.push_mark();
        self.set_protocol(false);
        self.limit_memory(false);
        self.push_encoded(b"*1\r\n$8\r\nhc.leave\r\n");
        self
    }

    /// Returns the encoded commands by position, without the outer marks.
    fn split(&self) -> Vec<Bytes> {
        let mut input = BytesMut::from(&self.bytes[..]);
        let mut parser = Parser::default();
        let all = std::iter::from_fn(|| parser.next_command(&mut input, usize::MAX).ok()?);
        all.filter(|command| command != OUTER.command()).collect()
    }

    /// Rebuilds the batch, replacing the commands from `start` on with `refusal`.
    fn reject_from(&mut self, start: usize, mut commands: Vec<Bytes>, refusal: &[u8]) {
        // The batch still has to end in RESP2, without a memory limit, and with `hc.leave`.
        let resets = [
            write::array(&[b"hello", b"2"]),
            write::array(&[b"config", b"set", b"maxmemory", b"0"]),
        ];
        let refusal = Bytes::from(write::array(&[refusal]));
        for command in &mut commands[start..self.len - 1] {
            if resets.iter().all(|reset| *command != *reset) {
                *command = refusal.clone();
            }
        }

        for segment in self.segments.iter().rev() {
            commands.insert(segment.end, OUTER.command().into());
        }
        self.bytes = commands.concat();
    }

    /// Replaces a crashing segment's client commands with errors, and defers everything after it.
    /// Returns false if it has no client commands left to replace.
    pub(super) fn reject_crashing_segment(&mut self, segment: usize) -> bool {
        let Some(&Segment {
            client_start, end, ..
        }) = self.segments.get(segment)
        else {
            return false;
        };
        if client_start >= end || end >= self.deferred_from {
            return false;
        }
        self.reject_from(client_start, self.split(), b"hc.crashed");
        self.deferred_from = end;
        true
    }

    /// Replaces a write or transaction whose reply was dropped with an error, along with later
    /// commands to avoid a second undo. If this returns true, the caller must undo the batch and
    /// rerun it.
    pub(super) fn reject_oversized_write(&mut self, replies: &Replies) -> bool {
        if !self.is_write || replies.dropped.is_empty() {
            return false;
        }

        let commands = self.split();
        let has_script_written = replies
            .events()
            .any(|event| matches!(event, Event::ScriptWrote));
        let has_effect = |bytes: &Bytes| {
            Command::new(bytes.clone()).is_ok_and(|command| match command.kind {
                Kind::Script => has_script_written,
                kind => {
                    matches!(kind, Kind::Write | Kind::Grow | Kind::Blocking)
                        && command.name != "xread"
                }
            })
        };
        let [multi, exec] = ["multi", "exec"].map(|name| write::array(&[name.as_bytes()]));
        let whole_transaction = |&last: &usize| {
            let first = if commands[last] == exec {
                commands[..last]
                    .iter()
                    .rposition(|command| *command == multi)
            } else {
                None
            };
            first.unwrap_or(last)..last + 1
        };

        let Some(unanswered) = replies
            .dropped
            .iter()
            .map(whole_transaction)
            .find(|positions| commands[positions.clone()].iter().any(has_effect))
        else {
            return false;
        };

        self.deferred_from = if replies.concatenated(0..unanswered.start).len() > DEFER_THRESHOLD {
            unanswered.start
        } else {
            unanswered.end
        };
        self.reject_from(unanswered.start, commands, b"hc.refuse");
        true
    }

    /// Reads the replies to a finished batch that fit in `budget` bytes. `capacity` is a size hint.
    pub(super) fn receive(
        &self,
        reader: &mut Reader<impl Read>,
        budget: usize,
        capacity: usize,
    ) -> io::Result<Replies> {
        let mut replies = Replies {
            bytes: Vec::with_capacity(capacity),
            starts: Vec::with_capacity(self.len),
            dropped: Vec::new(),
            deferred_from: self.deferred_from,
            budget,
        };
        for segment in &self.segments {
            replies.read_segment(reader, *segment)?;
        }
        while replies.starts.len() < self.len - 1 {
            replies.add(|out, len_max| read::reply(reader, out, len_max))?;
        }

        replies.starts.push(replies.bytes.len());
        read::reply(reader, &mut replies.bytes, usize::MAX)?;
        replies
            .encoded_events()
            .ok_or_else(|| io::Error::other("the server reported no events"))?;
        Ok(replies)
    }
}

/// The replies to a batch, with errors in place of those that didn't fit.
#[derive(Debug)]
pub(crate) struct Replies {
    /// The encoded replies, followed by a string with the batch's events.
    pub(super) bytes: Vec<u8>,
    /// The offset of each reply in `bytes`, and then that of the events.
    starts: Vec<usize>,
    /// Positions of the replies that didn't fit, in ascending order.
    dropped: Vec<usize>,
    deferred_from: usize,
    /// Bytes left for further replies.
    budget: usize,
}

impl Replies {
    /// Reads one segment's replies.
    fn read_segment(&mut self, reader: &mut Reader<impl Read>, segment: Segment) -> io::Result<()> {
        let first_position = self.starts.len();
        let bytes_before = self.bytes.len();

        reader.begin_segment();
        let result = (first_position..segment.end).try_for_each(|position| {
            self.add(|out, len_max| {
                if reader.fill_buf()?.starts_with(write::OK) {
                    reader.consume(write::OK.len());
                    out.extend_from_slice(write::OK);
                    Ok(true)
                } else if position + 1 == segment.end {
                    reader.read_last(out, len_max, segment.has_inner_marks)
                } else {
                    read::reply(reader, out, len_max)
                }
            })
        });
        let is_well_formed = match result {
            Ok(()) => true,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => false,
            Err(error) => return Err(error),
        };
        if reader.end_segment()? && is_well_formed {
            return Ok(());
        }
        tracing::warn!(
            "the Redis server sent malformed replies to one connection, which gets errors \
             instead"
        );
        self.bytes.truncate(bytes_before);
        self.starts.truncate(first_position);
        self.dropped.retain(|position| *position < first_position);
        for _ in first_position..segment.end {
            self.starts.push(self.bytes.len());
            self.bytes.extend(write::error(MALFORMED_REPLY));
        }
        Ok(())
    }

    /// Adds a reply. `read` gets the buffer and a size limit, and returns whether the reply fit.
    fn add(
        &mut self,
        read: impl FnOnce(&mut Vec<u8>, usize) -> io::Result<bool>,
    ) -> io::Result<()> {
        let start = self.bytes.len();
        self.starts.push(start);
        if !read(&mut self.bytes, self.budget.max(SHORT_REPLY_MAX))? {
            self.bytes.extend(write::error(write::TOO_LONG));
            self.dropped.push(self.starts.len() - 1);
        }

        // Short replies don't count, because the size of `HELLO`'s differs between replicas.
        let len = self.bytes.len() - start;
        if len > SHORT_REPLY_MAX {
            self.budget = self.budget.saturating_sub(len);
        }
        Ok(())
    }

    /// Whether an oversized reply or a crash deferred commands to a later entry.
    pub(crate) fn is_cut(&self) -> bool {
        self.deferred_from != usize::MAX
    }

    pub(crate) fn answered(&self, positions: Range<usize>) -> Range<usize> {
        positions.start..self.deferred_from.clamp(positions.start, positions.end)
    }

    pub(crate) fn get(&self, position: usize) -> &[u8] {
        self.concatenated(position..position + 1)
    }

    pub(crate) fn concatenated(&self, positions: Range<usize>) -> &[u8] {
        &self.bytes[self.starts[positions.start]..self.starts[positions.end]]
    }

    /// Returns `None` if the reply was dropped.
    pub(crate) fn len_of(&self, position: usize) -> Option<usize> {
        if self.dropped.binary_search(&position).is_ok() {
            return None;
        }
        Some(self.get(position).len())
    }

    pub(crate) fn events(&self) -> impl Iterator<Item = Event<'_>> {
        Event::parse_all(self.encoded_events().unwrap_or_default())
    }

    fn encoded_events(&self) -> Option<&[u8]> {
        Some(read::string(&self.bytes[*self.starts.last()?..])?.0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::server::marks::tests::marked;

    /// A reader that returns a limited number of bytes at a time.
    struct Pieces<'a>(&'a [u8], usize);

    impl Read for Pieces<'_> {
        fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
            self.0.read(&mut to[..self.1])
        }
    }

    /// Returns the replies to `fill`'s commands if the server answers with `output`. Asserts that
    /// the next connection still gets its own reply.
    fn replies(
        fill: impl Fn(&mut Batch) -> Range<usize>,
        output: &[u8],
        piece_len: usize,
    ) -> String {
        let mut batch = Batch::new(0, 0, Class::Write);
        let positions = fill(&mut batch);
        let victim = batch
            .push_commands(Mode::default(), &[Command::from_arguments(&[b"get", b"a"])])
            .start;

        let selected = write::OK.repeat(victim - positions.end);
        let output = marked(&[b"$-1\r\n", output, b"|", &selected, b":7\r\n|$0\r\n\r\n"].concat());
        let replies = batch
            .finish()
            .receive(&mut Reader::new(Pieces(&output, piece_len)), 0, 0)
            .unwrap();

        assert_eq!(replies.get(victim), b":7\r\n");
        for mut reply in positions.clone().map(|at| replies.get(at)) {
            assert!(
                read::reply(&mut reply, &mut Vec::new(), usize::MAX).unwrap() && reply.is_empty()
            );
        }
        String::from_utf8_lossy(replies.concatenated(positions))
            .replace(MALFORMED_REPLY, "STEP")
            .replace("\r\n", ";")
    }

    fn commands(names: &str) -> Vec<Command> {
        let command = |name| {
            if name == "get" {
                Command::from_arguments(&[b"get", b"a"])
            } else {
                Command::from_arguments(&[b"eval", b"", b"0"])
            }
        };
        names.split(' ').map(command).collect()
    }

    fn pipeline(names: &str) -> impl Fn(&mut Batch) -> Range<usize> {
        move |batch| batch.push_commands(Mode::default(), &commands(names))
    }

    fn transaction(names: &str) -> impl Fn(&mut Batch) -> Range<usize> {
        move |batch| batch.push_transaction(Mode::default(), &commands(names))..batch.len
    }

    #[test]
    fn an_error_with_line_breaks_becomes_one_line_and_other_damage_a_fixed_error() {
        for len in [1, 7, 1000] {
            assert_eq!(
                replies(pipeline("eval get"), b"-a\r\n$9\nb\r\n|:1\r\n", len),
                "-a  $9 b;:1;"
            );
            assert_eq!(
                replies(pipeline("get get"), b"-a\r\n:1\r\n:2\r\n", len),
                "-STEP;-STEP;"
            );
            assert_eq!(replies(pipeline("get"), b"$99\r\nshort\r\n", len), "-STEP;");
            assert_eq!(replies(pipeline("get"), b"", len), "-STEP;");

            let exec = |output: &str| {
                replies(
                    transaction("eval get"),
                    ("+OK\r\n".repeat(5) + output).as_bytes(),
                    len,
                )
            };
            assert_eq!(exec("*4\r\n-a\r\n:1\r\n^:2\r\n^"), "*2;-a  :1;:2;");
            assert_eq!(exec("*4\r\n+a\r\n:1\r\n^:2\r\n^"), "*2;-STEP;:2;");
            assert_eq!(exec("-EXECABORT\r\n"), "-EXECABORT;");
            assert_eq!(exec("-a\r\n^\r\n"), "-STEP;");
        }
    }

    proptest! {
        #[test]
        fn no_output_for_one_connection_reaches_the_next(
            output in "([-+:$*%_]|-?[0-9]{1,20}|\r\n|\r\n|\r|\n|\\^){0,20}",
            len in 1..99_usize,
        ) {
            let whole = replies(pipeline("get get"), output.as_bytes(), 1000);
            prop_assert_eq!(replies(pipeline("get get"), output.as_bytes(), len), whole);

            let queued = "+OK\r\n".repeat(5) + &output;
            replies(transaction("eval get"), queued.as_bytes(), len);
        }
    }
}
