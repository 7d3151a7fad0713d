//! Calls that panic, hang or kill their process, and the cluster's verdict on them.
//!
//! See docs/internals/protocol/panics.md.

use std::collections::BTreeSet;
use std::time::Duration;

use hovercraft_core::applier::{CallId, GivenUp};
use hovercraft_core::service::with_key;
use hovercraft_core::{Class, LogIndex, Timing};
use lab::Scenario;
use lab::diary::Request::{Has, IsOverdue, Jam, Note, Remind, Risk, Trip};
use lab::diary::{Answer, End, FIXED, Kind, MOVED, Pages, Request, hanging};
use lab::scenario::{Operation, has_settings_entry};
use r2p2::Instant;
use r2p2::wire::ClientKey;
use simulator::{Party, World, WorldConfig};

use crate::common::{MS, SECOND};

const KINDS: [Kind; 3] = [Kind::Typed, Kind::Bytes, Kind::Partitioned];

#[test]
fn a_write_that_panics_changes_nothing_and_the_cluster_serves_on() {
    for (kind, nodes) in KINDS.into_iter().flat_map(|kind| [(kind, 1), (kind, 3)]) {
        let mut s = cluster_of(kind, nodes, |_| {});
        assert_eq!(call(&mut s, Note(1)), noted(1));
        assert_eq!(call(&mut s, Trip(2)), End::Dropped);
        assert_eq!(call(&mut s, Note(3)), noted(3));
        assert_eq!(notes(&mut s), [1, 3], "{kind:?}");

        s.restart_all(MS);
        assert_eq!(call(&mut s, Has(2)), flag(false));
        assert_eq!(notes(&mut s), [1, 3], "{kind:?}");
    }
}

#[test]
fn only_the_operations_of_a_bundle_that_panic_are_dropped() {
    for kind in KINDS {
        let mut s = cluster(kind, |config| config.client.bundle_max = 8);
        // The client bundles once it has seen shared replies.
        for count in [2, 4, 8] {
            s.client(0).begin_together(vec![Jam(false); count]);
            s.client(0).end(count);
        }

        let leader = s.elect();
        let index = s.last(leader) + 1;
        let bundle = [Note(1), Trip(2), Note(3), Trip(4), Note(5)];
        s.client(0).begin_together(bundle);
        let mut ends = s.client(0).end(5);
        ends.sort_by_key(|end| end.ticket);
        assert_eq!(
            Vec::from_iter(ends.into_iter().map(|end| End::from(end.outcome))),
            [noted(1), End::Dropped, noted(3), End::Dropped, noted(5)]
        );

        let log = s.node(leader).unwrap().consensus().log();
        assert_eq!(log.get(index).unwrap().entry.request.operations(), 5);
        assert_eq!(notes(&mut s), [1, 3, 5], "{kind:?}");
    }
}

#[test]
fn a_typed_service_needs_neither_a_disk_nor_its_old_entries() {
    let mut s = cluster(Kind::Typed, |config| {
        config.node.durable = false;
        config.node.limits.retention.entries_max = 2;
    });
    for note in 1..=10 {
        call(&mut s, Note(note));
    }
    assert_eq!(call(&mut s, Trip(11)), End::Dropped);
    assert_eq!(notes(&mut s), Vec::from_iter(1..=10));
    assert_eq!(
        s.total(|counters| counters.states_diverged + counters.states_abandoned),
        0
    );
}

#[test]
fn a_durable_node_that_cannot_roll_back_replays_its_wal() {
    let mut s = cluster(Kind::Bytes, |config| {
        config.node.limits.retention.entries_max = 2;
    });
    for note in 1..=10 {
        call(&mut s, Note(note));
    }
    assert_eq!(call(&mut s, Trip(11)), End::Dropped);
    assert_eq!(notes(&mut s), Vec::from_iter(1..=10));
}

