//! Compares the time to restart a node with a 1 GB log against just reading as many bytes.
//!
//! Run with `cargo bench -p hovercraft-engines --bench restart`, adding `-- 64` for 64-byte bodies
//! only. Disks vary, so look at the ratio, and check that startup takes under 10 s.

use std::env;
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use hovercraft_core::ClusterId;
use hovercraft_core::config::NodeConfig;
use hovercraft_core::log::entry::{Entry, EntryKind, RequestHead};
use hovercraft_core::storage::{HardState, Identity, Persist, Storage, StoredRecord};
use hovercraft_core::{Addresses, Class, GroupId, Incarnation, MemberId, Membership, Node, NodeId};
use hovercraft_runtime::storage::{DiskStorage, Safety, store_config};
use r2p2::{Digest, Instant};
use r2p2_udp::Clock;

const LOG_BYTES: u64 = 1 << 30;
const BATCH_BYTES: u64 = 64 << 10;

fn main() {
    hovercraft_engines::install();
    let wanted: Vec<usize> = env::args()
        .filter_map(|argument| argument.parse().ok())
        .collect();
    let directory = env::temp_dir().join(format!("hovercraft-bench-{}", std::process::id()));
    fs::create_dir_all(&directory).expect("the directory for temporary files is writable");

    println!(
        "in {}, a log of {} MiB",
        directory.display(),
        LOG_BYTES >> 20
    );
    println!(
        "{:>6} {:>9} {:>9} {:>9} {:>9} {:>9} {:>9} {:>12}",
        "body", "entries", "on disk", "read raw", "load", "check", "total", "memory"
    );

    for body in [1000, 64] {
        if wanted.is_empty() || wanted.contains(&body) {
            measure(&directory.join(body.to_string()), body);
        }
    }

    fs::remove_dir_all(&directory).expect("this process owns the directory");
}

fn measure(directory: &Path, body: usize) {
    let member = MemberId::new(NodeId(1), Incarnation(1));
    let address = "127.0.0.1:1".parse().expect("the address is valid");
    let addresses = Addresses {
        peers: address,
        requests: address,
        group_requests: None,
    };
    let membership = Membership::from_voters([(member, addresses)]);
    let entries = write(directory, member, &membership, body);

    let clock = Clock::new();
    let started = clock.now();
    let on_disk = read_raw(directory);
    let read = clock.now();

    let store = DiskStorage::open(
        directory,
        GroupId(1),
        member.node(),
        &store_config(Safety::Synced),
    )
    .expect("the store is readable");
    let mut store = store.expect("the store exists");
    let stored = store.load().expect("the store is undamaged");
    assert_eq!(stored.log.last(), entries);
    let loaded = clock.now();

    let config = NodeConfig {
        durable: true,
        ..NodeConfig::new(member, membership)
    };
    let node = Node::restart(
        loaded,
        config,
        |_, _| Class::Write,
        stored,
        &mut store.wal(),
    )
    .expect("the stored log is valid");
    let checked = clock.now();

    println!(
        "{body:>6} {entries:>9} {:>8}M {:>9} {:>9} {:>9} {:>9} {:>11}M",
        on_disk >> 20,
        seconds(read.since(started)),
        seconds(loaded.since(read)),
        seconds(checked.since(loaded)),
        seconds(checked.since(read)),
        peak_memory() >> 20,
    );
    drop(node);
}

/// Fills a store and returns the number of entries in it.
fn write(directory: &Path, member: MemberId, membership: &Membership, body: usize) -> u64 {
    let identity = Identity {
        group: GroupId(1),
        member,
        boot_id: 1,
        cluster: ClusterId::UNKNOWN,
        membership: membership.clone(),
    };
    let mut store = DiskStorage::create(directory, identity, &store_config(Safety::Synced))
        .expect("the directory is empty");
    store.load().expect("a new store can be loaded");

    let request = RequestHead {
        client: "127.0.0.1:9".parse().expect("the address is valid"),
        rid: 1,
        session: Some(r2p2::wire::Session {
            client: 1,
            seq: 1,
            first_unacked: 1,
        }),
        identity: Digest(1),
        body_len: body as u32,
        ..RequestHead::NONE
    };

    let kind = EntryKind::Request;
    let entry = Entry {
        kind,
        read_only: false,
        mark: Default::default(),
        replier: NodeId(1),
        request,
        time: Instant::ZERO,
    };
    let record = StoredRecord {
        term: 1,
        entry: entry.to_bytes(),
        body: vec![7; body].into(),
    };

    let len = (record.entry.len() + record.body.len()) as u64;
    let per_batch = BATCH_BYTES / len;
    let mut batch = Persist {
        number: 0,
        hard_state: Some(HardState {
            term: 1,
            vote: None,
        }),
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
        records: vec![record; per_batch as usize],
    };

    while batch.first * len < LOG_BYTES {
        batch.number += 1;
        store.write(&batch).expect("the disk has space");
        if batch.number.is_multiple_of(64) {
            store.sync().expect("the disk has space");
        }
        batch.first += per_batch;
    }

    store.sync().expect("the disk has space");
    batch.first - 1
}

/// Reads all files as a baseline for startup, and returns their total size.
fn read_raw(directory: &Path) -> u64 {
    let mut sum = 0;
    let mut buffer = vec![0; 1 << 20];
    for entry in fs::read_dir(directory).expect("the store has a directory") {
        let entry = entry.expect("the directory is readable");
        if entry
            .file_type()
            .expect("the file type is readable")
            .is_dir()
        {
            sum += read_raw(&entry.path());
            continue;
        }

        let mut file = File::open(entry.path()).expect("the file is readable");
        loop {
            let len = file.read(&mut buffer).expect("the file is readable");
            if len == 0 {
                break;
            }
            sum += len as u64;
        }
    }
    sum
}

fn seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}

/// Peak resident memory, in bytes.
fn peak_memory() -> u64 {
    let status = fs::read_to_string("/proc/self/status").expect("this benchmark needs Linux");
    let line = status
        .lines()
        .find(|line| line.starts_with("VmHWM:"))
        .expect("Linux reports the peak memory");
    line.split_whitespace()
        .nth(1)
        .and_then(|kib| kib.parse::<u64>().ok())
        .expect("the peak memory is a number")
        << 10
}
