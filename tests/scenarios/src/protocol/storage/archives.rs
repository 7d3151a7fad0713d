//! Continuous backup and point-in-time recovery.
//!
//! The archiver runs into an uncommitted tail, a restore, a skipped entry, an upgrade, a compacted
//! log, or a clock that was set back. Every replay is compared with the state and metadata that the
//! replicas had at that entry. See docs/internals/protocol/archive.md#archive-and-replay.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_admin::operator::{BackupError, OperatorError};
use hovercraft_archive::{Archive, ArchiveError, ArchiverConfig, Range, Target};
use hovercraft_core::admin::{AdminCommand, RefusalReason};
use hovercraft_core::applier::read_clock;
use hovercraft_core::file_system::Access;
use hovercraft_core::snapshot::{CHUNK_LEN, MemorySnapshotStore, Opened};
use hovercraft_core::{
    Class, ClusterId, Context, LogIndex, Node, NodeId, Reply, Revocation, StateMachine,
};
use hovercraft_simulated_disk::Trap;
use lab::Scenario;
use lab::scenario::{Operation, TIMEOUT};
use r2p2::client::Outcome;
use r2p2::wire::KeyEpochs;
use simulator::registers::Request::{self, Add, Get, Set};
use simulator::registers::decode_reply;
use simulator::swarm::operators::archives::{Archiving, DIRECTORY};
use simulator::swarm::terminal::{Purpose, Terminal, UNLIMITED};
use simulator::world::{Program, Restoration};
use simulator::{Party, Registers, World, WorldConfig};

use crate::common::{Hooked, Hooks, MS, SECOND, halts_in_format_1};

/// Adding to this register panics in the build of version 1.
const POISONED: u64 = 13;
/// Number of entries that nodes retain with [`short_log`].
const SHORT_LOG: usize = 20;

#[test]
fn an_uncommitted_tail_that_a_later_leader_replaces_is_not_archived() {
    let mut c = Cluster::archived(|_| {});
    let [old, first, second] = c.s.cast();
    let committed = c.write(2);
    c.catch_up();

    // The old leader is cut off from its followers, but the archiver still reaches it, and the
    // client reaches nothing else.
    let cut = [first, second].map(|id| {
        [
            c.s.lose("*").from(old).to(id),
            c.s.lose("*").from(id).to(old),
        ]
    });
    let requests = c.s.lose("request").from(Party::Client(0)).not_to(old);
    let replies =
        c.s.watch("response")
            .from(old)
            .to(c.host_of(Purpose::Archiver));
    c.s.client(0).begin_many(5, Add(1, 1));
    c.until("another node leads", |c| {
        c.s.leader().is_some_and(|leader| leader != old)
    });
    assert!(c.s.last(old) > committed && replies.hits() > 0);
    assert_eq!(c.list().histories()[0].last(), committed);

    for rule in cut.iter().flatten().chain([&requests]) {
        c.s.stop(rule);
    }
    c.until("the tail is replaced", |c| {
        c.s.counters(old).entries_replaced > 0 && c.s.client(0).outstanding() == 0
    });
    c.catch_up();
    assert_eq!(c.replay_every_entry().len(), 1);
}

#[test]
fn a_restore_from_before_a_bad_write_starts_another_history_under_the_running_archiver() {
    let mut c = Cluster::archived(durable);
    let lost = c.id();
    let good = c.write(3);
    c.call(Set(1, 0));
    let end = c.write(5);
    c.catch_up();

    let backups = [1, 2, 3].map(|id| (id, c.replay(Target::Entry(good)).unwrap()));
    for id in c.s.all() {
        c.s.node_mut(id).kill();
    }
    c.pass(10 * MS);
    c.s.cluster_mut().begin_restore(lost, good);
    for (id, backup) in backups {
        c.s.disk_mut(id).discard_data();
        assert!(matches!(
            c.s.disk_mut(id).restore(&[1, 2, 3], backup, false),
            Restoration::Complete(..)
        ));
        c.s.node_mut(id).start();
    }

    c.client = 1;
    assert_eq!(c.call(Get(1)), 3);
    c.catch_up();
    assert!(
        c.write(10) > end,
        "the new cluster uses the same indexes again"
    );
    c.catch_up();

    let archive = c.list();
    assert_eq!(
        Vec::from_iter(archive.histories().iter().map(|history| history.cluster())),
        [lost, c.id()]
    );
    assert_eq!(archive.histories()[0].last(), end);
    c.replay_every_entry();
}