#[test]
fn a_memory_node_that_cannot_roll_back_fetches_the_state_of_one_that_can() {
    let mut s = cluster(Kind::Bytes, |config| {
        config.node.durable = false;
        config.node.limits.retention.entries_max = 4;
    });
    allow_differences(&mut s);
    for note in 1..=10 {
        call(&mut s, Note(note));
    }
    let leader = s.elect();
    assert!(s.node_mut(leader).take_snapshot());
    s.run_for(10 * MS);

    assert_eq!(call(&mut s, Trip(11)), End::Dropped);
    assert_eq!(notes(&mut s), Vec::from_iter(1..=10));
    assert_eq!(s.total(|counters| counters.states_repaired), 2);
}

#[test]
fn a_failed_write_leaves_its_idempotency_key_unused() {
    let mut s = cluster(Kind::Typed, |_| {});
    let keyed = |request: Request| (Class::Write, with_key(&request.body(), "order-7"));
    assert_eq!(call(&mut s, keyed(Trip(1))), End::Dropped);
    assert_eq!(call(&mut s, keyed(Trip(1))), End::Dropped);
    assert_eq!(call(&mut s, keyed(Note(2))), noted(2));
    assert_eq!(notes(&mut s), [2]);

    // A replay leaves the calls out instead of undoing them, and must reach the same hashes.
    s.run_for(SECOND);
    s.restart_all(MS);
    assert_eq!(call(&mut s, keyed(Note(2))), noted(2));
    assert_eq!(
        s.total(|counters| counters.states_diverged + counters.states_abandoned),
        0
    );
}

#[test]
fn a_silent_member_is_presumed_to_panic_too() {
    let mut s = cluster(Kind::Typed, |_| {});
    let silent = kill_a_follower(&mut s);
    assert_eq!(call(&mut s, Trip(1)), End::Presumed);
    assert_eq!(call(&mut s, Note(2)), noted(2));

    s.node_mut(silent).restart_with(FIXED);
    assert_eq!(notes(&mut s), [2]);
    assert_eq!(s.counters(silent).states_repaired, 0);
}

#[test]
fn nothing_is_presumed_of_the_replier() {
    let mut s = cluster(Kind::Typed, |_| {});
    let reports = s.lose("execution_report");
    s.client(0).begin(Trip(1));
    let index = until_all_halt(&mut s);
    let log = s.node(1).unwrap().consensus().log();
    let replier = log.get(index).unwrap().entry.replier.0;
    s.node_mut(replier).kill();
    s.stop(&reports);

    assert_undecided(&mut s);
    s.node_mut(replier).start();
    assert_eq!(end(&mut s), End::Dropped);
}

#[test]
fn nothing_is_presumed_for_a_byte_level_service() {
    let mut s = cluster(Kind::Bytes, |_| {});
    let silent = kill_a_follower(&mut s);
    s.client(0).begin(Trip(1));
    assert_undecided(&mut s);
    s.node_mut(silent).start();
    assert_eq!(end(&mut s), End::Dropped);
}

#[test]
fn nothing_is_presumed_if_members_panic_in_different_places() {
    let mut s = cluster(Kind::Typed, |_| {});
    let [_, _, moved] = s.cast();
    s.node_mut(moved).restart_with(MOVED);
    s.run_for(SECOND);
    let silent = kill_a_follower(&mut s);
    assert_ne!(silent, moved);

    s.client(0).begin(Trip(1));
    assert_undecided(&mut s);
    s.node_mut(silent).start();
    assert_eq!(end(&mut s), End::Dropped);
}

#[test]
fn nothing_is_presumed_of_a_member_with_another_build_until_it_is_removed() {
    let mut s = cluster(Kind::Typed, |_| {});
    let [_, other, _] = s.cast();
    s.node_mut(other).restart_with(MOVED);
    s.run_for(SECOND);
    assert_eq!(kill_a_follower(&mut s), other);

    s.client(0).begin(Trip(1));
    assert_undecided(&mut s);
    s.repeat("the member is removed", |world| {
        world.cluster_mut().remove(other).map(Some)
    });
    assert_eq!(end(&mut s), End::Presumed);
}

