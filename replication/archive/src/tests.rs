//! Tests on hand-built archives. The simulator and system tests cover the archiver.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::applier::{Applier, ApplierConfig, Committed, Part, Work};
use hovercraft_core::file_system::{Access, Files};
use hovercraft_core::log::clock::LogClock;
use hovercraft_core::log::entry::{Entry, EntryKind};
use hovercraft_core::log::tick_entry::TickEntry;
use hovercraft_core::node::SnapshotMeta;
use hovercraft_core::service::{IntoStateMachine, Machine, Versions};
use hovercraft_core::snapshot::{SnapshotInfo, SnapshotStore};
use hovercraft_core::storage::hashes::StateHash;
use hovercraft_core::storage::{StorageError, StoredRecord};
use hovercraft_core::{
    Addresses, Class, ClusterId, Context, Incarnation, Instant, LogIndex, MemberId, Membership,
    NodeId, QueryContext, Service, Settings, UnixTime,
};
use hovercraft_simulated_disk::{Fault, Loss, SimulatedDisk, Trap};
use proptest::prelude::*;

use crate::segment::{Header, SegmentFile};
use crate::*;

pub(crate) const DIRECTORY: &str = "/archive";
const CLUSTER: ClusterId = ClusterId(7 << 32 | 7);
const ZERO: UnixTime = UnixTime::from_nanos(1_800_000_000_000_000_000);
const LAST: LogIndex = 40;

/// Counts its writes.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl Service for Counter {
    type Request = ();
    type Reply = u64;
    type Event = ();

    fn classify((): &()) -> Class {
        Class::Write
    }

    fn apply(&mut self, (): (), _: &mut Context<'_>) -> u64 {
        self.0 += 1;
        self.0
    }

    fn query(&self, (): (), _: &QueryContext) -> u64 {
        self.0
    }
}

fn new_applier() -> (Applier, Versions) {
    let service: Box<dyn Machine> = Counter::default().into_state_machine().into();
    let versions = service.versions("counter").unwrap();
    let applier = Applier::new(service, ApplierConfig::new(NodeId(1)));
    (applier, versions)
}

/// Time of entry `index`, assuming the clock was never set back.
pub(crate) fn time_of(index: LogIndex) -> UnixTime {
    ZERO + Duration::from_secs(index)
}

