//! The part of an archive that one cluster has written: [`History`].

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hovercraft_core::file_system::Files;
use hovercraft_core::snapshot::SnapshotStore as _;
use hovercraft_core::storage::StorageError;
use hovercraft_core::{ClusterId, LogIndex, UnixTime};
use hovercraft_storage::backups::Backup;
use hovercraft_storage::directory::{names_in, parent, remove_file};
use hovercraft_storage::snapshot_store::FileSnapshotStore;

use crate::segment::{Header, Segment, SegmentFile};
use crate::{ArchiveError, Verifier};

/// A point in a [`History`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// The state after this entry.
    Entry(LogIndex),
    /// The state before the first entry whose time of day is later.
    Time(UnixTime),
}

/// Consecutive entries to each of which a cluster can be recovered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Range {
    /// Index of the oldest base.
    pub first: LogIndex,
    /// Index of the last entry.
    pub last: LogIndex,
    /// A time that is not before the oldest base, if one is known.
    pub from: Option<UnixTime>,
    /// The time of the last entry. `None` if no segment has it.
    pub until: Option<UnixTime>,
}

/// The bases and segments of one cluster. Log indexes are comparable only within a history, because
/// a restored or recovered cluster reuses them.
#[derive(Debug)]
pub struct History {
    files: Files,
    cluster: ClusterId,
    /// The directory of the segments.
    directory: PathBuf,
    /// Sorted by index.
    bases: Vec<Backup>,
    /// Sorted by first index. They may overlap, for example if the copies of two archivers were
    /// merged.
    segments: Vec<SegmentFile>,
}

impl History {
    /// Lists the segments of `cluster` in `archive`. `bases` may include those of other clusters.
    pub(crate) fn list(
        files: &Files,
        archive: &Path,
        cluster: ClusterId,
        bases: &[Backup],
    ) -> Result<Self, StorageError> {
        let directory = archive.join(cluster.to_string());
        let names = names_in(files, &directory)?;
        let mut segments: Vec<_> = names
            .iter()
            .filter_map(|name| SegmentFile::named(&directory, name))
            .collect();
        segments.sort();

        let mut bases: Vec<_> = bases
            .iter()
            .filter(|base| base.cluster == cluster)
            .cloned()
            .collect();
        bases.sort_by_key(|base| base.info.index);
        Ok(Self {
            files: Arc::clone(files),
            cluster,
            directory,
            bases,
            segments,
        })
    }

    /// The cluster's id.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The bases, oldest first.
    pub fn bases(&self) -> &[Backup] {
        &self.bases
    }

    /// Index of the last entry in any file, even if a gap precedes it. It is 0 without files.
    pub fn last(&self) -> LogIndex {
        let newest_base = self.bases.last().map_or(0, |base| base.info.index);
        self.last_segment()
            .map_or(0, |segment| segment.last)
            .max(newest_base)
    }

    /// Returns the recoverable ranges, oldest first. It goes by the names of the files, so only a
    /// replay finds damage.
    pub fn ranges(&self) -> Vec<Range> {
        let mut ranges: Vec<Range> = Vec::new();
        for base in &self.bases {
            let first = base.info.index;
            if ranges.last().is_some_and(|range| first <= range.last) {
                continue;
            }
            let last = self.reach(first);
            let until = self.time_of_segment_end(last);
            let from =
                written_at(base).map(|written| until.map_or(written, |until| written.min(until)));
            ranges.push(Range {
                first,
                last,
                from,
                until,
            });
        }
        ranges
    }

    /// Returns the newest base from which a replay gets to `target`.
    ///
    /// # Errors
    /// The archive does not cover the target, or the target is ambiguous.
    pub fn base_for(&self, target: Target) -> Result<&Backup, ArchiveError> {
        let candidates = match target {
            Target::Entry(index) if index > self.last() => return Err(self.after_end()),
            Target::Entry(index) => index..=index,
            Target::Time(time) => self.locate(time)?,
        };

        let newest = self
            .bases
            .iter()
            .rfind(|base| base.info.index <= *candidates.start());
        let reached = newest.map(|base| self.reach(base.info.index));
        if let Some(base) = newest.filter(|_| reached >= Some(*candidates.end())) {
            return Ok(base);
        }

        // After a gap, the archiver fetches entries while it takes the base. Only the replay can
        // tell whether a base among them precedes a time.
        let within = self
            .bases
            .iter()
            .find(|base| candidates.contains(&base.info.index));
        within
            .ok_or_else(|| reached.map_or(ArchiveError::NoBase, |reached| self.gap_after(reached)))
    }

