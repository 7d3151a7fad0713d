//! Buffers fetched entries for the next segment.

use std::collections::VecDeque;
use std::path::PathBuf;

use bytes::Bytes;
use hovercraft_core::admin::{ConfirmedHash, LogStatus};
use hovercraft_core::file_system::Files;
use hovercraft_core::log::clock::LogClock;
use hovercraft_core::log::entry::{Entry, EntryKind};
use hovercraft_core::storage::StoredRecord;
use hovercraft_core::{ClusterId, LogIndex, Term, UnixTime};
use hovercraft_storage::backups::Backup;
use r2p2::wire::BundleWriter;

use crate::segment::{Header, SegmentFile};
use crate::{ArchiveError, History, Signer};

/// Limits the hashes waiting for their entries. Dropping the excess is safe, because each hash also
/// covers the replies to all earlier entries.
const PENDING_HASHES_MAX: usize = 4096;

/// The end of the history being extended, including entries not yet written.
#[derive(Debug)]
pub(super) struct Tail {
    directory: PathBuf,
    header: Header,
    last_term: Term,
    records: Vec<u8>,
    hashes: VecDeque<ConfirmedHash>,
}

impl Tail {
    pub(super) fn after_segments(history: &mut History) -> Result<Option<Self>, ArchiveError> {
        let Some(segment) = history.read_last_usable()? else {
            return Ok(None);
        };
        let Header { last, clock, .. } = *segment.header();
        Ok(Some(Self::new(history, last, segment.term_at(last), clock)))
    }

    /// Continues after the first of `bases` whose clock can be read.
    pub(super) fn after_first_readable<'a>(
        history: &History,
        bases: impl IntoIterator<Item = &'a Backup>,
    ) -> Option<Self> {
        for base in bases {
            match history.clock_of(base) {
                Ok(clock) => {
                    return Some(Self::new(history, base.info.index, base.info.term, clock));
                }
                Err(error) => {
                    let file = base.path.display();
                    tracing::warn!(%file, %error, "ignoring a base backup that cannot be read");
                }
            }
        }
        None
    }

    /// Creates an empty tail that continues after the entry at `index`.
    pub(super) fn new(history: &History, index: LogIndex, term: Term, clock: LogClock) -> Self {
        let header = Header {
            cluster: history.cluster().0,
            first: index + 1,
            last: index,
            previous_term: term,
            clock,
            ..Header::default()
        };

        Self {
            directory: history.directory().to_owned(),
            header,
            last_term: term,
            records: Vec::new(),
            hashes: VecDeque::new(),
        }
    }

    pub(super) fn cluster(&self) -> ClusterId {
        ClusterId(self.header.cluster)
    }

    pub(super) fn last_fetched(&self) -> LogIndex {
        self.header.last
    }

    pub(super) fn last_written(&self) -> LogIndex {
        self.header.first - 1
    }

    pub(super) fn last_term(&self) -> Term {
        self.last_term
    }

    pub(super) fn time(&self) -> UnixTime {
        self.header.last_time()
    }

    pub(super) fn buffered_len(&self) -> usize {
        self.records.len()
    }

    pub(super) fn observe_status(&mut self, status: &LogStatus) {
        self.header.revoked.clone_from(&status.revoked);

        let newest = self
            .hashes
            .back()
            .map_or(self.last_written(), ConfirmedHash::index);
        if self.hashes.len() < PENDING_HASHES_MAX
            && let Some(hash) = status.hash
            && hash.index() > newest
        {
            self.hashes.push_back(hash);
        }
    }

    pub(super) fn would_set_clock_back(&self, record: &StoredRecord) -> bool {
        self.clock_after(record).now() < self.time()
    }

    pub(super) fn push(&mut self, record: &StoredRecord, status: &LogStatus) {
        self.header.clock = self.clock_after(record);
        self.header.last += 1;
        self.last_term = record.term;
        if self.records.is_empty() {
            self.header.first_time_ns = self.time().as_nanos();
        }
        if let Some(skip_bits) = status.skips.get(&self.header.last) {
            self.header.skips.insert(self.header.last, *skip_bits);
        }

        let stripped = strip_reads(record);
        let record = stripped.as_ref().unwrap_or(record);
        self.records.extend_from_slice(&record.head());
        self.records.extend_from_slice(&record.body);
    }

    pub(super) fn write(&mut self, files: &Files, signer: &dyn Signer) -> Result<(), ArchiveError> {
        if self.records.is_empty() {
            return Ok(());
        }

        let hash_count = self
            .hashes
            .partition_point(|hash| hash.index() <= self.header.last);
        self.header.hashes = self.hashes.range(..hash_count).copied().collect();
        SegmentFile::write(files, &self.directory, &self.header, &self.records, signer)?;

        self.hashes.drain(..hash_count);
        self.records.clear();
        self.header.skips.clear();
        self.header.first = self.header.last + 1;
        self.header.previous_term = self.last_term;
        Ok(())
    }

    /// Returns the cluster's clock after `record`, which must be the next entry.
    fn clock_after(&self, record: &StoredRecord) -> LogClock {
        match Entry::parse(&record.entry) {
            Some(entry) => self.header.clock.after_entry(&entry, &record.body),
            // Entries from a newer release may not parse, but are archived anyway.
            None => self.header.clock,
        }
    }
}