/// The restored node leads the same term as before, but its log ends far short of the entry that
/// the backup is waiting for.
#[test]
fn a_backup_stops_waiting_for_its_entry_when_a_restore_replaces_the_cluster() {
    let mut c = Cluster::archived(durable);
    let lost = c.id();
    let good = c.write(1);
    c.catch_up();
    let backup = c.replay(Target::Entry(good)).unwrap();

    let first_leader = c.s.elect();
    c.s.node_mut(first_leader).kill();
    let leader = c.s.until_another_leads(first_leader);
    c.s.node_mut(first_leader).start();
    let term = c.s.term(leader);
    c.write(20);

    // The backup must include this write, which the slow disks keep from being committed.
    for id in c.s.all() {
        c.s.set_sync_time(id, SECOND);
    }
    c.s.client(0).begin(Add(1, 1));
    c.pass(MS);
    let mut terminal = Terminal::new(Purpose::Members);
    terminal.start(&mut c.s, "backup", None, async |operator| {
        let mut store = MemorySnapshotStore::default();
        let copied = operator
            .backup(None, &mut store, UNLIMITED, &mut |_, _| {})
            .await;
        copied.map(drop)
    });
    let waiting_until = c.s.now() + 200 * MS;
    c.until("the backup is waiting", |c| {
        assert!(terminal.poll(&mut c.s).is_none());
        c.s.now() >= waiting_until
    });

    let polls = c.s.lose("request").from(c.host_of(Purpose::Members));
    for id in c.s.all() {
        c.s.node_mut(id).kill();
    }
    c.s.cluster_mut().begin_restore(lost, good);
    c.s.disk_mut(leader).discard_data();
    c.s.set_sync_time(leader, MS);
    c.s.disk_mut(leader).restore(&[leader], backup, false);
    c.s.node_mut(leader).start();
    c.until("the restored node leads", |c| c.leader().is_some());
    c.pass(20 * MS);
    assert_eq!(c.s.term(leader), term);
    c.s.stop(&polls);

    // The backup looks for another leader of its own cluster, and none of those nodes is left.
    let error = c.result_of(&mut terminal).unwrap_err();
    assert!(
        matches!(
            &error,
            BackupError::Operator(OperatorError::NoReply { asked }) if asked.len() == 3
        ),
        "{error:?}"
    );
}

#[test]
fn a_recovery_from_a_survivor_that_is_behind_starts_another_history() {
    let mut c = Cluster::archived(durable);
    let [leader, follower, survivor] = c.s.cast();
    let lost = c.id();
    c.s.network_mut().isolate(survivor, &[]);
    let end = c.write(8);
    c.catch_up();

    for id in [leader, follower] {
        c.s.node_mut(id).kill();
    }
    c.pass(10 * MS);
    c.s.network_mut().heal();
    c.until("the survivor knows no leader", |c| {
        c.node(survivor).consensus().leader().is_none()
    });
    assert!(c.s.cluster_mut().begin_recovery(survivor) < end);
    c.s.node_mut(survivor).recover().unwrap();

    c.client = 1;
    c.write(1);
    c.catch_up();
    c.write(10);
    c.catch_up();

    assert_ne!(c.id(), lost);
    assert_eq!(c.list().history(lost).unwrap().last(), end);
    assert_eq!(c.replay_every_entry().len(), 2);
}

#[test]
fn a_skipped_entry_is_replayed_although_the_archive_ends_before_the_decision() {
    let mut c = Cluster::archived(halts_in_format_1);
    let leader = c.s.elect();
    c.write(1);
    c.s.client(1).begin(Add(POISONED, 1));
    c.until("the leader halts", |c| {
        c.s.applier(leader).unwrap().halted().is_some()
    });
    let skipped = c.s.applier(leader).unwrap().halted().unwrap();
    c.pass(20 * MS);
    assert_eq!(c.list().histories()[0].last(), skipped - 1);

    c.until("the entry is skipped", |c| {
        c.s.cluster_mut()
            .command(|node, now| node.skip_entry(now, skipped, 0))
            .is_ok()
    });
    let end = c.write(2);
    c.catch_up();
    c.replay_every_entry();

    for index in skipped + 1..=end {
        c.remove_segment(index);
    }
    assert_eq!(c.list().histories()[0].last(), skipped);
    c.replay(Target::Entry(skipped)).unwrap();
}

/// There are more verdicts than the settings list.
#[test]
fn a_fixed_build_replays_the_calls_that_the_cluster_has_dropped_as_dropped() {
    let mut c = Cluster::archived(|config| config.may_halt = true);
    c.write(1);
    for _ in 0..20 {
        c.s.client(1).begin(Add(POISONED, 1));
        c.until("the write fails", |c| c.s.client(1).outstanding() == 0);
    }
    c.write(1);
    c.catch_up();
    assert_eq!(c.call(Get(POISONED)), 0);
    c.catch_up();

    c.program = 1;
    assert_eq!(c.replay_every_entry().len(), 1);
}

