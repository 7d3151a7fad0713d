//! Fuzzes a node's files by mutating genuine ones. Checksums are usually recomputed so that the
//! mutations reach the parsers, none of which may panic. See [`with_seeds`] for longer runs.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use hovercraft_config::ClusterConfig;
use hovercraft_config::keys::Keys;
use hovercraft_control::node::restore;
use hovercraft_core::applier::{Applier, ApplierConfig};
use hovercraft_core::snapshot::SnapshotStore;
use hovercraft_core::storage::Storage;
use hovercraft_core::{GroupId, NodeId};
use hovercraft_kv::Kv;
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;
use hovercraft_runtime::storage::{DiskStorage, Safety, files, store_config};
use lab::fuzz::{mutate, with_seeds};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use system_tests::{Scratch, Up};

const N1: NodeId = NodeId(1);

/// The files come from a real node, so a seed reproduces the mutations but not the exact bytes. A
/// failing seed's directories are kept.
#[test]
fn mutated_files_cause_no_panic() {
    hovercraft_engines::install();
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let backup = scratch.path("backup");
    let up = Up::start(&[
        "--nodes",
        "1",
        "--fan-out",
        "unicast",
        "--data",
        &data,
        "--durability",
        "os",
    ]);
    up.set("greeting", "hello");
    up.incr("visits");
    up.cluster(&["backup", &backup]).good();
    up.incr("visits");
    let config = up.config();
    let keys = config.key_source().load().unwrap().unwrap();
    drop(up);

    // Regression test for FUZZ_SEED=601, where the next index overflowed.
    let (_, meta, state) = contents(backup.as_ref()).expect("the backup is genuine");
    assert!(!is_restored(
        &config,
        ((u64::MAX, 1), meta, state),
        scratch.path("last").as_ref()
    ));

    let mut loaded = 0;
    with_seeds(prerequisites::sample_size(30, 3), |seed| {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let directory = system_tests::fresh_directory();
        loaded += usize::from(mutated_wal(rng, &config, &directory.join("store")));
        forged_backup(rng, &keys, backup.as_ref(), &directory.join("forged"));
        trusted_backup(rng, &config, backup.as_ref(), &directory);
        fs::remove_dir_all(directory).unwrap();
    });
    if prerequisites::is_full_sweep() {
        assert!(loaded > 0, "some changed records pass their checksums");
    }
}

/// Mutates one WAL record. Returns whether the store accepted a changed record.
fn mutated_wal(rng: &mut SmallRng, config: &ClusterConfig, to: &Path) -> bool {
    let mut files = copy(&config.node_dir(N1).unwrap(), to)
        .into_iter()
        .map(|path| (fs::read(&path).unwrap(), path));
    // Every record starts with its segment's salt (see storage/record.rs).
    let is_segment =
        |bytes: &[u8]| bytes.starts_with(b"hvrcraft") && bytes.get(64..72) == bytes.get(36..44);
    let (mut bytes, path) = files
        .find(|(bytes, _)| is_segment(bytes))
        .expect("the store has a segment");

    let mut records = Vec::new();
    let mut at = 64;
    while bytes.get(at..at + 8) == bytes.get(36..44) {
        let end =
            at + 32 + u32::from_be_bytes(bytes[at + 12..at + 16].try_into().unwrap()) as usize;
        records.push(at..end);
        at = end;
    }

    let other = bytes[records[0].clone()].to_vec();
    // A damaged last record would count as a torn write.
    let record = &mut bytes[records[rng.random_range(0..records.len() - 1)].clone()];
    let mut changed = mutate(rng, &record[16..], &other[16..]).to_vec();
    changed.resize(record.len() - 16, 0);
    let differs = record[16..] != changed;
    record[16..].copy_from_slice(&changed);
    let checksum = crc32fast::hash(&[&record[..8], &record[12..]].concat());
    record[8..12].copy_from_slice(&checksum.to_be_bytes());
    fs::write(path, bytes).unwrap();

    let store = DiskStorage::open(
        to,
        GroupId(config.group),
        N1,
        &store_config(Safety::Written),
    )
    .ok()
    .flatten();
    store.is_some_and(|mut store| store.load().is_ok()) && differs
}

/// Mutates the snapshot or its signature. Verification must fail, and reading it anyway must be
/// safe.
fn forged_backup(rng: &mut SmallRng, keys: &Keys, backup: &Path, to: &Path) {
    for path in copy(backup, to) {
        let genuine = fs::read(&path).unwrap();
        for _ in 0..10 {
            let changed = mutate(rng, &genuine, &[]);
            fs::write(&path, &changed).unwrap();
            // An editor may add a line break to a signature, so trailing white space is ignored.
            let is_same = match str::from_utf8(&changed) {
                Ok(text) if path.extension().unwrap() == "signature" => {
                    text.trim_end().as_bytes() == genuine
                }
                _ => changed == genuine,
            };
            assert_eq!(keys.verify_backup(to).is_ok(), is_same);
            _ = contents(to);
        }
        fs::write(path, genuine).unwrap();
    }
}

/// Mutates a backup's contents, as if it were restored with `--trust`.
fn trusted_backup(rng: &mut SmallRng, config: &ClusterConfig, backup: &Path, to: &Path) {
    let (position, meta, state) = contents(backup).expect("the backup is genuine");
    let applier = || Applier::new(Kv::default(), ApplierConfig::new(N1));
    applier()
        .restore(&mut &state[..])
        .expect("the state is genuine");
    for _ in 0..100 {
        _ = applier().restore(&mut &mutate(rng, &state, &meta)[..]);
    }

    let changed = mutate(
        rng,
        &[position.0, position.1, 0, 0]
            .map(u64::to_be_bytes)
            .concat(),
        &[],
    );
    let number = |at: usize| {
        changed
            .get(at..at + 8)
            .map_or(1, |bytes| u64::from_be_bytes(bytes.try_into().unwrap()))
    };
    let (position, meta) = if rng.random() {
        ((number(0), number(8)), meta)
    } else {
        (position, mutate(rng, &meta, &state).to_vec())
    };
    is_restored(config, (position, meta, state), to);
}

fn is_restored(config: &ClusterConfig, (position, meta, state): Contents, to: &Path) -> bool {
    let open = || FileSnapshotStore::open(&files(), &to.join("trusted"));
    open()
        .unwrap()
        .put(position.0, position.1, &meta, Box::new(state))
        .unwrap();
    let config = ClusterConfig {
        data_dir: Some(to.join("restored")),
        ..config.clone()
    };
    open().is_ok_and(|mut snapshot_store| restore(&config, N1, &mut snapshot_store).is_ok())
}

/// A snapshot's index and term, metadata and state.
type Contents = ((u64, u64), Vec<u8>, Vec<u8>);

fn contents(backup: &Path) -> Option<Contents> {
    let mut snapshot_store = FileSnapshotStore::open(&files(), backup).ok()?;
    let mut opened = snapshot_store
        .open(snapshot_store.list().last()?.id)
        .ok()??;
    let mut state = Vec::new();
    opened.state.read_to_end(&mut state).ok()?;
    Some((
        (opened.info.index, opened.info.term),
        opened.meta.to_vec(),
        state,
    ))
}

/// Copies a directory recursively, and returns the new files.
fn copy(from: &Path, to: &Path) -> Vec<PathBuf> {
    if from.is_file() {
        fs::copy(from, to).unwrap();
        return vec![to.to_owned()];
    }
    fs::create_dir_all(to).unwrap();
    let names = fs::read_dir(from)
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    names
        .flat_map(|name| copy(&from.join(&name), &to.join(&name)))
        .collect()
}
