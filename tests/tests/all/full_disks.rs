//! Full disks. A node whose disk is full reports it and stops, no acknowledged write is lost, and
//! the cluster continues once there is room again.

use std::path::PathBuf;

use hovercraft_runtime::config::{ClusterConfig, Durability, FanOut, LocalPorts};
use system_tests::disks::Disks;
use system_tests::load::Load;
use system_tests::nodes::Nodes;
use system_tests::{run, until};

/// Size of each disk in bytes: enough for everything that a test writes.
const DISK: usize = 64 << 20;

fn config(change: impl FnOnce(&mut ClusterConfig)) -> ClusterConfig {
    let ports = LocalPorts::free(3).expect("there are free ports");
    let mut config = ClusterConfig::local(3, &ports);
    config.fan_out = FanOut::Unicast;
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
            std::fs::write(cluster.config(id), own.to_toml()).expect("the file can be written");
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

    /// Fills the disk of a node until the node ends, and checks its log.
    fn fill(&mut self, id: u16) {
        let disk = self.disk(id);
        until("the node has stopped because its disk is full", || {
            self.disks.fill(&disk);
            !self.nodes.is_running(id)
        });
        assert_eq!(self.nodes.ended(id), Some(1), "{}", self.nodes.log(id));
        let said = self.nodes.log(id);
        assert!(said.contains("the disk is full") && said.contains("make room"), "{said}");
        assert!(!said.contains("panicked"), "{said}");
    }
}

#[test]
fn full_disks_stop_nodes_and_nothing_is_lost() {
    let Some(mut cluster) = Cluster::new(|_| {}) else { return };
    let load = Load::pipelined(&cluster.nodes.config.client_options(), 3, 8);
    load.answered(100);
    cluster.fill(1);
    load.answered(100);
    cluster.fill(2);
    // One of three nodes is left, so it acknowledges nothing.
    let mut impatient = cluster.nodes.config.clone();
    impatient.client.operation_timeout_ms = 500;
    let path = cluster.nodes.directory().join("impatient.toml");
    std::fs::write(&path, impatient.to_toml()).expect("the file can be written");
    let before = load.total();
    let refused =
        run(["kv".as_ref(), "--config".as_ref(), path.as_os_str(), "set".as_ref(), "a".as_ref(), "1".as_ref()]);
    assert_ne!(refused.code, Some(0), "{refused:?}");
    // Answers that were in flight when the second node stopped may have arrived since.
    assert!(load.total() <= before + 3 * 8, "one of three nodes must not acknowledge anything");
    // Without room a node does not start, or stops again, and causes no damage.
    cluster.start(2);
    assert_eq!(cluster.nodes.ended(2), Some(1), "{}", cluster.nodes.log(2));
    for id in 1..=2 {
        cluster.disks.make_room(&cluster.disk(id));
        cluster.start(id);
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
