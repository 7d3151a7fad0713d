//! Snapshot transfers and backups when the disk or the CPU at either end is slow.
//!
//! See docs/internals/protocol/snapshots.md#slow-disks.

use std::time::Duration;

use hovercraft_core::NodeId;
use hovercraft_core::snapshot::{CHUNK_LEN, MemorySnapshotStore};
use lab::Scenario;
use simulator::swarm::terminal::{Purpose, Terminal, UNLIMITED};
use simulator::world::StorageStep;
use simulator::{NetworkConfig, Party};

use super::flow_control::{cluster, load, miss_a_snapshot, write};
use crate::common::{MS, SECOND, US};

/// A source reads its tables in blocks of this many chunks.
const BLOCK_CHUNKS: u64 = 128;
const BLOCK_LEN: usize = BLOCK_CHUNKS as usize * CHUNK_LEN;

/// How long a disk with 125 MB/s takes for a block.
const BLOCK_TIME: Duration = Duration::from_millis(8);

/// Half a round trip between two zones of a cloud region.
const ONE_WAY: Duration = Duration::from_micros(500);

/// A node that fetches a snapshot from the other follower.
struct Transfer {
    s: Scenario,
    leader: u16,
    source: u16,
    receiver: u16,
}

impl Transfer {
    /// Runs until the first chunk of a state of so many `blocks` has arrived.
    fn begin(blocks: usize) -> Self {
        let (mut s, [leader, source, receiver]) = cluster(blocks * BLOCK_LEN, |config| {
            config.node.limits.retention.entries_max = 20
        });
        miss_a_snapshot(&mut s, leader, receiver, 50, ONE_WAY);
        let mut transfer = Self {
            s,
            leader,
            source,
            receiver,
        };
        transfer.until_received(1);
        transfer
    }

    fn until_received(&mut self, chunks: u64) {
        let receiver = self.receiver;
        self.s.until("the chunks have arrived", |world| {
            let node = world.node(receiver).unwrap();
            node.counters().snapshot_chunks_received >= chunks
        });
    }

    fn delay(&mut self, id: u16, step: StorageStep, delay: Duration) {
        self.s.host_mut(id).volume_mut().delay_next(step, delay);
    }

    fn is_installed(&self) -> bool {
        self.s.counters(self.receiver).snapshots_installed > 0
    }

    /// Runs until the snapshot is installed, for at most `limit`.
    fn finish_within(&mut self, limit: Duration) {
        let receiver = self.receiver;
        self.s.within(limit, "the snapshot is installed", |world| {
            world.node(receiver).unwrap().counters().snapshots_installed > 0
        });
    }

    /// Asserts that the receiver has mistaken nothing for a loss or a dead source.
    #[track_caller]
    fn assert_undisturbed(&self) {
        let counters = self.s.counters(self.receiver);
        assert_eq!(
            (
                counters.snapshot_chunks_timed_out,
                counters.snapshot_sources_changed,
                counters.snapshot_transfers_abandoned,
                counters.snapshots_received,
            ),
            (0, 0, 0, 1),
            "lost chunks, changed sources, abandoned and complete transfers"
        );
    }
}

/// Makes a node wait for its disk once per block.
struct SlowDisk {
    id: u16,
    step: StorageStep,
    block_time: Duration,
    blocks: u64,
}

impl SlowDisk {
    fn new(id: u16, step: StorageStep, block_time: Duration) -> Self {
        Self {
            id,
            step,
            block_time,
            blocks: 0,
        }
    }

    fn run_briefly(&mut self, s: &mut Scenario) {
        let counters = s.counters(self.id);
        let chunks = counters.snapshot_chunks_sent + counters.snapshot_chunks_received;
        if chunks / BLOCK_CHUNKS >= self.blocks {
            self.blocks += 1;
            s.host_mut(self.id)
                .volume_mut()
                .delay_next(self.step, self.block_time);
        }
        s.run_for(200 * US);
    }
}

#[test]
fn a_transfer_runs_at_the_speed_of_the_sources_disk() {
    for block_time in [BLOCK_TIME, 10 * BLOCK_TIME] {
        let mut t = Transfer::begin(12);
        let mut disk = SlowDisk::new(t.source, StorageStep::Read, block_time);
        let begun = t.s.now();
        while !t.is_installed() && t.s.now().since(begun) < 5 * SECOND {
            disk.run_briefly(&mut t.s);
        }

        let took = t.s.now().since(begun);
        println!("{block_time:?} per block: {took:?}");
        t.assert_undisturbed();
        assert!(took < 13 * block_time + 40 * MS, "{took:?}");
    }
}

#[test]
fn a_source_whose_disk_stalls_is_neither_left_nor_asked_to_read_twice() {
    let mut t = Transfer::begin(4);
    t.until_received(100);
    t.delay(t.source, StorageStep::Read, 3 * SECOND);
    t.finish_within(3 * SECOND + 50 * MS);

    t.assert_undisturbed();
    assert_eq!(
        t.s.counters(t.source).snapshot_chunks_sent,
        t.s.counters(t.receiver).snapshot_chunks_received
    );
}

