//! The engine on a nearly full disk, simulated by summing up the real files.

use hovercraft_core::storage::DiskSpace;

use super::*;

/// A quarter of the minimum size. All limits scale with it, so the tests write less.
const DISK: DiskSpace = DiskSpace {
    available: 0,
    size: DiskSpace::SIZE_MIN / 4,
};

static DISKS: Mutex<BTreeMap<PathBuf, Disk>> = Mutex::new(BTreeMap::new());

struct Disk {
    activity: Arc<Activity>,
    /// Bytes not taken by other processes.
    usable: u64,
    /// The least free space that would have been reported to the core.
    lowest: u64,
}

/// Measures the simulated disk at `path`, if any. The engine calls this before each write.
pub(in crate::tables) fn measure(path: &Path) -> Option<DiskSpace> {
    let mut disks = DISKS.lock().unwrap();
    let disk = disks.get_mut(path)?;
    let space = DiskSpace {
        available: disk.usable.saturating_sub(used(path)),
        ..DISK
    };
    disk.lowest = disk
        .lowest
        .min(disk.activity.with_working_space(space).available);
    Some(space)
}

fn used(path: &Path) -> u64 {
    fs::read_dir(path)
        .unwrap()
        .filter_map(|entry| entry.ok()?.metadata().ok())
        .map(|file| file.len())
        .sum()
}

/// A table with numeric keys and fixed-size values.
struct Table {
    engine: Lsm,
    place: Place,
    value: Bytes,
    keys: BTreeSet<u64>,
    /// The initial row count.
    rows: u64,
    changes: u64,
}

impl Table {
    fn with_data(bytes: u64, value_len: usize) -> Self {
        let place = Place::new();
        let activity = Arc::default();
        let engine = Lsm::open(&place.0, &activity, false, FILE_BYTES).unwrap();
        DISKS.lock().unwrap().insert(
            place.0.clone(),
            Disk {
                activity,
                usable: DISK.size,
                lowest: u64::MAX,
            },
        );

        let rows = bytes / (value_len as u64 + 32);
        let mut table = Self {
            engine,
            place,
            value: vec![1; value_len].into(),
            keys: BTreeSet::new(),
            rows,
            changes: 0,
        };
        if rows > 0 {
            table.checkpoint(rows, Some(table.value.clone()));
        }
        table.await_idle();
        table
    }

    /// Sets or deletes `count` rows spread across the table.
    fn checkpoint(&mut self, count: u64, value: Option<Bytes>) {
        let keys = BTreeSet::from_iter(
            (self.changes..self.changes + count).map(|change| change * 7919 % self.rows),
        );
        self.changes += count;
        match value {
            Some(_) => self.keys.extend(&keys),
            None => self.keys.retain(|key| !keys.contains(key)),
        }

        let len = self.keys.len() as u64;
        let mut write = |batch: &mut dyn Batch| {
            batch.retain(&[TableSize {
                id: 1,
                len,
                bytes: len * (8 + self.value.len() as u64),
            }]);
            batch.write(
                1,
                &mut keys
                    .iter()
                    .map(|key| (key.to_be_bytes().to_vec(), value.clone())),
            )
        };
        self.engine.commit(&mut write).unwrap();
    }

    /// Overwrites rows in checkpoints of the largest usual size.
    fn overwrite(&mut self, checkpoints: u64) {
        let rows = 4 * DISK.checkpoint_bytes_max() / (self.value.len() as u64 + 32);
        for _ in 0..checkpoints {
            self.checkpoint(rows, Some(self.value.clone()));
        }
    }

    /// Simulates another process taking all but `available` bytes.
    fn leave(&self, available: u64) {
        DISKS.lock().unwrap().get_mut(&self.place.0).unwrap().usable =
            used(&self.place.0) + available;
    }

    fn await_idle(&self) {
        self.engine.tree.await_compaction(|_| false);
    }

    /// Waits for compaction to free space unprompted.
    fn await_available(&self, bytes: u64) {
        let tree = &self.engine.tree;
        let guard = Duration::from_secs(120);
        tree.observe(guard, || self.available() < bytes);
        self.await_idle();
        assert!(
            self.available() >= bytes,
            "{} bytes are free",
            self.available()
        );
    }

    fn available(&self) -> u64 {
        measure(&self.place.0).unwrap().available
    }

