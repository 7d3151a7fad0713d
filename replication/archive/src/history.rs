//! One cluster's files in an archive.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hovercraft_core::applier::read_clock;
use hovercraft_core::file_system::Files;
use hovercraft_core::log::clock::LogClock;
use hovercraft_core::node::SnapshotMeta;
use hovercraft_core::storage::StorageError;
use hovercraft_core::{ClusterId, LogIndex, Revocation, UnixTime};
use hovercraft_storage::backups::Backup;
use hovercraft_storage::directory::{names_in, parent};

use crate::segment::{Header, Segment, SegmentFile};
use crate::{ArchiveError, Unsigned, Verifier};

/// A point in a [`History`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// The state after this entry.
    Entry(LogIndex),
    /// The state just before the first entry later than this time.
    Time(UnixTime),
}

/// A contiguous range of recoverable entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Range {
    /// Index of the oldest base.
    pub first: LogIndex,
    /// Index of the last entry.
    pub last: LogIndex,
    /// A time no earlier than the oldest base, if known.
    pub from: Option<UnixTime>,
    /// Time of the last entry, if it is in a segment.
    pub until: Option<UnixTime>,
}

/// The bases and segments of one cluster. Log indexes are comparable only within a history, because
/// a restored or recovered cluster reuses them.
#[derive(Debug)]
pub struct History {
    files: Files,
    cluster: ClusterId,
    directory: PathBuf,
    bases: Vec<Backup>,
    /// Sorted by first index. May overlap, e.g. after merging the output of two archivers.
    segments: Vec<SegmentFile>,
    set_aside: Vec<SegmentFile>,
}

impl History {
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
            .filter_map(|name| SegmentFile::from_name(&directory, name))
            .collect();
        segments.sort();
        let set_aside = names
            .iter()
            .filter_map(|name| SegmentFile::from_set_aside_name(&directory, name))
            .collect();

        let mut bases: Vec<_> = bases
            .iter()
            .filter(|base| base.cluster == cluster)
            .cloned()
            .collect();
        // In an idle cluster, the replacement for an unusable base has the same index.
        bases.sort_by_key(|base| (base.info.index, base.written_us()));

