use std::collections::BTreeMap;
use std::time::Duration;

use history::linearizability::Model;
use history::linearizability::kv::{self as model, MapModel, Op, Ret};
use hovercraft_core::service::Effects;
use proptest::prelude::*;
use r2p2::Instant;

use super::expiries::{BATCH_MAX, BATCH_PAUSE};
use super::*;

#[test]
fn set_get_del() {
    let mut kv = Kv::default();
    assert_eq!(call(&mut kv, get("a")), Response::Value(None));
    assert_eq!(call(&mut kv, set("a", "1")), Response::Stored);
    assert_eq!(call(&mut kv, get("a")), Response::Value(Some("1".into())));
    assert_eq!(
        call(&mut kv, Request::Del { key: "a".into() }),
        Response::Deleted(true)
    );
    assert_eq!(
        call(&mut kv, Request::Del { key: "a".into() }),
        Response::Deleted(false)
    );
    assert!(pairs(&kv).is_empty());
}

#[test]
fn cas_replaces_only_the_expected_value() {
    let mut kv = Kv::default();
    let cas = |expect: Option<&'static str>, new: &'static str| Request::Cas {
        key: "a".into(),
        expect: expect.map(Bytes::from),
        new: new.into(),
    };
    assert_eq!(call(&mut kv, cas(Some("1"), "2")), Response::Mismatch(None));
    assert_eq!(call(&mut kv, cas(None, "1")), Response::Swapped);
    assert_eq!(
        call(&mut kv, cas(None, "9")),
        Response::Mismatch(Some("1".into()))
    );
    assert_eq!(call(&mut kv, cas(Some("1"), "2")), Response::Swapped);
    assert_eq!(call(&mut kv, get("a")), Response::Value(Some("2".into())));
}

#[test]
fn incr_adds_and_rejects_text_and_overflow() {
    let mut kv = Kv::default();
    let incr = |key: &'static str, delta| Request::Incr {
        key: key.into(),
        delta,
    };
    assert_eq!(call(&mut kv, incr("n", 5)), Response::Number(5));
    assert_eq!(call(&mut kv, incr("n", -7)), Response::Number(-2));
    assert_eq!(call(&mut kv, get("n")), Response::Value(Some("-2".into())));

    call(&mut kv, set("text", "hello"));
    assert!(matches!(call(&mut kv, incr("text", 1)), Response::Error(_)));

    call(&mut kv, incr("max", i64::MAX));
    assert!(matches!(call(&mut kv, incr("max", 1)), Response::Error(_)));
    assert_eq!(
        call(&mut kv, get("max")),
        Response::Value(Some(i64::MAX.to_string().into()))
    );
}

#[test]
fn a_scan_continues_at_the_end_of_a_page() {
    let mut kv = Kv::default();
    for i in 0..100 {
        call(&mut kv, set(&format!("k{i:03}"), "v"));
    }

    let mut start = Bytes::from("k010");
    let mut seen = Vec::new();
    loop {
        let scan = Request::Scan {
            start,
            end: Some("k050".into()),
            limit: 7,
        };
        let Response::Page(page) = call(&mut kv, scan) else {
            panic!("a scan is answered with a page")
        };
        assert!(page.pairs.len() <= 7);
        seen.extend(page.pairs.into_iter().map(|(key, _)| key));
        match page.next {
            Some(next) => start = next,
            None => break,
        }
    }

    let expected: Vec<Bytes> = (10..50).map(|i| format!("k{i:03}").into()).collect();
    assert_eq!(seen, expected);
}

#[test]
fn incr_accepts_only_canonical_numbers() {
    let mut kv = Kv::default();
    for (text, is_number) in [
        ("-7", true),
        ("0", true),
        ("+7", false),
        ("007", false),
        ("-0", false),
        ("", false),
    ] {
        call(&mut kv, set("a", text));
        let incr = Request::Incr {
            key: "a".into(),
            delta: 1,
        };
        let response = call(&mut kv, incr);
        assert_eq!(
            matches!(response, Response::Number(_)),
            is_number,
            "{text}: {response:?}"
        );
    }
}

