//! Tests of the engine on real files. The core tests the tables above it.

use std::fs;
use std::ops::Bound;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use bytes::Bytes;
use hovercraft_core::table::{Batch, Engine, MemoryVersion, Scan, Version};

use super::*;
use hovercraft_runtime::entropy;

/// A file that is removed when this value is dropped.
struct TempFile(PathBuf);

impl TempFile {
    fn new() -> Self {
        Self(std::env::temp_dir().join(format!("hovercraft-tables-{:016x}", entropy::draw())))
    }

    fn open(&self, is_read_only: bool) -> Result<Redb, StorageError> {
        Redb::open(&self.0, &Arc::default(), is_read_only)
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        _ = fs::remove_file(&self.0);
    }
}

/// Changes `count` keys of two tables, some with values of several pages.
fn change(batch: &mut dyn Batch, round: u8, count: u16) -> Result<(), StorageError> {
    let value = |key: u16| (key % 7 != round.into()).then(|| vec![round; usize::from(key % 5).pow(7)].into());
    batch.write(1 + u64::from(round % 2), &mut (0..count).map(|key| (key.to_be_bytes().to_vec(), value(key))))?;
    if round == 3 { batch.clear(1) } else { Ok(()) }
}

/// Reads both tables in all ways.
fn contents(version: &dyn Version, count: u16) -> Result<Vec<Option<Bytes>>, StorageError> {
    let mut found = Vec::new();
    for (table, is_reversed) in [(1, false), (2, true)] {
        (0..count).try_for_each(|key| version.get(table, &key.to_be_bytes()).map(|value| found.push(value)))?;
        version.scan(
            table,
            Scan { keys: (Bound::Excluded(&[0, 1]), Bound::Unbounded), is_reversed },
            &mut |key, value| {
                found.push(Some([key, value].concat().into()));
                true
            },
        )?;
    }
    Ok(found)
}

#[test]
fn the_engine_agrees_with_its_model_and_old_versions_stay() {
    // Enough for several groups of pages.
    const COUNT: u16 = 1200;
    let (file, mut model, mut earlier) = (TempFile::new(), MemoryVersion::default(), Vec::new());
    let engine = file.open(false).unwrap();
    for round in 0..4 {
        earlier.push((engine.version(), model.clone()));
        engine.commit(&mut |batch| change(batch, round, COUNT)).unwrap();
        change(&mut model, round, COUNT).unwrap();
    }
    let failure = StorageError::Damaged("a read has failed".to_owned());
    assert_eq!(engine.commit(&mut |batch| change(batch, 4, COUNT).and(Err(failure.clone()))), Err(failure));
    for (version, model) in earlier.drain(..) {
        assert!(contents(&*version, COUNT) == contents(&model, COUNT));
    }
    assert!(matches!(file.open(true), Err(StorageError::InUse(_))));

    // The copy of an open file is what a killed process leaves.
    let killed = TempFile::new();
    fs::copy(&file.0, &killed.0).unwrap();
    drop(engine);
    for (file, is_read_only) in [(&killed, true), (&killed, false), (&file, false)] {
        let before = fs::read(&file.0).unwrap();
        assert!(contents(&*file.open(is_read_only).unwrap().version(), COUNT) == contents(&model, COUNT));
        assert!(!is_read_only || fs::read(&file.0).unwrap() == before);
    }
}

#[test]
fn a_flipped_bit_in_any_page_gives_an_error_or_changes_nothing() {
    const COUNT: u16 = 20;
    let file = TempFile::new();
    let engine = file.open(false).unwrap();
    engine.commit(&mut |batch| change(batch, 1, COUNT).and(change(batch, 2, COUNT))).unwrap();
    let expected = contents(&*engine.version(), COUNT).unwrap();
    drop(engine);
    let (bytes, raw) = (fs::read(&file.0).unwrap(), File::options().write(true).open(&file.0).unwrap());
    let used = (0..).step_by(4096).zip(bytes.chunks(4096)).filter(|(_, page)| page.iter().any(|byte| *byte > 0));
    let mut errors = 0;
    for at in used.map(|(start, _)| start + 9).take(100) {
        raw.write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
        match file.open(true).and_then(|engine| contents(&*engine.version(), COUNT)) {
            Ok(found) => assert!(found == expected, "byte {at}"),
            Err(StorageError::Damaged(_)) => errors += 1,
            Err(other) => panic!("byte {at}: {other}"),
        }
        raw.write_all_at(&[bytes[at]], at as u64).unwrap();
    }
    assert!(errors > 20, "{errors}");
}
