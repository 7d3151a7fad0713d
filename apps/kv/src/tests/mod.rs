use std::collections::BTreeMap;
use std::time::Duration;

use history::linearizability::Model;
use history::linearizability::kv::{self as model, MapModel, Op, Ret};
use hovercraft::client::CallErrorKind;
use hovercraft::service::Bytewise;
use hovercraft::testing::{Caller, Harness, Session};
use proptest::prelude::*;

use super::expiries::BATCH_PAUSE;
use super::*;

mod on_disk;

#[test]
fn set_get_del() {
    let mut kv = store();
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
    assert!(pairs(kv.state()).is_empty());
}

#[test]
fn cas_replaces_only_the_expected_value() {
    let mut kv = store();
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
    let mut kv = store();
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
    let mut kv = store();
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
    let mut kv = store();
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
    let mut kv = store();
    for i in 0..20 {
        call(&mut kv, set(&format!("k{i:02}"), &"x".repeat(5000)));
    }

    let mut scan = |start: &Bytes, limit| {
        let request = Request::Scan {
            start: start.clone(),
            end: None,
            limit: 1000,
        };
        kv.set_reply_max(limit);
        call(&mut kv, request)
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
    assert!(matches!(call(&mut store(), scan), Response::Error(_)));
}

#[test]
fn malformed_requests_are_refused_as_writes_and_change_nothing() {
    let mut kv = store();
    call(&mut kv, set("a", "1"));
    let hash = kv.state().state_hash();

    for garbage in [&b""[..], b"\xff\xff", b"\x01", b"\x02\0\0\0\xff"] {
        assert_eq!(kv.call(garbage).unwrap_err().kind(), CallErrorKind::Refused);
        assert_eq!(Kv::classify(garbage), Class::Write);
    }
    assert_eq!(kv.state().state_hash(), hash);
}

#[test]
fn the_error_for_a_long_value_names_the_limit() {
    let mut kv = store();
    let request = Request::Set {
        key: "a".into(),
        value: vec![0; VALUE_MAX + 1].into(),
    };
    kv.set_request_max(2 * VALUE_MAX);
    let error = kv.call(&request.encode()).unwrap_err();
    assert_eq!(error.kind(), CallErrorKind::Refused);
    assert!(error.reason().contains(&VALUE_MAX.to_string()), "{error}");
    assert!(pairs(kv.state()).is_empty());
}

#[test]
fn the_error_for_a_newer_snapshot_names_its_version() {
    let mut kv = store();
    call(&mut kv, set("a", "1"));

    let mut newer = kv.state().snapshot();
    let at = newer
        .windows(8)
        .position(|bytes| bytes == SNAPSHOT_MAGIC)
        .unwrap()
        + 8;
    newer[at..at + 4].copy_from_slice(&5_u32.to_be_bytes());

    let mut copy = copy_of(&kv);
    let error = copy.restore(&newer).unwrap_err().to_string();
    assert!(
        error.contains("version 5, but this build reads 4"),
        "{error}"
    );
    assert_eq!(pairs(&copy).len(), 1, "a rejected snapshot changes nothing");
}

#[test]
fn invalid_snapshots_are_rejected() {
    let mut kv = store();
    call(&mut kv, set("a", "1"));
    let good = kv.state().snapshot();
    let mut copy = copy_of(&kv);
    for bad in [
        &good[..good.len() - 1],
        &good[..4],
        b"something else entirely",
        &[&good[..], b"x"].concat(),
    ] {
        assert!(copy.restore(bad).is_err());
        assert_eq!(pairs(&copy).len(), 1, "a rejected snapshot changes nothing");
    }
}

#[test]
fn a_view_never_changes_and_equal_states_have_equal_snapshots() {
    let mut kv = store();
    for n in 0..100 {
        call(&mut kv, set(&format!("{n:03}"), "1"));
    }
    let before = kv.state().snapshot();
    let view = kv.state().view();

    for n in 50..150 {
        call(&mut kv, set(&format!("{n:03}"), "2"));
        let key = format!("{:03}", n - 50).into();
        call(&mut kv, Request::Del { key });
    }

    let other = copy_of(&kv);
    let mut written = Vec::new();
    view.write(&mut written).unwrap();
    assert_eq!(written, before);
    assert_eq!(
        (other.snapshot(), other.state_hash(), pairs(&other).len()),
        (kv.state().snapshot(), kv.state().state_hash(), 50)
    );
}

#[test]
fn a_value_expires_unless_it_is_replaced() {
    let mut kv = store();
    for key in ["gone", "kept", "swapped", "deleted", "renewed", "counter"] {
        assert_eq!(call(&mut kv, set_for(key, "1", 10)), Response::Stored);
    }

    call(&mut kv, set("kept", "1"));
    call(
        &mut kv,
        Request::Cas {
            key: "swapped".into(),
            expect: Some("1".into()),
            new: "2".into(),
        },
    );
    call(
        &mut kv,
        Request::Cas {
            key: "gone".into(),
            expect: Some("2".into()),
            new: "3".into(),
        },
    );
    call(
        &mut kv,
        Request::Del {
            key: "deleted".into(),
        },
    );
    call(&mut kv, set("deleted", "again"));
    call(&mut kv, set_for("renewed", "1", 20));
    call(
        &mut kv,
        Request::Incr {
            key: "counter".into(),
            delta: 1,
        },
    );

    kv.advance(Duration::from_millis(9999));
    assert_eq!(pairs(kv.state()).len(), 6);
    kv.advance(Duration::from_millis(1));

    let keys = |kv: &Kv| {
        pairs(kv)
            .into_iter()
            .map(|(key, _)| key)
            .collect::<Vec<_>>()
    };
    assert_eq!(keys(kv.state()), ["deleted", "kept", "renewed", "swapped"]);
    kv.advance(Duration::from_secs(10));
    assert_eq!(pairs(kv.state()).len(), 3);
    assert_eq!(kv.next_timer(), None);
}

#[test]
fn a_watching_client_receives_each_change_once() {
    let mut kv = store();
    call(&mut kv, set("a/0", "before"));
    let watch = Request::Watch {
        prefix: "a/".into(),
    };
    let [first, second] = [kv.connect(), kv.connect()];
    let anonymous = kv.connect_as(Caller::default().anonymous());
    assert_eq!(call_from(&mut kv, first, watch.clone()), Response::Watching);
    assert!(
        matches!(call_from(&mut kv, anonymous, watch), Response::Error(_)),
        "it has no session"
    );

    call(&mut kv, set("b", "elsewhere"));
    call(&mut kv, set_for("a/1", "x", 10));
    call(
        &mut kv,
        Request::Incr {
            key: "a/n".into(),
            delta: 2,
        },
    );
    call(
        &mut kv,
        Request::Cas {
            key: "a/n".into(),
            expect: Some("1".into()),
            new: "3".into(),
        },
    );
    call(
        &mut kv,
        Request::Cas {
            key: "a/n".into(),
            expect: Some("2".into()),
            new: "3".into(),
        },
    );
    call(&mut kv, Request::Del { key: "a/n".into() });
    call(&mut kv, Request::Del { key: "a/n".into() });
    kv.advance(Duration::from_secs(10));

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
    assert_eq!(changes(&mut kv, first), expected);

    let hash = kv.state().state_hash();
    call_from(&mut kv, second, Request::Watch { prefix: "".into() });
    assert_ne!(kv.state().state_hash(), hash);
    kv.expire(second);
    assert_eq!(kv.state().state_hash(), hash);
}

#[test]
fn values_expire_at_their_own_times() {
    let mut kv = store();
    for n in (1..=100).rev() {
        call(&mut kv, set_for(&format!("{n:03}"), "v", n));
    }
    for left in (0..100).rev() {
        kv.advance(Duration::from_secs(1));
        assert_eq!(pairs(kv.state()).len(), left);
    }
}

#[test]
fn many_equal_deadlines_take_several_entries_but_no_request_sees_an_expired_value() {
    let mut kv = store();
    let count = 16 * TIMER_BATCH_MAX;
    for n in 0..count {
        call(&mut kv, set_for(&n.to_string(), "7", 1));
    }

    kv.advance(Duration::from_secs(1));
    let left = pairs(kv.state());
    assert_eq!(left.len(), count - 128);

    assert_eq!(
        call(
            &mut kv,
            Request::Get {
                key: left[0].0.clone()
            }
        ),
        Response::Value(None)
    );
    assert_eq!(
        call(
            &mut kv,
            Request::Scan {
                start: Bytes::new(),
                end: None,
                limit: 1
            }
        ),
        Response::Page(Page::default())
    );
    assert_eq!(
        call(
            &mut kv,
            Request::Incr {
                key: left[0].0.clone(),
                delta: 1
            }
        ),
        Response::Number(1)
    );

    assert_eq!(
        kv.next_timer(),
        Some(kv.now() + BATCH_PAUSE),
        "the next batch waits for its pause"
    );
    for _ in 0..20 {
        kv.advance(BATCH_PAUSE);
    }
    assert_eq!((pairs(kv.state()).len(), kv.next_timer()), (1, None));
}

#[test]
fn expiry_keeps_up_with_writes_that_are_faster_than_its_timer() {
    // A million writes per second, whose values live for a millisecond.
    let mut kv = store();
    for number in 0..20_000 {
        call(
            &mut kv,
            Request::SetFor {
                key: number.to_string().into(),
                value: "v".into(),
                ttl: Duration::from_millis(1),
            },
        );
        kv.advance(Duration::from_micros(1));
        let stored = kv.state().pairs.len();
        assert!(stored < 1200, "{stored} values after {number} writes");
    }
}

#[test]
fn writes_remove_expired_values_and_notify_watchers_while_the_timer_is_late() {
    let mut kv = store();
    for n in 0..1000 {
        call(&mut kv, set_for(&format!("old{n}"), "v", 1));
    }
    let watcher = kv.connect();
    call_from(
        &mut kv,
        watcher,
        Request::Watch {
            prefix: "old".into(),
        },
    );

    kv.advance(Duration::from_secs(1));
    for n in 0..1500 {
        call(&mut kv, set_for(&format!("new{n}"), "v", 1));
    }
    assert_eq!(changes(&mut kv, watcher).len(), 1000);
    assert_eq!(pairs(kv.state()).len(), 1500);
}

#[test]
fn writes_that_remove_expired_values_do_not_slow_down_the_timer() {
    let mut kv = store();
    for n in 0..20 * TIMER_BATCH_MAX {
        call(&mut kv, set_for(&format!("old{n}"), "v", 1));
    }
    kv.advance(Duration::from_secs(1));

    // Enough writes for one of their batches in each half of the timer's pause.
    for round in 0..40 {
        kv.advance(BATCH_PAUSE / 2);
        for n in 0..WRITE_BATCH_MAX / 2 {
            call(&mut kv, set_for(&format!("new{round}/{n}"), "v", 60));
        }
    }
    assert_eq!(kv.state().pairs.with_prefix(b"old").count(), 0);
}

#[test]
fn a_write_with_a_deadline_restarts_a_timer_that_was_skipped() {
    let mut original = store();
    call(&mut original, set_for("a", "1", 1));
    // The framework keeps the timers, so a copy of the store has lost its timer as after a skip.
    let snapshot = original.state().snapshot();
    let mut kv: Store = Harness::new(move || {
        let mut copy = Kv::default();
        copy.restore(&snapshot).unwrap();
        copy
    });
    kv.advance(Duration::from_secs(2));
    assert_eq!(pairs(kv.state()).len(), 1);

    call(&mut kv, set_for("b", "2", 60));
    kv.advance(BATCH_PAUSE);
    assert_eq!(pairs(kv.state()), [("b".into(), "2".into())]);
}

#[test]
fn expiries_are_reported_in_the_order_of_their_deadlines() {
    let mut kv = store();
    let keys = Vec::from_iter((0..3 * TIMER_BATCH_MAX).rev().map(|n| format!("{n:03}")));
    for key in &keys {
        call(&mut kv, set_for(key, "v", 1));
        kv.advance(Duration::from_nanos(1));
    }
    let watcher = kv.connect();
    call_from(&mut kv, watcher, Request::Watch { prefix: "".into() });

    kv.advance(Duration::from_secs(2));
    let expected = Vec::from_iter(keys.into_iter().map(|key| Change::Expired(key.into())));
    assert_eq!(changes(&mut kv, watcher), expected);
}

#[test]
fn a_write_that_overtakes_the_timer_reports_the_expiry_first() {
    let mut kv = store();
    call(&mut kv, set_for("a", "1", 1));
    let watcher = kv.connect();
    call_from(&mut kv, watcher, Request::Watch { prefix: "a".into() });

    kv.advance(Duration::from_secs(1));
    assert_eq!(call(&mut kv, get("a")), Response::Value(None));
    call(&mut kv, set("a", "2"));
    let set = Change::Set {
        key: "a".into(),
        value: "2".into(),
    };
    assert_eq!(
        changes(&mut kv, watcher),
        [Change::Expired("a".into()), set]
    );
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
    let mut kv = store();
    call(&mut kv, set_for("a", "1", 10));
    assert_eq!(
        call(&mut kv, Request::Quota { bytes: None }),
        Response::Usage {
            used: 20 + 3 * 32,
            quota: 8 << 30
        }
    );
}

#[test]
fn a_snapshot_contains_expiries_and_watches() {
    let mut kv = store();
    call(&mut kv, set_for("a", "1", 10));
    let watcher = kv.connect();
    call_from(&mut kv, watcher, Request::Watch { prefix: "a".into() });

    let snapshot = kv.state().snapshot();
    kv.restart();
    assert_eq!(kv.state().snapshot(), snapshot);

    kv.advance(Duration::from_secs(10));
    assert_eq!(changes(&mut kv, watcher), [Change::Expired("a".into())]);
    assert!(pairs(kv.state()).is_empty());
}

proptest! {
    #[test]
    fn the_store_behaves_like_a_map(
        operations in prop::collection::vec((0..4u8, 0..5u8, 0..4u8), 0..100),
    ) {
        let mut kv = store();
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
        let copy = copy_of(&kv);
        prop_assert_eq!(copy.state_hash(), kv.state().state_hash());
        let mut rebuilt = store();
        for (key, value) in map.iter().rev() {
            call(&mut rebuilt, Request::Set { key: vec![*key].into(), value: vec![*value].into() });
        }
        prop_assert_eq!(rebuilt.state().state_hash(), kv.state().state_hash());
    }
}

proptest! {
    /// The checker's model is written independently of the store, so this keeps the two in sync.
    #[test]
    fn the_model_of_the_checker_accepts_every_response(
        operations in prop::collection::vec(any_op(), 0..100),
        reply_max in 200..500_usize,
    ) {
        let mut kv = store();
        kv.set_reply_max(reply_max);
        let mut state = MapModel::init();
        for (op, request) in operations {
            let ret = match call(&mut kv, request) {
                Response::Page(Page { pairs, next }) => Ret::Page(model::Page { pairs, next }),
                Response::Error(why) if why.contains("not a 64-bit decimal") => Ret::NotANumber,
                Response::Error(why) if why.contains("overflows 64") => Ret::Overflow,
                Response::Error(why) => {
                    prop_assert!(matches!(op, Op::Scan { .. }), "{}", why);
                    Ret::Refused
                }
                other => checked::decode_reply(&other.encode()).unwrap(),
            };
            let next = MapModel::step(&state, &op, Some(&ret));
            prop_assert!(next.is_some(), "{:?} must not answer {:?} in {:?}", op, ret, state);
            state = next.unwrap_or_default();
        }
        let expected = state.iter().map(|(key, value)| (key.clone(), value.clone()));
        prop_assert!(expected.eq(pairs(kv.state())));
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

type Store = Harness<Kv, Bytewise>;

fn store() -> Store {
    Harness::new(Kv::default)
}

fn call(kv: &mut Store, request: Request) -> Response {
    let session = kv.session();
    call_from(kv, session, request)
}

fn call_from(kv: &mut Store, session: Session, request: Request) -> Response {
    let reply = kv.call_from(session, &request.encode()).unwrap();
    Response::decode(&reply).expect("the response is valid")
}

fn changes(kv: &mut Store, session: Session) -> Vec<Change> {
    kv.events(session)
        .iter()
        .map(|change| Change::decode(change).expect("the change is valid"))
        .collect()
}

fn copy_of(kv: &Store) -> Kv {
    let mut copy = Kv::default();
    copy.restore(&kv.state().snapshot()).unwrap();
    copy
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
    kv.pairs.iter().collect()
}