#[test]
fn a_scan_never_exceeds_the_limit_of_a_reply() {
    let mut kv = Kv::default();
    for i in 0..20 {
        call(&mut kv, set(&format!("k{i:02}"), &"x".repeat(5000)));
    }

    let scan = |start: &Bytes, limit| {
        let request = Request::Scan {
            start: start.clone(),
            end: None,
            limit: 1000,
        };
        let mut reply = Reply::new(limit);
        kv.query(&request.encode(), &CONTEXT, &mut reply);
        assert!(!reply.overflowed(), "{limit}");
        Response::decode(&Bytes::copy_from_slice(reply.as_bytes())).expect("the response is valid")
    };

    // The smallest reply that fits one row and the next key.
    let min_len = Page::EMPTY_LEN + Page::pair_len(b"k00", &[0; 5000]) + Page::next_len(b"k01");
    for limit in [min_len, 2 * min_len, 64 << 10, 1 << 20] {
        let mut start = Bytes::new();
        let mut seen = 0;
        loop {
            let Response::Page(page) = scan(&start, limit) else {
                panic!("a scan is answered with a page")
            };
            assert!(!page.pairs.is_empty());
            seen += page.pairs.len();
            match page.next {
                Some(next) => start = next,
                None => break,
            }
        }
        assert_eq!(seen, 20);
    }

    let Response::Error(why) = scan(&Bytes::new(), min_len - 1) else {
        panic!("the pair must not fit")
    };
    assert!(why.contains("reply_max"), "{why}");
}

#[test]
fn a_scan_with_limit_0_is_rejected() {
    let scan = Request::Scan {
        start: Bytes::new(),
        end: None,
        limit: 0,
    };
    assert!(matches!(call(&mut Kv::default(), scan), Response::Error(_)));
}

#[test]
fn malformed_requests_are_refused_as_writes_and_change_nothing() {
    let mut kv = Kv::default();
    call(&mut kv, set("a", "1"));
    let hash = kv.state_hash();

    for garbage in [&b""[..], b"\xff\xff", b"\x01", b"\x02\0\0\0\xff"] {
        let request = Bytes::copy_from_slice(garbage);
        let mut reply = Reply::new(1000);
        execute(&mut kv, &request, &mut reply);
        assert!(
            reply.refused() && Kv::classify(garbage) == Class::Write,
            "{garbage:?}: {reply:?}"
        );
    }
    assert_eq!(kv.state_hash(), hash);
}

#[test]
fn the_error_for_a_long_value_names_the_limit() {
    let mut kv = Kv::default();
    let request = Request::Set {
        key: "a".into(),
        value: vec![0; VALUE_MAX + 1].into(),
    };
    let mut reply = Reply::new(1000);
    execute(&mut kv, &request.encode(), &mut reply);
    let why = String::from_utf8_lossy(reply.as_bytes());
    assert!(
        reply.refused() && why.contains(&VALUE_MAX.to_string()),
        "{why}"
    );
    assert!(pairs(&kv).is_empty());
}

#[test]
fn the_error_for_a_newer_snapshot_names_its_version() {
    let mut kv = Kv::default();
    call(&mut kv, set("a", "1"));

    let mut newer = kv.snapshot();
    let at = newer
        .windows(8)
        .position(|bytes| bytes == SNAPSHOT_MAGIC)
        .unwrap()
        + 8;
    newer[at..at + 4].copy_from_slice(&4_u32.to_be_bytes());

    let error = kv.restore(&newer).unwrap_err().to_string();
    assert!(
        error.contains("version 4, but this build reads 3"),
        "{error}"
    );
    assert_eq!(pairs(&kv).len(), 1, "a rejected snapshot changes nothing");
}

#[test]
fn invalid_snapshots_are_rejected() {
    let mut kv = Kv::default();
    call(&mut kv, set("a", "1"));
    let good = kv.snapshot();
    for bad in [
        &good[..good.len() - 1],
        &good[..4],
        b"something else entirely",
        &[&good[..], b"x"].concat(),
    ] {
        assert!(kv.restore(bad).is_err());
        assert_eq!(pairs(&kv).len(), 1, "a rejected snapshot changes nothing");
    }
}

