//! Marks, which keep the replies of one connection apart from those of the next.
//!
//! A node has one connection to its server for all clients, and the server's framing cannot be
//! trusted: some errors repeat an argument with its line breaks, and so look like several replies.
//! A batch therefore has an `ECHO` of a secret behind the commands of each connection. The
//! [`Reader`] searches for that secret before anything is parsed, so no client's bytes reach past
//! it.
//!
//! Each node draws its own marks from the system, because scripts can see the agreed random
//! numbers. A mark never leaves this module in a reply. The *segment* between two marks is the same
//! on all replicas, and so is the result of decoding it:
//!
//! - An error at the end of a segment extends to the mark, and becomes one line. So each command
//!   whose errors may have line breaks ends its segment. In a transaction, an *inner* mark behind
//!   each command does the same for the elements of `EXEC`.
//! - In any other segment that is not well-formed, each reply becomes [`OUT_OF_STEP`].

use std::io::{self, BufRead, ErrorKind, Read};
use std::sync::LazyLock;

use hovercraft_platform::machine::random_bytes;
use memchr::memmem::{self, Finder};

use crate::resp::{read, write};

pub(super) const OUT_OF_STEP: &str = "ERR the outcome is unknown: the server's reply is \
                                      malformed; read the state before you repeat a write";

const BUFFER_LEN: usize = 64 << 10;

pub(super) static OUTER: LazyLock<Mark> = LazyLock::new(Mark::draw);
pub(super) static INNER: LazyLock<Mark> = LazyLock::new(Mark::draw);

pub(super) struct Mark {
    command: Vec<u8>,
    reply: Finder<'static>,
}

impl Mark {
    fn draw() -> Self {
        let secret: [u8; 16] = random_bytes();
        Self {
            command: write::array(&[b"echo", &secret]),
            reply: Finder::new(&write::bulk(&secret)).into_owned(),
        }
    }

    /// The encoded `ECHO` command that makes the Redis server output this mark, a secret string
    /// that delimits replies.
    pub(super) fn command(&self) -> &[u8] {
        &self.command
    }

    /// Splits encoded Redis commands into pieces, each ending with the command that `ECHO`es this
    /// mark. The mark is a secret string whose echo separates one client connection's replies from
    /// the next connection's.
    pub(super) fn split<'a>(&self, mut commands: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        std::iter::from_fn(move || {
            commands.split_off(..memmem::find(commands, &self.command)? + self.command.len())
        })
    }

    fn len(&self) -> usize {
        self.reply.needle().len()
    }
}

/// A buffered reader of the Redis server's replies. Delimiters (marks) in the stream separate the
/// replies for different client connections. Between two delimiters, the reader treats the next one
/// as the end of its input. End-of-file on the underlying stream is an error.
#[derive(Debug)]
pub(super) struct Reader<R> {
    source: R,
    buffer: Box<[u8]>,
    /// Offset of the first unread byte in the buffer. The unread bytes are `start..end`. The bytes
    /// in `start..searched` are known to contain no delimiter, which separates the replies for
    /// different connections.
    start: usize,
    searched: usize,
    end: usize,
    is_in_segment: bool,
    /// Whether a mark, the delimiter between the replies for different client connections, begins
    /// at the buffer offset `searched`.
    has_found: bool,
}

impl<R: Read> Reader<R> {
    pub(super) fn new(source: R) -> Self {
        let buffer = vec![0; BUFFER_LEN].into();
        Self {
            source,
            buffer,
            start: 0,
            searched: 0,
            end: 0,
            is_in_segment: false,
            has_found: false,
        }
    }

    pub(super) fn source(&self) -> &R {
        &self.source
    }

    pub(super) fn has_buffered(&self) -> bool {
        self.start < self.end
    }

    pub(super) fn begin_segment(&mut self) {
        (self.is_in_segment, self.searched) = (true, self.start);
    }

    /// Skips the Redis server's output up to and including the next delimiter (mark), which
    /// separates the replies for different connections. Returns whether the delimiter came first,
    /// with no output before it.
    pub(super) fn end_segment(&mut self) -> io::Result<bool> {
        let is_empty = self.read_rest(&mut Vec::new(), 0)?;
        self.start += OUTER.len();
        (self.is_in_segment, self.has_found, self.searched) = (false, false, self.start);
        Ok(is_empty)
    }

