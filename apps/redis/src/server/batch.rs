//! Batches of commands that the Redis server executes with one fixed clock time, and their replies.

use std::io::{self, BufRead as _, Read, Write as _};
use std::ops::Range;

use bytes::{Bytes, BytesMut};

use super::marks::{INNER, OUT_OF_STEP, OUTER, Reader};
use crate::event::Event;
use crate::request::Mode;
use crate::resp::{Command, Parser, read, write};
use crate::table::Kind;

/// Threshold in bytes that decides what happens to a write if its batch has no room left for its
/// reply. If the batch's earlier replies take more bytes than this, the write is retried in a later
/// log entry. Otherwise the write is refused.
const CROWDED: usize = 1 << 20;

/// Replies of at most this many bytes are always kept, even if the batch has used up its space for
/// replies.
const SHORT: usize = 1024;

/// A sequence of commands in a batch, followed by a [mark](super::marks): an `ECHO` command whose
/// reply shows where their replies end. The `ECHO` is not counted when the batch's commands are
/// numbered.
#[derive(Clone, Copy, Debug)]
struct Segment {
    /// Position in the batch of this segment's first client command, as opposed to the service's
    /// own commands. It equals `end` if there is none.
    client_start: usize,
    /// Position in the batch of the first Redis command after this run of commands, and after the
    /// `ECHO` that delimits their replies.
    end: usize,
    /// Whether this run of Redis commands ends with `EXEC`, and each command in that transaction is
    /// followed by an `ECHO` that delimits its reply.
    has_inner_marks: bool,
}

/// Commands for the Redis server, with everything that their execution depends on. A batch begins
/// and ends in database 0 and RESP2, so a server can replay the write batches without the read
/// batches.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(super) bytes: Vec<u8>,
    pub(super) is_write: bool,
    pub(super) micros: u64,
    /// Number of commands, which is also the position of the next reply.
    pub(crate) len: usize,
    /// Position of the first command that is deferred to a later log entry; `usize::MAX` if none is
    /// deferred.
    cut: usize,
    segments: Vec<Segment>,
    /// The database that is selected after the commands so far. `None` if a transaction may have
    /// selected another database.
    db: Option<u8>,
    resp3: bool,
    is_out_of_memory: bool,
}