#[test]
fn an_operator_can_skip_a_call_that_gets_no_verdict() {
    let mut s = cluster(Kind::Typed, |_| {});
    s.lose("execution_report");
    s.client(0).begin(Trip(1));
    assert_undecided(&mut s);

    let index = until_all_halt(&mut s);
    s.repeat("the skip is accepted", |world| {
        world
            .cluster_mut()
            .command(|node, now| node.skip_entry(now, index, 0))
            .map(Some)
    });
    assert_eq!(end(&mut s), End::Skipped);
    assert_eq!(notes(&mut s), [0; 0]);
}

#[test]
fn a_write_that_one_member_executes_stands_against_the_majority() {
    for kind in KINDS {
        let mut s = cluster(kind, |_| {});
        allow_differences(&mut s);
        let [_, fixed, _] = s.cast();
        s.node_mut(fixed).restart_with(FIXED);
        s.run_for(SECOND);

        assert_eq!(call(&mut s, Trip(1)), noted(1));
        assert_eq!(notes(&mut s), [1], "{kind:?}");
        assert_eq!(s.total(|counters| counters.states_repaired), 2);
        // That would page the operator who is rolling out the fix.
        assert_eq!(s.total(|counters| counters.states_diverged), 0);
    }
}

#[test]
fn a_fixed_build_is_rolled_out_while_a_client_keeps_retrying() {
    for (kind, durable) in [
        (Kind::Typed, true),
        (Kind::Typed, false),
        (Kind::Bytes, true),
    ] {
        let mut s = cluster(kind, |config| config.node.durable = durable);
        allow_differences(&mut s);
        let mut load = Load::new(&s, [Trip, Note], 20 * MS);
        load.run_for(&mut s, SECOND / 2);

        for id in s.all() {
            s.node_mut(id).kill();
            s.host_mut(id).settings_mut().program = FIXED;
            load.run_for(&mut s, SECOND / 5);
            s.node_mut(id).start_with(Default::default());
            let are_ready = |world: &World| (1..=3).all(|id| is_serving(world, id));
            assert!(load.run_until(&mut s, 10 * SECOND, are_ready), "{s:?}");
            load.run_for(&mut s, SECOND / 2);
        }

        let [bad, good] = load.finish(&mut s);
        assert!(bad.executed.len() > 1 && bad.dropped > 1 && good.dropped == 0);
        let executed = BTreeSet::from_iter(bad.executed.into_iter().chain(good.executed));
        assert_eq!(notes(&mut s), Vec::from_iter(executed));
    }
}

/// Halted nodes take no snapshot, so the verdict can't wait for the member to catch up.
#[test]
fn a_member_with_a_fixed_build_that_needs_a_snapshot_does_not_block_the_verdict() {
    let mut s = cluster(Kind::Typed, |config| {
        config.node.durable = false;
        config.node.limits.retention.entries_max = 2;
    });
    let [_, fixed, _] = s.cast();
    s.node_mut(fixed).kill();
    s.host_mut(fixed).settings_mut().program = FIXED;
    s.node_mut(fixed).join();
    s.run_for(40 * SECOND);

    let appends = s.lose("append|heartbeat").to(fixed);
    s.run_for(SECOND / 5);
    for note in 1..=10 {
        call(&mut s, Note(note));
    }
    s.client(0).begin(Trip(11));
    s.run_for(10 * MS);
    s.stop(&appends);
    assert_eq!(end(&mut s), End::Presumed);
    assert_eq!(notes(&mut s), Vec::from_iter(1..=10));
}