    /// Reads the Redis server's reply to the last command before a mark (a delimiter), and appends
    /// it to `to`. Like [`read::reply`], returns `false` if the reply is longer than `len_max`
    /// bytes. `has_inner_marks` says that the command is an `EXEC`, and that `ECHO` delimiters
    /// separate the elements of its reply.
    pub(super) fn read_last(
        &mut self,
        to: &mut Vec<u8>,
        len_max: usize,
        has_inner_marks: bool,
    ) -> io::Result<bool> {
        if !has_inner_marks && !self.fill_buf()?.starts_with(b"-") {
            return read::reply(self, to, len_max);
        }
        let mut rest = Vec::new();
        if !self.read_rest(&mut rest, len_max)? {
            return Ok(false);
        }
        match read::header(&rest)
            .filter(|_| rest.starts_with(b"*") && rest.ends_with(INNER.reply.needle()))
        {
            Some((_, mut elements)) => {
                to.extend(format!("*{}\r\n", INNER.reply.find_iter(elements).count()).bytes());
                while let Some(len) = INNER.reply.find(elements) {
                    append_one(&elements[..len], to);
                    elements = &elements[len + INNER.len()..];
                }
            }
            None if INNER.reply.find(&rest).is_some() => return Err(ErrorKind::InvalidData.into()),
            None => append_one(&rest, to),
        }
        Ok(true)
    }

    /// Reads the Redis server's output up to the next mark (a secret that delimits replies), and
    /// appends the bytes to `to`. Returns false, and leaves `to` incomplete, if they are longer
    /// than `len_max`.
    fn read_rest(&mut self, to: &mut Vec<u8>, len_max: usize) -> io::Result<bool> {
        let mut len = 0;
        while let bytes @ [_, ..] = self.fill_buf()? {
            len += bytes.len();
            to.extend_from_slice(if len <= len_max { bytes } else { b"" });
            self.start = self.searched;
        }
        Ok(len <= len_max)
    }

    /// Advances `searched` through the Redis server's output, up to the next mark if there is one.
    /// A mark separates the replies for one connection from those for the next. Reads more of the
    /// output if necessary.
    #[inline(never)]
    fn search(&mut self) -> io::Result<()> {
        // The last bytes may be the beginning of a mark.
        let held = if self.is_in_segment {
            OUTER.len() - 1
        } else {
            0
        };
        while self.end - self.start <= held {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.searched, self.end) = (0, 0, self.end - self.start);
            match self.source.read(&mut self.buffer[self.end..]) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                len => self.end += len?,
            }
        }
        let found = self
            .is_in_segment
            .then(|| OUTER.reply.find(&self.buffer[self.start..self.end]))
            .flatten();
        (self.has_found, self.searched) = (
            found.is_some(),
            found.map_or(self.end - held, |at| self.start + at),
        );
        Ok(())
    }
}

impl<R: Read> Read for Reader<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?.read(to).inspect(|len| self.consume(*len))
    }
}

impl<R: Read> BufRead for Reader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.start == self.searched && !self.has_found {
            self.search()?;
        }
        Ok(&self.buffer[self.start..self.searched])
    }

    fn consume(&mut self, len: usize) {
        self.start += len;
    }
}

/// Appends `bytes` to `to` if they are exactly one RESP reply, and otherwise the error reply
/// `OUT_OF_STEP`. Line breaks in an error reply become spaces.
fn append_one(mut bytes: &[u8], to: &mut Vec<u8>) {
    let before = to.len();
    if let [b'-', text @ .., b'\r', b'\n'] = bytes {
        let line = text
            .iter()
            .map(|byte| if b"\r\n".contains(byte) { b' ' } else { *byte });
        to.extend([b'-'].into_iter().chain(line).chain(*b"\r\n"));
    } else if read::reply(&mut bytes, to, usize::MAX).is_err() || !bytes.is_empty() {
        to.truncate(before);
        to.extend(write::error(OUT_OF_STEP));
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// The output of a server, with `|` for an outer and `^` for an inner mark.
    pub(in crate::server) fn marked(text: &[u8]) -> Vec<u8> {
        let expand = |byte| match byte {
            &b'|' => OUTER.reply.needle(),
            &b'^' => INNER.reply.needle(),
            byte => std::slice::from_ref(byte),
        };
        text.iter().flat_map(expand).copied().collect()
    }
}
