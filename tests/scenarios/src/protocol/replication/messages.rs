//! Messages between nodes that are lost, or arrive too early or too late.
//!
//! See docs/internals/protocol/normal-case.md.

use lab::Scenario;
use prerequisites::sample;
use simulator::Registers;
use simulator::registers::Request::{Add, Set};

use crate::common::MS;

/// A notice that overtakes its Append must not commit anything on a follower whose log has
/// diverged. See docs/internals/protocol/invariants.md#notices-commit-only-verified-entries.
///
/// 1. Only follower F receives an entry from the old leader.
/// 2. Another leader is elected without F and the old leader, and commits other entries.
/// 3. F receives the new leader's notices and heartbeats, but none of its Appends.
/// 4. F's commit index must not move.
#[test]
fn a_commit_notice_commits_nothing_in_a_divergent_log() {
    let mut s = Scenario::cluster(5).clients(2).registers();
    let [old, f, _, _, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    s.lose("append").from(old).not_to(f);
    let last = s.last(f);
    s.client(0).begin(Set(1, 100));
    s.until("only F has the entry", |world| {
        world.node(f).unwrap().consensus().log().last() > last
    });

    s.network_mut().heal();
    s.network_mut().isolate(old, &[]);
    s.network_mut().isolate(f, &[]);
    s.until("one of the other three nodes leads", |world| {
        world
            .leader()
            .is_some_and(|leader| leader != old && leader != f)
    });
    let new = s.leader().unwrap();
    s.client(1).value(Add(1, 10));
    s.client(1).value(Add(1, 10));

    s.network_mut().heal();
    s.network_mut().isolate(old, &[]);
    let appends = s.lose("append").to(f);
    let heard = s.watch("heartbeat|commit_notice").from(new).to(f);
    let commit = s.commit(f);
    s.run_for(50 * MS);
    assert!(heard.hits() > 0);
    assert_eq!(s.leader(), Some(new));
    assert_eq!(
        s.commit(f),
        commit,
        "F must not commit an entry that it cannot have verified"
    );

    s.stop(&appends);
    s.network_mut().heal();
    s.converge();
}

/// The very last Append, notice or acknowledgement in an idle group is lost. No later message or
/// client retransmission makes up for it, so the group must repair it by itself within 100 ms.
#[test]
fn the_last_event_of_an_idle_group_is_retransmitted_if_it_is_lost() {
    // Followers commit early in a group of three, but wait for a notice in a group of five.
    for nodes in sample([3, 5], 1) {
        for what in ["append", "commit_notice", "append_ack"] {
            for victims in 1..u64::from(nodes) {
                let mut s = Scenario::cluster(nodes).clients_send_once().registers();
                let leader = s.elect();
                assert_eq!(s.add(1, 1), 1);
                s.run_for(200 * MS);

                let lost = s.lose(what).first(victims);
                let _ = if what == "append_ack" {
                    lost.to(leader)
                } else {
                    lost.not_to(leader)
                };

                s.client(0).begin(Add(1, 1));
                let healed = s.run_until(100 * MS, |world| {
                    (1..=nodes).all(|id| world.service::<Registers>(id).value(1) == 2)
                });
                assert!(healed, "{what} lost {victims} times with {nodes} nodes");
                assert_eq!(s.client(0).values(1), [2]);
            }
        }
    }
}

/// A replier that can't tell that an entry is committed is sent a commit notice immediately.
#[test]
fn a_reply_does_not_wait_for_a_heartbeat() {
    let mut s = Scenario::cluster(5)
        .clients(2)
        .clients_send_once()
        .registers();
    s.elect();
    for client in 0..2 {
        s.client(client).value(Add(1, 1));
    }

    let heartbeats = s.lose("heartbeat");
    // With two clients sending at once, the leader doesn't answer everything itself.
    for client in 0..2 {
        s.client(client).begin_many(8, Add(1, 1));
    }
    for client in 0..2 {
        s.client(client).end_within(5 * MS, 8);
    }
    s.stop(&heartbeats);
}

/// A follower piggybacks its applied index on its next acknowledgement. A separate report for each
/// reply would double the datagrams in a busy group.
#[test]
fn followers_report_applied_entries_with_their_acknowledgements() {
    let mut s = Scenario::cluster(3).clients(2).registers();
    let [_, f, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    s.client(0).begin_many(64, Add(1, 1));
    s.client(0).end(64);

    let appends = s.watch("append").to(f);
    let acks = s.watch("append_ack").from(f);
    let before = s.counters(f).replies_assigned;
    for _ in 0..200 {
        // With two clients sending at once, the leader doesn't answer everything itself.
        s.client(0).begin(Add(1, 1));
        s.client(1).begin(Add(1, 1));
        s.client(0).end(1);
        s.client(1).end(1);
    }

    let replies = s.counters(f).replies_assigned - before;
    assert!(replies >= 100, "{replies}");
    assert!(
        acks.hits() <= appends.hits() + replies / 4,
        "{} for {} Appends",
        acks.hits(),
        appends.hits()
    );
}
