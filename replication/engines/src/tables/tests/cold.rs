//! Checks what the engine does when its reads have to wait for the disk.

use hovercraft_platform::file::{counts_blocks_read, read_from_disk};
use hovercraft_runtime::metrics::TableCounters;
use prerequisites::{holds, require};

use super::*;
use crate::tables::extent::Extent;

const ROWS: u64 = 400;
const ROW_LEN: u64 = 1000;

/// The directories in which every lookup and seek reads from the disk, and takes a millisecond.
static SLOW: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

pub(in crate::tables) fn delay(path: &Path) {
    if SLOW.lock().unwrap().contains(path) {
        let manifest = fs::File::open(path.join(directory::MANIFEST)).unwrap();
        read_from_disk(&manifest, &mut [0], 0).unwrap();
        block();
    }
}

fn block() {
    let (_sender, never) = crossbeam_channel::bounded::<()>(0);
    _ = never.recv_timeout(Duration::from_millis(1));
}

fn on_slow_disk<T>(place: &Place, read: impl FnOnce() -> T) -> T {
    SLOW.lock().unwrap().insert(place.0.clone());
    let result = read();
    SLOW.lock().unwrap().remove(&place.0);
    result
}

/// Makes a read wait for the disk.
fn miss(place: &Place, engine: &Lsm) {
    // The first slow read only makes its thread examine the following ones.
    for _ in 0..2 {
        on_slow_disk(place, || engine.version().get(1, b"")).unwrap();
    }
}

pub(super) fn counters(engine: &Lsm) -> TableCounters {
    engine.tree.directory().activity().counters()
}

/// Returns a closed tree with four runs of about 410 kB, whose keys are interleaved. Key `n` is in
/// the run that was written `n % 4`-th.
fn four_runs() -> Place {
    let place = Place::new();
    let engine = place.open(false).unwrap();
    for run in 0..4 {
        let row = |number: u64| {
            let key = (4 * number + run).to_be_bytes().to_vec();
            (key, Some(vec![0; ROW_LEN as usize].into()))
        };
        let committed = engine.commit(&mut |batch| {
            let len = (run + 1) * ROWS;
            let bytes = len * (8 + ROW_LEN);
            batch.retain(&[TableSize { id: 1, len, bytes }]);
            batch.write(1, &mut (0..ROWS).map(row))
        });
        committed.unwrap();
    }
    place
}

fn open_with_warm_up(place: &Place, bytes_max: u64) -> Lsm {
    let activity = Activity::default().with_warm_up_bytes_max(bytes_max);
    Lsm::open(&place.0, &Arc::new(activity), false, SMALL_FILES).unwrap()
}

#[test]
fn a_warm_up_reads_recent_runs_then_indexes_then_older_rows_up_to_its_limit() {
    const LIMIT: u64 = 1_300_000;
    let place = four_runs();
    let engine = open_with_warm_up(&place, LIMIT);
    let runs = engine.tree.newest();

    let is_old = |key: u64| {
        let value = runs.get_with_age(1, &key.to_be_bytes());
        value.unwrap().unwrap().is_old
    };
    assert_eq!([0, 1, 2, 3].map(is_old), [true, true, true, false]);

    let extents = warm_up::plan(&runs, LIMIT);
    let mut parts = Vec::from_iter(extents.iter().map(|extent| {
        let has_path = |run: &run::Run| run.files.iter().any(|file| file.path() == extent.path);
        let file_len = fs::metadata(&extent.path).unwrap().len();
        let part = match (extent.offsets.start, extent.offsets.end == file_len) {
            (0, true) => "all",
            (_, true) => "index",
            (_, false) => "rows",
        };
        (runs.runs.iter().position(has_path).unwrap(), part)
    }));
    // The last file of a run may be so small that it's all taken for an index.
    parts.retain(|(run, part)| *run == 0 || *part != "all");
    parts.dedup();
    assert_eq!(
        parts[..5],
        [
            (0, "all"),
            (1, "index"),
            (2, "index"),
            (3, "index"),
            (1, "rows")
        ]
    );

    let lens = extents
        .iter()
        .map(|extent| extent.offsets.end - extent.offsets.start);
    assert_eq!(lens.sum::<u64>(), LIMIT);
}

#[test]
fn a_warm_up_proceeds_only_as_reads_wait_for_the_disk() {
    const LIMIT: u64 = 1_500_000;
    let place = four_runs();
    let engine = open_with_warm_up(&place, LIMIT);
    // This also gives the warm-up's thread the time to run.
    let warmed_up = || {
        scrub(&engine).unwrap();
        engine.tree.await_compaction(|_| false);
        counters(&engine).warm_up_bytes
    };
    assert_eq!(warmed_up(), 0);

    while counters(&engine).slow_reads == 0 {
        on_slow_disk(&place, || engine.version().get(1, b"")).unwrap();
    }
    // The last read may overshoot by one of the test's small files.
    assert!(warmed_up() < warm_up::BYTES_PER_MISS + 2 * SMALL_FILES.end());

    let is_complete = (0..10_000).any(|_| {
        miss(&place, &engine);
        counters(&engine).warm_up_bytes == LIMIT
    });
    assert!(is_complete, "{:?}", counters(&engine));
}