#[test]
fn a_view_never_changes_and_equal_states_have_equal_snapshots() {
    let mut kv = Kv::default();
    for n in 0..100 {
        call(&mut kv, set(&format!("{n:03}"), "1"));
    }
    let before = kv.snapshot();
    let view = kv.view();

    for n in 50..150 {
        call(&mut kv, set(&format!("{n:03}"), "2"));
        let key = format!("{:03}", n - 50).into();
        call(&mut kv, Request::Del { key });
    }

    let mut other = Kv::default();
    other.restore(&kv.snapshot()).unwrap();
    let mut written = Vec::new();
    view.write(&mut written).unwrap();
    assert_eq!(written, before);
    assert_eq!(
        (other.snapshot(), other.state_hash(), pairs(&other).len()),
        (kv.snapshot(), kv.state_hash(), 50)
    );
}

#[test]
fn a_value_expires_unless_it_is_replaced() {
    let mut group = Group::default();
    for key in ["gone", "kept", "swapped", "deleted", "renewed", "counter"] {
        assert_eq!(group.call(set_for(key, "1", 10)), Response::Stored);
    }

    group.call(set("kept", "1"));
    group.call(Request::Cas {
        key: "swapped".into(),
        expect: Some("1".into()),
        new: "2".into(),
    });
    group.call(Request::Cas {
        key: "gone".into(),
        expect: Some("2".into()),
        new: "3".into(),
    });
    group.call(Request::Del {
        key: "deleted".into(),
    });
    group.call(set("deleted", "again"));
    group.call(set_for("renewed", "1", 20));
    group.call(Request::Incr {
        key: "counter".into(),
        delta: 1,
    });

    group.sleep(Duration::from_millis(9999));
    assert_eq!(pairs(&group.kv).len(), 6);
    group.sleep(Duration::from_millis(1));

    let keys = |kv: &Kv| {
        pairs(kv)
            .into_iter()
            .map(|(key, _)| key)
            .collect::<Vec<_>>()
    };
    assert_eq!(keys(&group.kv), ["deleted", "kept", "renewed", "swapped"]);
    group.sleep(Duration::from_secs(10));
    assert_eq!(pairs(&group.kv).len(), 3);
    assert!(group.effects.timers.is_empty());
}

#[test]
fn a_watching_client_receives_each_change_once() {
    let mut group = Group::default();
    group.call(set("a/0", "before"));
    let watch = Request::Watch {
        prefix: "a/".into(),
    };
    assert_eq!(group.call_as(1, watch.clone()), Response::Watching);
    assert!(
        matches!(group.call(watch), Response::Error(_)),
        "it has no session"
    );

    group.call(set("b", "elsewhere"));
    group.call(set_for("a/1", "x", 10));
    group.call(Request::Incr {
        key: "a/n".into(),
        delta: 2,
    });
    group.call(Request::Cas {
        key: "a/n".into(),
        expect: Some("1".into()),
        new: "3".into(),
    });
    group.call(Request::Cas {
        key: "a/n".into(),
        expect: Some("2".into()),
        new: "3".into(),
    });
    group.call(Request::Del { key: "a/n".into() });
    group.call(Request::Del { key: "a/n".into() });
    group.sleep(Duration::from_secs(10));

    let set = |key: &'static str, value: &'static str| Change::Set {
        key: key.into(),
        value: value.into(),
    };
    let expected = [
        set("a/1", "x"),
        set("a/n", "2"),
        set("a/n", "3"),
        Change::Deleted("a/n".into()),
        Change::Expired("a/1".into()),
    ];
    assert_eq!(group.changes(1), expected);

    let hash = group.kv.state_hash();
    group.call_as(2, Request::Watch { prefix: "".into() });
    assert_ne!(group.kv.state_hash(), hash);
    let context = QueryContext::at(100);
    group.kv.session_closed(
        ClientId(2),
        SessionEnd::Expired,
        &mut Context::new(context, &mut group.effects),
    );
    assert_eq!(group.kv.state_hash(), hash);
    group.call(self::set("a/0", "after"));
    assert_eq!(group.changes(2), []);
}