#[test]
fn a_base_that_takes_longer_than_the_log_lasts_is_not_followed_by_a_gap() {
    let mut c = Cluster::new(short_log);
    let leader = c.s.elect();
    c.write(1);
    c.archiving.start(&mut c.s);
    c.until("the leader has the snapshot", |c| {
        c.node(leader).snapshots().next().is_some()
    });

    let chunks = c.s.lose("response").to(c.host_of(Purpose::Bases));
    for _ in 0..2 * SHORT_LOG {
        c.write(1);
        c.pass(2 * MS);
    }
    assert_eq!(c.archiving.status().bases, 0);
    let oldest = c.node(leader).consensus().log().oldest();
    c.s.stop(&chunks);
    c.catch_up();

    let [range] = c.replay_every_entry()[..] else {
        panic!("the archive has a gap")
    };
    assert!(
        range.first + 1 < oldest,
        "the log had lost the entries after the base"
    );
    assert_eq!(
        (c.archiving.status().bases, c.archiving.status().gaps),
        (1, 0)
    );
}

#[test]
fn a_dead_archiver_costs_the_nodes_nothing_and_returns_to_a_gap() {
    let mut c = Cluster::archived(short_log);
    let before = c.write(2);
    c.catch_up();
    c.archiving.kill(&mut c.s);
    c.pass(MS);

    let datagrams = c.s.watch("*").to(c.host_of(Purpose::Archiver));
    let snapshots = c.s.total(|counters| counters.snapshots_taken);
    let after = c.write(5 * SHORT_LOG);
    c.s.converge();
    assert!(
        c.s.all()
            .into_iter()
            .all(|id| c.node(id).consensus().log().len() <= SHORT_LOG)
    );
    assert_eq!(
        (
            datagrams.hits(),
            c.s.total(|counters| counters.snapshots_taken)
        ),
        (0, snapshots)
    );

    c.archiving.start(&mut c.s);
    c.catch_up();
    c.write(2);
    c.catch_up();
    assert_eq!(c.archiving.status().gaps, 1);
    let [old, new] = c.replay_every_entry()[..] else {
        panic!("the archive does not have two ranges")
    };
    assert_eq!((old.last, new.first), (before, after));

    let error = c.replay(Target::Entry(before + 5)).unwrap_err();
    assert!(
        matches!(
            error,
            ArchiveError::Gap { first, last, .. } if (first, last) == (before + 1, after)
        ),
        "{error}"
    );
    let error = c.replay(Target::Time(old.until.unwrap() + MS)).unwrap_err();
    assert!(matches!(error, ArchiveError::Gap { .. }), "{error}");
}

#[test]
fn entries_that_only_a_follower_still_has_close_the_gap() {
    let mut c = Cluster::archived(|config| {
        durable(config);
        short_log(config);
        config.node.limits.snapshots.keep_after_use = 10 * MS;
    });
    let [leader, ..] = c.s.cast::<3>();
    let archived = c.write(1);
    c.catch_up();
    c.archiving.kill(&mut c.s);

    for _ in 0..2 {
        c.write(3 * SHORT_LOG);
        assert!(c.s.node_mut(leader).take_snapshot());
        c.pass(50 * MS);
    }
    c.until("the leader has compacted its WAL", |c| {
        c.node(leader).consensus().log().oldest() > archived + 1
    });

    c.archiving.start(&mut c.s);
    c.catch_up();
    assert_eq!(
        (c.archiving.status().bases, c.archiving.status().gaps),
        (0, 0)
    );
    c.replay_to_the_end();
}

#[test]
fn entries_are_read_back_from_the_wal_through_a_tiny_cache() {
    let mut c = Cluster::archived(|config| {
        durable(config);
        // This makes each WAL read return a single entry.
        config.node.limits.retention.entries_max = 3;
    });
    let leader = c.s.elect();
    c.archiving.kill(&mut c.s);
    let archived = c.list().histories()[0].last();
    c.write(60);
    c.write_large(3 * CHUNK_LEN);
    c.write(60);
    assert!(c.node(leader).consensus().log().first() > archived + 100);

    c.archiving.start(&mut c.s);
    c.catch_up();
    assert_eq!(
        (c.archiving.status().bases, c.archiving.status().gaps),
        (0, 0)
    );
    c.replay_to_the_end();
}