/// A log with one entry per second, and a disk to archive it to.
pub(crate) struct Fixture {
    disk: SimulatedDisk,
    cluster: ClusterId,
    log: Vec<(Entry, Bytes)>,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let mut fixture = Self {
            disk: SimulatedDisk::new(0),
            cluster: CLUSTER,
            log: Vec::new(),
        };
        fixture.write_log();
        fixture
    }

    fn write_log(&mut self) {
        let at = |index| Instant::ZERO + Duration::from_secs(index);
        let service = Arc::clone(new_applier().1.own());
        let settings = Settings {
            cluster: self.cluster,
            service,
            ..Settings::default()
        }
        .emit();

        self.log = vec![(Entry::settings(settings.len(), at(1)), settings)];
        let write = |index| {
            let entry = Entry {
                kind: EntryKind::Request,
                time: at(index),
                ..Entry::term_start()
            };
            (entry, Bytes::new())
        };
        self.log.extend((2..=LAST).map(write));
        self.set_clock(2, ZERO, false);
    }

    pub(crate) fn set_clock(&mut self, index: LogIndex, zero: UnixTime, goes_back: bool) {
        let (entry, body) = &mut self.log[index as usize - 1];
        *body = TickEntry {
            clock: Some(zero),
            may_go_back: goes_back,
            ..TickEntry::default()
        }
        .emit();
        *entry = Entry::tick(NodeId::NONE, body.len(), entry.time);
    }

    /// Replaces entry `index` with the first entry of a term, which has no timestamp.
    pub(crate) fn start_term(&mut self, index: LogIndex) {
        self.log[index as usize - 1] = (Entry::term_start(), Bytes::new());
    }

    pub(crate) fn files(&self) -> Files {
        self.disk.files()
    }

    /// Executes the log up to `last`, as a node would.
    fn state_at(&self, last: LogIndex) -> Applier {
        let (mut applier, _) = new_applier();
        for (index, (entry, body)) in (1..=last).zip(self.log.iter().cloned()) {
            let committed = Committed {
                index,
                entry,
                body,
                received: Instant::ZERO,
                replayed: true,
                part: Part::WHOLE,
            };
            applier
                .handle(Work::Apply(committed), &mut |_, _| {})
                .unwrap();
        }
        applier
    }

    pub(crate) fn clock_at(&self, index: LogIndex) -> LogClock {
        self.log[..index as usize]
            .iter()
            .fold(LogClock::default(), |clock, (entry, body)| {
                clock.after_entry(entry, body)
            })
    }

    fn try_base(&self, index: LogIndex, signer: &dyn Signer) -> Result<PathBuf, ArchiveError> {
        let address = "127.0.0.1:1".parse().unwrap();
        let addresses = Addresses {
            peers: address,
            requests: address,
            group_requests: None,
        };
        let state = self.state_at(index);
        let meta = SnapshotMeta {
            index,
            term: 1,
            known_in: 1,
            log_time: self.clock_at(index).log_time(),
            membership: Membership::from_voters([(
                MemberId::new(NodeId(1), Incarnation(1)),
                addresses,
            )]),
            settings: state.settings().clone(),
            used_keys: Default::default(),
            sessionless: Vec::new(),
        };

        let mut staging = Staging::open(&self.files(), DIRECTORY.as_ref())?;
        let info = staging
            .store()
            .put(index, 1, &meta.emit(), Box::new(state.freeze()))?;
        Ok(staging.publish_base(&info, time_of(index), signer)?.path)
    }

    pub(crate) fn base(&self, index: LogIndex) -> PathBuf {
        self.try_base(index, &Unsigned).unwrap()
    }

    fn header(&self, first: LogIndex, last: LogIndex) -> Header {
        let mut state = self.state_at(last);
        state.handle(Work::Digest, &mut |_, _| {}).unwrap();
        let replies = state.take_digest().unwrap().replies;
        Header {
            cluster: self.cluster.0,
            first,
            last,
            previous_term: 1,
            first_time_ns: self.clock_at(first).now().as_nanos(),
            clock: self.clock_at(last),
            hashes: vec![
                StateHash {
                    index: last,
                    replies,
                    ..StateHash::default()
                }
                .into(),
            ],
            ..Header::default()
        }
    }

    pub(crate) fn record(&self, index: LogIndex) -> StoredRecord {
        let (entry, body) = &self.log[index as usize - 1];
        StoredRecord {
            term: 1,
            entry: entry.to_bytes(),
            body: body.clone(),
        }
    }

    fn try_segment(&self, header: &Header) -> Result<PathBuf, ArchiveError> {
        let mut records = Vec::new();
        for index in header.first..=header.last {
            let record = self.record(index);
            records.extend(record.head());
            records.extend(record.body);
        }

        let directory = Path::new(DIRECTORY).join(self.cluster.to_string());
        SegmentFile::write(&self.files(), &directory, header, &records, &Unsigned)?;
        Ok(directory.join(format!("{:020}-{:020}.log", header.first, header.last)))
    }

    pub(crate) fn segment(&self, first: LogIndex, last: LogIndex) -> PathBuf {
        self.try_segment(&self.header(first, last)).unwrap()
    }

    pub(crate) fn archive(&self) -> Archive {
        Archive::list(&self.files(), DIRECTORY.as_ref()).unwrap()
    }

    fn ranges(&self) -> Vec<(LogIndex, LogIndex)> {
        self.archive()
            .histories()
            .iter()
            .flat_map(History::ranges)
            .map(|range| (range.first, range.last))
            .collect()
    }

    /// Writes bases at 5, 15 and 25, each followed by one segment.
    pub(crate) fn three_bases(&self) -> [PathBuf; 3] {
        [5, 15, 25].map(|index| {
            self.segment(index + 1, index + 10);
            self.base(index)
        })
    }

    fn prune(&self, cutoff: LogIndex) {
        self.prune_with(&self.archive(), cutoff, &Unsigned);
    }

    fn prune_with(&self, archive: &Archive, cutoff: LogIndex, verifier: &dyn Verifier) {
        let keep = Duration::from_secs(100);
        archive
            .prune(time_of(cutoff) + keep, keep, Some(self.cluster), verifier)
            .1
            .unwrap();
    }

    fn damage(&self, path: &Path) {
        assert!(self.disk.flip(path, 60, 0x80));
    }

    pub(crate) fn has(&self, path: &Path) -> bool {
        self.files().kind(path).is_some()
    }

    fn replay_with(&self, target: Target, verifier: &dyn Verifier) -> Result<Replay, ArchiveError> {
        let archive = self.archive();
        let history = archive.history(self.cluster).unwrap();
        let base = history.base_for(target)?;
        let opened = base.read(&self.files())?;

        let (applier, versions) = new_applier();
        let mut replay = Replay::load(applier, versions, &base.path, opened, None)?;
        replay.run(history, target, verifier, &mut ())?;
        Ok(replay)
    }

    fn replay(&self, target: Target) -> Result<LogIndex, ArchiveError> {
        let replay = self.replay_with(target, &Unsigned)?;
        assert_eq!(
            replay.applier().snapshot(),
            self.state_at(replay.index()).snapshot()
        );
        Ok(replay.index())
    }
}

