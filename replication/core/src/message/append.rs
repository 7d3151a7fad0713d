use bytes::Bytes;
use hovercraft_multicast::message::{AppendHead, Reader, Writer};

use super::MessageError;
use crate::id::{LogIndex, Term};
use crate::log::entry::{ENTRY_LEN, Entry};
use crate::log::settings::Skip;

/// Entries to append after `prev`, all from one term.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Append {
    /// Index preceding the first entry.
    pub prev: LogIndex,
    /// Term of the entry at `prev`.
    pub prev_term: Term,
    /// The leader's commit index.
    pub commit: LogIndex,
    /// The leader's persisted index.
    pub persisted: LogIndex,
    /// Arm id of the aggregator to acknowledge to, or 0 for the leader.
    pub arm: u64,
    /// Term of all entries.
    pub entries_term: Term,
    /// The entries.
    pub entries: AppendEntries,
    /// The entries of this Append that the leader's committed settings skip, in index order. The
    /// decisions come later in the log. See docs/internals/protocol/panics.md#the-verdict.
    pub skips: Vec<(LogIndex, Skip)>,
}

/// The entries of an Append.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AppendEntries(pub Vec<AppendEntry>);

/// An entry and its optional body.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AppendEntry {
    /// The entry.
    pub entry: Entry,
    /// Always present for membership, settings and tick entries, and in `raft` mode. Otherwise only
    /// sent to a follower that missed the client's copy.
    pub body: Option<Bytes>,
}

const ITEM_HEAD_LEN: usize = ENTRY_LEN + 1;

// Flags that follow each entry.
const HAS_BODY: u8 = 1;
const HAS_SKIP: u8 = 2;

impl Append {
    /// Encoded length of each of the `skips`, in bytes.
    pub(crate) const SKIP_LEN: usize = 8;

    /// Index of the last entry, or `prev` if there are none.
    pub fn last(&self) -> LogIndex {
        self.prev + self.entries.0.len() as u64
    }

    /// Whether this is a catch-up Append, whose arrival the follower must report. `is_spread` says
    /// whether followers normally get bodies from clients.
    pub(crate) fn is_catch_up(&self, is_spread: bool) -> bool {
        let Some(first) = self.entries.0.first() else {
            // The leader is asking whether the earlier Appends have left the network.
            return true;
        };

        let is_fully_committed = self.commit >= self.last();
        let resends_body = first.body.is_some() && first.entry.is_request() && is_spread;
        is_fully_committed || resends_body
    }

    /// Encoded length in bytes, excluding the envelope.
    pub fn encoded_len(&self) -> usize {
        let item_len =
            |item: &AppendEntry| ITEM_HEAD_LEN + item.body.as_ref().map_or(0, Bytes::len);
        let entries_len: usize = self.entries.0.iter().map(item_len).sum();
        super::APPEND_LEN + entries_len + self.skips.len() * Self::SKIP_LEN
    }

    pub(super) fn emit(&self, to: &mut Writer) {
        let head = AppendHead {
            prev: self.prev,
            prev_term: self.prev_term,
            commit: self.commit,
            persisted: self.persisted,
            arm: self.arm,
            entries_term: self.entries_term,
            count: self.entries.0.len() as u32,
        };
        head.emit(to);

        // Skips are very rare, so other Appends don't pay for a search at each entry.
        if self.skips.is_empty() {
            for item in &self.entries.0 {
                item.emit(None, to);
            }
        } else {
            self.emit_entries_with_skips(to);
        }
    }

    #[cold]
    fn emit_entries_with_skips(&self, to: &mut Writer) {
        for (item, index) in self.entries.0.iter().zip(self.prev + 1..) {
            let skip = self.skips.iter().find(|(skipped, _)| *skipped == index);
            item.emit(skip.map(|&(_, parts)| parts), to);
        }
    }

    pub(super) fn parse(
        message: &super::Source<'_>,
        from: &mut Reader<'_>,
    ) -> Result<Self, MessageError> {
        let AppendHead {
            prev,
            prev_term,
            commit,
            persisted,
            arm,
            entries_term,
            count,
        } = AppendHead::parse(from)?;

        let count = count as usize;
        if count > from.remaining() / ITEM_HEAD_LEN {
            return Err(MessageError::Truncated);
        }

        let mut entries = Vec::with_capacity(count);
        let mut skips = Vec::new();
        for offset in 0..count as u64 {
            let Some(entry) = Entry::parse(from.slice(ENTRY_LEN)?) else {
                return Err(MessageError::BadValue("entry"));
            };
            // Pushing first saves a copy of the entry.
            let AppendEntry { entry, body } = entries.push_mut(AppendEntry { entry, body: None });

            let flags = from.u8()?;
            if flags > HAS_BODY {
                parse_skip(flags, prev + 1 + offset, from, &mut skips)?;
            }

            let is_valid = if flags & HAS_BODY != 0 {
                let bytes = from.slice(entry.request.body_len as usize)?;
                entry.is_valid_body(body.insert(message.slice_ref(bytes)))
            } else {
                !entry.has_inline_body()
            };
            if !is_valid {
                return Err(MessageError::BadValue("entry's own body"));
            }
        }

        let entries = AppendEntries(entries);
        Ok(Self {
            prev,
            prev_term,
            commit,
            persisted,
            arm,
            entries_term,
            entries,
            skips,
        })
    }
}

impl AppendEntry {
    #[inline(always)]
    fn emit(&self, skip: Option<Skip>, to: &mut Writer) {
        let emit_flags = |flags, to: &mut Writer| match skip {
            None => to.u8(flags),
            Some(parts) => {
                to.u8(flags | HAS_SKIP);
                to.u64(parts.to_bits());
            }
        };

        to.bytes(&self.entry.to_bytes());
        match &self.body {
            None => emit_flags(0, to),
            Some(body) => {
                emit_flags(HAS_BODY, to);
                to.bytes(body);
            }
        }
    }
}

/// Adds the skip that follows the `flags` of the entry at `index` to `skips`.
#[cold]
fn parse_skip(
    flags: u8,
    index: LogIndex,
    from: &mut Reader<'_>,
    skips: &mut Vec<(LogIndex, Skip)>,
) -> Result<(), MessageError> {
    if flags & !HAS_BODY != HAS_SKIP {
        return Err(MessageError::BadValue("entry's flags"));
    }
    skips.push((index, Skip::from_bits(from.u64()?)));
    Ok(())
}
