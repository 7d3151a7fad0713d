//! The three rules for disk space, tested on minimum-size disks. A ballast file stands in for other
//! processes, so the tests write little data.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_core::storage::DiskSpace;
use lab::fuzz::with_seeds;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt, SeedableRng};
use system_tests::disks::Disks;
use system_tests::load::Load;
use system_tests::nodes::Nodes;
use system_tests::{run, unicast_config, until};

const DISK: DiskSpace = DiskSpace {
    available: 0,
    size: DiskSpace::SIZE_MIN,
};
const EXIT_DISK_FULL: i32 = 75;

fn config(change: impl FnOnce(&mut ClusterConfig)) -> ClusterConfig {
    let mut config = unicast_config(3);
    config.durability = Some(Durability::Os);
    config.client.operation_timeout_ms = 600_000;
    change(&mut config);
    config
}

/// Three nodes, each with its own small disk.
struct Cluster {
    nodes: Nodes,
    disks: Disks,
}

impl Cluster {
    fn new(change: impl FnOnce(&mut ClusterConfig)) -> Option<Self> {
        let disks = Disks::new()?;
        let mut cluster = Self {
            nodes: Nodes::new(config(change)),
            disks,
        };
        for id in 1..=3 {
            cluster.mount(id, DISK.size);
            cluster.start(id);
        }
        Some(cluster)
    }

    fn mount(&self, id: u16, size: u64) {
        self.disks.mount(&self.disk(id), size as usize);
        let own = ClusterConfig {
            data_dir: Some(self.disk(id)),
            ..self.nodes.config.clone()
        };
        fs::write(self.config(id), own.to_toml()).expect("the file can be written");
    }

    fn disk(&self, id: u16) -> PathBuf {
        self.nodes.directory().join(format!("disk-{id}"))
    }

    fn config(&self, id: u16) -> PathBuf {
        self.nodes.directory().join(format!("node-{id}.toml"))
    }

    fn start(&mut self, id: u16) {
        let config = self.config(id);
        self.nodes.start_by(id, &self.disks.enter(), &config);
    }

    /// Keeps a node's disk filled except for `bytes`, taking any space it frees, until it exits.
    fn fill(&mut self, id: u16, bytes: u64) {
        until("the node exits", || {
            match bytes {
                0 => self.disks.fill(&self.disk(id)),
                _ => self.disks.fill_except(&self.disk(id), bytes),
            }
            !self.nodes.is_running(id)
        });
        self.assert_exits(id);
    }

    fn assert_exits(&mut self, id: u16) {
        let code = self.nodes.wait_for_exit(id);
        let log = self.nodes.log(id);
        assert_eq!(code, Some(EXIT_DISK_FULL), "{log}");
        for part in [
            "the disk is full",
            &format!("disk-{id}/node-{id}"),
            "bytes short of the floor",
            "Enlarge the disk",
        ] {
            assert!(log.contains(part), "{part}: {log}");
        }
    }

    fn await_ready(&self) {
        self.nodes.cluster(&["wait", "--timeout", "300"]).good();
    }

    /// Writes `rows` values of 60 kB, always to the same keys.
    fn write_rows(&self, rows: usize) {
        let load = format!(
            "bench run --workload kv --reads 0 --records {rows} --value-size 60000 --rate 10 \
             --duration 0.1 --warm-up 0 --attempts 1 --timeout 600 --config"
        );
        let finished = run(load.split_whitespace().chain(self.nodes.path().to_str()));
        assert!(!finished.stderr.contains("error"), "{finished:?}");
    }

    fn misses_space(&self, id: u16) -> bool {
        let status = run([
            "status".as_ref(),
            "--config".as_ref(),
            self.nodes.path().as_os_str(),
        ]);
        status.stdout.contains(&format!("n{id} needs at least "))
    }

    fn kill(&mut self, id: u16) {
        self.nodes.signal(id, libc::SIGKILL);
        self.nodes.wait_for_exit(id);
    }

    /// Flips a bit in one of a node's table files. Returns `None` if a compaction removed it first.
    fn damage(&self, id: u16, rng: &mut SmallRng) -> Option<()> {
        let list = |path| {
            fs::read_dir(path)
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path())
        };
        let tables = list(
            self.disks
                .inside(&self.disk(id).join(format!("node-{id}/snapshots"))),
        );
        let file = fs::File::options()
            .read(true)
            .write(true)
            .open(tables.flat_map(list).choose(rng)?)
            .ok()?;
        let mut byte = [0];
        let at = rng.random_range(0..file.metadata().ok()?.len().max(1));
        file.read_exact_at(&mut byte, at)
            .and_then(|()| file.write_all_at(&[byte[0] ^ 4], at))
            .ok()
    }
}