#[test]
fn requests_that_are_larger_than_a_piece_survive_a_bad_network() {
    let mut c = Cluster::archived(|config| {
        config.network.loss = 0.05;
        config.network.duplicate = 0.05;
        config.network.reorder = 0.2;
    });
    c.archiving.kill(&mut c.s);
    for len in [
        CHUNK_LEN - 200,
        CHUNK_LEN,
        100,
        7 * CHUNK_LEN,
        2 * CHUNK_LEN + 1,
    ] {
        c.write_large(len);
    }

    c.archiving.start(&mut c.s);
    c.catch_up();
    assert!(c.archiving.status().bytes > 11 * CHUNK_LEN as u64);
    assert_eq!(c.replay_every_entry().len(), 1);
}

#[test]
fn a_time_that_occurs_twice_after_accept_time_is_refused() {
    let mut c = Cluster::new(durable);
    c.restart_with_clock_error(3600 * SECOND);
    c.archiving.start(&mut c.s);
    c.catch_up();
    c.write(2);
    c.catch_up();
    let twice = c.list().histories()[0].ranges()[0].until.unwrap();
    c.pass(10 * MS);
    c.write(2);
    c.catch_up();
    c.replay(Target::Time(twice)).unwrap();

    c.restart_with_clock_error(Duration::ZERO);
    c.pass(250 * MS);
    for id in c.s.all() {
        c.s.node_mut(id).accept_time();
    }
    c.pass(200 * MS);
    c.write(1);
    c.catch_up();

    let ranges = c.list().histories()[0].ranges();
    assert!(
        ranges[0].until < Some(twice),
        "the clock has not gone back from {twice}: {ranges:?}"
    );
    let error = c.replay(Target::Time(twice)).unwrap_err();
    assert!(matches!(error, ArchiveError::AmbiguousTime(_)), "{error}");
    assert_eq!(c.replay_every_entry().len(), 1);
}

#[test]
fn a_build_with_changed_behaviour_fails_at_the_next_hash() {
    let mut c = Cluster::archived(|_| {});
    let changed = c.write(1);
    c.pass(SECOND);
    let end = c.write(1);
    c.catch_up();
    c.replay(Target::Entry(end)).unwrap();

    c.bonus.set(1);
    let error = c.replay(Target::Entry(end)).unwrap_err();
    assert!(
        matches!(error, ArchiveError::HashMismatch { index, .. } if index >= changed),
        "{error}"
    );
}

#[test]
fn an_upgrade_is_followed_by_a_base_and_can_be_replayed_across() {
    let mut c = Cluster::archived(durable);
    c.write(2);
    for id in c.s.all() {
        c.s.node_mut(id).restart_with(1);
        c.write(1);
        c.catch_up();
    }

    c.until("the archiver takes another base", |c| {
        c.archiving.status().bases == 2
    });
    let end = c.write(2);
    c.catch_up();

    let upgrade = c.node(1).consensus().log().settings().version_since;
    let archive = c.list();
    let [old, new] = archive.histories()[0].bases() else {
        panic!("the archive does not have two bases")
    };
    assert!(old.info.index < upgrade && upgrade <= new.info.index);
    c.program = 1;
    assert_eq!(c.replay_every_entry().len(), 1);

    new.remove(&c.archiving.disk().files()).unwrap();
    c.replay(Target::Entry(end)).unwrap();
    c.program = 0;
    c.replay(Target::Entry(upgrade - 1)).unwrap();
    assert!(matches!(
        c.replay(Target::Entry(upgrade)),
        Err(ArchiveError::Incompatible(_))
    ));
}

#[test]
fn a_key_that_was_revoked_after_the_target_stays_revoked_after_a_restore() {
    let mut c = Cluster::archived(durable);
    let before = c.write(1);

    let mut terminal = Terminal::new(Purpose::Members);
    terminal.start(&mut c.s, "revoke", None, async |operator| {
        operator
            .command(&AdminCommand::Revoke(7), 10 * SECOND)
            .await
            .map(drop)
    });
    c.until("the key is revoked", |c| {
        terminal.poll(&mut c.s).map(Result::unwrap).is_some()
    });

    c.write(1);
    c.catch_up();

    let lost = c.id();
    let backups = [1, 2, 3].map(|id| (id, c.replay(Target::Entry(before)).unwrap()));
    for id in c.s.all() {
        c.s.node_mut(id).kill();
    }
    c.pass(10 * MS);
    c.s.cluster_mut().begin_restore(lost, before);
    for (id, backup) in backups {
        c.s.disk_mut(id).discard_data();
        assert!(matches!(
            c.s.disk_mut(id).restore(&[1, 2, 3], backup, false),
            Restoration::Complete(..)
        ));
        c.s.node_mut(id).start();
    }

    c.client = 1;
    assert_eq!(c.call(Get(1)), 1);
    let revoked = [Revocation::new(7, KeyEpochs::ALL)];
    let log = c.node(c.s.leader().unwrap()).consensus().log();
    assert_ne!(log.settings().cluster, lost);
    for index in before..=log.last() {
        assert_eq!(log.settings_at(index).revoked, revoked, "entry {index}");
    }

    // The new cluster's archive replays, so its state has adopted the revocation.
    c.catch_up();
    c.replay_every_entry();
}