/// The settings only list the last 16 verdicts.
#[test]
fn a_member_that_has_missed_a_compacted_verdict_is_not_told_that_the_call_stands() {
    let mut s = cluster(Kind::Typed, |config| {
        config.node.durable = false;
        config.node.limits.retention.entries_max = 2;
    });
    let [_, late, _] = s.cast();
    let reports = s.hold("execution_report");
    s.client(0).begin(Trip(0));
    until_all_halt(&mut s);
    s.run_for(10 * MS);
    let cut = s.lose("append|heartbeat|behind|stands").to(late);
    s.release(&reports);
    assert_eq!(end(&mut s), End::Dropped);

    let silence = s.lose("execution_report|append_ack").from(late);
    s.run_for(40 * SECOND);
    for note in 1..=20 {
        assert_eq!(call(&mut s, Trip(note)), End::Presumed);
    }
    call(&mut s, Note(21));

    let chunks = s.hold("snapshot_chunk");
    s.stop(&cut);
    s.stop(&silence);
    s.run_for(SECOND / 10);
    s.release(&chunks);
    assert_eq!(notes(&mut s), [21]);
    assert_eq!(s.counters(late).states_abandoned, 0);
}

/// The new build takes no snapshot until it's listed, and the quorum for that includes the member.
#[test]
fn a_leader_with_a_new_build_brings_a_member_up_to_date_from_its_old_snapshot() {
    let mut s = cluster(Kind::Typed, |config| {
        config.node.limits.retention.entries_max = 2;
    });
    let [leader, behind, lost] = s.cast();
    s.node_mut(behind).kill();
    s.run_for(40 * SECOND);
    for note in 1..=20 {
        call(&mut s, Note(note));
        if note == 5 || note == 10 {
            assert!(s.node_mut(leader).take_snapshot());
        }
        s.run_for(SECOND / 10);
    }

    // The leader can't even propose its build while another settings entry is uncommitted.
    s.node_mut(lost).pause();
    s.cluster_mut()
        .command(|node, now| node.change_setting(now, "seed", 7))
        .unwrap();
    s.run_for(10 * MS);
    s.node_mut(lost).kill();
    s.node_mut(leader).restart_with(FIXED);
    s.node_mut(behind).start();
    assert_eq!(call(&mut s, Note(21)), noted(21));
    assert_eq!(call(&mut s, Has(20)), noted(20));
    assert!(s.counters(leader).snapshots_offered > 0);
}

/// The second time, the member is also asked to save that state, and restarts again.
#[test]
fn a_member_that_restarts_with_a_fixed_build_before_the_verdict_shows_no_result() {
    for takes_snapshot in [false, true] {
        let mut s = cluster(Kind::Typed, |_| {});
        allow_differences(&mut s);
        let [leader, fixed, _] = s.cast();
        let replies = s.lose("response").not_from(fixed);
        let reports = s.hold("execution_report");
        s.client(0).begin(Trip(1));
        until_all_halt(&mut s);
        let appends = s.lose("append").to(fixed).which(has_settings_entry);
        // An Append that arrives after the restart tells the member that the write is committed.
        let late = s
            .hold("append")
            .to(fixed)
            .which(|it| !has_settings_entry(it));
        s.client(1).begin(Jam(false));
        s.run_for(10 * MS);
        s.release(&reports);
        s.until("the leader resumes", |world| halt(world, leader).is_none());

        s.node_mut(fixed).restart_with(FIXED);
        s.run_for(20 * MS);
        s.release(&late);
        s.run_for(SECOND);
        assert!(Pages::of(&s, fixed).notes.contains(&1) && !is_serving(&s, fixed));
        if takes_snapshot {
            assert!(s.node_mut(fixed).take_snapshot());
            s.run_for(SECOND);
            s.node_mut(fixed).restart_with(FIXED);
            s.run_for(SECOND);
        }
        assert_eq!(s.client(0).outstanding(), 1);

        s.stop(&appends);
        s.stop(&replies);
        assert_eq!(end(&mut s), End::Dropped);
        assert_eq!(notes(&mut s), [0; 0]);
    }
}