/// Signs backups with an extra file, and rejects all segments.
struct Strict(Files);

impl Signer for Strict {
    fn sign_segment(&self, _: &[u8]) -> Result<Signature, ArchiveError> {
        Ok([1; _])
    }

    fn sign_backup(&self, directory: &Path, _: &SnapshotInfo) -> Result<(), ArchiveError> {
        let file = self.0.open(&directory.join("signature"), Access::Replace);
        Ok(file
            .and_then(|file| file.sync_all())
            .map_err(hovercraft_core::storage::io_error)?)
    }
}

impl Verifier for Strict {
    fn accepts_segment(&self, _: &[u8], signature: &Signature) -> bool {
        *signature == [1; _]
    }

    fn verify_backup(&self, _: &Path) -> Result<(), ArchiveError> {
        Ok(())
    }
}

#[test]
fn every_entry_and_every_time_of_a_range_can_be_reached() {
    let fixture = Fixture::new();
    fixture.base(5);
    fixture.base(22);
    for (first, last) in [(4, 10), (11, 11), (12, 30), (25, LAST)] {
        fixture.segment(first, last);
    }
    assert_eq!(fixture.ranges(), [(5, LAST)]);

    for index in 5..=LAST {
        assert_eq!(fixture.replay(Target::Entry(index)).unwrap(), index);
        assert_eq!(fixture.replay(Target::Time(time_of(index))).unwrap(), index);
    }
    for index in 5..LAST {
        let almost_next = time_of(index) + Duration::from_millis(999);
        assert_eq!(fixture.replay(Target::Time(almost_next)).unwrap(), index);
    }

    let replay = fixture.replay_with(Target::Entry(20), &Unsigned).unwrap();
    assert_eq!(replay.verified(), Some(11));
}

#[test]
fn points_outside_the_archive_are_refused() {
    let fixture = Fixture::new();
    fixture.base(5);
    fixture.segment(4, 10);

    for early in [
        Target::Entry(4),
        Target::Time(time_of(4)),
        Target::Time(UnixTime::EPOCH),
    ] {
        assert!(
            matches!(fixture.replay(early), Err(ArchiveError::NoBase)),
            "{early:?}"
        );
    }
    for late in [
        Target::Entry(11),
        Target::Time(time_of(10) + Duration::from_nanos(1)),
    ] {
        assert!(
            matches!(
                fixture.replay(late),
                Err(ArchiveError::AfterEnd { last: 10, .. })
            ),
            "{late:?}"
        );
    }
}

#[test]
fn before_the_clock_is_set_a_time_is_covered_from_the_oldest_base_on() {
    let fixture = Fixture::new();
    fixture.base(1);
    fixture.segment(2, 10);

    assert!(matches!(
        fixture.replay(Target::Time(ZERO)),
        Err(ArchiveError::NoBase)
    ));
    assert_eq!(fixture.replay(Target::Time(time_of(1))).unwrap(), 1);
    let replay = fixture.replay_with(Target::Entry(1), &Unsigned).unwrap();
    assert_eq!(replay.time(), None);
}

#[test]
fn a_missing_segment_blocks_later_points_until_the_next_base() {
    let fixture = Fixture::new();
    fixture.base(5);
    fixture.segment(6, 10);
    fixture.segment(21, 30);

    for target in [
        Target::Entry(15),
        Target::Entry(30),
        Target::Time(time_of(10)),
        Target::Time(time_of(25)),
    ] {
        assert!(
            matches!(
                fixture.replay(target),
                Err(ArchiveError::Gap {
                    first: 11,
                    last: 20,
                    ..
                })
            ),
            "{target:?}"
        );
    }

    fixture.base(24);
    assert_eq!(fixture.ranges(), [(5, 10), (24, 30)]);
    assert_eq!(fixture.replay(Target::Time(time_of(25))).unwrap(), 25);
    assert!(fixture.replay(Target::Time(time_of(23))).is_err());

    let archive = fixture.archive();
    let during = |first, last| {
        archive.histories()[0]
            .entries_during(&(time_of(first)..=time_of(last)), &Unsigned)
            .unwrap()
    };
    assert_eq!(
        [during(7, 8), during(14, 15), during(22, 99)],
        [1..=20, 11..=20, 11..=30]
    );
    assert!(during(31, 99).is_empty());
}

