//! Checks on real files that the engine either agrees with a model or returns an error.

pub(super) mod cold;
pub(super) mod space;

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader};
use std::ops::Bound;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::table::{MemoryVersion, Scan, TableSize};
use hovercraft_platform::entropy;
use prerequisites::sample;

use super::*;

/// Small enough that a few commits take many compaction steps.
const SMALL_FILES: RangeInclusive<u64> = 48 << 10..=48 << 10;
const KEYS: u64 = 150;

/// Per directory: how many writes and syncs still succeed, and the `errno` after that.
static FAULTS: Mutex<BTreeMap<PathBuf, (u32, i32)>> = Mutex::new(BTreeMap::new());

/// Injects this directory's fault once it is due.
pub(super) fn fault(path: &Path) -> io::Result<()> {
    let mut faults = FAULTS.lock().unwrap();
    match faults.get_mut(path) {
        None => Ok(()),
        Some((left @ 1.., _)) => {
            *left -= 1;
            Ok(())
        }
        Some(_) => Err(io::Error::from_raw_os_error(faults.remove(path).unwrap().1)),
    }
}

struct Place(PathBuf);

impl Place {
    fn new() -> Self {
        Self(std::env::temp_dir().join(format!("hovercraft-tables-{:016x}", entropy::random_u64())))
    }

    fn open(&self, is_read_only: bool) -> Result<Lsm, StorageError> {
        Lsm::open(&self.0, &Arc::default(), is_read_only, SMALL_FILES)
    }

    fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let paths = fs::read_dir(&self.0)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        paths
            .map(|path| (path.clone(), fs::read(path).unwrap()))
            .collect()
    }

    fn size(&self) -> usize {
        self.files().values().map(Vec::len).sum()
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.0);
    }
}

fn mix(a: u64, b: u64) -> u64 {
    (a.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ b).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 20
}

/// Keys are empty, short, or too long for the file format. Long ones differ only at the end.
fn key(number: u64) -> Vec<u8> {
    let mut len = [0, 1, 0, 0, 1014, 0, 1015, 0, 1016, 0][number as usize % 10];
    if number == 77 {
        len += 70_000;
    }
    if number == 0 {
        Vec::new()
    } else {
        [vec![7; len], (number as u16).to_be_bytes().to_vec()].concat()
    }
}

/// Sets and deletes a third of the keys of two tables. Every ninth round replaces the second table.
fn change(batch: &mut dyn Batch, round: u64) -> Result<(), StorageError> {
    let tables = [1, 2 + round / 9];
    batch.retain(&tables.map(|id| TableSize {
        id,
        len: KEYS,
        bytes: 120_000,
    }));

    for table in tables {
        let value = |random: u64| {
            if random.is_multiple_of(5) {
                return None;
            }
            Some(vec![round as u8; (random / 5 % 6).pow(4) as usize].into())
        };
        let keys = (0..KEYS).filter(|number| mix(round, *number).is_multiple_of(3));
        let changes = BTreeMap::from_iter(
            keys.map(|number| (key(number), value(mix(number + table, round)))),
        );
        batch.write(table, &mut changes.into_iter())?;
    }
    Ok(())
}

/// The expected contents after `rounds` rounds.
fn model(rounds: u64) -> MemoryVersion {
    let mut model = MemoryVersion::default();
    for round in 0..rounds {
        change(&mut model, round).unwrap();
    }
    model
}

/// Reads the tables that exist after `rounds` rounds, with gets and all kinds of scans.
fn contents(version: &dyn Version, rounds: u64) -> Result<Vec<Option<Bytes>>, StorageError> {
    let mut found = Vec::new();
    for table in [1, 2 + rounds.saturating_sub(1) / 9] {
        for number in 0..KEYS {
            found.push(version.get(table, &key(number))?);
        }
        for draw in 0..6 {
            let mut ends = [1, 2].map(|end| key(mix(draw, rounds + end) % KEYS));
            ends.sort();
            let [low, high] = [0, 1].map(|at| match (draw / 2 + at as u64) % 3 {
                0 => Bound::Unbounded,
                1 => Bound::Included(&ends[at][..]),
                _ if ends[0] == ends[1] => Bound::Unbounded,
                _ => Bound::Excluded(&ends[at][..]),
            });
            let scan = Scan {
                keys: (low, high),
                is_reversed: draw % 2 == 1,
            };
            version.scan(table, scan, &mut |key, value| {
                found.extend(value.map(|value| Some([key, value].concat().into())));
                true
            })?;
        }
        version.export(table, Some(&key(rounds % KEYS)), &mut |key, value| {
            found.extend(value.map(|value| Some([key, value].concat().into())));
            true
        })?;
    }
    Ok(found)
}