impl Batch {
    /// Creates an empty batch of Redis commands. The server executes it with its clock fixed at
    /// `micros` (microseconds since 1970), and with `seed` for its random numbers. `is_write` says
    /// whether the batch belongs to a write request.
    pub(crate) fn new(micros: u64, seed: u64, is_write: bool) -> Self {
        let mut bytes = Vec::with_capacity(4096);
        _ = write!(
            bytes,
            "*4\r\n$8\r\nhc.enter\r\n$20\r\n{micros:020}\r\n$20\r\n{seed:020}\r\n$1\r\n{}\r\n",
            u8::from(is_write)
        );
        let (segments, resp3, is_out_of_memory) = Default::default();
        Self {
            bytes,
            is_write,
            micros,
            len: 1,
            cut: usize::MAX,
            segments,
            db: Some(0),
            resp3,
            is_out_of_memory,
        }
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

    /// Appends a delimiter (an `ECHO` of a secret) after the commands of one client connection. It
    /// keeps their replies from being mistaken for replies to later commands in the batch.
    pub(crate) fn mark(&mut self) {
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

    fn speak(&mut self, resp3: bool) {
        if std::mem::replace(&mut self.resp3, resp3) != resp3 {
            self.push(&[b"hello", if resp3 { b"3" } else { b"2" }]);
        }
    }

    /// Sets whether the server treats scripts as if its memory limit were reached. Real memory use
    /// differs between replicas, so `maxmemory` is set to either one byte or unlimited.
    fn limit_memory(&mut self, is_reached: bool) {
        if std::mem::replace(&mut self.is_out_of_memory, is_reached) != is_reached {
            self.push(&[
                b"config",
                b"set",
                b"maxmemory",
                if is_reached { b"1" } else { b"0" },
            ]);
            // The first command ever beyond the limit reads the clock, which would count as work of
            // a script on only some replicas.
            self.push(&[b"ping"]);
        }
    }

    fn enter(&mut self, mode: Mode) {
        self.select(mode.db);
        self.speak(mode.resp3);
        self.limit_memory(mode.is_out_of_memory);
    }

    /// Adds one client's commands to the batch, and returns the positions of their replies. They
    /// run with the connection state in `mode`, such as the selected database and protocol version.
    pub(crate) fn commands(&mut self, mode: Mode, commands: &[Command]) -> Range<usize> {
        self.enter(mode);
        // A script also begins its segment, so one that crashes the server takes no other command
        // with it.
        for segment in
            commands.chunk_by(|one, next| !one.may_split_error() && !next.may_split_error())
        {
            segment
                .iter()
                .for_each(|command| _ = self.push_encoded(&command.bytes));
            self.end_segment(self.len - segment.len(), false);
        }
        self.len - commands.len()..self.len
    }

    /// Adds a transaction, and returns the position of its reply. No command blocks in it.
    pub(crate) fn transaction(&mut self, mode: Mode, commands: &[Command]) -> usize {
        let has_inner_marks = commands.iter().any(Command::may_split_error);
        self.enter(mode);
        let start = self.push(&[b"multi"]);
        for command in commands {
            self.push_encoded(&command.bytes);
            if has_inner_marks {
                self.push_encoded(INNER.command());
            }
        }
        self.db = None;
        let at = self.push(&[b"exec"]);
        self.end_segment(start, has_inner_marks);
        at
    }

    /// Appends the control commands that end the batch. They follow the delimiter of the last
    /// reply, and contain no bytes from a client.
    pub(super) fn finish(mut self) -> Self {
        self.mark();
        self.speak(false);
        self.limit_memory(false);
        self.push_encoded(b"*1\r\n$8\r\nhc.leave\r\n");
        self
    }

    /// Splits the batch into its RESP-encoded commands, in order. Leaves out the `OUTER` marker
    /// commands, which only delimit replies.
    fn split(&self) -> Vec<Bytes> {
        let mut input = BytesMut::from(&self.bytes[..]);
        let mut parser = Parser::default();
        let all = std::iter::from_fn(|| parser.next(&mut input, usize::MAX).ok()?);
        all.filter(|command| command != OUTER.command()).collect()
    }

    /// Replaces the commands from position `from` on with the command `refusal`, except those that
    /// reset the connection and end the batch. `all` has the batch's current commands, as `split`
    /// returns them.
    fn refuse_from(&mut self, from: usize, mut all: Vec<Bytes>, refusal: &[u8]) {
        // The batch still has to end in RESP2, without a memory limit, and with `hc.leave`.
        let resets = [
            write::array(&[b"hello", b"2"]),
            write::array(&[b"config", b"set", b"maxmemory", b"0"]),
        ];
        let refusal = Bytes::from(write::array(&[refusal]));
        all[from..self.len - 1]
            .iter_mut()
            .filter(|it| resets.iter().all(|reset| **it != *reset))
            .for_each(|it| *it = refusal.clone());
        for segment in self.segments.iter().rev() {
            all.insert(segment.end, OUTER.command().into());
        }
        self.bytes = all.concat();
    }

    /// Handles a segment (a run of commands in this batch) that crashes the Redis server. Replaces
    /// the client's commands in it with errors, and defers all later commands to another log entry.
    /// Returns false if there is no such segment, if it has only the service's own commands, or if
    /// it was already refused or deferred.
    pub(super) fn refuse_crashing(&mut self, segment: usize) -> bool {
        let crashing = self
            .segments
            .get(segment)
            .filter(|it| it.client_start < it.end && it.end < self.cut);
        let Some(&Segment {
            client_start, end, ..
        }) = crashing
        else {
            return false;
        };
        self.refuse_from(client_start, self.split(), b"hc.crashed");
        self.cut = end;
        true
    }

    /// Finds the first write or transaction whose reply did not fit into `replies`, and replaces it
    /// and all later commands with errors. Returns whether there was such a write. The caller then
    /// undoes the batch's effects and executes the changed batch. Replacing the later commands too
    /// avoids a second undo.
    pub(super) fn refuse_unanswered(&mut self, replies: &Replies) -> bool {
        if !self.is_write || replies.dropped.is_empty() {
            return false;
        }
        let all = self.split();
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
        let with_transaction = |&last: &usize| {
            let first = if all[last] == exec {
                all[..last].iter().rposition(|it| *it == multi)
            } else {
                None
            };
            first.unwrap_or(last)..last + 1
        };
        let Some(unanswered) = replies
            .dropped
            .iter()
            .map(with_transaction)
            .find(|it| all[it.clone()].iter().any(has_effect))
        else {
            return false;
        };
        self.cut = if replies.join(0..unanswered.start).len() > CROWDED {
            unanswered.start
        } else {
            unanswered.end
        };
        self.refuse_from(unanswered.start, all, b"hc.refuse");
        true
    }

    /// Reads the replies to a finished batch, as far as they fit into `room` bytes. `capacity` is
    /// an estimate of their length.
    pub(super) fn receive(
        &self,
        from: &mut Reader<impl Read>,
        room: usize,
        capacity: usize,
    ) -> io::Result<Replies> {
        let bytes = Vec::with_capacity(capacity);
        let starts = Vec::with_capacity(self.len);
        let mut replies = Replies {
            bytes,
            starts,
            dropped: Vec::new(),
            cut: self.cut,
            room,
        };
        for segment in &self.segments {
            replies.read_segment(from, *segment)?;
        }
        while replies.starts.len() < self.len - 1 {
            replies.add(|to, len_max| read::reply(from, to, len_max))?;
        }
        replies.starts.push(replies.bytes.len());
        read::reply(from, &mut replies.bytes, usize::MAX)?;
        replies
            .encoded_events()
            .ok_or_else(|| io::Error::other("the server has reported no events"))?;
        Ok(replies)
    }
}

/// The replies to a batch. A reply that did not fit into the size limit is replaced by an error.
#[derive(Debug)]
pub(crate) struct Replies {
    /// All RESP replies to the batch, followed by one string that encodes the events that the Redis
    /// server has reported, such as a script's write.
    pub(super) bytes: Vec<u8>,
    /// Start offset in `bytes` of each reply. The last element is the offset of the string that
    /// encodes the Redis server's events, such as a script's write.
    starts: Vec<usize>,
    /// Positions within the batch of the replies that were dropped because they exceeded the size
    /// limit, in ascending order.
    dropped: Vec<usize>,
    cut: usize,
    /// Number of bytes that are left for further replies before this batch of Redis commands
    /// reaches its limit on reply size.
    room: usize,
}

impl Replies {
    fn read_segment(&mut self, from: &mut Reader<impl Read>, segment: Segment) -> io::Result<()> {
        let first = self.starts.len();
        let len = self.bytes.len();
        from.begin_segment();
        let result = (first..segment.end).try_for_each(|at| {
            self.add(|to, len_max| match from.fill_buf()? {
                buffered if buffered.starts_with(write::OK) => {
                    from.consume(write::OK.len());
                    to.extend_from_slice(write::OK);
                    Ok(true)
                }
                _ if at + 1 == segment.end => from.read_last(to, len_max, segment.has_inner_marks),
                _ => read::reply(from, to, len_max),
            })
        });
        let is_well_formed = match result {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => false,
            result => result.map(|()| true)?,
        };
        if from.end_segment()? && is_well_formed {
            return Ok(());
        }
        tracing::warn!(
            "the Redis server has sent malformed replies to one connection, which gets errors \
             instead"
        );
        self.bytes.truncate(len);
        self.starts.truncate(first);
        self.dropped.retain(|at| *at < first);
        for _ in first..segment.end {
            self.starts.push(self.bytes.len());
            self.bytes.extend(write::error(OUT_OF_STEP));
        }
        Ok(())
    }

    /// Adds a reply. `read` gets the buffer and the limit in bytes, and returns whether the reply
    /// fits.
    fn add(
        &mut self,
        read: impl FnOnce(&mut Vec<u8>, usize) -> io::Result<bool>,
    ) -> io::Result<()> {
        let start = self.bytes.len();
        self.starts.push(start);
        if !read(&mut self.bytes, self.room.max(SHORT))? {
            self.bytes.extend(write::error(write::TOO_LONG));
            self.dropped.push(self.starts.len() - 1);
        }
        // Short replies are free. That of `HELLO` differs between replicas, and must decide
        // nothing.
        self.room = self.room.saturating_sub(
            Some(self.bytes.len() - start)
                .filter(|len| *len > SHORT)
                .unwrap_or(0),
        );
        Ok(())
    }

    /// Whether the batch was cut short, because a write's reply did not fit or a command crashed
    /// the server. The remaining commands are deferred to a later log entry.
    pub(crate) fn is_cut(&self) -> bool {
        self.cut != usize::MAX
    }

    /// Shortens `positions`, a range of commands in the batch, to those that have a reply. The
    /// commands that are cut off are deferred to a later log entry.
    pub(crate) fn answered(&self, positions: Range<usize>) -> Range<usize> {
        positions.start..self.cut.clamp(positions.start, positions.end)
    }

    pub(crate) fn get(&self, at: usize) -> &[u8] {
        self.join(at..at + 1)
    }

    pub(crate) fn join(&self, positions: Range<usize>) -> &[u8] {
        &self.bytes[self.starts[positions.start]..self.starts[positions.end]]
    }

    /// Length in bytes of the reply at position `at`. `None` if the reply was dropped because it
    /// did not fit.
    pub(crate) fn len_of(&self, at: usize) -> Option<usize> {
        self.dropped
            .binary_search(&at)
            .is_err()
            .then(|| self.get(at).len())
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

    /// A source that returns at most so many bytes at a time.
    struct Pieces<'a>(&'a [u8], usize);

    impl Read for Pieces<'_> {
        fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
            self.0.read(&mut to[..self.1])
        }
    }

