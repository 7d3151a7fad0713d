use std::collections::BTreeSet;
use std::time::Duration;

use hovercraft_core::{Membership, Mode, Node, Term};
use hovercraft_multicast::gateway::Gateway;
use r2p2::Instant;

use crate::swarm::faults::injector::Injector;
use crate::swarm::options::Options;
use crate::swarm::workload::Workload;
use crate::{Party, World};

const WAIT_MAX: Duration = Duration::from_millis(400);

/// Replaces `WAIT_MAX` if longer. A leader that lost its quorum orders nothing, and takes up to 120
/// ticks to resign (docs/internals/protocol/elections.md#partition-pause-asymmetric-loss).
const WAIT_TICKS_MAX: u32 = 125;

/// How long a leader holds back a caller whose call has failed
/// (docs/internals/protocol/panics.md#starvation).
pub(super) const THROTTLE_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct StableLeader {
    leader: Option<(u16, Term)>,
    since: Instant,
}

impl StableLeader {
    /// Describes a request that has waited too long at a stable leader.
    ///
    /// A leader must order all pending requests, even those from before its election, unless it's
    /// waiting for a majority or a replier. Client retransmissions would hide a failure to do so.
    pub(super) fn overdue_request(&mut self, world: &World, tick: Duration) -> Option<String> {
        let leader = world.leader()?;
        let node = world.node(leader)?;
        let current = Some((leader, node.consensus().term()));
        // Arrival times are on the leader's clock.
        let now = world.local_now(Party::Node(leader));
        if self.leader != current || node.applied() < node.consensus().log().last() {
            self.leader = current;
            self.since = now;
        }

        let oldest = node.unordered().in_arrival_order().next()?;
        let waited = now.since(oldest.inserted_at.max(self.since));
        let may_throttle = node.counters().requests_throttled > 0;
        let penalty = THROTTLE_MAX * u32::from(may_throttle);
        if waited < WAIT_MAX.max(tick * WAIT_TICKS_MAX) + penalty {
            return None;
        }
        Some(format!(
            "{:?} leads, but has not ordered a request for {waited:?} ({oldest:?})",
            node.me()
        ))
    }
}

pub(super) fn unfinished(
    options: &Options,
    world: &World,
    workload: &Workload,
    injector: &Injector,
) -> Option<String> {
    let outstanding = workload.outstanding(options);
    if outstanding > 0 || workload.next_action_at() < Instant::FAR_FUTURE {
        return Some(format!("{outstanding} operations have not ended"));
    }
    if let Some(what) = unfinished_frontend(world) {
        return Some(what);
    }
    if options.cluster.mode == Mode::Unreplicated {
        return None;
    }

    let Some(leader) = world.leader().and_then(|id| world.node(id)) else {
        return Some("there is no leader".to_owned());
    };
    if let Some(what) = injector.unfinished(world) {
        return Some(what);
    }

    let members = leader.committed_membership();
    if let Some(epoch) = world.gateway().map(Gateway::epoch)
        && epoch != members.epoch
    {
        return Some(format!(
            "the gateway knows the nodes of epoch {epoch}, but the current epoch is {}",
            members.epoch
        ));
    }

    let last = leader.consensus().log().last();
    if leader.consensus().commit() != last {
        return Some(format!(
            "{:?} has committed only {} of {last} entries",
            leader.me(),
            leader.consensus().commit()
        ));
    }

    let mut recovered = BTreeSet::new();
    for id in world.running() {
        let Some(node) = world.node(id) else { continue };
        if members.get(node.me()).is_none() {
            if !can_learn_of_removal(world, node, members) {
                continue;
            }
            return Some(format!(
                "{:?} is no longer a member, but has not stopped",
                node.me()
            ));
        }

        if injector.affected().contains(&id) {
            if node.applied() != last {
                continue;
            }
        } else if let Some(what) = unfinished_member(options, world, leader, id) {
            return Some(what);
        }
        recovered.insert(node.me());
    }

    if members.is_quorum(|id| recovered.contains(&id)) {
        return None;
    }
    Some(format!(
        "only {recovered:?} of {:?} have recovered",
        members.members.keys()
    ))
}

fn unfinished_frontend(world: &World) -> Option<String> {
    if let Some(router) = world.router() {
        let credits = router.in_flight();
        let waiting = router.waiting();
        let workers: BTreeSet<_> = router.workers().map(|(worker, _)| worker).collect();
        let running: BTreeSet<_> = world
            .running()
            .into_iter()
            .map(crate::world::request_address)
            .collect();
        if credits + waiting > 0 || workers != running {
            return Some(format!(
                "the router holds {credits} credits and {waiting} requests, and knows the workers \
         {workers:?} while {running:?} run"
            ));
        }
    }

    let credits = world.gateway()?.in_flight();
    if credits == 0 {
        return None;
    }
    Some(format!("the gateway still holds {credits} credits"))
}

/// Returns whether the removed `node` has any way to find out that it's no longer in `members`.
fn can_learn_of_removal(world: &World, node: &Node, members: &Membership) -> bool {
    // The node has to be able to reach the group at one of the addresses that it knows.
    let known_members = &node.membership().members;
    let addresses: BTreeSet<_> = members
        .members
        .values()
        .map(|member| member.addresses.peers)
        .collect();
    if !known_members
        .values()
        .any(|member| addresses.contains(&member.addresses.peers))
    {
        return false;
    }

    // Without a cluster id, it only believes members that it knows
    // (docs/internals/protocol/clusters.md#cluster-id).
    node.cluster().is_complete()
        || known_members.iter().any(|(id, old)| {
            let is_unmoved = members
                .get(*id)
                .is_some_and(|new| new.addresses == old.addresses);
            is_unmoved && world.node(id.node().0).is_some()
        })
}

/// Describes what member `id` still has to do to recover: apply the log, repair its disk or take a
/// snapshot.
fn unfinished_member(options: &Options, world: &World, leader: &Node, id: u16) -> Option<String> {
    let node = world.node(id)?;
    let log = node.consensus().log();
    let last = leader.consensus().log().last();
    if node.applied() != last {
        let status = leader.status(world.local_now(Party::Node(leader.me().node().0)));
        let peer = status.peers.iter().find(|peer| peer.node == u32::from(id));
        return Some(format!(
            "{:?} has applied only {} of {last} entries (committed {}, log {}..={}; its leader \
         {:?}, log from {}, sees {peer:?})",
            node.me(),
            node.applied(),
            node.consensus().commit(),
            log.first(),
            log.last(),
            leader.me(),
            leader.consensus().log().first()
        ));
    }

    let volume = world.host(id).volume();
    if volume.is_damaged() {
        return Some(format!(
            "{:?} has not replaced the damaged data on its disk",
            node.me()
        ));
    }

    // Without a snapshot since the version change, a restart would need a binary that supports the
    // previous version.
    let changed_at = log.settings().version_since;
    let mut saved = node
        .snapshots()
        .map(|info| info.index)
        .chain(volume.checkpoint());
    let has_snapshot = changed_at == 0 || saved.any(|index| index >= changed_at);
    if options.disks.is_durable() && !has_snapshot {
        return Some(format!(
            "{:?} has taken no snapshot since the version changed",
            node.me()
        ));
    }
    None
}
