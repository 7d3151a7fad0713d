//! Tables that exceed the quota.
//!
//! See docs/internals/protocol/upgrades.md#quota.

use bytes::Bytes;
use hovercraft_core::Mode;
use hovercraft_core::node::QuotaStatus;
use hovercraft_core::reasons::OVER_QUOTA;
use hovercraft_core::service::{KEY_EXPIRY, Typed, decode, encode, with_key};
use lab::Scenario;
use lab::blobs::Blobs;
use lab::blobs::Request::{self, Clear, Count, Delete, Put};
use r2p2::client::{Class, NotExecuted, Outcome};
use r2p2::wire::BUNDLE_MAX;
use simulator::WorldConfig;

use crate::common::{MS, SECOND};

fn cluster(nodes: u16, change: impl FnOnce(&mut WorldConfig)) -> Scenario {
    let mut s = Scenario::cluster(nodes)
        .with(change)
        .of(Typed::<Blobs>::default);
    s.elect();
    s.run_for(SECOND);
    s
}

fn set_quota(s: &mut Scenario, bytes: Option<u64>) {
    s.cluster_mut()
        .command(|node, now| node.set_quota(now, bytes))
        .unwrap();
    s.run_for(100 * MS);
}

fn quota(s: &Scenario, id: u16) -> QuotaStatus {
    s.node(id).unwrap().status(s.now()).quota.unwrap()
}

fn put(key: u32) -> Request {
    Put(key, String::new())
}

/// Returns the row count in a reply, or `None` if the write was refused because of the quota.
fn rows(outcome: Outcome) -> Option<u64> {
    match outcome {
        Outcome::Ok(reply) => Some(decode(&reply).unwrap()),
        Outcome::NotExecuted(NotExecuted::Refused(why)) if why.starts_with(OVER_QUOTA) => None,
        other => panic!("{other:?}"),
    }
}

fn call(s: &mut Scenario, body: Bytes) -> Option<u64> {
    let outcome = s.client(0).call((Class::Write, body));
    s.run_for(10 * MS);
    rows(outcome)
}

fn call_together(s: &mut Scenario, requests: &[Request]) -> Vec<Option<u64>> {
    s.client(0).begin_together(
        requests
            .iter()
            .map(|request| (Class::Write, encode(request))),
    );
    let mut ends = s.client(0).end(requests.len());
    ends.sort_by_key(|end| end.ticket);
    ends.into_iter().map(|end| rows(end.outcome)).collect()
}

#[test]
fn writes_resume_when_space_is_freed() {
    let clusters = [
        cluster(1, |_| {}),
        cluster(3, |config| config.node.mode = Mode::Raft),
        cluster(3, |_| {}),
    ];
    for mut s in clusters {
        // Set the quota to exactly the size of one row.
        call(&mut s, encode(&put(1)));
        let used = quota(&s, s.leader().unwrap()).used;
        set_quota(&mut s, Some(used));

        let replies = [
            put(2),
            put(3),
            Count,
            Delete(1),
            put(3),
            put(4),
            Clear,
            put(4),
        ]
        .map(|it| call(&mut s, encode(&it)));
        assert_eq!(
            replies,
            [
                Some(2),
                None,
                Some(2),
                Some(1),
                Some(2),
                None,
                Some(0),
                Some(1)
            ]
        );
    }
}

#[test]
fn a_sessionless_write_gets_no_reply_and_has_no_effect() {
    let mut s = cluster(3, |config| config.client.sessions = false);
    call(&mut s, encode(&put(1)));
    set_quota(&mut s, Some(0));

    assert_eq!(
        s.client(0).call((Class::Write, encode(&put(2)))),
        Outcome::Unknown
    );
    assert_eq!(call(&mut s, encode(&Delete(1))), Some(0));
}

