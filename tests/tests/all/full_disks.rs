//! Full disks. A node whose disk is full reports it and takes no entries, no acknowledged write is lost,
//! and the cluster continues once there is room again.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use hovercraft_runtime::config::{ClusterConfig, Durability};
use lab::fuzz::with_seeds;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom as _;
use rand::{Rng, SeedableRng};
use system_tests::disks::Disks;
use system_tests::load::Load;
use system_tests::nodes::Nodes;
use system_tests::{run, unicast_config, until};

/// Size of each disk in bytes: less than a segment of the journal needs beside the tables.
const DISK: usize = 64 << 20;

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
        let mut cluster = Self { nodes: Nodes::new(config(change)), disks };
        for id in 1..=3 {
            cluster.disks.mount(&cluster.disk(id), DISK);
            let own = ClusterConfig { data_dir: Some(cluster.disk(id)), ..cluster.nodes.config.clone() };
            fs::write(cluster.config(id), own.to_toml()).expect("the file can be written");
            cluster.start(id);
        }
        Some(cluster)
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

    /// Fills the disk of a node, until the node runs and says that it takes no entries. A write that fails
    /// stops it, and the next process starts with the room of its ballast.
    fn fill(&mut self, id: u16) {
        self.disks.fill(&self.disk(id));
        until("the node says that its disk is full", || {
            self.start_if_full(id);
            let status = run(["status".as_ref(), "--config".as_ref(), self.nodes.path().as_os_str()]).stdout;
            let says = |line: &str| line.contains(&format!("disk of n{id} lacks")) && line.contains("no new entries");
            let is_full = status.lines().any(says);
            if !is_full {
                // The node frees its journal, which may give it enough room again. A start needs half a floor.
                self.disks.fill_except(&self.disk(id), DISK as u64 / 32);
            }
            is_full
        });
    }

    /// Starts a node that has stopped because its disk was full.
    fn start_if_full(&mut self, id: u16) {
        if !self.nodes.is_running(id) {
            let (code, said) = (self.nodes.ended(id), self.nodes.log(id));
            assert!(code == Some(1) && said.contains("the disk is full") && said.contains("make room"), "{said}");
            self.start(id);
        }
    }

    fn kill(&mut self, id: u16) {
        self.nodes.signal(id, libc::SIGKILL);
        self.nodes.ended(id);
    }

    /// Flips a bit in a file of the tables of a node. A compaction may remove that file meanwhile.
    fn damage(&self, id: u16, rng: &mut SmallRng) -> Option<()> {
        let list = |path| fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
        let tables = list(self.disks.inside(&self.disk(id).join(format!("node-{id}/snapshots"))));
        let file = fs::File::options().read(true).write(true).open(tables.flat_map(list).choose(rng)?).ok()?;
        let (mut byte, at) = ([0], rng.random_range(0..file.metadata().ok()?.len().max(1)));
        file.read_exact_at(&mut byte, at).and_then(|()| file.write_all_at(&[byte[0] ^ 4], at)).ok()
    }
}

/// [`with_seeds`] says how to run this for longer. Each seed has one fault, and writes more than a disk holds.
#[test]
fn nodes_with_small_disks_are_killed_filled_damaged_and_replaced_under_load() {
    let Some(mut cluster) = Cluster::new(|config| config.limits.snapshot_bytes = 16 << 20) else { return };
    let load = Load::pipelined(&cluster.nodes.config.client_options(), 3, 4);
    load.answered(100);
    with_seeds(4, |seed| {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let id = rng.random_range(1..=3);
        match seed % 4 {
            0 | 1 => cluster.kill(id),
            2 => cluster.fill(id),
            _ => _ = cluster.damage(id, rng),
        }
        cluster.nodes.write_bulk(rng.random_range(1..12));
        load.answered(100);
        match seed % 4 {
            0 => cluster.start(id),
            1 => {
                fs::remove_dir_all(cluster.disks.inside(&cluster.disk(id).join(format!("node-{id}")))).unwrap();
                cluster.start(id);
            }
            2 => {
                cluster.disks.make_room(&cluster.disk(id));
                cluster.start_if_full(id);
            }
            // The damage may be found only after a restart, when no cache hides it.
            _ if rng.random() => {
                cluster.kill(id);
                cluster.start(id);
            }
            _ => {}
        }
        cluster.nodes.write_bulk(2);
        cluster.nodes.cluster(&["wait", "--timeout", "300"]).good();
        assert!(
            (1..=3).all(|id| cluster.nodes.is_running(id) && cluster.nodes.counter(id, "node.states_diverged") == 0)
        );
    });
    load.finish();
}

