//! Compares the store with a plain append and `fdatasync` of as many bytes, on the same disk.
//!
//! Run with `cargo bench -p hovercraft-engines --bench storage`. Disks vary, so only the ratio is
//! meaningful.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::ClusterId;
use hovercraft_core::log::entry::ENTRY_LEN;
use hovercraft_core::storage::{Identity, Persist, Storage, StoredRecord};
use hovercraft_core::{Addresses, GroupId, Incarnation, MemberId, Membership, NodeId};
use hovercraft_runtime::storage::{DiskStorage, Safety, store_config};
use r2p2_udp::Clock;

/// Length of each request in bytes.
const BODY: usize = 64;
/// The two alternate for `TURNS` turns of `SYNCS` syncs each.
const TURNS: usize = 20;
const SYNCS: usize = 25;

fn main() {
    hovercraft_engines::install();
    let directory = std::env::temp_dir().join(format!("hovercraft-bench-{}", std::process::id()));
    fs::create_dir_all(&directory).expect("the directory for temporary files is writable");

    println!(
        "in {}, {BODY} B per request, {} syncs each",
        directory.display(),
        TURNS * SYNCS
    );
    println!(
        "{:>8} {:>12} {:>12} {:>8} {:>14}",
        "entries", "bare", "store", "ratio", "CPU per entry"
    );

    for entries in [1, 32, 512] {
        measure(&directory.join(entries.to_string()), entries);
    }

    fs::remove_dir_all(&directory).expect("this process owns the directory");
}

fn measure(directory: &Path, entries: u64) {
    let member = MemberId::new(NodeId(1), Incarnation(1));
    let address = "127.0.0.1:1".parse().expect("the address is valid");
    let membership = Membership::from_voters([(
        member,
        Addresses {
            peers: address,
            requests: address,
            group_requests: None,
        },
    )]);
    let identity = Identity {
        group: GroupId(1),
        member,
        boot_id: 1,
        cluster: ClusterId::UNKNOWN,
        membership,
    };
    let mut store = DiskStorage::create(directory, identity, &store_config(Safety::Synced))
        .expect("the directory is empty");
    store.load().expect("a new store can be loaded");

    let mut bare = File::create(directory.join("bare")).expect("the directory is writable");
    let record = StoredRecord {
        term: 1,
        entry: [7; ENTRY_LEN],
        body: Bytes::from_static(&[7; BODY]),
    };
    let bytes = vec![7; entries as usize * (ENTRY_LEN + BODY + 12)];
    let mut bare_time = Duration::ZERO;
    let mut store_time = Duration::ZERO;
    let mut cpu = Duration::ZERO;
    let mut batch = Persist {
        number: 0,
        hard_state: None,
        boot_ids: Vec::new(),
        peers: Vec::new(),
        starts: Default::default(),
        hashes: Default::default(),
        compacted: None,
        isolates_damage: false,
        follows_checkpoint: false,
        is_by_sole_member: false,
        is_repair: false,
        first: 1,
        records: vec![record; entries as usize],
    };

    let clock = Clock::new();
    for _ in 0..TURNS {
        let started = clock.now();
        for _ in 0..SYNCS {
            bare.write_all(&bytes)
                .and_then(|()| bare.sync_data())
                .expect("the disk has space");
        }

        let turn = clock.now();
        let cpu_before = cpu_time();
        for _ in 0..SYNCS {
            batch.number += 1;
            store
                .write(&batch)
                .and_then(|()| store.sync())
                .expect("the disk has space");
            batch.first += entries;
        }

        bare_time += turn.since(started);
        store_time += clock.now().since(turn);
        cpu += cpu_time() - cpu_before;
    }

    let per_sync = |time: Duration| {
        format!(
            "{:.1} us",
            time.as_secs_f64() * 1e6 / (TURNS * SYNCS) as f64
        )
    };
    println!(
        "{entries:>8} {:>12} {:>12} {:>7.0}% {:>14}",
        per_sync(bare_time),
        per_sync(store_time),
        100.0 * bare_time.as_secs_f64() / store_time.as_secs_f64(),
        format!(
            "{:.2} us",
            cpu.as_secs_f64() * 1e6 / (TURNS * SYNCS) as f64 / entries as f64
        ),
    );
}

/// CPU time across all threads.
fn cpu_time() -> Duration {
    // SAFETY: an all-zero `timespec` is valid, and the call only writes to it.
    let time = unsafe {
        let mut time: libc::timespec = std::mem::zeroed();
        libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time);
        time
    };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