/// The member will find that it has executed a dropped call, and then needs another's state.
#[test]
fn a_call_does_not_stand_on_a_state_that_has_yet_to_meet_its_verdict() {
    let mut s = cluster(Kind::Typed, |_| {});
    allow_differences(&mut s);
    let [leader, fixed, other] = s.cast();
    let reports = s.hold("execution_report");
    s.client(0).begin(Trip(1));
    let first = until_all_halt(&mut s);
    let verdicts = s.lose("append").to(fixed).which(has_settings_entry);
    let late = s.hold("append").to(fixed);
    let late = late.which(|it| !has_settings_entry(it));
    s.client(1).begin(Trip(2));
    s.run_for(10 * MS);
    s.release(&reports);
    s.until("the leader halts again", |world| {
        halt(world, leader) > Some(first)
    });

    s.node_mut(fixed).restart_with(FIXED);
    s.run_for(20 * MS);
    s.release(&late);
    s.run_for(SECOND / 2);
    assert_eq!(Vec::from_iter(Pages::of(&s, fixed).notes), [1, 2]);

    s.stop(&verdicts);
    assert_eq!(end(&mut s), End::Dropped);
    assert_eq!(notes(&mut s), [0; 0]);
    assert_eq!(
        [leader, other].map(|id| s.counters(id).states_repaired),
        [0, 0]
    );
}

#[test]
fn a_timer_that_panics_stays_overdue_and_blocks_no_other() {
    for kind in KINDS {
        let mut s = cluster(kind, |_| {});
        for request in [Jam(true), Remind(1, 10 * MS), Remind(2, 20 * MS)] {
            call(&mut s, request);
        }
        s.run_for(SECOND / 2);
        assert_eq!(pages(&mut s).fired, [2], "{kind:?}");

        restart_from_snapshots(&mut s);
        s.run_for(5 * SECOND);
        assert_eq!(call(&mut s, IsOverdue(1)), flag(true), "{kind:?}");
        // The delay doubles, so it was tried after about 1, 2 and 4 s.
        assert_eq!(verdicts(&s), 4, "{kind:?}");

        call(&mut s, Jam(false));
        s.run_for(5 * SECOND);
        assert_eq!(pages(&mut s).fired, [2, 1], "{kind:?}");
        assert_eq!(call(&mut s, IsOverdue(1)), flag(false));
    }
}

#[test]
fn a_hundred_timers_that_panic_all_fire_once_the_build_is_fixed() {
    for kind in KINDS {
        let mut s = cluster(kind, |_| {});
        call(&mut s, Jam(true));
        s.client(0)
            .begin_together((0..200).map(|id| Remind(id, 100 * MS)));
        s.client(0).end(200);
        s.run_for(SECOND / 2);
        let even = Vec::from_iter((0..200).step_by(2));
        assert_eq!(sorted(pages(&mut s).fired), even, "{kind:?}");

        for id in s.all() {
            s.node_mut(id).restart_with(FIXED);
        }
        s.run_for(3 * SECOND);
        assert_eq!(sorted(pages(&mut s).fired), Vec::from_iter(0..200));
    }
}

#[test]
fn session_callbacks_that_panic_are_retried_also_after_a_snapshot() {
    for kind in KINDS {
        let mut s = cluster(kind, |config| config.clients = 3);
        let before = pages(&mut s).opened;
        call(&mut s, Jam(true));
        s.client_mut(1).close();
        assert_eq!(End::from(s.client(2).call(Note(1))), noted(1));
        s.run_for(SECOND / 2);
        let jammed = pages(&mut s);
        assert_eq!((&jammed.opened, jammed.closed.len()), (&before, 0));

        restart_from_snapshots(&mut s);
        s.run_for(2 * SECOND);
        call(&mut s, Jam(false));
        s.run_for(4 * SECOND);
        let after = pages(&mut s);
        assert_eq!((after.opened.len(), after.closed), (3, vec![before[1]]));
    }
}