    fn lowest(&self) -> u64 {
        DISKS.lock().unwrap()[&self.place.0].lowest
    }
}

#[test]
#[ignore = "second tier"]
fn overwriting_data_that_takes_most_of_the_disk_keeps_the_reserve() {
    for value_len in [60_000, 1000] {
        let mut table = Table::with_data(DISK.size * 65 / 100, value_len);
        // The WAL takes its share too.
        table.leave(table.available() - DISK.floor());
        table.overwrite(24);
        assert!(
            table.lowest() >= DISK.reserve(),
            "{} bytes with values of {value_len}",
            table.lowest()
        );
    }
}

/// If commits outran the narrowed merges, none would ever reach the oldest run.
#[test]
#[ignore = "second tier"]
fn overwriting_many_runs_keeps_the_reserve() {
    let mut table = Table::with_data(0, 15_000);
    table.rows = DISK.size * 65 / 100 / 15_000;
    table.leave(DISK.size - DISK.floor() * 3 / 2);
    while table.changes < table.rows * 3 / 2 {
        table.checkpoint(
            DISK.checkpoint_bytes_max() / 15_000,
            Some(table.value.clone()),
        );
    }
    assert!(table.lowest() >= DISK.reserve(), "{} bytes", table.lowest());
}

#[test]
fn overwrites_and_deletes_need_no_more_than_the_floor() {
    for value_len in [60_000, 100] {
        let mut table = Table::with_data(2 * DISK.floor(), value_len);
        // Spare half a checkpoint: the first merge needs some of it to split the data into more
        // files.
        table.leave(DISK.floor() + DISK.floor() / 8);
        table.overwrite(5);
        table.checkpoint(table.rows / 4, None);
        table.await_available(DISK.floor() + DISK.floor() / 3);
        assert!(
            table.lowest() >= DISK.floor(),
            "{} bytes with values of {value_len}",
            table.lowest()
        );
    }
}

#[test]
fn an_idle_engine_merges_when_another_process_takes_space() {
    let mut table = Table::with_data(5 * DISK.floor(), 60_000);
    table.overwrite(8);
    table.await_idle();
    assert_eq!(table.engine.tree.newest().runs.len(), 9);

    table.leave(DISK.floor() + DISK.floor() / 32);
    table.await_available(DISK.reserve());
    assert!(table.lowest() >= DISK.floor(), "{} bytes", table.lowest());
}

#[test]
fn a_start_below_the_floor_waits_until_garbage_is_freed() {
    let mut table = Table::with_data(5 * DISK.floor(), 60_000);
    table.overwrite(6);
    table.await_idle();
    table.leave(0);
    table.engine.reclaim();
    assert_eq!(
        table.available(),
        0,
        "without working space the start must not hang"
    );

    table.leave(DISK.floor() / 2);
    table.engine.reclaim();
    assert!(table.available() >= DISK.floor());
}

#[test]
fn pinned_files_are_not_copied_on_a_tight_disk_and_delay_no_commit() {
    let mut table = Table::with_data(3 * DISK.floor(), 60_000);
    table.leave(3 * DISK.floor());
    let view = table.engine.version();
    table.overwrite(4);
    table.await_idle();
    assert_eq!(table.engine.tree.steps(), 0);

    drop(view);
    table.await_available(DISK.reserve() + DISK.floor() / 2);
}

#[test]
fn new_data_is_no_working_space() {
    let mut table = Table::with_data(DISK.floor(), 60_000);
    table.leave(DISK.floor());
    table.rows *= 2;
    table.overwrite(1);
    table.await_idle();
    // The first measurement still includes the peak.
    table.available();
    assert!(table.available() < DISK.floor() && table.lowest() < DISK.floor());
}

#[test]
fn an_import_fails_above_the_floor() {
    let table = Table::with_data(0, 60_000);
    table.leave(DISK.reserve());
    let import = |key: u64| {
        let row = (key.to_be_bytes().to_vec(), Some(table.value.clone()));
        table
            .engine
            .commit(&mut |batch| batch.write(1, &mut [row.clone()].into_iter()))
    };
    assert!(matches!(
        (0..1000).try_for_each(import),
        Err(StorageError::Full(_))
    ));
    assert!((DISK.floor()..DISK.floor() * 5 / 4).contains(&table.available()));
    assert!(table.engine.is_unfinished_import());
}