#[test]
fn a_search_by_time_verifies_the_headers_that_it_relies_on() {
    let fixture = Fixture::new();
    fixture.base(5);
    fixture.segment(6, 10);
    let too_late = Header {
        first_time_ns: time_of(99).as_nanos(),
        ..fixture.header(11, 20)
    };
    let forged = fixture.try_segment(&too_late).unwrap();

    let archive = fixture.archive();
    let during =
        |verifier| archive.histories()[0].entries_during(&(time_of(7)..=time_of(15)), verifier);
    assert_eq!(during(&Unsigned).unwrap(), 1..=10);
    let strict = Strict(fixture.files());
    assert!(matches!(during(&strict), Err(ArchiveError::Unsigned(path)) if path == forged));
}

#[test]
fn a_time_that_occurs_twice_is_refused() {
    let mut fixture = Fixture::new();
    fixture.set_clock(
        21,
        UnixTime::from_nanos(ZERO.as_nanos() - 10_000_000_000),
        true,
    );
    fixture.base(5);
    fixture.base(35);
    fixture.segment(6, 20);
    fixture.segment(21, LAST);

    assert_eq!(fixture.replay(Target::Time(time_of(10))).unwrap(), 10);
    assert!(matches!(
        fixture.replay(Target::Time(time_of(15))),
        Err(ArchiveError::AmbiguousTime(21))
    ));
    assert_eq!(fixture.replay(Target::Time(time_of(27))).unwrap(), 37);
}

#[test]
fn files_of_another_history_are_named() {
    let with_second_segment = |change: &dyn Fn(&mut Fixture) -> Header| {
        let mut fixture = Fixture::new();
        fixture.base(5);
        fixture.segment(6, 10);
        let header = change(&mut fixture);
        let path = fixture.try_segment(&header).unwrap();

        let error = fixture.replay(Target::Entry(20)).unwrap_err();
        assert!(
            error.to_string().contains(path.to_str().unwrap()),
            "{error}"
        );
        error
    };

    let error = with_second_segment(&|fixture| Header {
        cluster: 9,
        ..fixture.header(11, 20)
    });
    assert!(matches!(
        error,
        ArchiveError::Foreign {
            found: ClusterId(9),
            ..
        }
    ));

    let error = with_second_segment(&|fixture| Header {
        previous_term: 2,
        ..fixture.header(11, 20)
    });
    assert!(matches!(error, ArchiveError::Conflict { index: 10, .. }));

    let error = with_second_segment(&|fixture| {
        fixture.set_clock(9, ZERO, false);
        fixture.header(8, 20)
    });
    assert!(matches!(error, ArchiveError::Conflict { index: 9, .. }));

    let error = with_second_segment(&|fixture| {
        let header = fixture.header(11, 20);
        fixture.set_clock(15, ZERO, false);
        header
    });
    assert!(matches!(
        error,
        ArchiveError::HashMismatch { index: 20, .. }
    ));
}

#[test]
fn an_unsigned_segment_is_refused() {
    let fixture = Fixture::new();
    fixture.base(5);
    let path = fixture.segment(6, 10);

    let error = fixture
        .replay_with(Target::Entry(7), &Strict(fixture.files()))
        .unwrap_err();
    assert!(matches!(error, ArchiveError::Unsigned(found) if found == path));
}

#[test]
fn pruning_keeps_what_a_recovery_to_the_cutoff_needs() {
    let fixture = Fixture::new();
    fixture.three_bases();
    fixture.disk.set_fault(Some(Fault::Full));

    for (cutoff, first) in [(14, 5), (24, 15), (99, 25)] {
        fixture.prune(cutoff);
        assert_eq!(fixture.ranges(), [(first, 35)]);
        assert_eq!(fixture.replay(Target::Entry(first + 1)).unwrap(), first + 1);
    }

    let remaining = fixture
        .disk
        .sizes(|name| name.ends_with(".log") || name.ends_with(".label"));
    assert_eq!(remaining.len(), 2);
}

