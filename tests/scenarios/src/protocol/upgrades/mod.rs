//! Rolling upgrades.
//!
//! Nodes get a new build one by one, whose service answers some requests differently. The group
//! must switch to the new behaviour at a single log entry, once every member supports it. See
//! docs/internals/protocol/upgrades.md#rolling-upgrade.

mod activation;
mod harness;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hovercraft_core::message::{CommitNotice, Envelope, Message};
use hovercraft_core::node::StopReason;
use hovercraft_core::{
    GroupId, Incarnation, MemberId, Membership, Node, NodeConfig, NodeId, StateMachine,
};
use prerequisites::sample;
use r2p2::message::write_packets;
use r2p2::wire::{Extensions, MessageType, Policy};
use r2p2::{Instant, MessageHead};
use simulator::world::{addresses, peer_address};
use simulator::{Party, Registers, WorldConfig};

use self::harness::Upgrade;

use crate::common::{MS, SECOND};

const A_WHILE: Duration = Duration::from_millis(40);

fn bad_network(config: &mut WorldConfig) {
    config.network.loss = 0.05;
    config.network.duplicate = 0.05;
    config.network.reorder = 0.1;
}

fn short_log(config: &mut WorldConfig) {
    let limits = &mut config.node.limits;
    limits.retention.entries_max = 20;
    limits.snapshots.after_entries = 50;
    limits.snapshots.retry_after = 50 * MS;
}

/// Installs the new build on each node in turn, while messages are lost and nodes crash.
fn roll(seed: u64) {
    let nodes = if seed.is_multiple_of(3) { 5 } else { 3 };
    let mut upgrade = Upgrade::new(seed, nodes, |config| {
        bad_network(config);
        if seed.is_multiple_of(2) {
            short_log(config);
        }
    });
    upgrade.run_for(A_WHILE);

    let first = seed as u16 % nodes;
    for step in 0..nodes {
        let id = (first + step) % nodes + 1;
        upgrade.install(id, 2);
        upgrade.run_for(A_WHILE);

        // A node crashes between two of its outputs, and restarts with the same build.
        let victim = (id + seed as u16) % nodes + 1;
        upgrade
            .world
            .host_mut(victim)
            .crash_after(20 + seed as u32 % 17);
        upgrade.run_for(A_WHILE);
        upgrade.world.host_mut(victim).disarm_faults();
        if upgrade.world.node(victim).is_none() {
            upgrade.world.node_mut(victim).start();
        }

        assert!(step + 1 == nodes || !upgrade.has_switched);
        upgrade.run_for(A_WHILE);
    }

    upgrade.wait_until_switched();
    upgrade.run_for(A_WHILE);
    upgrade.finish();
}

#[test]
#[ignore = "second tier"]
fn a_rolling_upgrade_switches_at_one_entry_when_all_members_can() {
    for seed in 0..30 {
        roll(seed);
    }
}

#[test]
fn a_new_group_uses_the_version_of_its_first_leader() {
    for version in [1, 2] {
        let mut upgrade = Upgrade::beginning_with(version, 1, 3, |_| {});
        upgrade.world.elect();
        upgrade.run_for(A_WHILE);
        assert!(
            upgrade
                .wal
                .lock()
                .unwrap()
                .values()
                .all(|by| *by == version)
        );
        assert!(upgrade.wal.lock().unwrap().len() > 10);
        upgrade.finish();
    }
}

/// Upgrades every node and waits until the group has switched.
fn upgraded(seed: u64, change: impl FnOnce(&mut WorldConfig)) -> Upgrade {
    let mut upgrade = Upgrade::new(seed, 3, change);
    upgrade.run_for(A_WHILE);
    for id in 1..=3 {
        upgrade.install(id, 2);
        upgrade.run_for(A_WHILE);
    }
    upgrade.wait_until_switched();
    upgrade
}

/// The old build must stop when it finds the new version in its WAL or snapshot.
fn an_old_program_stops(seed: u64, change: impl FnOnce(&mut WorldConfig)) {
    let mut upgrade = upgraded(seed, change);
    upgrade.run_for(5 * A_WHILE);

    let old = upgrade.world.leader().expect("there is a leader") % 3 + 1;
    upgrade.install(old, 1);
    upgrade.run_until(5 * SECOND, |upgrade| {
        upgrade.world.host(old).stopped().is_some()
    });
    assert_eq!(
        upgrade.world.host(old).stopped(),
        Some(&StopReason::Incompatible(
            hovercraft_core::service::Incompatibility::TooOld { has: 1, needed: 2 }
        ))
    );

    // The new build can still use the same data.
    upgrade.install(old, 2);
    upgrade.run_for(A_WHILE);
    upgrade.finish();
}