/// Returns `record` without the service's request bytes, if it has only reads.
///
/// A replay never passes a read to the service. But each read still updates its session and takes
/// an operation number, from which tokens derive, so a bundle keeps its items' headers.
fn strip_reads(record: &StoredRecord) -> Option<StoredRecord> {
    let mut entry = Entry::parse(&record.entry)?;
    if entry.kind != EntryKind::Request || !entry.read_only {
        return None;
    }

    // A malformed bundle counts as one operation, and so does the empty body that it gets here.
    let mut headers = BundleWriter::default();
    for item in entry.request.items(&record.body).into_iter().flatten() {
        headers.push((item.rid, item.offset.into()), item.status, &[], usize::MAX);
    }
    let body = Bytes::copy_from_slice(headers.as_bytes());
    entry.request.body_len = body.len() as u32;
    Some(StoredRecord {
        term: record.term,
        entry: entry.to_bytes(),
        body,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Fixture;

    /// Resumes after the base at `base_index`, and checks the time of every later entry.
    fn assert_exact_times_after(fixture: &Fixture, base_index: LogIndex) {
        fixture.base(base_index);
        let archive = fixture.archive();
        let history = &archive.histories()[0];

        let mut tail = Tail::after_first_readable(history, history.bases()).unwrap();
        for index in base_index + 1..=10 {
            tail.push(&fixture.record(index), &LogStatus::default());
            assert_eq!(tail.time(), fixture.clock_at(index).now(), "entry {index}");
        }
    }

    #[test]
    fn times_are_exact_whenever_the_clock_was_paused_or_set_back() {
        for may_go_back in [false, true] {
            for base_index in [3, 7] {
                let mut fixture = Fixture::new();
                let zero = fixture.clock_at(2).agreed().zero;
                let earlier = UnixTime::from_nanos(zero.as_nanos() - 100_000_000_000);
                fixture.set_clock(5, earlier, may_go_back);
                assert_exact_times_after(&fixture, base_index);
            }
        }
    }

    #[test]
    fn a_term_that_starts_right_after_the_base_has_the_time_of_the_base() {
        let mut fixture = Fixture::new();
        fixture.start_term(6);
        assert_exact_times_after(&fixture, 5);
    }

    #[test]
    fn an_unreadable_base_is_passed_over_for_the_next() {
        let fixture = Fixture::new();
        let oldest = fixture.base(3);
        fixture.base(7);
        let archive = fixture.archive();
        let history = &archive.histories()[0];

        fixture.files().remove(&oldest).unwrap();
        let tail = Tail::after_first_readable(history, history.bases()).unwrap();
        assert_eq!(tail.last_fetched(), 7);
    }
}