#[test]
fn cold_scans_seek_all_runs_at_once_and_get_them_merged() {
    let place = four_runs();
    let engine = place.open(false).unwrap();
    let scan_ten_rows = || {
        let scan = Scan {
            keys: (Bound::Included(&100_u64.to_be_bytes()), Bound::Unbounded),
            is_reversed: false,
        };
        let mut keys = Vec::new();
        let scanned = engine.version().scan(1, scan, &mut |key, _| {
            keys.push(u64::from_be_bytes(key.try_into().unwrap()));
            keys.len() < 10
        });
        scanned.unwrap();
        assert_eq!(keys, Vec::from_iter(100..110));
        engine.tree.await_compaction(|_| false);
        engine.tree.newest().runs.len()
    };

    assert!((0..200).all(|_| scan_ten_rows() == 4), "cached scans");

    let before = counters(&engine).prefetches;
    on_slow_disk(&place, || {
        // One scan is no reason to rewrite 1.6 MB.
        assert_eq!(scan_ten_rows(), 4);
        assert!(counters(&engine).prefetches >= before + 2);
        assert!((0..1000).any(|_| scan_ten_rows() == 1));
    });
}

#[test]
fn an_export_causes_no_merge_and_no_warm_up() {
    let place = four_runs();
    let engine = place.open(false).unwrap();
    let deleted = engine.commit(&mut |batch| {
        let tombstone = |number: u64| (number.to_be_bytes().to_vec(), None::<Bytes>);
        batch.write(1, &mut (0..ROWS).map(tombstone))
    });
    deleted.unwrap();

    // As many scans would waste more work on the tombstones than a merge of all runs costs.
    on_slow_disk(&place, || {
        for _ in 0..50 {
            let mut tombstones = 0;
            let exported = engine.version().export(1, None, &mut |_, value| {
                tombstones += u64::from(value.is_none());
                value.is_none()
            });
            exported.unwrap();
            assert_eq!(tombstones, ROWS);
        }
    });
    engine.tree.await_compaction(|_| false);
    assert_eq!(engine.tree.newest().runs.len(), 5);
    assert_eq!(counters(&engine).slow_reads, 0);
}

#[test]
fn each_pass_of_an_export_reads_every_byte_ahead_once() {
    const AHEAD: u64 = 400_000;
    let place = four_runs();
    let engine = place.open(false).unwrap();
    let runs = engine.tree.newest();
    let lens = BTreeMap::from_iter(runs.files().map(|file| (file.path(), file.info().len)));

    let mut positions = Vec::new();
    for _pass in 0..2 {
        let mut read: BTreeMap<PathBuf, u64> = BTreeMap::new();
        for number in (0..4 * ROWS).step_by(50) {
            let key = runs::prefixed(1, &number.to_be_bytes());
            let extents = read_ahead::plan(&runs.runs, &key, AHEAD, &mut positions).unwrap();
            for Extent { path, offsets } in extents {
                *read.entry(path).or_default() += offsets.end - offsets.start;
            }

            // The next 50 rows of each run take half of its share of `AHEAD`.
            let soon = runs::prefixed(1, &(number + 200).to_be_bytes());
            for file in runs.files() {
                let is_needed = file.info().first_key[..] <= soon[..];
                assert!(!is_needed || read.contains_key(&file.path()), "{number}");
            }
            assert!(number > 0 || read.len() < lens.len());
        }
        assert_eq!(read, lens);
    }
}

#[test]
fn a_wait_for_a_lock_does_not_make_the_tables_cold() {
    let place = Place::new();
    for is_new in [true, false] {
        let engine = place.open(false).unwrap();
        if is_new {
            commit(&engine, 0).unwrap();
        }
        let directory = engine.tree.directory();
        let manifest = fs::File::open(directory.manifest_path()).unwrap();
        let is_counted = counts_blocks_read(&manifest);
        require!("disk", holds(is_counted, "TMPDIR is not on a disk"));

        // A page fault of the first call may read from the disk.
        directory.time_read(block);
        let before = counters(&engine).slow_reads;
        for _ in 0..10 {
            directory.time_read(block);
        }
        assert_eq!(counters(&engine).slow_reads, before);
        on_slow_disk(&place, || directory.time_read(|| ()));
        assert_eq!(counters(&engine).slow_reads, before + 1);
    }
}

#[test]
fn only_the_waits_of_the_executing_thread_count_as_waits_of_execution() {
    let place = four_runs();
    let engine = place.open(false).unwrap();
    miss(&place, &engine);
    assert!(counters(&engine).slow_reads > 0);
    assert_eq!(counters(&engine).execution_wait_us, 0);

    thread::scope(|scope| {
        scope.spawn(|| {
            Activity::mark_execution_thread();
            miss(&place, &engine);
        });
    });
    assert!(counters(&engine).execution_wait_us > 0);
}