#[test]
fn an_old_build_stops_at_an_entry_of_a_newer_version() {
    for seed in sample(0..5, 1) {
        an_old_program_stops(seed, |_| {});
    }
}

#[test]
fn an_old_build_stops_at_a_snapshot_of_a_newer_version() {
    for seed in sample(0..5, 1) {
        an_old_program_stops(seed, short_log);
    }
}

/// All nodes restart from snapshots taken after the switch, so no log contains the entry that
/// switched the version.
fn restart_from_snapshots(seed: u64) {
    let mut upgrade = upgraded(seed, short_log);
    upgrade.run_for(5 * A_WHILE);

    let change = *upgrade
        .wal
        .lock()
        .unwrap()
        .iter()
        .find(|(_, version)| **version == 2)
        .expect("the version has changed")
        .0;

    for id in 1..=3 {
        let first = upgrade
            .world
            .node(id)
            .expect("the node runs")
            .consensus()
            .log()
            .first();
        assert!(
            first > change,
            "the log of n{id} starts at {first} and still has the entry {change} that switched \
             the version"
        );
        upgrade.world.node_mut(id).kill();
    }

    for id in 1..=3 {
        upgrade.world.node_mut(id).start();
        assert_eq!(
            upgrade
                .world
                .node(id)
                .expect("the node runs")
                .service_version(),
            2
        );
    }
    upgrade.run_for(A_WHILE);

    // A node that is far behind learns the version from the snapshot that it receives.
    let behind = upgrade.world.elect() % 3 + 1;
    upgrade.world.network_mut().isolate(behind, &[]);
    upgrade.run_for(5 * A_WHILE);

    upgrade.world.network_mut().heal();
    upgrade.run_until(5 * SECOND, |upgrade| {
        upgrade
            .world
            .node(behind)
            .is_some_and(|node| node.counters().snapshots_installed > 0)
    });
    assert_eq!(
        upgrade
            .world
            .node(behind)
            .expect("the node runs")
            .service_version(),
        2
    );

    let proposed = |id| {
        upgrade
            .world
            .node(id)
            .map_or(0, |node| node.counters().versions_proposed)
    };
    assert_eq!(
        (1..=3).map(proposed).sum::<u64>(),
        0,
        "no leader has to propose the version again"
    );
    upgrade.finish();
}

#[test]
fn a_snapshot_contains_the_active_version() {
    for seed in sample(0..5, 1) {
        restart_from_snapshots(seed);
    }
}

#[test]
fn a_member_that_is_down_delays_the_switch_until_it_is_removed() {
    for seed in sample(0..5, 1) {
        let mut upgrade = Upgrade::new(seed, 3, |_| {});
        upgrade.run_for(A_WHILE);

        upgrade.world.node_mut(3).kill();
        for id in 1..=2 {
            upgrade.install(id, 2);
            upgrade.run_until(5 * SECOND, |upgrade| upgrade.world.leader().is_some());
            upgrade.run_for(A_WHILE);
        }

        upgrade.run_for(2 * SECOND);
        assert!(!upgrade.has_switched, "n3 may come back with the old build");

        upgrade.run_until(5 * SECOND, |upgrade| {
            _ = upgrade.world.cluster_mut().remove(3);
            upgrade.world.nodes().members_settled()
                && upgrade
                    .world
                    .nodes()
                    .members()
                    .is_some_and(|members| members.members.len() == 2)
        });
        upgrade.wait_until_switched();
        upgrade.run_for(A_WHILE);
        upgrade.finish();
    }
}