        Ok(Self {
            files: Arc::clone(files),
            cluster,
            directory,
            bases,
            segments,
            set_aside,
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

    /// The highest index in any file, even after a gap, or 0 if there are no files.
    pub fn last(&self) -> LogIndex {
        let newest_base = self.bases.last().map_or(0, |base| base.info.index);
        let newest_segment = self.last_segment().map_or(0, |segment| segment.last);
        newest_segment.max(newest_base)
    }

    /// Returns the recoverable ranges, oldest first. Relies on file names, so it won't detect
    /// corruption.
    pub fn ranges(&self) -> Vec<Range> {
        let mut ranges: Vec<Range> = Vec::new();
        for base in &self.bases {
            let first = base.info.index;
            if ranges.last().is_some_and(|range| first <= range.last) {
                continue;
            }

            let last = self.last_reachable_from(first);
            let until = self.segment_end_time(last);
            let from = match (written_at(base), until) {
                (Some(written), Some(until)) => Some(written.min(until)),
                (written, _) => written,
            };
            ranges.push(Range {
                first,
                last,
                from,
                until,
            });
        }
        ranges
    }

    /// Returns the error that a replay would give if the oldest or newest segment has another
    /// release's format. The format only changes with an upgrade, so the others aren't read.
    pub fn format_error(&self) -> Option<ArchiveError> {
        let ends = self.segments.first().into_iter().chain(self.last_segment());
        ends.filter_map(|segment| self.read(segment, &Unsigned).err())
            .find(|error| matches!(error, ArchiveError::Format(_)))
    }

    /// Returns the newest base from which a replay reaches `target`.
    pub fn base_for(&self, target: Target) -> Result<&Backup, ArchiveError> {
        let candidates = match target {
            Target::Entry(index) if index > self.last() => return Err(self.after_end_error()),
            Target::Entry(index) => index..=index,
            Target::Time(time) => self.locate_time(time)?,
        };

        let newest = self
            .bases
            .iter()
            .rfind(|base| base.info.index <= *candidates.start());
        let reached = newest.map(|base| self.last_reachable_from(base.info.index));
        if let Some(base) = newest
            && reached >= Some(*candidates.end())
        {
            return Ok(base);
        }

        // After a gap, entries are fetched while the base is being taken, so the base may fall
        // among the candidates. Only a replay can tell whether it precedes the target time.
        self.bases
            .iter()
            .find(|base| candidates.contains(&base.info.index))
            .ok_or_else(|| self.missing_before_error(target, candidates.start() + 1))
    }

    /// Returns `base`, unless it is unusable and a replay from an earlier base leads to it.
    pub fn base_or_fallback<'a>(&'a self, base: &'a Backup, verifier: &dyn Verifier) -> &'a Backup {
        let index = base.info.index;
        let leads_to_base = |other: &&Backup| {
            let first = other.info.index;
            *other != base && first <= index && self.last_reachable_from(first) >= index
        };
        let mut earlier = self.bases.iter().rev().filter(leads_to_base).peekable();
        if earlier.peek().is_some()
            && let Err(error) = self.verify_base(base, verifier)
            && let Some(fallback) = earlier.find(|other| self.verify_base(other, verifier).is_ok())
        {
            tracing::warn!(%error, "starting from an earlier base backup");
            return fallback;
        }
        base
    }

    pub(crate) fn verify_base(
        &self,
        base: &Backup,
        verifier: &dyn Verifier,
    ) -> Result<(), ArchiveError> {
        // Checksums go first, so that damage isn't reported as a wrong key.
        base.scrub(&self.files)?;
        verifier.verify_backup(&base.path)
    }

    /// Checks that segments lead from the state at `start` to entry `last`. Without a `verifier`,
    /// only their names are checked.
    pub(crate) fn verify_segments(
        &self,
        start: LogIndex,
        last: LogIndex,
        verifier: Option<&dyn Verifier>,
    ) -> Result<(), ArchiveError> {
        let reached = self.last_reachable_from(start);
        if reached < last {
            return Err(self.gap_error(reached));
        }
        if let Some(verifier) = verifier {
            for segment in self.segments_after(start).filter(|file| file.first <= last) {
                self.read(segment, verifier)?;
            }
        }
        Ok(())
    }

    /// Returns a possibly empty range that includes every entry within `times`.
    pub fn entries_during(
        &self,
        times: &RangeInclusive<UnixTime>,
        verifier: &dyn Verifier,
    ) -> Result<RangeInclusive<LogIndex>, ArchiveError> {
        let orderings: Vec<_> = self
            .headers()
            .map(|(segment, header)| (segment, header.compare_with(times)))
            .collect();
        let last_earlier = orderings
            .iter()
            .take_while(|(_, ordering)| ordering.is_lt())
            .last()
            .map(|(segment, _)| *segment);
        let first_later = orderings
            .iter()
            .rev()
            .take_while(|(_, ordering)| ordering.is_gt())
            .last()
            .map(|(segment, _)| *segment);

        // Verify the bounds, so that a tampered header can't hide entries from an audit.
        for bound in last_earlier.into_iter().chain(first_later) {
            self.read(bound, verifier)?;
        }

        let first = last_earlier.map_or(1, |segment| segment.last + 1);
        let last = first_later.map_or(self.last(), |segment| segment.first - 1);
        Ok(first..=last)
    }

    /// Returns the revoked keys as of the newest usable file that reaches entry `first`, and the
    /// error for the newest file if that one is unusable.
    pub(crate) fn latest_revocations(
        &self,
        first: LogIndex,
        verifier: &dyn Verifier,
    ) -> (Vec<Revocation>, Option<ArchiveError>) {
        enum File<'a> {
            Base(&'a Backup),
            Segment(&'a SegmentFile),
        }
        // The sort is stable, so a segment, which is cheaper to verify, wins a tie with a base.
        let bases = self.bases.iter();
        let mut files: Vec<_> = bases.map(|it| (it.info.index, File::Base(it))).collect();
        files.extend(self.segments.iter().map(|it| (it.last, File::Segment(it))));
        files.sort_by_key(|(last, _)| *last);

        let mut first_error = None;
        for (_, file) in files.iter().rev().take_while(|(last, _)| *last >= first) {
            let revoked = match file {
                File::Base(base) => self.revocations_in(base, verifier),
                File::Segment(segment) => self
                    .read(segment, verifier)
                    .map(|segment| segment.header().revoked.clone()),
            };
            match revoked {
                Ok(revoked) => return (revoked, first_error),
                Err(error) => _ = first_error.get_or_insert(error),
            }
        }
        (Vec::new(), first_error)
    }

    fn revocations_in(
        &self,
        base: &Backup,
        verifier: &dyn Verifier,
    ) -> Result<Vec<Revocation>, ArchiveError> {
        verifier.verify_backup(&base.path)?;
        let meta = SnapshotMeta::parse(&base.read(&self.files)?.meta);
        let meta = meta.ok_or_else(|| ArchiveError::Format(base.path.clone()))?;
        Ok(meta.settings.revoked)
    }

    /// Builds the error for the gap between `index` and the next file.
    pub fn gap_error(&self, index: LogIndex) -> ArchiveError {
        let before_segments = self.segments.iter().map(|segment| segment.first - 1);
        let at_bases = self.bases.iter().map(|base| base.info.index);
        let gap_end = before_segments
            .chain(at_bases)
            .filter(|end| *end > index)
            .min();

        ArchiveError::Gap {
            directory: self.directory.clone(),
            first: index + 1,
            last: gap_end.unwrap_or(index + 1),
        }
    }

    /// Builds the error for a `target` that precedes `index`, and that no base reaches.
    pub(crate) fn missing_before_error(&self, target: Target, index: LogIndex) -> ArchiveError {
        // Operators fall back to the entry before the gap, so it must not be after the target.
        let ends_before_target = |base: &Backup| match target {
            Target::Entry(_) => true,
            Target::Time(time) => self
                .segment_end_time(self.last_reachable_from(base.info.index))
                .or(written_at(base))
                .is_some_and(|end| end <= time),
        };
        let earlier = self
            .bases
            .iter()
            .rfind(|base| base.info.index < index && ends_before_target(base));
        let reached = earlier
            .map(|base| self.last_reachable_from(base.info.index))
            .filter(|reached| *reached < index);
        reached.map_or(ArchiveError::NoBase, |reached| self.gap_error(reached))
    }

    pub(crate) fn after_end_error(&self) -> ArchiveError {
        ArchiveError::AfterEnd {
            last: self.last(),
            time: self.segment_end_time(self.last()),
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

    /// Returns the cluster's clock at `base`. This reads the base's tables, if it has any.
    pub(crate) fn clock_of(&self, base: &Backup) -> Result<LogClock, ArchiveError> {
        let mut opened = base.read(&self.files)?;
        let meta = SnapshotMeta::parse(&opened.meta)
            .ok_or_else(|| ArchiveError::Format(base.path.clone()))?;
        Ok(LogClock::new(read_clock(&mut opened.state)?, meta.log_time))
    }

    /// Reads the segment that an archiver continues from. If the newest one is unusable, it is set
    /// aside, so that its entries are fetched again.
    pub(crate) fn read_last_usable(&mut self) -> Result<Option<Segment>, ArchiveError> {
        // A single read error may be temporary.
        let error = match self.read_last().or_else(|_| self.read_last()) {
            Ok(segment) => return Ok(segment),
            Err(error) => error,
        };
        let unusable = self.last_segment().expect("reading it failed").clone();
        self.segments.retain(|segment| *segment != unusable);

        // With wrong permissions or another release, we would set aside one file after another.
        let Ok(previous) = self.read_last() else {
            return Err(error);
        };
        if previous.is_none() && matches!(error, ArchiveError::Format(_)) {
            return Err(error);
        }
        let path = unusable.set_aside(&self.files)?;
        tracing::error!(%error, file = %path.display(), "set aside an unusable file");
        Ok(previous)
    }

    fn read_last(&self) -> Result<Option<Segment>, ArchiveError> {
        let Some(file) = self.last_segment() else {
            return Ok(None);
        };
        // An archiver that only holds an operator key can't verify the signature.
        match self.read(file, &Unsigned) {
            // It has been pruned since we listed it.
            Err(_) if self.files.kind(&file.path).is_none() => Ok(None),
            segment => segment.map(Some),
        }
    }

    fn last_segment(&self) -> Option<&SegmentFile> {
        self.segments.iter().max_by_key(|segment| segment.last)
    }

    pub(crate) fn segments_after(
        &self,
        index: LogIndex,
    ) -> impl Iterator<Item = &SegmentFile> + Clone {
        self.segments
            .iter()
            .filter(move |segment| segment.last > index)
    }

    pub(crate) fn bytes_after(&self, index: LogIndex) -> u64 {
        self.segments_after(index)
            .map(|segment| segment.len(&self.files))
            .sum()
    }

    pub(crate) fn last_reachable_from(&self, index: LogIndex) -> LogIndex {
        let mut reached = index;
        for segment in &self.segments {
            if segment.first <= reached + 1 {
                reached = reached.max(segment.last);
            }
        }
        reached
    }

    pub(crate) fn newest_time(&self) -> Option<UnixTime> {
        let newest_base = self.bases.iter().filter_map(written_at).max();
        let newest_entry = self
            .last_segment()
            .and_then(|segment| self.segment_end_time(segment.last));
        newest_base.max(newest_entry)
    }

    /// Syncs the directories, in case a previous archiver was killed right after a rename.
    pub(crate) fn sync_directories(&self) -> Result<(), StorageError> {
        for directory in [parent(&self.directory), &self.directory] {
            if self.files.kind(directory).is_some() {
                self.files.sync_directory(directory)?;
            }
        }
        Ok(())
    }

    pub(crate) fn has_files_before(&self, index: LogIndex) -> bool {
        self.bases.iter().any(|base| base.info.index < index)
            || self.segment_paths_up_to(index).next().is_some()
    }

    pub(crate) fn segment_paths_up_to(&self, index: LogIndex) -> impl Iterator<Item = &Path> {
        let all = self.segments.iter().chain(&self.set_aside);
        all.filter(move |segment| segment.last <= index)
            .map(|segment| segment.path.as_path())
    }

    /// Returns the end of the segments that precede both `cutoff` and every base. The newest
    /// segment doesn't count, because the archiver resumes from it.
    pub(crate) fn last_without_base(&self, cutoff: UnixTime) -> Option<LogIndex> {
        let oldest_base = self
            .bases
            .first()
            .map_or(LogIndex::MAX, |base| base.info.index);
        let end = oldest_base.min(self.last_segment()?.last - 1);
        self.headers()
            .take_while(|(_, header)| header.last <= end && header.last_time() <= cutoff)
            .map(|(_, header)| header.last)
            .max()
    }

    /// Returns a range of indexes that contains the last entry at or before `time`.
    fn locate_time(&self, time: UnixTime) -> Result<RangeInclusive<LogIndex>, ArchiveError> {
        let mut headers = self.headers().map(|(_, header)| header);
        let Some(found) = headers.find(|header| header.last_time() > time) else {
            // The archiver may have died after its last entry, so later times are unknown.
            let last = self.last();
            return match self.segment_end_time(last) {
                Some(end) if end == time => Ok(last..=last),
                // A base may follow a gap, and only a replay can tell whether the time is in it.
                None if self
                    .bases
                    .last()
                    .is_some_and(|base| base.info.index == last) =>
                {
                    Ok(last..=last)
                }
                _ => Err(self.after_end_error()),
            };
        };

        // If the clock was set back, a later segment may cover the same time.
        match headers.find(|later| later.first > found.last && later.first_time() <= time) {
            Some(repeat) => Err(ArchiveError::AmbiguousTime(repeat.first)),
            None => Ok(found.first - 1..=found.last),
        }
    }

    fn headers(&self) -> impl Iterator<Item = (&SegmentFile, Header)> {
        self.segments.iter().filter_map(|segment| {
            let header = segment.peek_header(&self.files)?;
            let matches_name = header.first == segment.first && header.last == segment.last;
            matches_name.then_some((segment, header))
        })
    }

    fn segment_end_time(&self, last: LogIndex) -> Option<UnixTime> {
        let segment = self.segments.iter().rfind(|segment| segment.last == last)?;
        segment.peek_header(&self.files)?.clock.time_of_day()
    }
}

pub(crate) fn written_at(backup: &Backup) -> Option<UnixTime> {
    let micros = backup.written_us()?;
    Some(UnixTime::from_nanos(micros.saturating_mul(1000)))
}
