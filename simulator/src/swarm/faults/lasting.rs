//! Faults that never end. The group must still make progress, as long as a majority is connected
//! pairwise and in both directions. With less, Raft may be unable to elect a leader.

use std::collections::BTreeSet;
use std::time::Duration;

use hovercraft_core::Mode;
use r2p2::server::Via;
use rand::seq::SliceRandom;

use crate::streams::stream;
use crate::swarm::options::{LastingFault, Options};
use crate::world::DiskConfig;
use crate::{Party, World};

/// Duration of a sync of a slow disk.
const SLOW: DiskConfig = DiskConfig {
    latency: Duration::from_millis(200),
    jitter: Duration::ZERO,
};

/// Begins the lasting fault of a run. Returns the affected nodes, which need not keep up with the
/// others. There are none if the group cannot afford the fault.
pub(super) fn begin(options: &Options, world: &mut World) -> BTreeSet<u16> {
    // During a membership change it is not known which nodes the group can afford to lose.
    let Some(kind) = options
        .schedule
        .lasting
        .filter(|_| !options.changes_members())
    else {
        return BTreeSet::new();
    };
    // In mode `raft` only the leader takes requests, and no other node notices that it is deaf. A
    // router cannot know that a worker is.
    if options.cluster.mode == Mode::Unreplicated
        || options.cluster.mode == Mode::Raft && kind == LastingFault::Deaf
    {
        return BTreeSet::new();
    }
    let mut nodes = world.running();
    nodes.shuffle(&mut stream(options.seed, "lasting nodes", 0));
    if kind == LastingFault::Deaf {
        nodes.sort_by_key(|id| Some(*id) != world.leader());
    }
    let &[one, other, ..] = &nodes[..] else {
        return BTreeSet::new();
    };
    // The members are those of the start. Without `one`, a majority must be connected.
    if (nodes.len() - 1) * 2 <= usize::from(options.cluster.nodes) {
        return BTreeSet::new();
    }
    match kind {
        LastingFault::OneWayCut => world
            .network_mut()
            .block(Party::Node(one), Party::Node(other)),
        LastingFault::Cut => {
            world
                .network_mut()
                .block(Party::Node(one), Party::Node(other));
            world
                .network_mut()
                .block(Party::Node(other), Party::Node(one));
        }
        LastingFault::Deaf => {
            // Followers must repeat these replies, because the leader hears no retransmission.
            let mut first = 0..3;
            let until = world.now() + Duration::from_millis(50);
            world.network_mut().lose_when(move |flight| {
                flight.what == "response" && flight.at < until && first.next().is_some()
            });
            world.network_mut().lose_when(move |flight| {
                flight.to == Party::Node(one)
                    && matches!(flight.from, Party::Client(_) | Party::Gateway)
            });
        }
        LastingFault::SlowDisk if options.disks.is_durable() => {
            world.host_mut(one).volume_mut().set_speed(SLOW)
        }
        LastingFault::SlowDisk => return BTreeSet::new(),
        LastingFault::NoMulticast if options.network.unicast => return BTreeSet::new(),
        LastingFault::NoMulticast => {
            world.network_mut().lose_when(|flight| {
                flight.via == Via::Group && matches!(flight.from, Party::Node(_))
            });
        }
    }
    BTreeSet::from([one, other])
}