    /// Reads and checks every file that a replay to the last entry needs.
    ///
    /// # Errors
    /// A file is missing, damaged or not authentic.
    pub fn verify_newest(&self, verifier: &dyn Verifier) -> Result<(), ArchiveError> {
        let base = self.base_for(Target::Entry(self.last()))?;
        verifier.verify_backup(&base.path)?;
        FileSnapshotStore::inspect(&self.files, &base.path)?.scrub(
            base.info.id,
            0,
            base.info.chunks(),
        )?;
        self.segments_after(base.info.index)
            .try_for_each(|segment| self.read(segment, verifier).map(drop))
    }

    /// Returns a range of entries that includes all whose times are within `times`. It is empty if
    /// there are none.
    ///
    /// # Errors
    /// A segment that limits the range is damaged or not authentic.
    pub fn entries_during(
        &self,
        times: &RangeInclusive<UnixTime>,
        verifier: &dyn Verifier,
    ) -> Result<RangeInclusive<LogIndex>, ArchiveError> {
        let sides: Vec<_> = self
            .headers()
            .map(|(segment, header)| (segment, header.compare_with(times)))
            .collect();
        let last_earlier = sides
            .iter()
            .take_while(|(_, side)| side.is_lt())
            .last()
            .map(|(segment, _)| *segment);
        let first_later = sides
            .iter()
            .rev()
            .take_while(|(_, side)| side.is_gt())
            .last()
            .map(|(segment, _)| *segment);

        // A changed header must not hide entries from an audit.
        for limit in last_earlier.into_iter().chain(first_later) {
            self.read(limit, verifier)?;
        }
        let first = last_earlier.map_or(1, |segment| segment.last + 1);
        Ok(first..=first_later.map_or(self.last(), |segment| segment.first - 1))
    }

    /// Returns the client keys that were revoked when the newest segment was written.
    ///
    /// # Errors
    /// That segment is damaged or not authentic.
    pub fn revoked_keys(&self, verifier: &dyn Verifier) -> Result<Vec<u32>, ArchiveError> {
        let Some(newest) = self.last_segment() else {
            return Ok(Vec::new());
        };
        Ok(self.read(newest, verifier)?.header().revoked.clone())
    }

    /// Returns the error for the entries that are missing after `index`, up to the next file.
    pub fn gap_after(&self, index: LogIndex) -> ArchiveError {
        let before_segments = self.segments.iter().map(|segment| segment.first - 1);
        let bases = self.bases.iter().map(|base| base.info.index);
        let last = before_segments
            .chain(bases)
            .filter(|last| *last > index)
            .min();
        ArchiveError::Gap {
            directory: self.directory.clone(),
            first: index + 1,
            last: last.unwrap_or(index + 1),
        }
    }

    /// Returns the error for a target that turns out to precede the base at `index`.
    pub(crate) fn missing_before(&self, index: LogIndex) -> ArchiveError {
        let earlier = self.bases.iter().rfind(|base| base.info.index < index);
        let reached = earlier
            .map(|base| self.reach(base.info.index))
            .filter(|reached| *reached < index);
        reached.map_or(ArchiveError::NoBase, |reached| self.gap_after(reached))
    }