#[test]
fn a_replay_gets_neither_past_a_missing_file_nor_past_the_last_time() {
    let mut c = Cluster::archived(|_| {});
    let missing = c.write(2);
    let end = c.write(2);
    c.catch_up();

    let until = c.list().histories()[0].ranges()[0].until.unwrap();
    assert_eq!(c.replay(Target::Time(until)).unwrap().info.index, end);
    assert!(matches!(
        c.replay(Target::Time(until + MS)),
        Err(ArchiveError::AfterEnd { last, .. }) if last == end
    ));

    c.remove_segment(missing);
    assert!(matches!(
        c.replay(Target::Entry(end)),
        Err(ArchiveError::Gap { first, .. }) if first == missing
    ));
    c.replay(Target::Entry(missing - 1)).unwrap();
}

/// A killed archiver may leave a segment whose directory entry isn't synced, and an idle cluster
/// never triggers another sync.
#[test]
fn what_a_restarted_archiver_reports_as_archived_survives_a_power_loss() {
    let mut c = Cluster::archived(|_| {});
    c.write(1);
    c.catch_up();

    // After half of the crashes, the machine keeps power until the end of the round.
    for changes in (0..5).cycle().take(40) {
        c.archiving.disk().set_trap(Some((Trap::Crash, changes)));
        c.write(1);
        c.catch_up();
        c.archiving.lose_power(&mut c.s);
        c.archiving.start(&mut c.s);
    }
    assert_eq!(c.s.counter_totals()["archiver_crashes"], 40);
}

#[test]
fn a_base_that_does_not_fit_is_overdue_until_an_earlier_one_has_expired() {
    let mut c = Cluster::with_upkeep(ArchiverConfig {
        base_interval: 500 * MS,
        keep: Some(SECOND),
        ..ArchiverConfig::default()
    });
    c.write_large(4 * CHUNK_LEN);
    c.await_bases(2);
    c.write(1);
    c.catch_up();
    assert!(!c.archiving.status().is_base_overdue);

    c.archiving.limit_disk(0);
    c.until("the base is overdue", |c| {
        c.archiving.status().is_base_overdue
    });
    assert_eq!(c.list().histories()[0].bases().len(), 2);
    c.await_bases(3);
    assert!(!c.archiving.status().is_base_overdue);
    c.replay_to_the_end();
}

#[test]
fn a_base_makes_way_for_a_segment_that_does_not_fit() {
    let mut c = Cluster::with_upkeep(ArchiverConfig {
        base_interval: 5 * SECOND,
        keep: Some(500 * MS),
        ..ArchiverConfig::default()
    });
    c.write_large(4 * CHUNK_LEN);
    c.catch_up();
    let archived = c.archiving.status().archived;

    c.archiving.limit_disk(0);
    c.write_large(4 * CHUNK_LEN);
    c.until("the base is overdue", |c| {
        c.archiving.status().is_base_overdue
    });

    c.archiving.limit_disk(3 * CHUNK_LEN as u64);
    c.await_bases(2);
    assert!(
        c.archiving
            .disk()
            .files()
            .kind(&c.segment(archived))
            .is_some()
    );
    c.catch_up();
    assert!(
        c.archiving
            .disk()
            .files()
            .kind(&c.segment(archived))
            .is_none()
    );
    c.replay_to_the_end();
}

#[test]
fn files_expire_while_a_base_hangs() {
    let mut c = Cluster::with_upkeep(ArchiverConfig {
        base_interval: 500 * MS,
        keep: Some(500 * MS),
        ..ArchiverConfig::default()
    });
    c.write(1);
    c.await_bases(2);
    let replies = c.s.lose("response").to(c.host_of(Purpose::Bases));
    c.write(1);

    c.until("the first base has expired", |c| {
        c.list().histories()[0].bases().len() == 1
    });
    assert!(replies.hits() > 0 && c.archiving.status().base_failures == 0);
    c.replay_to_the_end();
}

#[test]
fn the_leftovers_of_a_base_make_way_for_segments() {
    let mut c = Cluster::archived(|_| {});
    let files = c.archiving.disk().files();
    let staging = Path::new(DIRECTORY).join(".staging");
    files.create_directory(&staging).unwrap();
    let partial = files.open(&staging.join("receiving.part"), Access::Replace);
    partial.unwrap().write_all_at(&[1; CHUNK_LEN], 0).unwrap();

    c.archiving.limit_disk(0);
    c.write(1);
    c.catch_up();
    c.replay_to_the_end();
}

