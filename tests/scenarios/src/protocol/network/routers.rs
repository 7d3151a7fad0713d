//! Workers behind a router.
//!
//! See docs/internals/protocol/flow-control.md.

use hovercraft_core::Mode;
use hovercraft_multicast::router::RouterConfig;
use lab::Scenario;
use lab::scenario::Setup;
use r2p2::wire::Policy;

use crate::common::MS;

/// One worker behind a router, and a sessionless client.
pub(crate) fn one_worker() -> Setup {
    Scenario::cluster(1).with(|config| {
        config.node.mode = Mode::Unreplicated;
        config.router = Some(RouterConfig::default());
        config.plain_clients = 1;
        config.client.policy = Some(Policy::LoadBalanced);
    })
}

pub(crate) fn await_worker(s: &mut Scenario) {
    s.until("the worker has registered", |world| {
        world
            .router()
            .is_some_and(|router| router.workers().count() == 1)
    });
}

/// A worker's farewell arrives after it has restarted. If the router removed the new process, it
/// would refuse all requests until the next announcement. The swarm found this with
/// seed 382445019005.
#[test]
fn a_worker_stays_although_its_last_process_leaves_late() {
    let mut s = one_worker().registers();
    await_worker(&mut s);

    let leaving = s.hold("feedback").first(1);
    s.node_mut(1).resign();
    assert_eq!(leaving.hits(), 1);
    s.node_mut(1).kill();
    s.node_mut(1).start();
    s.run_for(MS);

    s.release(&leaving);
    s.run_for(MS);
    assert_eq!(s.add(1, 1), 1);
}

/// If a dead worker's delayed registration displaced its successor, the delayed farewell would then
/// remove it. The swarm found this with seed 346720326507.
#[test]
fn a_late_registration_of_a_dead_worker_does_not_displace_its_successor() {
    let mut s = one_worker().registers();
    await_worker(&mut s);

    let late = s.hold("feedback");
    s.until("the worker registers again", |_| late.hits() > 0);
    s.node_mut(1).resign();
    assert_eq!(late.hits(), 2, "the registration and the farewell are late");

    s.node_mut(1).kill();
    s.stop(&late);
    s.node_mut(1).start();
    s.run_for(MS);

    s.release(&late);
    s.run_for(MS);
    assert_eq!(s.router().map(|router| router.workers().count()), Some(1));
    assert_eq!(s.add(1, 1), 1);
}