/// Injects one fault per seed. See [`with_seeds`] for longer runs.
#[test]
#[ignore = "second tier"]
fn nodes_with_small_disks_are_killed_filled_damaged_and_replaced_under_load() {
    let Some(mut cluster) = Cluster::new(|config| config.limits.snapshot_bytes = 16 << 20) else {
        return;
    };
    let load = Load::pipelined(&cluster.nodes.config.client_options(), 3, 4);
    load.answered(100);
    with_seeds(4, |seed| {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let id = rng.random_range(1..=3);
        match seed % 4 {
            0 | 1 => cluster.kill(id),
            2 => cluster.fill(id, 0),
            _ => _ = cluster.damage(id, rng),
        }

        cluster.nodes.write_bulk(rng.random_range(1..12));
        load.answered(100);

        match seed % 4 {
            0 => cluster.start(id),
            1 => {
                fs::remove_dir_all(
                    cluster
                        .disks
                        .inside(&cluster.disk(id).join(format!("node-{id}"))),
                )
                .unwrap();
                cluster.start(id);
            }
            2 => {
                cluster.disks.remove_ballast(&cluster.disk(id));
                cluster.start(id);
            }
            // Caches may hide the damage until a restart.
            _ if rng.random() => {
                cluster.kill(id);
                cluster.start(id);
            }
            _ => {}
        }

        cluster.nodes.write_bulk(2);
        cluster.await_ready();
        assert!((1..=3).all(|id| cluster.nodes.is_running(id)
            && cluster.nodes.counter(id, "node.states_diverged") == 0));
    });
    load.finish();
}

#[test]
fn nodes_exit_below_the_floor_and_lose_nothing() {
    let Some(mut cluster) = Cluster::new(|_| {}) else {
        return;
    };
    let load = Load::pipelined(&cluster.nodes.config.client_options(), 3, 8);
    load.answered(100);
    fs::create_dir(
        cluster
            .disks
            .inside(&cluster.disk(1).join("node-1/old-copy-of-incarnation-7")),
    )
    .unwrap();
    cluster.fill(1, DISK.floor() / 2);
    assert!(
        cluster
            .nodes
            .log(1)
            .contains("old-copy-of-incarnation-7 was set aside")
    );
    load.answered(100);

    // On the first restart, the node can still free its ballast. Later ones have no space at all.
    cluster.fill(2, 0);
    for _ in 0..3 {
        cluster.disks.fill(&cluster.disk(2));
        cluster.start(2);
        cluster.assert_exits(2);
    }

    // Nodes 1 and 2 form a majority, so they must have every acknowledged write.
    cluster.kill(3);
    for id in 1..=2 {
        cluster.disks.remove_ballast(&cluster.disk(id));
        cluster.start(id);
    }
    load.answered(100);
    load.finish();
}

#[test]
#[ignore = "second tier"]
fn nodes_that_start_without_a_free_byte_free_their_wal_and_their_garbage() {
    let Some(mut cluster) = Cluster::new(|_| {}) else {
        return;
    };
    cluster.await_ready();
    cluster.write_rows(500);
    cluster.write_rows(150);
    cluster.await_ready();
    cluster.nodes.kill_all();

    for id in 1..=3 {
        cluster.disks.fill(&cluster.disk(id));
        cluster.start(id);
    }
    let load = Load::pipelined(&cluster.nodes.config.client_options(), 1, 1);
    load.answered(10);
    load.finish();
    cluster.await_ready();
}

#[test]
#[ignore = "second tier"]
fn nodes_below_their_reserve_say_so_and_keep_serving_overwrites() {
    // With the default, the WAL since the last checkpoint alone can use most of the space above the
    // floor.
    let Some(mut cluster) = Cluster::new(|config| config.limits.snapshot_bytes = 8 << 20) else {
        return;
    };
    cluster.await_ready();
    cluster.write_rows(400);
    for id in 1..=3 {
        until("the node reports its disk", || {
            cluster
                .disks
                .fill_except(&cluster.disk(id), DISK.reserve() - DISK.floor() / 8);
            cluster.misses_space(id)
        });
    }

    cluster.write_rows(400);
    assert!((1..=3).all(|id| cluster.nodes.is_running(id)));
    cluster.disks.remove_ballast(&cluster.disk(1));
    until("the report ends", || !cluster.misses_space(1));
}

#[test]
#[ignore = "second tier"]
fn a_transfer_waits_until_it_fits_above_the_floor() {
    // With more memory, the leader would still have all entries and wouldn't need a transfer.
    let Some(mut cluster) = Cluster::new(|config| config.limits.memory_bytes = Some(256 << 20))
    else {
        return;
    };
    cluster.await_ready();
    cluster.nodes.stop(3);
    cluster.write_rows(500);
    cluster
        .disks
        .fill_except(&cluster.disk(3), DISK.reserve() + DISK.floor() / 4);
    cluster.start(3);
    until("node 3 reports its disk", || cluster.misses_space(3));
    assert!(cluster.disks.available(&cluster.disk(3)) >= DISK.reserve());

    cluster.disks.remove_ballast(&cluster.disk(3));
    cluster.await_ready();
}

#[test]
fn a_disk_below_the_minimum_is_refused() {
    let Some(disks) = Disks::new() else { return };
    let mut cluster = Cluster {
        nodes: Nodes::new(config(|_| {})).without_init(),
        disks,
    };
    cluster.mount(1, DISK.size - 4096);
    cluster.start(1);
    assert_eq!(cluster.nodes.wait_for_exit(1), Some(1));
    assert!(
        cluster.nodes.log(1).contains("the minimum is 256 MiB"),
        "{}",
        cluster.nodes.log(1)
    );
    assert!(
        !cluster
            .disks
            .inside(&cluster.disk(1).join("node-1"))
            .exists()
    );
}