#[test]
fn a_running_archiver_takes_a_base_whichever_file_it_loses() {
    let mut c = Cluster::with_upkeep(ArchiverConfig::default());
    c.archiving.expect_damage();
    let faults: [fn(&Cluster, &Path); 4] = [
        |c, path| assert!(c.archiving.disk().flip(path, 60, 1)),
        |c, path| c.archiving.disk().make_unreadable(path, 0),
        |c, path| drop(c.archiving.disk().files().open(path, Access::Replace)),
        |c, path| c.archiving.disk().files().remove(path).unwrap(),
    ];

    for fault in faults {
        let bases = c.archiving.status().bases;
        let last = c.write(2);
        c.catch_up();
        fault(&c, &c.segment(last));
        c.await_bases(bases + 1);
        c.replay(Target::Entry(last)).unwrap();

        let archive = c.list();
        fault(&c, &archive.histories()[0].bases().last().unwrap().path);
        c.await_bases(bases + 2);
        c.replay(Target::Entry(last)).unwrap();
    }
}

#[test]
fn a_deleted_segment_is_one_gap_whether_or_not_the_archiver_was_running() {
    for is_running in [true, false] {
        let mut c = Cluster::with_upkeep(ArchiverConfig::default());
        c.archiving.expect_damage();
        let missing = c.write(1);
        let last = c.write(2);
        c.catch_up();

        c.remove_segment(missing);
        if !is_running {
            c.archiving.kill(&mut c.s);
            c.archiving.start(&mut c.s);
        }
        c.until("a new base is written", |c| {
            c.list().histories()[0].bases().len() == 2
        });
        c.pass(200 * MS);
        assert_eq!(c.archiving.status().gaps, 1);
        c.replay(Target::Entry(last)).unwrap();
    }
}

#[test]
fn a_restarted_archiver_fetches_a_damaged_last_segment_again() {
    let mut c = Cluster::archived(|_| {});
    let last = c.write(3);
    c.catch_up();
    c.archiving.kill(&mut c.s);
    assert!(c.archiving.disk().flip(&c.segment(last), 60, 1));

    c.write(1);
    c.archiving.start(&mut c.s);
    c.catch_up();
    assert_eq!(c.archiving.status().bases, 0);
    assert_eq!(c.replay_every_entry().len(), 1);
}

#[test]
fn a_base_whose_entries_no_member_has_is_followed_by_a_gap() {
    let mut c = Cluster::archived(short_log);
    c.archiving.kill(&mut c.s);
    c.write(3 * SHORT_LOG);
    c.s.converge();

    c.archiving.start(&mut c.s);
    c.catch_up();
    assert_eq!(c.archiving.status().gaps, 1);
    assert_eq!(c.replay_every_entry().len(), 2);
}

#[test]
fn a_leader_that_has_only_installed_a_snapshot_does_not_report_its_earlier_clock() {
    let mut c = Cluster::new(short_log);
    let [old, other, lagging] = c.s.cast();
    let clock_of =
        |c: &Cluster, id| read_clock(&mut &c.s.applier(id).unwrap().snapshot()[..]).unwrap();
    c.write(1);
    c.s.converge();
    let earlier = clock_of(&c, lagging);

    c.s.network_mut().isolate(lagging, &[]);
    for id in c.s.all() {
        c.s.host_mut(id).settings_mut().time_of_day_error = 5_000_000_000;
    }
    c.pass(2 * SECOND);
    c.write(3 * SHORT_LOG);
    c.s.network_mut().heal();
    c.s.converge();
    assert!(earlier.is_set() && clock_of(&c, lagging) != earlier);

    c.s.lose("pre_vote").from(other);
    c.s.lose("vote").from(other);
    let appends = c.s.lose("append").from(lagging);
    c.s.node_mut(old).kill();
    c.until("the lagging node leads", |c| {
        c.node(lagging).consensus().is_leader()
    });

    let ask = |c: &mut Cluster| {
        let membership = c.node(lagging).consensus().log().membership();
        let address = membership
            .member_of(NodeId(lagging))
            .unwrap()
            .1
            .addresses
            .requests;
        let mut terminal = Terminal::new(Purpose::Members);
        terminal.start(&mut c.s, "entries", None, async move |operator| {
            operator.entries(address, LogIndex::MAX).await
        });
        c.result_of(&mut terminal)
    };
    let error = ask(&mut c).unwrap_err();
    assert!(
        matches!(error, OperatorError::Refused(refusal) if refusal.reason == RefusalReason::Busy)
    );

    c.s.stop(&appends);
    c.s.converge();
    assert_eq!(
        ask(&mut c).unwrap().status.clock.agreed(),
        clock_of(&c, lagging)
    );
}

