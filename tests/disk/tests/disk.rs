//! The emulated disk under a real kernel.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, thread};

use emulated_disk::{Disk, PREREQUISITE, Speed, WriteCache, check};
use prerequisites::require;
use tempfile::TempDir;

const MIB: usize = 1 << 20;

fn disk(cache: WriteCache) -> (TempDir, Disk) {
    let folder = TempDir::new().unwrap();
    let disk = Disk::create(folder.path().join("disk"), 256 << 20, cache).unwrap();
    (folder, disk)
}

fn write_synced(path: &Path, data: &[u8]) -> File {
    let mut file = File::create(path).unwrap();
    file.write_all(data).unwrap();
    file.sync_all().unwrap();
    let parent = File::open(path.parent().unwrap()).unwrap();
    parent.sync_all().unwrap();
    file
}

#[test]
fn a_power_cut_keeps_synced_data_and_fails_later_syncs() {
    require!(PREREQUISITE, check());
    for cache in [WriteCache::Durable, WriteCache::Volatile] {
        let (_folder, mut disk) = disk(cache);
        for seed in 1..=3 {
            let path = disk.path().join(format!("synced-{seed}"));
            let data = vec![seed; MIB];
            let file = write_synced(&path, &data);
            fs::write(disk.path().join("unsynced"), "text").unwrap();

            disk.cut_power(seed.into()).unwrap();
            let late = file.write_all_at(b"late", 0);
            assert!(late.and_then(|()| file.sync_data()).is_err());

            // The file is still open, which must not preserve the page cache.
            disk.power_on().unwrap();
            assert!(fs::read(&path).unwrap() == data, "{cache:?}, {seed}");
            let unsynced = fs::read(disk.path().join("unsynced"));
            assert_eq!(unsynced.unwrap_or_default(), b"");
        }
    }
}

#[test]
fn only_a_volatile_cache_loses_completed_writes() {
    require!(PREREQUISITE, check());
    for cache in [WriteCache::Durable, WriteCache::Volatile] {
        let (_folder, mut disk) = disk(cache);
        let path = disk.path().join("file");
        write_synced(&path, &vec![1; MIB]);
        // Direct writes reach the disk, but nothing flushes them.
        let written = Command::new("dd")
            .args(["if=/dev/zero", "bs=1M", "count=1", "status=none"])
            .args(["oflag=direct", "conv=notrunc"])
            .arg(format!("of={}", path.display()))
            .status();
        assert!(written.unwrap().success());

        disk.cut_power(1).unwrap();
        disk.power_on().unwrap();
        let data = fs::read(&path).unwrap();
        let lost = data.chunks(4096).filter(|block| block[0] == 1).count();
        match cache {
            WriteCache::Durable => assert_eq!(lost, 0),
            WriteCache::Volatile => assert!((1..256).contains(&lost), "{lost} of 256 blocks"),
        }
    }
}

#[test]
fn counts_the_io_that_misses_the_page_cache() {
    require!(PREREQUISITE, check());
    let (_folder, mut disk) = disk(WriteCache::Durable);
    let path = disk.path().join("file");
    let data = vec![7; 16 * MIB];

    let before = disk.counters();
    fs::write(&path, &data).unwrap();
    assert!(fs::read(&path).unwrap() == data);
    assert!((disk.counters() - before).bytes_read < MIB as u64);

    // Without a cut, this is an orderly reboot, which keeps unsynced data.
    disk.power_on().unwrap();
    assert!(fs::read(&path).unwrap() == data);
    let io = disk.counters() - before;
    assert!(io.bytes_written >= data.len() as u64, "{io:?}");
    assert!(io.bytes_read >= data.len() as u64, "{io:?}");
    assert!(
        io.writes >= 64 && io.reads >= 64 && io.flushes > 0,
        "{io:?}"
    );
}

#[test]
fn concurrent_reads_are_delayed_together() {
    require!(PREREQUISITE, check());
    let (_folder, mut disk) = disk(WriteCache::Durable);
    let path = disk.path().join("file");
    write_synced(&path, &vec![7; 64 * MIB]);
    disk.power_on().unwrap();
    let file = &File::open(&path).unwrap();

    let latency = Duration::from_millis(500);
    disk.set_speed(Speed {
        latency,
        ..Speed::UNLIMITED
    });
    let before = disk.counters();
    thread::scope(|scope| {
        for at in 0..64 {
            scope.spawn(move || file.read_exact_at(&mut [0], at * MIB as u64).unwrap());
        }
    });
    let io = disk.counters() - before;
    assert!(io.read_time > 63 * latency, "{io:?}");
    assert!(io.reads_in_flight() > 16.0, "{io:?}");
}

/// Reruns itself as the owner, which is killed while it waits for its own disk.
#[test]
fn a_killed_owner_leaves_nothing_behind() {
    const AS_OWNER: &str = "HOVERCRAFT_TEST_AS_OWNER";
    require!(PREREQUISITE, check());
    if env::var_os(AS_OWNER).is_some() {
        let (_folder, disk) = disk(WriteCache::Durable);
        let file = write_synced(&disk.path().join("file"), b"old");
        file.write_all_at(b"new", 0).unwrap();
        disk.set_speed(Speed {
            latency: Duration::from_secs(3600),
            ..Speed::UNLIMITED
        });
        let device = rustix::fs::minor(file.metadata().unwrap().dev() as _);
        eprintln!("{device}");
        file.sync_all().unwrap();
        panic!("the sync must not complete");
    }

    let folder = TempDir::new().unwrap();
    let mut owner = Command::new(env::current_exe().unwrap())
        .args(["--nocapture", "--exact", thread::current().name().unwrap()])
        .env(AS_OWNER, "1")
        .env("TMPDIR", folder.path())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stderr = BufReader::new(owner.stderr.take().unwrap());
    let mut minor = String::new();
    stderr.read_line(&mut minor).unwrap();
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let device = format!("/sys/dev/block/7:{}", minor.trim());
    let sequence = format!("{device}/diskseq");
    let attached = read(&sequence);
    assert!(!attached.is_empty(), "{minor}");
    let is_idle = || {
        read(&format!("{device}/inflight"))
            .trim_end()
            .ends_with(" 0")
    };
    eventually("the owner waits for a write", || !is_idle());

    owner.kill().unwrap();
    stderr.read_to_string(&mut String::new()).unwrap();
    owner.wait().unwrap();
    let name = folder.path().to_str().unwrap();
    eventually("nothing is mounted", || {
        !read("/proc/mounts").contains(name)
    });
    // Another test may take the device over at any time, but every change increments this number.
    eventually("the loop device is free", || read(&sequence) != attached);
}

#[expect(clippy::disallowed_methods, reason = "the kernel sends no event")]
fn eventually(what: &str, holds: impl Fn() -> bool) {
    for _ in 0..1500 {
        if holds() {
            return;
        }
        thread::sleep(Duration::from_millis(10));
    }
    panic!("timed out waiting until {what}");
}