fn has_rounds(version: &dyn Version, rounds: u64) -> bool {
    contents(version, rounds).unwrap() == contents(&model(rounds), rounds).unwrap()
}

fn commit(engine: &Lsm, round: u64) -> Result<(), StorageError> {
    engine.commit(&mut |batch| change(batch, round))
}

fn scrub(engine: &Lsm) -> Result<(), StorageError> {
    while !engine.scrub()? {}
    Ok(())
}

#[test]
fn the_engine_agrees_with_its_model_and_old_versions_stay() {
    let place = Place::new();
    let engine = place.open(false).unwrap();
    let mut earlier = Vec::new();
    for round in 0..40 {
        if round % 4 == 0 {
            earlier.push((engine.version(), round));
        }
        commit(&engine, round).unwrap();
        // These reads race with compaction.
        assert!(has_rounds(&*engine.version(), round + 1), "round {round}");
    }

    let failure = StorageError::Damaged("a read has failed".to_owned());
    assert_eq!(
        engine.commit(&mut |batch| change(batch, 40).and(Err(failure.clone()))),
        Err(failure)
    );
    assert!(
        earlier
            .drain(..)
            .all(|(version, rounds)| has_rounds(&*version, rounds))
    );
    assert!(engine.tree.steps() > 10 && scrub(&engine).is_ok());
    assert!(matches!(place.open(true), Err(StorageError::InUse(_))));
    drop(engine);

    let before = place.files();
    assert!(has_rounds(&*place.open(true).unwrap().version(), 40) && place.files() == before);
    assert!(has_rounds(&*place.open(false).unwrap().version(), 40));
}

#[test]
fn committed_rows_are_found_without_reading_a_file_unless_the_commit_has_failed() {
    let place = Place::new();
    let engine = place.open(false).unwrap();
    let put = |key: u8, value: &'static [u8], result: Result<(), StorageError>| {
        engine.commit(&mut |batch| {
            batch.retain(&[TableSize {
                id: 1,
                len: 3,
                bytes: 12,
            }]);
            batch.write(1, &mut [(vec![key], Some(value.into()))].into_iter())?;
            result.clone()
        })
    };
    put(0, b"first", Ok(())).unwrap();
    put(1, b"old", Ok(())).unwrap();
    let earlier = engine.version();
    put(1, b"new", Ok(())).unwrap();
    put(2, b"two", Ok(())).unwrap();
    put(1, b"lost", Err(StorageError::Full("full".into()))).unwrap_err();

    assert_eq!(earlier.get(1, &[1]), Ok(Some("old".into())));
    assert_eq!(engine.version().get(1, &[1]), Ok(Some("new".into())));
    assert_eq!(engine.version().get(1, &[2]), Ok(Some("two".into())));
    let counters = engine.tree.directory().activity().counters();
    assert_eq!(counters.reads, 0);
}

#[test]
fn files_that_the_engine_has_not_written_are_left_alone() {
    let place = filled(1);
    let strays =
        ["999999.sst", "+000000007.sst", "18446744073709551615.sst"].map(|name| place.0.join(name));
    for path in &strays {
        fs::write(path, b"").unwrap();
    }
    commit(&place.open(false).unwrap(), 0).unwrap();
    assert!(strays.iter().all(|path| path.exists()));
}

#[test]
fn deleted_rows_free_their_space() {
    let place = Place::new();
    let engine = place.open(false).unwrap();
    for (len, value) in [(5000, Some(Bytes::from(vec![1; 1000]))), (0, None)] {
        let mut write = |batch: &mut dyn Batch| {
            batch.retain(&[TableSize {
                id: 1,
                len,
                bytes: len * 1008,
            }]);
            batch.write(
                1,
                &mut (0..5000_u64).map(|key| (key.to_be_bytes().to_vec(), value.clone())),
            )
        };
        engine.commit(&mut write).unwrap();
        engine.tree.await_compaction(|_| false);
        assert!(
            (len * 1000..len * 1150 + 1000).contains(&(place.size() as u64)),
            "{} bytes",
            place.size()
        );
    }
}