#[test]
fn reads_are_replayed_without_their_bytes() {
    let mut c = Cluster::archived(|config| config.client.bundle_max = 8);
    c.write(1);
    for reads in [1, 2, 4, 4] {
        c.s.client(0).begin_together([Add(1, 1), Get(1)]);
        c.s.client(0).end(2);
        c.s.client(0).begin_together(vec![Get(1); reads]);
        c.s.client(0).end(reads);
    }
    let last = c.write(1);
    c.catch_up();

    let log = c.leader().unwrap().consensus().log();
    let entries = (1..=last).map(|index| log.get(index).unwrap().entry);
    let reads: Vec<_> = entries
        .filter(|entry| entry.read_only)
        .map(|entry| entry.read_count())
        .collect();
    assert!(reads.contains(&1) && reads.contains(&4), "{reads:?}");
    c.replay_every_entry();
    assert!(c.s.counter_totals()["archive_stripped_reads"] > 0);
}

fn durable(config: &mut WorldConfig) {
    config.node.durable = true;
}

fn short_log(config: &mut WorldConfig) {
    config.node.limits.retention.entries_max = SHORT_LOG;
}

/// Three nodes, and an archiver that writes each entry to its own segment.
struct Cluster {
    s: Scenario,
    archiving: Archiving,
    /// The client that writes.
    client: usize,
    /// The build that replays.
    program: usize,
    /// The [`Counting::bonus`] for services created from now on.
    bonus: Rc<Cell<u64>>,
}

impl Cluster {
    fn new(change: impl FnOnce(&mut WorldConfig)) -> Self {
        Self::with_archiver(ArchiverConfig::default(), change)
    }

    /// Returns an archived cluster whose archiver has frequent upkeeps.
    fn with_upkeep(archiver: ArchiverConfig) -> Self {
        let archiver = ArchiverConfig {
            upkeep_interval: 50 * MS,
            ..archiver
        };
        let mut cluster = Self::with_archiver(archiver, |_| {});
        cluster.write(1);
        cluster.archiving.start(&mut cluster.s);
        cluster.catch_up();
        cluster
    }

    fn with_archiver(archiver: ArchiverConfig, change: impl FnOnce(&mut WorldConfig)) -> Self {
        let bonus = Rc::new(Cell::new(0));
        let setup = Scenario::cluster(3)
            .clients(2)
            .with(Archiving::configure)
            .with(change);
        let s = setup.of_programs(vec![
            Counting::<1>::program(&bonus),
            Counting::<2>::program(&bonus),
        ]);
        let config = ArchiverConfig {
            poll_interval: 10 * MS,
            segment_interval: Duration::ZERO,
            segment_bytes: 1,
            base_backoff: 10 * MS,
            ..archiver
        };
        Self {
            s,
            archiving: Archiving::new(1, config),
            client: 0,
            program: 0,
            bonus,
        }
    }

    /// Returns a cluster whose archive has its first base. It has seen no request yet, so it has no
    /// time of day.
    fn archived(change: impl FnOnce(&mut WorldConfig)) -> Self {
        let mut cluster = Self::new(change);
        cluster.s.elect();
        cluster.archiving.start(&mut cluster.s);
        cluster.catch_up();
        cluster
    }

    fn node(&self, id: u16) -> &Node {
        self.s.node(id).expect("the node runs")
    }

    fn leader(&self) -> Option<&Node> {
        self.s.leader().map(|id| self.node(id))
    }

    fn id(&self) -> ClusterId {
        self.leader().expect("there is a leader").cluster()
    }

    fn host_of(&self, purpose: Purpose) -> Party {
        Party::Client(self.s.clients().count() + purpose as usize)
    }

    fn list(&self) -> Archive {
        self.archiving.list()
    }

    /// Runs the cluster and the archiver until `is_done`.
    #[track_caller]
    fn until(&mut self, what: &str, mut is_done: impl FnMut(&mut Self) -> bool) {
        let end = self.s.now() + TIMEOUT;
        while !is_done(self) {
            assert!(
                self.s.now() < end,
                "timed out waiting until {what}; {:?}",
                self.archiving.status()
            );
            let next = self.s.now() + MS;
            self.s.step(next);
            self.archiving.act(&mut self.s);
        }
    }