    pub(crate) fn after_end(&self) -> ArchiveError {
        ArchiveError::AfterEnd {
            last: self.last(),
            time: self.time_of_segment_end(self.last()),
        }
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(crate) fn read(
        &self,
        segment: &SegmentFile,
        verifier: &dyn Verifier,
    ) -> Result<Segment, ArchiveError> {
        segment.read(&self.files, self.cluster, verifier)
    }

    pub(crate) fn last_segment(&self) -> Option<&SegmentFile> {
        self.segments.iter().max_by_key(|segment| segment.last)
    }

    /// Returns the segments that have an entry after `index`.
    pub(crate) fn segments_after(
        &self,
        index: LogIndex,
    ) -> impl Iterator<Item = &SegmentFile> + Clone {
        self.segments
            .iter()
            .filter(move |segment| segment.last > index)
    }

    /// Returns the total size of the segments after `index`, in bytes.
    pub(crate) fn bytes_after(&self, index: LogIndex) -> u64 {
        self.segments_after(index)
            .map(|segment| segment.len(&self.files))
            .sum()
    }

    /// Returns the last entry to which the segments continue from `index` without a gap.
    pub(crate) fn reach(&self, index: LogIndex) -> LogIndex {
        let extend = |reached: LogIndex, segment: &SegmentFile| {
            if segment.first <= reached + 1 {
                reached.max(segment.last)
            } else {
                reached
            }
        };
        self.segments.iter().fold(index, extend)
    }

    /// Returns the time of the newest file.
    pub(crate) fn newest_time(&self) -> Option<UnixTime> {
        self.bases
            .iter()
            .filter_map(written_at)
            .max()
            .max(self.newest_time_of_entries())
    }

    /// Returns the time of the last entry in a segment.
    pub(crate) fn newest_time_of_entries(&self) -> Option<UnixTime> {
        self.time_of_segment_end(self.last_segment()?.last)
    }

    /// Makes the names of the listed files durable. A killed archiver may have renamed one without
    /// a sync.
    pub(crate) fn sync_names(&self) -> Result<(), StorageError> {
        let directories = [parent(&self.directory), &self.directory];
        let mut existing = directories
            .into_iter()
            .filter(|directory| self.files.kind(directory).is_some());
        existing.try_for_each(|directory| self.files.sync_directory(directory))
    }

    /// Deletes the files that only a recovery to a point before `index` needs.
    pub(crate) fn remove_before(&self, index: LogIndex) -> Result<(), StorageError> {
        // The bases go first, so that a crash leaves none whose entries are missing.
        for base in self.bases.iter().filter(|base| base.info.index < index) {
            base.remove(&self.files)?;
            tracing::info!(file = %base.path.display(), "removed an expired backup");
        }
        for segment in self.segments.iter().filter(|segment| segment.last <= index) {
            remove_file(&self.files, &segment.path)?;
        }
        Ok(())
    }

    /// Returns the entries among which is the last one that is not after `time`.
    fn locate(&self, time: UnixTime) -> Result<RangeInclusive<LogIndex>, ArchiveError> {
        let mut headers = self.headers().map(|(_, header)| header);
        let Some(found) = headers.find(|header| header.last_time() > time) else {
            // The archiver may have been dead since its last entry, so nothing is known about later
            // times.
            let last = self.last();
            return match self.time_of_segment_end(last) {
                Some(end) if end == time => Ok(last..=last),
                _ => Err(self.after_end()),
            };
        };

        match headers.find(|later| later.first > found.last && later.first_time() <= time) {
            Some(again) => Err(ArchiveError::AmbiguousTime(again.first)),
            None => Ok(found.first - 1..=found.last),
        }
    }

    /// Iterates over the headers that can be read and match their file names.
    fn headers(&self) -> impl Iterator<Item = (&SegmentFile, Header)> {
        let peeked = self
            .segments
            .iter()
            .filter_map(|segment| Some((segment, segment.peek(&self.files)?)));
        peeked.filter(|(segment, header)| {
            header.first == segment.first && header.last == segment.last
        })
    }

    fn time_of_segment_end(&self, last: LogIndex) -> Option<UnixTime> {
        let segment = self.segments.iter().rfind(|segment| segment.last == last)?;
        segment.peek(&self.files)?.clock.time_of_day()
    }
}

/// Returns when a backup was written, if it has a label.
pub(crate) fn written_at(backup: &Backup) -> Option<UnixTime> {
    Some(UnixTime::from_nanos(
        backup.written_us()?.saturating_mul(1000),
    ))
}