#[test]
fn scans_get_the_tombstones_of_a_queue_merged_away_without_the_data_below_it() {
    const JOBS: u64 = 4000;
    let place = Place::new();
    let engine = place.open(false).unwrap();
    let write = |keys: &mut dyn Iterator<Item = String>, value: Option<Bytes>| {
        let changes = Vec::from_iter(keys.map(|key| (key.into_bytes(), value.clone())));
        let committed = engine.commit(&mut |batch| {
            batch.retain(&[TableSize {
                id: 1,
                len: 400,
                bytes: 4_000_000,
            }]);
            batch.write(1, &mut changes.iter().cloned())
        });
        committed.unwrap();
    };
    let jobs = || (0..JOBS).map(|number| format!("job/{number:08}"));

    // The keys of the queue lie within the range of a file with other data.
    write(
        &mut (0..400).map(|number| format!("{}/{number:03}", ["a", "z"][number / 202])),
        Some(vec![0; 10_000].into()),
    );
    let bottom = engine.tree.newest().runs[0].id;
    write(&mut jobs(), Some(Bytes::from_static(b"x")));
    write(&mut ["a/000".to_owned()].into_iter().chain(jobs()), None);

    let visited = || {
        let scan = Scan {
            keys: (Bound::Included(b"job/"), Bound::Excluded(b"job0")),
            is_reversed: false,
        };
        let mut count = 0;
        let scanned = engine.version().scan(1, scan, &mut |_, _| {
            count += 1;
            true
        });
        engine.tree.await_compaction(|_| false);
        scanned.map(|()| count).unwrap()
    };
    let total: u64 = (0..100).map(|_| visited()).sum();
    assert!(
        (JOBS..=2 * JOBS).contains(&total),
        "{total} tombstones in 100 scans"
    );
    assert_eq!(engine.tree.newest().runs.last().unwrap().id, bottom);
    assert_eq!(
        engine.version().get(1, b"a/000"),
        Ok(None),
        "this tombstone hides a value"
    );
}

#[test]
fn a_process_that_is_killed_keeps_each_commit_that_has_returned() {
    const CHILD: &str = "HOVERCRAFT_TEST_KILLED_TABLES";
    if let Some((first, path)) = std::env::var(CHILD)
        .ok()
        .as_ref()
        .and_then(|it| it.split_once(' '))
    {
        let engine = Lsm::open(Path::new(path), &Arc::default(), false, SMALL_FILES).unwrap();
        for round in first.parse().unwrap()..u64::MAX {
            println!("committed {:?}", commit(&engine, round).unwrap());
        }
        return;
    }

    let place = Place::new();
    let mut rounds = 0;
    for kill in sample(0..20, 4) {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["a_process_that_is_killed", "--nocapture"])
            .env(CHILD, format!("{rounds} {}", place.0.display()));
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut commits = lines.filter(|line| line.as_ref().unwrap().contains("committed"));
        rounds += commits.by_ref().take(1 + kill % 4).count() as u64;
        thread::park_timeout(Duration::from_micros(entropy::random_u64() % 5000));
        child.kill().and_then(|()| child.wait()).unwrap();
        rounds += commits.count() as u64;

        let engine = place.open(false).unwrap();
        if !has_rounds(&*engine.version(), rounds) {
            rounds += 1;
        }
        assert!(
            has_rounds(&*engine.version(), rounds) && scrub(&engine).is_ok(),
            "kill {kill}"
        );
    }
}

#[test]
fn a_failed_write_or_sync_loses_no_commit_and_a_full_disk_only_delays_one() {
    let faults = [libc::ENOSPC, libc::EIO]
        .into_iter()
        .flat_map(|error| sample(0..24, 4).map(move |n| (error, n)));
    for (error, passing) in faults {
        let place = Place::new();
        let mut engine = place.open(false).unwrap();
        let mut rounds = 0;
        // Some faults hit the first commit, up to its manifest; the rest also hit compaction.
        let writes = (0..KEYS)
            .filter(|number| mix(0, *number).is_multiple_of(3))
            .count() as u32
            * 2;
        let passing = if passing < 14 {
            writes + passing
        } else {
            writes * passing / 2 + passing
        };

        FAULTS
            .lock()
            .unwrap()
            .insert(place.0.clone(), (passing, error));

        while FAULTS.lock().unwrap().contains_key(&place.0) || rounds < 2 {
            match commit(&engine, rounds) {
                Ok(()) => rounds += 1,
                Err(StorageError::Full(_)) => assert_eq!(error, libc::ENOSPC),
                // The node stops, and may or may not find this commit on restart.
                Err(_) => {
                    drop(engine);
                    engine = place.open(false).unwrap();
                    if !has_rounds(&*engine.version(), rounds) {
                        rounds += 1;
                    }
                }
            }
        }

        assert!(
            has_rounds(&*engine.version(), rounds),
            "error {error} after {passing} writes"
        );

        drop(engine);
        assert!(
            has_rounds(&*place.open(false).unwrap().version(), rounds),
            "error {error} after {passing} writes"
        );
    }
}