#[test]
fn a_damaged_base_replaces_nothing_and_goes_once_it_is_redundant() {
    // A listing notices damage only in the first chunk of a base.
    for is_listed in [false, true] {
        for is_redundant in [false, true] {
            let fixture = Fixture::new();
            let [_, _, newest] = fixture.three_bases();
            let before = fixture.archive();
            fixture.damage(&newest);
            if !is_redundant {
                fixture.damage(&fixture.segment(16, 25));
            }

            let archive = if is_listed { before } else { fixture.archive() };
            fixture.prune_with(&archive, 99, &Unsigned);
            assert_eq!(fixture.ranges(), [(15, 35)]);
            assert_eq!(fixture.has(&newest), !is_redundant);
        }
    }
}

/// Rejects the signatures of these bases.
pub(crate) struct Rejecting<'a>(pub(crate) &'a [PathBuf]);

impl Verifier for Rejecting<'_> {
    fn accepts_segment(&self, _: &[u8], _: &Signature) -> bool {
        true
    }

    fn verify_backup(&self, path: &Path) -> Result<(), ArchiveError> {
        if self.0.iter().any(|rejected| rejected == path) {
            return Err(ArchiveError::Unsigned(path.to_owned()));
        }
        Ok(())
    }
}

#[test]
fn pruning_prefers_a_signed_base_but_continues_after_the_key_is_dropped() {
    let fixture = Fixture::new();
    let bases = fixture.three_bases();
    for (rejected, first) in [(&bases[2..], 15), (&bases[..], 25)] {
        fixture.prune_with(&fixture.archive(), 99, &Rejecting(rejected));
        assert_eq!(fixture.ranges(), [(first, 35)]);
    }
}

#[test]
fn a_base_with_a_damaged_label_stays_until_a_later_one_has_expired() {
    let fixture = Fixture::new();
    let [_, middle, _] = fixture.three_bases();
    fixture.damage(&middle.with_extension("label"));
    for (cutoff, is_kept) in [(24, true), (25, false)] {
        fixture.prune(cutoff);
        assert_eq!(fixture.has(&middle), is_kept);
    }
}

#[test]
fn a_backdated_label_does_not_make_earlier_bases_expire() {
    let fixture = Fixture::new();
    fixture.three_bases();
    let mut newest = fixture.archive().histories()[0].bases()[2].clone();
    newest.write_label(&fixture.files(), "counter", 1).unwrap();
    fixture.prune(1);
    assert_eq!(fixture.ranges(), [(5, 35)]);
}

#[test]
fn segments_without_a_base_expire_unless_it_is_only_unreadable() {
    let fixture = Fixture::new();
    let base = fixture.base(5);
    let segments = [6, 16, 26].map(|first| fixture.segment(first, first + 9));
    let left_after = |cutoff| {
        fixture.prune(cutoff);
        segments.each_ref().map(|path| fixture.has(path))
    };

    fixture.damage(&base);
    assert_eq!(left_after(99), [true; 3]);
    fixture.files().remove(&base).unwrap();
    assert_eq!(left_after(24), [false, true, true]);
    assert_eq!(left_after(99), [false, false, true]);

    fixture.base(35);
    assert_eq!(left_after(99), [false; 3]);
    assert!(!fixture.has(&base.with_extension("label")));
}

#[test]
fn a_replay_falls_back_to_an_earlier_base_that_leads_to_the_unusable_one() {
    let fixture = Fixture::new();
    let bases = fixture.three_bases();
    let chosen = |rejected| {
        let archive = fixture.archive();
        let history = &archive.histories()[0];
        history
            .base_or_fallback(&history.bases()[2], &Rejecting(rejected))
            .info
            .index
    };
    assert_eq!(
        [&bases[3..], &bases[2..], &bases[1..]].map(chosen),
        [25, 15, 5]
    );
    fixture.files().remove(&fixture.segment(16, 25)).unwrap();
    assert_eq!(chosen(&bases[2..]), 25);
}

#[test]
fn a_time_in_a_gap_names_that_gap_whatever_follows_it() {
    let fixture = Fixture::new();
    fixture.base(5);
    fixture.segment(6, 10);
    let assert_first_gap = || {
        let error = fixture.replay(Target::Time(time_of(15))).unwrap_err();
        assert!(
            matches!(error, ArchiveError::Gap { first: 11, .. }),
            "{error}"
        );
    };

    fixture.base(20);
    assert_first_gap();
    fixture.segment(31, LAST);
    assert_first_gap();
    fixture.base(30);
    assert_first_gap();
}