#[test]
fn nodes_with_full_disks_take_no_entries_and_nothing_is_lost() {
    let Some(mut cluster) = Cluster::new(|_| {}) else { return };
    let load = Load::pipelined(&cluster.nodes.config.client_options(), 3, 8);
    load.answered(100);
    cluster.fill(1);
    load.answered(100);
    cluster.fill(2);
    // One of three nodes is left, so it acknowledges nothing.
    let mut short_timeout = cluster.nodes.config.clone();
    short_timeout.client.operation_timeout_ms = 500;
    let path = cluster.nodes.directory().join("short_timeout.toml");
    fs::write(&path, short_timeout.to_toml()).expect("the file can be written");
    let before = load.total();
    let refused =
        run(["kv".as_ref(), "--config".as_ref(), path.as_os_str(), "set".as_ref(), "a".as_ref(), "1".as_ref()]);
    assert_ne!(refused.code, Some(0), "{refused:?}");
    // Replies that were in flight when the second disk was filled may have arrived since.
    assert!(load.total() <= before + 3 * 8, "one of three nodes must not acknowledge anything");
    // A node starts on a full disk, and goes on by itself when there is room.
    cluster.start_if_full(2);
    cluster.kill(2);
    cluster.start(2);
    until("node 2 runs", || cluster.nodes.applied(2).is_some());
    for id in 1..=2 {
        cluster.disks.make_room(&cluster.disk(id));
        cluster.start_if_full(id);
    }
    load.answered(100);
    // These two nodes are a majority, so their disks also have everything that was acknowledged
    // with the third one.
    cluster.nodes.kill_all();
    (1..=2).for_each(|id| cluster.start(id));
    load.answered(100);
    load.finish();
}

#[test]
fn a_node_without_room_for_its_tables_votes_and_continues_when_there_is_room() {
    let cluster = Cluster::new(|config| config.limits.snapshot_bytes = 320_000);
    let Some(mut cluster) = cluster else { return };
    until("all nodes answer", || (1..=3).all(|id| cluster.nodes.applied(id).is_some()));
    // The tables of node 3 are on a disk of their own, so its journal still has room.
    cluster.nodes.stop(3);
    let disk = cluster.disk(3).join("node-3/snapshots");
    cluster.disks.mount(&disk, DISK);
    cluster.start(3);
    let load = Load::pipelined(&cluster.nodes.config.client_options(), 3, 1);
    until("node 3 has a checkpoint", || cluster.nodes.counter(3, "node.checkpoints_saved") > 0);
    cluster.disks.fill(&disk);
    let (config, value) = (cluster.nodes.path(), "x".repeat(50_000));
    let mut keys = 0..;
    until("node 3 waits for room, and executes nothing more", || {
        let key = keys.next().unwrap_or_default().to_string();
        run(["kv", "--timeout=60", "--config", &config.to_string_lossy(), "set", &key, &value]).good();
        ["tables.waits_for_room", "node.waits_for_checkpoints"].iter().all(|name| cluster.nodes.counter(3, name) > 0)
    });
    assert!(cluster.nodes.log(3).contains("no room for the tables"), "{}", cluster.nodes.log(3));
    // Node 3 is still a full member: without it there would be no majority now.
    cluster.nodes.stop(1);
    load.answered(100);
    let (saved, applied) = (cluster.nodes.counter(3, "node.checkpoints_saved"), cluster.nodes.applied(2));
    cluster.disks.make_room(&disk);
    until("node 3 has caught up", || cluster.nodes.applied(3) >= applied);
    assert!(cluster.nodes.counter(3, "node.checkpoints_saved") > saved);
    load.finish();
}
