//! Keeps the Redis server's replies to one client apart from its replies to the next.
//!
//! The commands of all clients share the node's connection to its server. We can't rely on parsing
//! to separate the replies, because some errors echo an argument with its line breaks, and so look
//! like several replies. We therefore follow each client's commands with a *mark*, which is an
//! `ECHO` of a secret. The [`Reader`] looks for the mark before it parses anything, so one client's
//! bytes can't end up in another's reply.
//!
//! The secret never appears in a reply to a client. It comes from the node's OS, because scripts
//! can see the random numbers that the replicas share. The output between two marks is called a
//! *segment*, and these rules make it decode the same way on all replicas:
//!
//! - An error at the end of a segment is taken to extend to the mark, and is joined into one line.
//!   A command whose errors may contain line breaks is therefore always the last in its segment. In
//!   a transaction, *inner* marks do the same for each element of the reply to `EXEC`.
//! - If a segment is malformed in any other way, each of its replies becomes [`MALFORMED_REPLY`].

use std::io::{self, BufRead, ErrorKind, Read};
use std::sync::LazyLock;

use hovercraft_platform::machine::random_bytes;
use memchr::memmem::{self, Finder};

use crate::resp::{read, write};

pub(super) const MALFORMED_REPLY: &str = "ERR the outcome is unknown: the server's reply is \
                                      malformed; read the state before you repeat a write";

const BUFFER_LEN: usize = 64 << 10;

pub(super) static OUTER: LazyLock<Mark> = LazyLock::new(Mark::generate);
pub(super) static INNER: LazyLock<Mark> = LazyLock::new(Mark::generate);

pub(super) struct Mark {
    command: Vec<u8>,
    reply: Finder<'static>,
}

impl Mark {
    fn generate() -> Self {
        let secret: [u8; 16] = random_bytes();
        Self {
            command: write::array(&[b"echo", &secret]),
            reply: Finder::new(&write::bulk(&secret)).into_owned(),
        }
    }

    pub(super) fn command(&self) -> &[u8] {
        &self.command
    }

    pub(super) fn split<'a>(&self, mut commands: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        std::iter::from_fn(move || {
            let end = memmem::find(commands, &self.command)? + self.command.len();
            commands.split_off(..end)
        })
    }

    fn len(&self) -> usize {
        self.reply.needle().len()
    }
}

/// A buffered reader that reports EOF at the end of a segment. A real EOF is an error.
#[derive(Debug)]
pub(super) struct Reader<R> {
    source: R,
    buffer: Box<[u8]>,
    /// The unread bytes are `start..end`, of which `start..searched` contain no mark.
    start: usize,
    searched: usize,
    end: usize,
    is_in_segment: bool,
    is_at_mark: bool,
}

impl<R: Read> Reader<R> {
    pub(super) fn new(source: R) -> Self {
        Self {
            source,
            buffer: vec![0; BUFFER_LEN].into(),
            start: 0,
            searched: 0,
            end: 0,
            is_in_segment: false,
            is_at_mark: false,
        }
    }

    pub(super) fn source(&self) -> &R {
        &self.source
    }

    pub(super) fn has_buffered(&self) -> bool {
        self.start < self.end
    }

    pub(super) fn begin_segment(&mut self) {
        self.is_in_segment = true;
        self.searched = self.start;
    }

    /// Skips past the next mark. Returns whether the segment had been read completely.
    pub(super) fn end_segment(&mut self) -> io::Result<bool> {
        let was_fully_read = self.read_rest(&mut Vec::new(), 0)?;
        self.start += OUTER.len();
        self.searched = self.start;
        self.is_in_segment = false;
        self.is_at_mark = false;
        Ok(was_fully_read)
    }

    /// Like [`read::reply`] for a segment's last reply, but lets errors extend to the next mark.
    pub(super) fn read_last(
        &mut self,
        out: &mut Vec<u8>,
        len_max: usize,
        has_inner_marks: bool,
    ) -> io::Result<bool> {
        if !has_inner_marks && !self.fill_buf()?.starts_with(b"-") {
            return read::reply(self, out, len_max);
        }

        let mut rest = Vec::new();
        if !self.read_rest(&mut rest, len_max)? {
            return Ok(false);
        }

        let is_exec = rest.starts_with(b"*") && rest.ends_with(INNER.reply.needle());
        match read::header(&rest) {
            Some((_, mut elements)) if is_exec => {
                let count = INNER.reply.find_iter(elements).count();
                out.extend(format!("*{count}\r\n").bytes());
                while let Some(len) = INNER.reply.find(elements) {
                    append_one(&elements[..len], out);
                    elements = &elements[len + INNER.len()..];
                }
            }
            _ if INNER.reply.find(&rest).is_some() => return Err(ErrorKind::InvalidData.into()),
            _ => append_one(&rest, out),
        }
        Ok(true)
    }

    /// Reads up to the next mark. Returns false, leaving `out` incomplete, if that exceeds
    /// `len_max`.
    fn read_rest(&mut self, out: &mut Vec<u8>, len_max: usize) -> io::Result<bool> {
        let mut len = 0;
        while let bytes @ [_, ..] = self.fill_buf()? {
            len += bytes.len();
            if len <= len_max {
                out.extend_from_slice(bytes);
            }
            self.start = self.searched;
        }
        Ok(len <= len_max)
    }

    /// Advances `searched` to the next mark, reading more if necessary.
    #[inline(never)]
    fn find_mark(&mut self) -> io::Result<()> {
        // The last few bytes could be the start of a mark.
        let held_back = if self.is_in_segment {
            OUTER.len() - 1
        } else {
            0
        };
        while self.end - self.start <= held_back {
            self.buffer.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
            self.searched = 0;
            match self.source.read(&mut self.buffer[self.end..]) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                len => self.end += len?,
            }
        }

        let found = if self.is_in_segment {
            OUTER.reply.find(&self.buffer[self.start..self.end])
        } else {
            None
        };
        self.is_at_mark = found.is_some();
        self.searched = found.map_or(self.end - held_back, |offset| self.start + offset);
        Ok(())
    }
}

impl<R: Read> Read for Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.fill_buf()?.read(buffer)?;
        self.consume(len);
        Ok(len)
    }
}

impl<R: Read> BufRead for Reader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.start == self.searched && !self.is_at_mark {
            self.find_mark()?;
        }
        Ok(&self.buffer[self.start..self.searched])
    }

    fn consume(&mut self, len: usize) {
        self.start += len;
    }
}

/// Appends `bytes` if they're exactly one reply, and [`MALFORMED_REPLY`] otherwise. Line breaks in
/// an error become spaces.
fn append_one(mut bytes: &[u8], out: &mut Vec<u8>) {
    let before = out.len();
    if let [b'-', text @ .., b'\r', b'\n'] = bytes {
        let line = text
            .iter()
            .map(|byte| if b"\r\n".contains(byte) { b' ' } else { *byte });
        out.extend((*b"-").into_iter().chain(line).chain(*b"\r\n"));
    } else if read::reply(&mut bytes, out, usize::MAX).is_err() || !bytes.is_empty() {
        out.truncate(before);
        out.extend(write::error(MALFORMED_REPLY));
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Expands `|` to an outer mark and `^` to an inner one.
    pub(in crate::server) fn marked(text: &[u8]) -> Vec<u8> {
        let expand = |byte| match byte {
            &b'|' => OUTER.reply.needle(),
            &b'^' => INNER.reply.needle(),
            byte => std::slice::from_ref(byte),
        };
        text.iter().flat_map(expand).copied().collect()
    }
}