    /// Returns the replies at the positions that `fill` returns, if the server answers its commands
    /// with `output`. Asserts that the next connection gets its own reply.
    fn replies(
        fill: impl Fn(&mut Batch) -> Range<usize>,
        output: &[u8],
        piece_len: usize,
    ) -> String {
        let mut batch = Batch::new(0, 0, true);
        let positions = fill(&mut batch);
        let victim = batch
            .commands(Mode::default(), &[Command::of(&[b"get", b"a"])])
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
        String::from_utf8_lossy(replies.join(positions))
            .replace(OUT_OF_STEP, "STEP")
            .replace("\r\n", ";")
    }

    fn commands(names: &str) -> Vec<Command> {
        let command = |name| {
            if name == "get" {
                Command::of(&[b"get", b"a"])
            } else {
                Command::of(&[b"eval", b"", b"0"])
            }
        };
        names.split(' ').map(command).collect()
    }

    fn pipeline(names: &str) -> impl Fn(&mut Batch) -> Range<usize> {
        move |batch| batch.commands(Mode::default(), &commands(names))
    }

    fn transaction(names: &str) -> impl Fn(&mut Batch) -> Range<usize> {
        move |batch| batch.transaction(Mode::default(), &commands(names))..batch.len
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
        fn no_output_for_one_connection_reaches_the_next(output in "([-+:$*%_]|-?[0-9]{1,20}|\r\n|\r\n|\r|\n|\\^){0,20}", len in 1..99_usize) {
            let whole = |fill| replies(fill, output.as_bytes(), 1000);
            let queued = "+OK\r\n".repeat(5) + &output;
            prop_assert_eq!(replies(pipeline("get get"), output.as_bytes(), len), whole(pipeline("get get")));
            replies(transaction("eval get"), queued.as_bytes(), len);
        }
    }
}