#[test]
fn a_write_that_hangs_is_dropped_only_when_every_member_has_given_up() {
    for kind in KINDS {
        let mut s = cluster(kind, |_| {});
        let all = s.all();
        hang_on(&mut s, &all, 100 * MS);
        let silent = kill_a_follower(&mut s);
        s.client(0).begin(Risk(1));
        assert_undecided(&mut s);

        s.node_mut(silent).start();
        assert_eq!(end(&mut s), End::Dropped);
        assert_eq!(call(&mut s, Note(2)), noted(2));
        assert_eq!(notes(&mut s), [2], "{kind:?}");
        assert_eq!(s.counter_totals()["writes_given_up"], 3);
    }
}

#[test]
fn a_write_that_one_member_has_finished_stands() {
    let mut s = cluster(Kind::Typed, |_| {});
    allow_differences(&mut s);
    let [leader, _, slow] = s.cast();
    hang_on(&mut s, &[leader, slow], 100 * MS);
    assert_eq!(call(&mut s, Risk(1)), noted(1));
    s.run_for(SECOND);
    assert_eq!(notes(&mut s), [1]);
    assert_eq!(s.total(|counters| counters.states_repaired), 2);
}

#[test]
fn a_write_that_a_member_had_finished_before_it_gave_up_is_not_dropped() {
    let mut s = cluster(Kind::Typed, |_| {});
    allow_differences(&mut s);
    let [leader, fast, slow] = s.cast();
    hang_on(&mut s, &[leader, slow], 2 * SECOND);
    assert_eq!(call(&mut s, Risk(1)), noted(1));
    hang_on(&mut s, &[fast], MS);
    s.node_mut(fast).restart_with(0);

    s.client(0).begin(Note(2));
    assert_undecided(&mut s);
    assert!(s.host(fast).given_up()[0].may_have_finished);

    s.host_mut(slow).settings_mut().fatal_writes = None;
    s.node_mut(slow).restart_with(FIXED);
    assert_eq!(end(&mut s), noted(2));
    assert_eq!(notes(&mut s), [1, 2]);
}

#[test]
fn a_timer_that_was_given_up_is_tried_again() {
    let mut s = cluster(Kind::Typed, |_| {});
    let reports = s.lose("execution_report");
    call(&mut s, Jam(true));
    call(&mut s, Remind(1, 10 * MS));
    let index = until_all_halt(&mut s);
    for id in s.all() {
        s.host_mut(id).give_up(GivenUp {
            call: CallId { index, call: 0 },
            may_have_finished: false,
        });
    }
    s.restart_all(MS);
    s.stop(&reports);

    call(&mut s, Jam(false));
    assert_eq!(pages(&mut s).fired, [0; 0]);
    s.run_for(2 * SECOND);
    assert_eq!(pages(&mut s).fired, [1]);
}

#[test]
fn the_number_of_verdicts_has_no_limit() {
    let mut s = cluster(Kind::Typed, |_| {});
    for note in 1..=1_100 {
        assert_eq!(call(&mut s, Trip(note)), End::Dropped);
    }
    assert_eq!(call(&mut s, Note(0)), noted(0));

    // One member replays its own log, and another that of the leader.
    let [_, restarted, replaced] = s.cast();
    s.node_mut(restarted).restart_with(FIXED);
    s.node_mut(replaced).kill();
    s.disk_mut(replaced).replace();
    s.host_mut(replaced).settings_mut().program = FIXED;
    s.node_mut(replaced).join();
    assert_eq!(notes(&mut s), [0]);
    assert_eq!(
        s.total(|counters| counters.states_diverged + counters.states_abandoned),
        0
    );
}