/// On a busy machine, a thread can wait this long for a CPU.
#[test]
fn waiting_for_a_cpu_at_either_end_is_not_loss() {
    let mut t = Transfer::begin(8);
    for (id, chunks) in [(t.source, 50), (t.receiver, 200)] {
        t.until_received(chunks);
        t.s.node_mut(id).pause();
        t.s.run_for(200 * MS);
        t.s.node_mut(id).resume();
    }
    t.finish_within(50 * MS);
    t.assert_undisturbed();
}

/// The members keep their logs and the source its snapshot for only 30 s after they last heard from
/// the receiver. Meanwhile, clients write and all members take newer snapshots.
#[test]
fn a_receiver_whose_disk_needs_40_seconds_keeps_its_transfer() {
    for step in [StorageStep::Receive, StorageStep::Seal] {
        // More than the receiver buffers, so it needs the source again after the write.
        let mut t = Transfer::begin(if step == StorageStep::Receive { 9 } else { 1 });
        t.delay(t.receiver, step, 40 * SECOND);
        for _ in 0..2 {
            t.s.run_for(19 * SECOND);
            write(&mut t.s, 50, 0);
            for id in [t.leader, t.source] {
                assert!(t.s.node_mut(id).take_snapshot());
            }
        }
        assert!(!t.is_installed());

        t.finish_within(3 * SECOND);
        t.s.converge();
        t.assert_undisturbed();
    }
}

#[test]
fn a_source_that_delivers_nothing_is_abandoned() {
    for (is_dead, limit) in [(true, 3 * SECOND), (false, 9 * SECOND)] {
        let mut t = Transfer::begin(2);
        t.until_received(50);
        if is_dead {
            t.s.node_mut(t.source).kill();
        } else {
            t.delay(t.source, StorageStep::Read, 3600 * SECOND);
        }

        t.finish_within(limit);
        assert!(t.s.counters(t.leader).snapshot_chunks_sent > 0);
    }
}

/// A disk that is slower than the link never causes a queue there. If the window grew for that
/// reason, it would flood the link as soon as the source finds the chunks in its cache.
#[test]
fn a_source_that_speeds_up_does_not_flood_a_narrow_link() {
    let mut t = Transfer::begin(3);
    t.s.network_mut().set_config(NetworkConfig {
        bandwidth: Some(20_000_000),
        in_order: true,
        ..NetworkConfig::default()
    });
    for _ in 0..200 {
        t.delay(t.source, StorageStep::Read, 10 * MS);
        t.s.run_for(10 * MS);
    }

    let receiver = t.receiver;
    let (_, latencies) = load(&mut t.s, (1, 20), 1500, |s| {
        s.counters(receiver).snapshots_installed > 0
    });
    let longest = latencies.into_iter().max().unwrap();
    println!("{longest:?}");
    assert!(t.is_installed() && longest < 100 * MS, "{longest:?}");
}

/// The command writes the backup on the thread that reads its socket, so a slow disk there makes it
/// poll rarely.
#[test]
fn a_backup_runs_at_the_speed_of_the_slower_disk() {
    const BLOCKS: u32 = 12;
    for (block_time, polls_every, time_max) in [
        (BLOCK_TIME, Duration::ZERO, 160 * MS),
        (10 * BLOCK_TIME, Duration::ZERO, 1100 * MS),
        (Duration::ZERO, 15 * MS, 250 * MS),
    ] {
        let (mut s, [_, source, _]) =
            cluster(BLOCKS as usize * BLOCK_LEN, |config| config.operators = 1);
        s.network_mut().set_distance(Party::Node(source), ONE_WAY);
        let mut terminal = Terminal::new(Purpose::Members);
        terminal.start(&mut s, "backup", Some(source), async move |operator| {
            let mut store = MemorySnapshotStore::new();
            let from = Some(NodeId(source));
            operator
                .backup(from, &mut store, UNLIMITED, &mut |_, _| {})
                .await
        });
        while s.counters(source).snapshot_chunks_sent == 0 {
            assert!(terminal.poll(&mut s).is_none());
            s.run_for(200 * US);
        }

        let mut disk = SlowDisk::new(source, StorageStep::Read, block_time);
        let begun = s.now();
        let copied = loop {
            if let Some(copied) = terminal.poll(&mut s) {
                break copied.unwrap();
            }
            disk.run_briefly(&mut s);
            s.run_for(polls_every);
        };

        let took = s.now().since(begun);
        let sent = s.counters(source).snapshot_chunks_sent;
        println!("{block_time:?} per block, polls every {polls_every:?}: {took:?}, {sent} chunks");
        assert!(
            took < time_max && sent < copied.info.chunks() * 21 / 20,
            "{sent} chunks in {took:?}"
        );
    }
}