    #[track_caller]
    fn result_of<R: 'static>(&mut self, terminal: &mut Terminal<R>) -> R {
        let mut result = None;
        self.until("the command ends", |c| {
            result = terminal.poll(&mut c.s);
            result.is_some()
        });
        result.unwrap()
    }

    #[track_caller]
    fn await_bases(&mut self, count: u64) {
        self.until("the base is written", |c| {
            c.archiving.status().bases >= count
        });
    }

    fn pass(&mut self, duration: Duration) {
        let end = self.s.now() + duration;
        self.until("the time has passed", |c| c.s.now() >= end);
    }

    /// Waits until the archiver reports that the leader's whole log can be recovered.
    #[track_caller]
    fn catch_up(&mut self) {
        self.until("the archive is up to date", |c| {
            c.leader().is_some_and(|leader| {
                c.archiving
                    .has_reached(leader.cluster(), leader.consensus().log().last())
            })
        });
    }

    #[track_caller]
    fn call(&mut self, operation: impl Operation) -> u64 {
        let client = self.client;
        self.s.client_mut(client).take_completions();
        self.s.client(client).begin(operation);
        self.until("the client has its reply", |c| {
            World::client(&c.s, client).outstanding() == 0
        });
        match self.s.client(client).end(1).remove(0).outcome {
            Outcome::Ok(reply) => decode_reply(&reply).expect("the reply is a number"),
            other => panic!("an operation completed as {other:?}"),
        }
    }

    /// Increments a register `count` times, and returns the index of the last entry.
    #[track_caller]
    fn write(&mut self, count: usize) -> LogIndex {
        for _ in 0..count {
            self.call(Add(1, 1));
        }
        self.leader()
            .expect("a leader has ordered the writes")
            .consensus()
            .log()
            .last()
    }

    fn write_large(&mut self, len: usize) {
        let mut request = Add(1, 1).encode().to_vec();
        request.extend((request.len()..len).map(|position| (position % 251) as u8));
        self.call((Class::Write, request));
    }

    fn restart_with_clock_error(&mut self, ahead: Duration) {
        for id in self.s.all() {
            self.s.node_mut(id).kill();
            self.s.host_mut(id).settings_mut().time_of_day_error = ahead.as_nanos() as i64;
        }
        for id in self.s.all() {
            self.s.node_mut(id).start();
        }

        // This request reaches the new leader before it has executed anything after its snapshot.
        self.write(1);
    }

    /// Replays the newest history.
    fn replay(&mut self, target: Target) -> Result<Opened, ArchiveError> {
        let archive = self.list();
        self.archiving.replay(
            &mut self.s,
            archive.histories().last().unwrap(),
            target,
            self.program,
        )
    }

    /// Asserts that the archive is one range up to the end of the leader's log, and replays it.
    #[track_caller]
    fn replay_to_the_end(&mut self) {
        let [range] = self.list().histories()[0].ranges()[..] else {
            panic!("the archive has a gap")
        };
        assert_eq!(range.last, self.leader().unwrap().applied());
        self.replay(Target::Entry(range.last)).unwrap();
    }

    /// Replays to each entry of each range, and returns the ranges.
    #[track_caller]
    fn replay_every_entry(&mut self) -> Vec<Range> {
        self.archiving.check(&mut self.s);

        let mut ranges = Vec::new();
        for history in self.list().histories() {
            for index in history
                .ranges()
                .iter()
                .flat_map(|range| range.first..=range.last)
            {
                self.archiving
                    .replay(&mut self.s, history, Target::Entry(index), self.program)
                    .unwrap();
            }
            ranges.extend(history.ranges());
        }
        ranges
    }

    fn segment(&self, index: LogIndex) -> PathBuf {
        let name = format!("{index:020}-{index:020}.log");
        Path::new(DIRECTORY).join(self.id().to_string()).join(name)
    }

    fn remove_segment(&self, index: LogIndex) {
        let path = self.segment(index);
        self.archiving.disk().files().remove(&path).unwrap();
    }
}

/// Registers that multiply each addition by the active version.
struct Counting<const VERSION: u32> {
    /// Added to each addition, to change behaviour without a new version.
    bonus: u64,
}

impl<const VERSION: u32> Counting<VERSION> {
    fn program(bonus: &Rc<Cell<u64>>) -> Program {
        let bonus = Rc::clone(bonus);
        Program::new(move || Hooked::new(Self { bonus: bonus.get() }))
    }
}

impl<const VERSION: u32> Hooks for Counting<VERSION> {
    const VERSION: u32 = VERSION;

    fn apply(
        &self,
        registers: &mut Registers,
        request: &Bytes,
        context: &mut Context<'_>,
        reply: &mut Reply,
    ) {
        let request = match Request::decode(request) {
            Some(Add(POISONED, _)) if VERSION == 1 => panic!("the register is poisoned"),
            Some(Add(key, amount)) => {
                Add(key, amount * u64::from(context.version()) + self.bonus).encode()
            }
            _ => request.clone(),
        };
        registers.apply(&request, context, reply);
    }
}