#[test]
fn a_caller_that_repeats_a_panic_does_not_starve_the_others() {
    for durable in [false, true] {
        let start = || {
            cluster(Kind::Typed, |config| {
                config.node.durable = durable;
                config.node.timing = Timing::default();
                config.clients = 3;
                config.client.direct_reads = true;
                config.seals = true;
                config.client_keys = (2..5).map(|key| (key, ClientKey::WRITE)).collect();
            })
        };
        let normal = Load::measure(start(), [|_| Jam(false), Has]);
        let [disturbed @ .., bad] = Load::measure(start(), [|_| Jam(false), Has, Trip]);
        assert!(bad.dropped > 3, "{}", bad.dropped);

        for (normal, disturbed) in normal.iter().zip(disturbed) {
            let ratio = disturbed.answered as f64 / normal.answered as f64;
            let wait = disturbed.longest_wait;
            println!("durable {durable}: {ratio:.2} of the rate, longest wait {wait:?}");
            assert!(ratio >= 0.8 && wait <= 20 * MS, "{ratio}, {wait:?}");
        }
    }
}

fn cluster(kind: Kind, change: impl FnOnce(&mut WorldConfig)) -> Scenario {
    cluster_of(kind, 3, change)
}

/// Returns a durable cluster in which the first two clients have sessions.
fn cluster_of(kind: Kind, nodes: u16, change: impl FnOnce(&mut WorldConfig)) -> Scenario {
    let setup = Scenario::cluster(nodes).clients(2).durable();
    let setup = setup.with(|config| {
        config.may_halt = true;
        config.client.timeout = 100 * SECOND;
    });
    let mut s = setup.with(change).of_programs(kind.programs());
    s.elect();
    for client in 0..2 {
        s.client(client).call(Jam(false));
    }
    s.run_for(SECOND);
    s
}

/// For scenarios in which a call fails only on some members.
fn allow_differences(s: &mut Scenario) {
    for id in s.all() {
        s.node_mut(id).exempt_state();
    }
}

fn hang_on(s: &mut Scenario, ids: &[u16], time: Duration) {
    for id in ids {
        s.host_mut(*id).settings_mut().fatal_writes = hanging(time);
    }
}

/// Also waits until the leader no longer picks it as a replier.
fn kill_a_follower(s: &mut Scenario) -> u16 {
    let [_, follower, _] = s.cast();
    s.node_mut(follower).kill();
    s.run_for(SECOND / 5);
    follower
}

fn restart_from_snapshots(s: &mut Scenario) {
    for id in s.all() {
        assert!(s.node_mut(id).take_snapshot());
    }
    s.run_for(SECOND / 10);
    s.restart_all(MS);
}

#[track_caller]
fn call(s: &mut Scenario, operation: impl Operation) -> End {
    s.client(0).call(operation).into()
}

#[track_caller]
fn end(s: &mut Scenario) -> End {
    s.client(0).end(1).remove(0).outcome.into()
}

fn noted(note: u64) -> End {
    End::Answered(Answer::Noted(note))
}

fn flag(value: bool) -> End {
    End::Answered(Answer::Flag(value))
}

fn halt(world: &World, id: u16) -> Option<LogIndex> {
    world.applier(id)?.halted()
}

/// Returns the index on which the running nodes halt.
#[track_caller]
fn until_all_halt(s: &mut Scenario) -> LogIndex {
    s.until("all nodes halt", |world| {
        let running = world.running();
        running.iter().all(|id| halt(world, *id).is_some())
    });
    halt(s, s.running()[0]).unwrap()
}

#[track_caller]
fn assert_undecided(s: &mut Scenario) {
    s.run_for(5 * SECOND);
    assert_eq!((s.client(0).outstanding(), verdicts(s)), (1, 0));
    assert!(s.running().iter().all(|id| halt(s, *id).is_some()));
}

fn verdicts(s: &Scenario) -> usize {
    let leader = s.node(s.leader().unwrap()).unwrap();
    leader.consensus().settings().skipped.len()
}

fn is_serving(world: &World, id: u16) -> bool {
    let now = world.local_now(Party::Node(id));
    world
        .node(id)
        .is_some_and(|node| node.status(now).is_serving)
}