#[test]
fn a_key_that_was_read_ahead_has_the_value_of_the_version_that_is_asked() {
    let place = Place::new();
    let engine = place.open(false).unwrap();
    for round in 0..6 {
        let before = engine.version();
        for number in 0..KEYS {
            engine.prefetch(1, &key(number));
        }
        assert!(has_rounds(&*before, round));
        commit(&engine, round).unwrap();
        assert!(has_rounds(&*engine.version(), round + 1) && has_rounds(&*before, round));
    }
    assert!(cold::counters(&engine).prefetches > KEYS);
}

/// Returns a closed tree with two runs, whose values derive from `byte`.
fn filled(byte: u8) -> Place {
    let place = Place::new();
    let engine = place.open(false).unwrap();
    for step in [1, 3] {
        let pair = |number| (key(number), Some(vec![byte + step as u8; 200].into()));
        let pairs = BTreeMap::from_iter((0..KEYS / 2).step_by(step).map(pair));
        engine
            .commit(&mut |batch| batch.write(1, &mut pairs.clone().into_iter()))
            .unwrap();
    }
    place
}

/// Applies each of the `damages` in turn, and counts those that made a read fail.
fn count_errors(place: &Place, damages: impl Fn(&Path, &[u8]) -> Vec<(usize, Vec<u8>)>) -> usize {
    let expected = contents(&*place.open(true).unwrap().version(), 0).unwrap();
    let mut errors = 0;
    for (path, bytes) in place.files() {
        let file = fs::File::options().write(true).open(&path).unwrap();
        for (at, damage) in damages(&path, &bytes)
            .into_iter()
            .filter(|(at, it)| !bytes[*at..].starts_with(it))
        {
            file.write_all_at(&damage, at as u64).unwrap();
            let engine = place.open(true);
            match engine
                .as_ref()
                .map_err(Clone::clone)
                .and_then(|engine| contents(&*engine.version(), 0))
            {
                Ok(found) => assert!(found == expected, "byte {at} of {path:?}"),
                Err(StorageError::Damaged(_)) => errors += 1,
                Err(other) => panic!("byte {at} of {path:?}: {other}"),
            }
            assert!(matches!(
                engine.and_then(|engine| scrub(&engine)),
                Err(StorageError::Damaged(_))
            ));
            file.write_all_at(&bytes, 0).unwrap();
        }
    }
    errors
}

#[test]
fn a_flipped_bit_gives_an_error_or_changes_no_reply_and_the_scrub_finds_it() {
    let errors = count_errors(&filled(1), |_, bytes| {
        // Index, filter and metadata are at the end.
        let places =
            (0..bytes.len()).filter(|at| at % if at + 1500 > bytes.len() { 13 } else { 1009 } == 0);
        places
            .map(|at| (at, vec![bytes[at] ^ 1 << (at % 8)]))
            .collect()
    });
    assert!(errors > 100, "{errors}");
}

#[test]
fn a_flipped_bit_in_a_count_of_the_footer_does_not_abort_the_process() {
    let highest_bits = |_: &Path, bytes: &[u8]| {
        (bytes.len().saturating_sub(300)..bytes.len())
            .map(|at| (at, vec![bytes[at] ^ 0x80]))
            .collect()
    };
    assert!(count_errors(&filled(1), highest_bits) >= 600);
}

#[test]
fn a_lost_write_gives_an_error_also_if_the_disk_shows_intact_blocks_of_another_file() {
    let place = filled(1);
    let other = filled(10);
    let errors = count_errors(&place, |path, bytes| {
        let mut stale = fs::read(other.0.join(path.file_name().unwrap())).unwrap();
        // At worst both files have the same padding.
        stale.splice(..0, vec![0; bytes.len().saturating_sub(stale.len())]);
        let stale = &stale[stale.len() - bytes.len()..];
        let len = bytes.len();
        let stretches = (0..len)
            .step_by(4096)
            .flat_map(|at| [4096, 16_384, len].map(|long| at..len.min(at + long)));
        stretches
            .flat_map(|of| {
                [
                    (of.start, vec![0; of.len()]),
                    (of.start, stale[of].to_vec()),
                ]
            })
            .collect()
    });
    assert!(errors > 50, "{errors}");
}