#[test]
fn a_bundle_loses_only_its_growing_writes() {
    let mut s = cluster(3, |config| config.client.bundle_max = BUNDLE_MAX.into());
    // A client grows its bundles gradually.
    call_together(&mut s, &[1, 2].map(put));
    call_together(&mut s, &[1, 2, 3, 4].map(put));
    set_quota(&mut s, Some(0));

    let leader = s.leader().unwrap();
    let last = s.last(leader);
    assert_eq!(
        call_together(&mut s, &[put(5), Count, Delete(1), put(6)]),
        [None, Some(4), Some(3), None]
    );
    assert_eq!(s.last(leader), last + 1);
}

#[test]
fn an_idempotency_key_repeats_a_reply_but_no_refusal() {
    let mut s = cluster(3, |_| {});
    let keyed = |key: u32| with_key(&encode(&put(key)), &key.to_string());
    assert_eq!(call(&mut s, keyed(1)), Some(1));

    set_quota(&mut s, Some(0));
    assert_eq!([1, 2].map(|key| call(&mut s, keyed(key))), [Some(1), None]);

    set_quota(&mut s, None);
    assert_eq!(
        [2, 1].map(|key| call(&mut s, keyed(key))),
        [Some(2), Some(1)]
    );
}

#[test]
fn the_quota_applies_to_the_first_write_after_a_restart() {
    let mut s = cluster(3, |config| {
        config.node.durable = true;
        config.storage.is_small = true;
    });
    let default = quota(&s, 1).bytes;
    assert!(default < 1 << 30, "the default depends on the disk size");
    call(&mut s, encode(&put(1)));
    set_quota(&mut s, Some(0));

    s.restart_all(10 * MS);
    assert_eq!(call(&mut s, encode(&put(2))), None);

    set_quota(&mut s, None);
    assert_eq!(quota(&s, 1).bytes, default);
}

#[test]
fn a_burst_of_large_writes_overshoots_by_little() {
    const CLIENTS: usize = 60;
    let mut s = cluster(3, |config| {
        config.node.durable = true;
        config.clients = CLIENTS;
    });
    set_quota(&mut s, Some(1000));
    for client in 0..CLIENTS {
        s.client(client).call((Class::Read, encode(&Count)));
    }

    // All writes reach the leader before it has applied the first one.
    for id in 1..=3 {
        s.set_sync_time(id, 30 * MS);
    }
    for client in 0..CLIENTS {
        s.client(client).begin((
            Class::Write,
            encode(&Put(client as u32, "x".repeat(50_000))),
        ));
    }
    let executed = (0..CLIENTS)
        .filter_map(|client| rows(s.client(client).end(1).remove(0).outcome))
        .count();
    assert_eq!(executed, (1 << 20) / 50_000);
}

/// The simulator only replays calls that can change the state, so a refusal must not change
/// anything.
#[test]
fn a_refused_write_expires_no_idempotency_key() {
    let mut s = cluster(3, |_| {});
    let keyed = |key: u32| with_key(&encode(&put(key)), &key.to_string());
    assert_eq!(call(&mut s, keyed(1)), Some(1));
    set_quota(&mut s, Some(0));

    s.clocks_mut().leap(KEY_EXPIRY);
    s.run_for(5 * SECOND);
    assert_eq!([2, 1].map(|key| call(&mut s, keyed(key))), [None, Some(1)]);
}

#[test]
fn the_default_quota_leaves_room_for_idempotency_keys_which_do_not_count_against_it() {
    let mut s = cluster(3, |config| {
        config.node.durable = true;
        config.storage.is_small = true;
    });
    call(&mut s, encode(&put(1)));
    s.run_for(SECOND);
    let before = quota(&s, 1);
    let capacity = s.node(1).unwrap().consensus().settings().quota.derived;
    assert_eq!(Some(before.bytes), capacity.map(|bytes| bytes - bytes / 8));

    let keyed = with_key(&encode(&put(1)), "again");
    call(&mut s, keyed.clone());
    for id in 1..=3 {
        _ = s.node_mut(id).take_snapshot();
    }
    s.run_for(SECOND);
    s.restart_all(10 * MS);
    call(&mut s, keyed);
    s.run_for(SECOND);
    assert_eq!(quota(&s, 1), before);
}