#[test]
fn values_expire_at_their_own_times_with_one_timer_for_each_partition() {
    let mut group = Group::default();
    for n in (1..=100).rev() {
        group.call(set_for(&format!("{n:03}"), "v", n));
    }
    assert!(group.effects.timers.len() <= Partition::PARTITIONS);
    for left in (0..100).rev() {
        group.sleep(Duration::from_secs(1));
        assert_eq!(pairs(&group.kv).len(), left);
    }
}

#[test]
fn many_equal_deadlines_take_several_entries_but_no_request_sees_an_expired_value() {
    let mut group = Group::default();
    let count = 16 * Partition::PARTITIONS * BATCH_MAX;
    for n in 0..count {
        group.call(set_for(&n.to_string(), "7", 1));
    }

    group.sleep(Duration::from_secs(1));
    let left = pairs(&group.kv);
    assert_eq!(left.len(), count - Partition::PARTITIONS * BATCH_MAX);

    let read = |request: Request| {
        let mut reply = Reply::new(1000);
        group
            .kv
            .query(&request.encode(), &CONTEXT.with_time(group.now), &mut reply);
        Response::decode(&Bytes::copy_from_slice(reply.as_bytes())).unwrap()
    };
    assert_eq!(
        read(Request::Get {
            key: left[0].0.clone()
        }),
        Response::Value(None)
    );
    assert_eq!(
        read(Request::Scan {
            start: Bytes::new(),
            end: None,
            limit: 1
        }),
        Response::Page(Page::default())
    );
    assert_eq!(
        group.call(Request::Incr {
            key: left[0].0.clone(),
            delta: 1
        }),
        Response::Number(1)
    );

    assert_eq!(
        group.sleep(BATCH_PAUSE / 2),
        0,
        "the next batch waits for its pause"
    );
    for _ in 0..20 {
        group.sleep(BATCH_PAUSE);
    }
    assert_eq!((pairs(&group.kv).len(), group.effects.timers.len()), (1, 0));
}

#[test]
fn expiry_keeps_up_with_writes_that_are_faster_than_its_timer() {
    // A million writes per second, whose values live for a millisecond.
    let mut group = Group::default();
    for number in 0..20_000 {
        group.call(Request::SetFor {
            key: number.to_string().into(),
            value: "v".into(),
            ttl: Duration::from_millis(1),
        });
        group.sleep(Duration::from_micros(1));
        let stored: u64 = group.kv.iter().map(|partition| partition.pairs.len()).sum();
        assert!(stored < 1200, "{stored} values after {number} writes");
    }
}

#[test]
fn only_deletes_and_watches_are_allowed_over_the_quota() {
    let is_allowed = |request: Request| Kv::allow_over_quota(&request.encode());
    assert!(is_allowed(Request::Del { key: "a".into() }));
    assert!(is_allowed(Request::Watch { prefix: "a".into() }));
    assert!(!is_allowed(set("a", "")));
    assert!(!is_allowed(Request::Incr {
        key: "a".into(),
        delta: 1
    }));
}

#[test]
fn the_usage_includes_deadlines_and_the_overhead_of_rows() {
    let mut group = Group::default();
    group.call(set_for("a", "1", 10));
    assert_eq!(
        call(&mut group.kv, Request::Quota { bytes: None }),
        Response::Usage {
            used: 20 + 3 * 32,
            quota: u64::MAX
        }
    );
}

#[test]
fn a_snapshot_contains_expiries_and_watches() {
    let mut group = Group::default();
    group.call(set_for("a", "1", 10));
    group.call_as(7, Request::Watch { prefix: "a".into() });

    let mut kv = Kv::default();
    kv.restore(&group.kv.snapshot()).unwrap();
    assert_eq!(
        (kv.snapshot(), kv.state_hash()),
        (group.kv.snapshot(), group.kv.state_hash())
    );

    group.kv = kv;
    group.sleep(Duration::from_secs(10));
    assert_eq!(group.changes(7), [Change::Expired("a".into())]);
    assert!(pairs(&group.kv).is_empty());
}

