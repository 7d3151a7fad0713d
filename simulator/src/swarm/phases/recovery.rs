//! Conditions that a cluster must meet after the faults have ended.

use std::collections::BTreeSet;
use std::time::Duration;

use hovercraft_core::{Mode, Term};
use hovercraft_multicast::gateway::Gateway;
use r2p2::Instant;

use crate::swarm::faults::injector::Injector;
use crate::swarm::options::Options;
use crate::swarm::workload::Workload;
use crate::{Party, World};

/// Maximum time that a request may wait at a stable, idle leader.
const WAIT_MAX: Duration = Duration::from_millis(400);

/// Maximum number of ticks that a request may wait at a stable leader, if that is longer than
/// `WAIT_MAX`. A leader that has lost its quorum orders nothing and sends no heartbeats. It resigns
/// after at most 120 ticks (docs/internals/protocol/elections.md#partition-pause-asymmetric-loss).
const WAIT_TICKS_MAX: u32 = 125;

/// The current leader, and the time since which it has been stable and has executed its whole log.
#[derive(Debug, Default)]
pub(super) struct StableLeader {
    leader: Option<(u16, Term)>,
    since: Instant,
}

impl StableLeader {
    /// Returns a description of a request that waits too long at a stable leader.
    ///
    /// A leader must order all waiting requests, including those from before its election
    /// (docs/internals/protocol/elections.md#leader-dies), unless it waits for a majority or a
    /// replier. The clients' retransmissions would hide a failure to do so.
    pub(super) fn overdue_request(&mut self, world: &World, tick: Duration) -> Option<String> {
        let leader = world.leader()?;
        let node = world.node(leader)?;
        let now = Some((leader, node.consensus().term()));
        // Requests have arrival times of the leader's own clock.
        let time = world.local_now(Party::Node(leader));
        if self.leader != now || node.applied() < node.consensus().log().last() {
            *self = Self {
                leader: now,
                since: time,
            };
        }
        let oldest = node.unordered().in_arrival_order().next()?;
        let waits = time.since(oldest.at.max(self.since));
        (waits >= WAIT_MAX.max(tick * WAIT_TICKS_MAX)).then(|| {
            format!(
                "{:?} leads, but has not ordered {oldest:?} for {waits:?}",
                node.me()
            )
        })
    }
}

/// Describes the first thing that has not recovered after the faults, if any.
pub(super) fn unfinished(
    options: &Options,
    world: &World,
    workload: &Workload,
    injector: &Injector,
) -> Option<String> {
    let outstanding = workload.outstanding(options);
    if outstanding > 0 || workload.next() < Instant::FAR_FUTURE {
        return Some(format!("{outstanding} operations have not ended"));
    }
    if let Some(router) = world.router() {
        let out = router.in_flight();
        let waiting = router.waiting();
        let workers: BTreeSet<_> = router.workers().map(|(worker, _)| worker).collect();
        let running: BTreeSet<_> = world
            .running()
            .into_iter()
            .map(crate::world::request_address)
            .collect();
        if out + waiting > 0 || workers != running {
            return Some(format!(
                "the router holds {out} credits and {waiting} requests, and knows the workers \
                 {workers:?} while {running:?} run"
            ));
        }
    }
    if let Some(out) = world
        .gateway()
        .map(Gateway::in_flight)
        .filter(|out| *out > 0)
    {
        return Some(format!("the gateway still holds {out} credits"));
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
    if let Some(epoch) = world
        .gateway()
        .map(Gateway::epoch)
        .filter(|epoch| *epoch != members.epoch)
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

    let first = leader.consensus().log().first();
    let mut together = BTreeSet::new();
    for id in world.running() {
        let Some(node) = world.node(id) else { continue };
        if members.get(node.me()).is_none() {
            // If none of the members that the node knows is left, it cannot learn of its removal.
            // It can only if messages of the group still reach its known addresses.
            let places: BTreeSet<_> = members
                .members
                .values()
                .map(|member| member.addresses.peers)
                .collect();
            if !node
                .membership()
                .members
                .values()
                .any(|member| places.contains(&member.addresses.peers))
            {
                continue;
            }
            // A node that has never learned its cluster believes no stranger that it was removed
            // (docs/internals/protocol/clusters.md#cluster-id).
            let mut known = node.membership().members.iter();
            if !node.cluster().is_complete()
                && !known.any(|(id, was)| {
                    members
                        .get(*id)
                        .is_some_and(|is| is.addresses == was.addresses)
                        && world.node(id.node().0).is_some()
                })
            {
                continue;
            }
            return Some(format!(
                "{:?} is not a member any longer, but has not stopped",
                node.me()
            ));
        }
        if node.applied() != last && injector.affected().contains(&id) {
            continue;
        }
        if node.applied() != last {
            let log = node.consensus().log();
            let status = leader.status(world.local_now(Party::Node(leader.me().node().0)));
            let peer = status.peers.iter().find(|peer| peer.node == u32::from(id));
            return Some(format!(
                "{:?} has applied only {} of {last} entries (committed {}, log {}..={}; its \
                 leader {:?}, log from {}, sees {peer:?})",
                node.me(),
                node.applied(),
                node.consensus().commit(),
                log.first(),
                log.last(),
                leader.me(),
                first
            ));
        }
        if world.host(id).volume().is_damaged() && !injector.affected().contains(&id) {
            return Some(format!(
                "{:?} has not replaced the damaged data on its disk",
                node.me()
            ));
        }
        // Without that snapshot, a restart needs a program that can execute the previous version.
        let changed_at = node.consensus().log().settings().version_since;
        let mut saved = node
            .snapshots()
            .map(|info| info.index)
            .chain(world.host(id).volume().checkpoint());
        let has_snapshot = changed_at == 0 || saved.any(|index| index >= changed_at);
        if options.disks.is_durable() && !has_snapshot && !injector.affected().contains(&id) {
            return Some(format!(
                "{:?} has taken no snapshot since the version has changed",
                node.me()
            ));
        }
        together.insert(node.me());
    }
    (!members.is_quorum(|id| together.contains(&id))).then(|| {
        format!(
            "only {together:?} of {:?} have recovered",
            members.members.keys()
        )
    })
}
