//! Faults that never end. The group must keep making progress as long as a majority is fully
//! connected, which Raft needs to guarantee an election.

use std::collections::BTreeSet;
use std::time::Duration;

use hovercraft_core::Mode;
use r2p2::server::Via;
use rand::seq::SliceRandom;

use crate::streams::stream;
use crate::swarm::options::{LastingFault, Options};
use crate::world::DiskConfig;
use crate::{Party, World};

const SLOW_DISK: DiskConfig = DiskConfig {
    latency: Duration::from_millis(200),
    jitter: Duration::ZERO,
};

/// Starts the run's lasting fault, if the group can tolerate it. Returns the affected nodes, which
/// are allowed to lag.
pub(super) fn begin(options: &Options, world: &mut World) -> BTreeSet<u16> {
    let Some(kind) = options.schedule.lasting else {
        return BTreeSet::new();
    };
    // With membership changes, we can't tell which nodes the group can afford to lose.
    if options.changes_members() {
        return BTreeSet::new();
    }
    // Deafness would go undetected: in `raft` mode only the leader receives requests, and a router
    // can't tell that a worker is deaf.
    if options.cluster.mode == Mode::Unreplicated
        || options.cluster.mode == Mode::Raft && kind == LastingFault::Deaf
    {
        return BTreeSet::new();
    }

    let mut nodes = world.running();
    nodes.shuffle(&mut stream(options.seed, "lasting nodes", 0));
    if kind == LastingFault::Deaf {
        // Make the leader the victim.
        nodes.sort_by_key(|id| Some(*id) != world.leader());
    }
    let &[victim, peer, ..] = &nodes[..] else {
        return BTreeSet::new();
    };
    // The initial members need a connected majority without `victim`.
    if (nodes.len() - 1) * 2 <= usize::from(options.cluster.nodes) {
        return BTreeSet::new();
    }

    match kind {
        LastingFault::OneWayCut => world
            .network_mut()
            .block(Party::Node(victim), Party::Node(peer)),
        LastingFault::Cut => {
            world
                .network_mut()
                .block(Party::Node(victim), Party::Node(peer));
            world
                .network_mut()
                .block(Party::Node(peer), Party::Node(victim));
        }
        LastingFault::Deaf => {
            // Drop a few replies. The leader hears no retransmissions, so followers have to repeat
            // them.
            let mut replies_to_drop = 0..3;
            let until = world.now() + Duration::from_millis(50);
            world.network_mut().lose_when(move |flight| {
                flight.what == "response" && flight.at < until && replies_to_drop.next().is_some()
            });
            world.network_mut().lose_when(move |flight| {
                flight.to == Party::Node(victim)
                    && matches!(flight.from, Party::Client(_) | Party::Gateway)
            });
        }
        LastingFault::SlowDisk if options.disks.is_durable() => {
            world.host_mut(victim).volume_mut().set_speed(SLOW_DISK)
        }
        LastingFault::SlowDisk => return BTreeSet::new(),
        LastingFault::NoMulticast if options.network.unicast => return BTreeSet::new(),
        LastingFault::NoMulticast => {
            world.network_mut().lose_when(|flight| {
                flight.via == Via::Group && matches!(flight.from, Party::Node(_))
            });
        }
    }
    BTreeSet::from([victim, peer])
}