proptest! {
    #[test]
    fn the_store_behaves_like_a_map(
        operations in prop::collection::vec((0..4u8, 0..5u8, 0..4u8), 0..100),
    ) {
        let mut kv = Kv::default();
        let mut map: BTreeMap<u8, u8> = BTreeMap::new();
        for (what, key, value) in operations {
            let k = Bytes::from(vec![key]);
            let v = Bytes::from(vec![value]);
            let old = map.get(&key).map(|old| Bytes::from(vec![*old]));
            let (request, expected) = match what {
                0 => (Request::Get { key: k }, Response::Value(old)),
                1 => {
                    map.insert(key, value);
                    (Request::Set { key: k, value: v }, Response::Stored)
                }
                2 => (Request::Del { key: k }, Response::Deleted(map.remove(&key).is_some())),
                _ => {
                    let expect = Some(Bytes::from(vec![value ^ 1]));
                    let swaps = old == expect;
                    if swaps {
                        map.insert(key, value);
                    }
                    let expected = if swaps { Response::Swapped } else { Response::Mismatch(old) };
                    (Request::Cas { key: k, expect, new: v }, expected)
                }
            };
            prop_assert_eq!(call(&mut kv, request), expected);
        }

        // The hash depends only on the state, not on the order of the changes.
        let mut copy = Kv::default();
        copy.restore(&kv.snapshot()).unwrap();
        prop_assert_eq!(copy.state_hash(), kv.state_hash());
        let mut rebuilt = Kv::default();
        for (key, value) in map.iter().rev() {
            call(&mut rebuilt, Request::Set { key: vec![*key].into(), value: vec![*value].into() });
        }
        prop_assert_eq!(rebuilt.state_hash(), kv.state_hash());
    }
}

proptest! {
    /// The checker's model is written independently of the store, so this keeps the two in sync.
    #[test]
    fn the_model_of_the_checker_accepts_every_response(
        operations in prop::collection::vec(any_op(), 0..100),
        reply_max in 200..500_usize,
    ) {
        let mut kv = Kv::default();
        let mut state = MapModel::init();
        for (op, request) in operations {
            let ret = match call_within(&mut kv, request, reply_max) {
                Response::Value(value) => Ret::Value(value),
                Response::Stored => Ret::Stored,
                Response::Deleted(existed) => Ret::Deleted(existed),
                Response::Swapped => Ret::Swapped,
                Response::Mismatch(found) => Ret::Mismatch(found),
                Response::Number(sum) => Ret::Number(sum),
                Response::Page(Page { pairs, next }) => Ret::Page(model::Page { pairs, next }),
                Response::Watching | Response::Usage { .. } => {
                    unreachable!("the model has no such request")
                }
                Response::Error(why) if why.contains("not a 64-bit decimal") => Ret::NotANumber,
                Response::Error(why) if why.contains("overflows 64") => Ret::Overflow,
                Response::Error(why) => {
                    prop_assert!(matches!(op, Op::Scan { .. }), "{}", why);
                    Ret::Refused
                }
            };
            let next = MapModel::step(&state, &op, Some(&ret));
            prop_assert!(next.is_some(), "{:?} must not answer {:?} in {:?}", op, ret, state);
            state = next.unwrap_or_default();
        }
        prop_assert!(state.iter().map(|(key, value)| (key.clone(), value.clone())).eq(pairs(&kv)));
    }
}

