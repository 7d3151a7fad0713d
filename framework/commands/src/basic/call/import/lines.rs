//! Streams the lines of a file, with a look-ahead of two batches.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use hovercraft_config::text;
use r2p2::{DigestKey, digest};
use serde::{Deserialize, Serialize};

use crate::output::Failure;

/// In bytes. This is four times the highest `limits.request_max`, and keeps a file without line
/// breaks out of memory.
const LINE_LEN_MAX: u64 = 64 << 20;

pub(super) const HOW_TO_CONVERT: &str = "The file must have one JSON value per line. If it is CSV \
    or one JSON array, convert it, for example with `duckdb -c \"COPY (FROM 'rows.csv') TO \
    'rows.jsonl' (FORMAT json)\"`.";

/// Identifies the start of a file by its contents.
///
/// Blank lines, line endings and byte order marks don't count, because an editor may change them
/// while the user corrects a later line.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Prefix {
    pub(super) lines: u64,
    digest: u64,
}

/// The end of a line.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Place {
    /// As an editor shows it.
    pub(super) number: u64,
    pub(super) offset: u64,
    pub(super) prefix: Prefix,
}

/// A line that isn't blank.
pub(super) struct Line {
    pub(super) text: String,
    pub(super) end: Place,
}

pub(super) struct Lines {
    file: BufReader<File>,
    file_len: u64,
    buffer: Vec<u8>,
    ahead: VecDeque<Line>,
    read: Place,
    consumed: Place,
}

impl Lines {
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let unreadable = |error| Failure::usage(format!("cannot read {}: {error}", path.display()));
        // Check first, because opening a named pipe blocks.
        if path == "-" || !fs::metadata(path).map_err(unreadable)?.is_file() {
            let what = format!("{} is not a regular file", path.display());
            return Err(Failure::usage(what)
                .todo("Save the lines in a file, so that the import can be resumed."));
        }

        let file = File::open(path).map_err(unreadable)?;
        Ok(Self {
            file_len: file.metadata().map_err(unreadable)?.len(),
            file: BufReader::new(file),
            buffer: Vec::new(),
            ahead: VecDeque::new(),
            read: Place::default(),
            consumed: Place::default(),
        })
    }

    pub(super) fn file_len(&self) -> u64 {
        self.file_len
    }

    pub(super) fn consumed(&self) -> Place {
        self.consumed
    }

    /// Returns the line that comes `index` lines after the next one.
    pub(super) fn peek(&mut self, index: usize) -> Result<Option<&Line>, Failure> {
        while self.ahead.len() <= index
            && let Some(line) = self.read_line()?
        {
            self.ahead.push_back(line);
        }
        Ok(self.ahead.get(index))
    }

    /// Returns `count` lines from `index` on, or as many as the file has left.
    pub(super) fn peek_many(&mut self, index: usize, count: usize) -> Result<&[Line], Failure> {
        self.peek((index + count).saturating_sub(1))?;
        let ahead = &self.ahead.make_contiguous()[index..];
        Ok(&ahead[..count.min(ahead.len())])
    }

    /// Drops lines for as long as their ends satisfy `is_done`.
    pub(super) fn skip_while(&mut self, is_done: impl Fn(Place) -> bool) -> Result<(), Failure> {
        while self.peek(0)?.is_some_and(|line| is_done(line.end)) {
            self.consume(1);
        }
        Ok(())
    }

    /// Drops `count` lines that were peeked at.
    pub(super) fn consume(&mut self, count: usize) {
        if let Some(last) = self.ahead.drain(..count).next_back() {
            self.consumed = last.end;
        }
    }

    fn read_line(&mut self) -> Result<Option<Line>, Failure> {
        loop {
            let number = self.read.number + 1;
            let unreadable =
                |error: io::Error| Failure::new(format!("cannot read line {number}: {error}"));

            self.buffer.clear();
            let mut limited = (&mut self.file).take(LINE_LEN_MAX + 1);
            let len = limited.read_until(b'\n', &mut self.buffer);
            let len = len.map_err(unreadable)? as u64;
            if len == 0 {
                return Ok(None);
            }
            if len > LINE_LEN_MAX {
                let what = format!("line {number} is longer than {} MiB", LINE_LEN_MAX >> 20);
                return Err(Failure::new(what).todo(HOW_TO_CONVERT));
            }
            self.read.number = number;
            self.read.offset += len;

            let text = text::decode(&self.buffer).map_err(|error| unreadable(error.into()))?;
            let text = text.lines().next().unwrap_or_default();
            if text.trim_ascii().is_empty() {
                continue;
            }

            let prefix = &mut self.read.prefix;
            prefix.lines += 1;
            let chain = Some((prefix.digest, prefix.lines));
            prefix.digest = digest(&DigestKey::default(), chain, text.as_bytes()).0 as u64;
            return Ok(Some(Line {
                text: text.to_owned(),
                end: self.read,
            }));
        }
    }
}