/// Waits until all running nodes serve the same state, and returns that.
#[track_caller]
fn pages(s: &mut Scenario) -> Pages {
    s.repeat("all nodes serve", |world| {
        let is_up = |id| world.node(id).is_some() || world.host(id).is_starting();
        let serves = (1..=world.hosts()).all(|id| !is_up(id) || is_serving(world, id));
        Ok(serves.then_some(()))
    });
    s.converge();
    assert_eq!(s.nodes().stopped(), [0; 0]);
    let running = s.running();
    let first = Pages::of(s, running[0]);
    assert!(running.iter().all(|id| Pages::of(s, *id) == first));
    first
}

#[track_caller]
fn notes(s: &mut Scenario) -> Vec<u64> {
    Vec::from_iter(pages(s).notes)
}

fn sorted(mut ids: Vec<u64>) -> Vec<u64> {
    ids.sort_unstable();
    ids
}

/// Clients that each repeat one kind of request with new notes, one at a time.
struct Load<const N: usize> {
    callers: [Caller; N],
    pause: Duration,
    last_note: u64,
}

struct Caller {
    request: fn(u64) -> Request,
    /// When the last operation was submitted, or is due.
    submit_at: Instant,
    is_waiting: bool,
    executed: Vec<u64>,
    answered: usize,
    dropped: usize,
    longest_wait: Duration,
}

impl<const N: usize> Load<N> {
    fn new(s: &Scenario, requests: [fn(u64) -> Request; N], pause: Duration) -> Self {
        let caller = |request| Caller {
            request,
            submit_at: s.now(),
            is_waiting: false,
            executed: Vec::new(),
            answered: 0,
            dropped: 0,
            longest_wait: Duration::ZERO,
        };
        Self {
            callers: requests.map(caller),
            pause,
            last_note: 0,
        }
    }

    fn measure(mut s: Scenario, requests: [fn(u64) -> Request; N]) -> [Caller; N] {
        let mut load = Self::new(&s, requests, Duration::ZERO);
        // A disk makes each request take longer, and so cheaper to simulate.
        let time = if s.config().node.durable { 500 } else { 100 };
        load.run_for(&mut s, time * MS);
        load.finish(&mut s)
    }

    fn run_for(&mut self, s: &mut Scenario, time: Duration) {
        self.run_until(s, time, |_| false);
    }

    fn run_until(
        &mut self,
        s: &mut Scenario,
        limit: Duration,
        done: impl Fn(&World) -> bool,
    ) -> bool {
        s.run_until(limit, |world| {
            self.collect(world);
            let now = world.now();
            for (client, caller) in self.callers.iter_mut().enumerate() {
                if !caller.is_waiting && caller.submit_at <= now {
                    self.last_note += 1;
                    let request = (caller.request)(self.last_note);
                    world
                        .client_mut(client)
                        .submit(request.class(), request.body());
                    (caller.is_waiting, caller.submit_at) = (true, now);
                }
            }
            done(world)
        })
    }

    fn collect(&mut self, world: &mut World) {
        for (client, caller) in self.callers.iter_mut().enumerate() {
            for (at, completion) in world.client_mut(client).take_completions() {
                caller.longest_wait = caller.longest_wait.max(at.since(caller.submit_at));
                (caller.is_waiting, caller.submit_at) = (false, at + self.pause);
                match End::from(completion.outcome) {
                    End::Answered(Answer::Noted(note)) => caller.executed.push(note),
                    End::Answered(_) => caller.answered += 1,
                    End::Dropped | End::Presumed => caller.dropped += 1,
                    other => panic!("an operation has ended as {other:?}"),
                }
            }
        }
    }

    fn finish(mut self, s: &mut Scenario) -> [Caller; N] {
        let has_ended = s.run_until(20 * SECOND, |world| {
            self.collect(world);
            self.callers.iter().all(|caller| !caller.is_waiting)
        });
        assert!(has_ended, "{s:?}");
        self.callers
    }
}