/// Generates an operation in both the checker's and the store's representation.
fn any_op() -> impl Strategy<Value = (Op, Request)> {
    let key = || "[a-c]{0,2}".prop_map(Bytes::from);
    let value = || {
        prop_oneof!["[0-2]", "-?0?[0-9]", "x{0,150}", Just(i64::MAX.to_string())]
            .prop_map(Bytes::from)
    };
    let delta = prop_oneof![-2..3_i64, Just(i64::MIN), Just(i64::MAX)];
    prop_oneof![
        key().prop_map(|key| (Op::get(key.clone()), Request::Get { key })),
        (key(), value()).prop_map(|(key, value)| (
            Op::set(key.clone(), value.clone()),
            Request::Set { key, value }
        )),
        key().prop_map(|key| (Op::del(key.clone()), Request::Del { key })),
        (key(), prop::option::of(value()), value()).prop_map(|(key, expect, new)| {
            (
                Op::cas(key.clone(), expect.clone(), new.clone()),
                Request::Cas { key, expect, new },
            )
        }),
        (key(), delta)
            .prop_map(|(key, delta)| (Op::incr(key.clone(), delta), Request::Incr { key, delta })),
        (key(), prop::option::of(key()), 0..6_u64).prop_map(|(start, end, limit)| {
            (
                Op::scan(start.clone(), end.clone(), limit),
                Request::Scan { start, end, limit },
            )
        }),
    ]
}

/// A store with a minimal stand-in for the cluster: a log index, a clock and timers.
#[derive(Default)]
struct Group {
    kv: Kv,
    effects: Effects,
    index: u64,
    now: Instant,
}

impl Group {
    fn call(&mut self, request: Request) -> Response {
        self.execute(None, request)
    }

    fn call_as(&mut self, client: u64, request: Request) -> Response {
        self.execute(Some(ClientId(client)), request)
    }

    fn execute(&mut self, client: Option<ClientId>, request: Request) -> Response {
        self.index += 1;
        let context = QueryContext::at(self.index).with_time(self.now);
        let context = client.map_or(context, |client| context.with_client(client));
        let mut reply = Reply::new(64 << 10);
        self.kv.apply(
            &request.encode(),
            &mut Context::new(context, &mut self.effects),
            &mut reply,
        );
        Response::decode(&Bytes::copy_from_slice(reply.as_bytes())).expect("the response is valid")
    }

    /// Advances the clock and returns how many timers fired.
    fn sleep(&mut self, time: Duration) -> usize {
        let mut fired = 0;
        self.now += time;
        while let Some(timer) = self.effects.timers.take_due(self.now) {
            let context = QueryContext::at(self.index + 1).with_time(self.now);
            self.kv
                .timer(timer, &mut Context::new(context, &mut self.effects));
            fired += 1;
        }
        fired
    }

    /// Drains all pending events and returns those for `client`.
    fn changes(&mut self, client: u64) -> Vec<Change> {
        std::mem::take(&mut self.effects.messages)
            .into_iter()
            .filter(|(to, _)| *to == ClientId(client))
            .map(|(_, change)| Change::decode(&change).expect("the change is valid"))
            .collect()
    }
}

const CONTEXT: QueryContext = QueryContext::at(1);

/// Classifies and executes a request, as a node would.
fn execute(kv: &mut Kv, request: &Bytes, reply: &mut Reply) {
    match Kv::classify(request) {
        Class::Read => kv.query(request, &CONTEXT, reply),
        Class::Write => kv.apply(
            request,
            &mut Context::new(CONTEXT, &mut Effects::default()),
            reply,
        ),
    }
}

fn call(kv: &mut Kv, request: Request) -> Response {
    call_within(kv, request, 64 << 10)
}

fn call_within(kv: &mut Kv, request: Request, reply_max: usize) -> Response {
    let bytes = request.encode();
    let mut reply = Reply::new(reply_max);
    execute(kv, &bytes, &mut reply);
    Response::decode(&Bytes::copy_from_slice(reply.as_bytes())).expect("the response is valid")
}

fn get(key: &str) -> Request {
    Request::Get {
        key: Bytes::copy_from_slice(key.as_bytes()),
    }
}

fn set(key: &str, value: &str) -> Request {
    Request::Set {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
    }
}

fn set_for(key: &str, value: &str, seconds: u64) -> Request {
    let Request::Set { key, value } = set(key, value) else {
        unreachable!("`set` makes this request")
    };
    Request::SetFor {
        key,
        value,
        ttl: Duration::from_secs(seconds),
    }
}

fn pairs(kv: &Kv) -> Vec<(Bytes, Bytes)> {
    scan::merge_sorted(kv.iter().map(|partition| partition.pairs.iter())).collect()
}