#[test]
fn an_earlier_cluster_expires_only_when_its_successor_has_run_for_the_whole_period() {
    let mut fixture = Fixture::new();
    fixture.base(5);
    fixture.segment(6, 10);
    fixture.cluster = ClusterId(8 << 32 | 8);
    fixture.write_log();
    fixture.segment(21, 30);

    let prune = |cutoff| {
        fixture.prune(cutoff);
        fixture.ranges()
    };
    assert_eq!(prune(99), [(5, 10)]);
    fixture.base(20);
    assert_eq!(prune(19), [(5, 10), (20, 30)]);
    assert_eq!(prune(20), [(20, 30)]);
}

#[test]
fn after_a_crash_at_any_step_each_file_is_complete_or_absent() {
    for changes in 0.. {
        let fixture = Fixture::new();
        fixture.disk.set_trap(Some((Trap::Crash, changes)));
        let written = fixture.try_base(5, &Strict(fixture.files()));
        let is_done = written
            .and_then(|_| fixture.try_segment(&fixture.header(6, 10)))
            .is_ok();

        for seed in 0..8 {
            let after = Fixture {
                disk: fixture.disk.copy(seed),
                ..Fixture::new()
            };
            after.disk.lose_power(if seed == 0 {
                Loss::Everything
            } else {
                Loss::Random
            });
            assert!(after.archive().unreadable().is_empty());
            assert!(!is_done || after.ranges() == [(5, 10)]);

            for (_, last) in after.ranges() {
                assert_eq!(after.replay(Target::Entry(last)).unwrap(), last);
                assert!(after.archive().histories()[0].bases()[0].label.is_some());
                let signature = Path::new(DIRECTORY).join("signature");
                assert!(after.files().kind(&signature).is_some());
            }

            // Leftovers don't block the next process.
            after.base(5);
        }

        if !fixture.disk.has_crashed() {
            assert!(is_done && changes > 10, "{changes} changes");
            return;
        }
    }
}

#[test]
fn a_full_disk_leaves_the_archive_as_it_was() {
    let fixture = Fixture::new();
    fixture.base(5);
    fixture.segment(6, 10);
    let used = fixture.disk.used_bytes();

    let assert_refused = || {
        let error = fixture.try_segment(&fixture.header(11, 20)).unwrap_err();
        assert!(
            matches!(error, ArchiveError::Storage(StorageError::Full(_))),
            "{error}"
        );
        assert_eq!(fixture.disk.used_bytes(), used);
        assert_eq!(fixture.replay(Target::Entry(10)).unwrap(), 10);
    };
    fixture.disk.set_fault(Some(Fault::Full));
    assert_refused();

    // An eighth of the disk is reserved for a node that shares it.
    fixture.disk.set_fault(None);
    fixture.disk.set_size(8 << 20, used + (1 << 20));
    assert_refused();
}

proptest! {
    #[test]
    fn any_change_of_a_segment_is_detected_and_none_panics(
        at: prop::sample::Index,
        mask in 1..=u8::MAX,
    ) {
        let fixture = Fixture::new();
        fixture.base(2);
        let path = fixture.segment(3, 6);
        let file = fixture.files().open(&path, Access::Write).unwrap();
        let mut bytes = vec![0; file.size().unwrap() as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();

        let checksum_at = bytes.len() - size_of::<Signature>() - 4;
        bytes[at.index(checksum_at)] ^= mask;
        file.write_all_at(&bytes, 0).unwrap();
        prop_assert!(fixture.replay(Target::Entry(6)).is_err());

        // With --trust, a forger gets past the checksum.
        let checksum = crc32fast::hash(&bytes[..checksum_at]);
        file.write_all_at(&checksum.to_be_bytes(), checksum_at as u64).unwrap();
        fixture.ranges();
        for target in [Target::Entry(6), Target::Time(time_of(5))] {
            _ = fixture.replay_with(target, &Unsigned);
        }
    }
}

#[test]
fn the_snapshot_that_a_cluster_was_restored_from_is_no_base() {
    let mut fixture = Fixture::new();
    fixture.cluster = ClusterId::from_origin(7);
    fixture.write_log();

    assert!(matches!(
        fixture.try_base(5, &Unsigned),
        Err(ArchiveError::ClusterWithoutId)
    ));
    assert!(
        Archive::list(&fixture.files(), DIRECTORY.as_ref())
            .unwrap()
            .history(fixture.cluster)
            .is_none()
    );
}