/// A switch that never commits has no effect.
///
/// 1. Two nodes run the new build. One of them leads, but its Appends stop arriving.
/// 2. The third node gets the new build. The leader appends the entry that switches the version,
///    but no other node receives it.
/// 3. Another node becomes the leader, and overwrites that entry.
/// 4. The old version must stay active until a later leader switches.
#[test]
fn an_uncommitted_switch_has_no_effect() {
    for seed in sample(0..10, 1) {
        let mut upgrade = Upgrade::new(seed, 3, |_| {});
        upgrade.run_for(A_WHILE);

        let leader = upgrade.world.leader().expect("there is a leader");
        let last = leader % 3 + 1;
        let other = 6 - leader - last;
        upgrade.install(other, 2);
        upgrade.run_for(A_WHILE);
        upgrade.install(leader, 2);
        upgrade.run_for(A_WHILE);

        upgrade.run_until(5 * SECOND, |upgrade| {
            let has_upgraded_leader = upgrade.world.leader().is_some_and(|id| id != last);
            if !has_upgraded_leader {
                _ = upgrade.world.cluster_mut().request_transfer(Some(leader));
            }
            has_upgraded_leader
        });
        let leader = upgrade
            .world
            .leader()
            .expect("the loop above waits for a leader");

        // The other nodes still hear this leader, but receive none of its entries.
        let rule = move |flight: &simulator::Flight<'_>| {
            flight.from == Party::Node(leader) && matches!(flight.what, "append" | "bodies")
        };
        upgrade.world.network_mut().lose_when(rule);
        upgrade.install(last, 2);
        upgrade.run_until(5 * SECOND, |upgrade| {
            upgrade
                .world
                .node(leader)
                .is_some_and(|node| node.service_version() == 2)
        });
        assert!(!upgrade.has_switched);

        upgrade.world.network_mut().isolate(leader, &[]);
        upgrade.run_until(5 * SECOND, |upgrade| {
            upgrade.world.leader().is_some_and(|id| id != leader)
        });
        upgrade.run_for(500 * MS);
        assert!(
            !upgrade.has_switched,
            "the other nodes do not know the version of the old leader's build"
        );
        let by = |id: u16| upgrade.world.node(id).map(Node::service_version);
        assert_eq!((by(leader), by(last)), (Some(2), Some(1)));

        upgrade.world.network_mut().heal();
        upgrade.wait_until_switched();
        let replaced = upgrade
            .world
            .node(leader)
            .expect("the node runs")
            .counters()
            .entries_replaced;
        assert!(replaced > 0, "the entry of the old leader was replaced");
        upgrade.run_for(A_WHILE);
        upgrade.finish();
    }
}

fn member(id: u16) -> MemberId {
    MemberId::new(NodeId(id), Incarnation(1))
}

/// Counts warnings about peers with a different message version.
struct Warnings(Arc<AtomicU64>);

impl tracing::Subscriber for Warnings {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        *metadata.level() == tracing::Level::WARN
    }

    fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::span::Id {
        tracing::span::Id::from_u64(1)
    }

    fn event(&self, event: &tracing::Event<'_>) {
        struct Text<'a>(&'a AtomicU64);
        impl tracing::field::Visit for Text<'_> {
            fn record_debug(&mut self, field: &tracing::field::Field, value: &dyn std::fmt::Debug) {
                if field.name() == "message"
                    && format!("{value:?}").contains("unsupported message format")
                {
                    self.0.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
        event.record(&mut Text(&self.0));
    }

    fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record<'_>) {}
    fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}
    fn enter(&self, _: &tracing::span::Id) {}
    fn exit(&self, _: &tracing::span::Id) {}
}

/// Nodes with different versions of the internal messages can't work together. The operator must
/// see one warning per peer, and a counter.
#[test]
fn a_peer_with_another_message_version_is_reported_once() {
    let membership = Membership::from_voters((1..=3).map(|id| (member(id), addresses(id))));
    let config = NodeConfig::new(member(1), membership);
    let mut node = Node::new(Instant::ZERO, config, Registers::classify_in);

    // With only one subscriber, another test's thread could disable the statement for this one.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let warnings = Arc::new(AtomicU64::new(0));
    let guard = tracing::subscriber::set_default(Warnings(Arc::clone(&warnings)));

    let mut totals = Vec::new();
    for (from, version) in [(2, 98), (2, 98), (3, 98), (2, 98), (3, 99), (9, 98)] {
        let envelope = Envelope::new(GroupId(0), member(from), 1, 1);
        let mut body = Message::CommitNotice(CommitNotice { commit: 0 }).emit(&envelope);
        body[0] = version;
        let kind = MessageType::RaftMessage;
        let extensions = Extensions::default();
        let head = MessageHead {
            kind,
            policy: Policy::Fixed,
            rid: 1,
            extensions,
        };
        write_packets(&head, &body, 1472, &mut |packet| {
            node.handle_peer_packet(Instant::ZERO, Instant::ZERO, peer_address(from), &packet);
        })
        .expect("the message fits one packet");
        totals.push(warnings.load(Ordering::Relaxed));
    }

    drop(guard);
    assert_eq!(
        totals,
        [1, 1, 2, 2, 3, 3],
        "n9 is not a member, so it causes no warning"
    );
    let counters = node.counters();
    assert_eq!(
        (
            counters.peer_messages_ignored_other_version,
            counters.peer_messages_ignored_malformed
        ),
        (6, 0)
    );
}
