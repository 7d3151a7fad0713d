mod random;

use r2p2::Instant;

use super::super::BUDGET_DEFAULT;
use super::super::increments::Totals;
use super::*;

/// `(call, ret, op, reply)`.
type Answered = (u64, u64, Op, Ret);

fn answered(operations: impl IntoIterator<Item = Answered>) -> History<Op, Ret> {
    let operation = |(client, (call, ret, input, output))| Operation {
        client,
        call: Instant::from_nanos(call),
        ret: Some(Instant::from_nanos(ret)),
        input,
        output: Some(output),
    };
    (1..).zip(operations).map(operation).collect()
}

/// Adds an operation with an unknown outcome to a history.
fn and_unknown(mut history: History<Op, Ret>, call: u64, input: Op) -> History<Op, Ret> {
    history.call(99, Instant::from_nanos(call), input);
    history
}

fn value(value: &'static str) -> Ret {
    Ret::Value(Some(value.into()))
}

const NOTHING: Ret = Ret::Value(None);

fn page(pairs: &[(&'static str, &'static str)], next: Option<&'static str>) -> Ret {
    let pairs = pairs
        .iter()
        .map(|&(key, value)| (key.into(), value.into()))
        .collect();
    Ret::Page(Page {
        pairs,
        next: next.map(Bytes::from),
    })
}

fn passes(history: &History<Op, Ret>) {
    let verdict = check(history, BUDGET_DEFAULT).verdict;
    assert_eq!(verdict, Verdict::Linearizable, "{verdict}");
}

fn fails(history: &History<Op, Ret>) -> Violation {
    match check(history, BUDGET_DEFAULT).verdict {
        Verdict::NotLinearizable(violation) => violation,
        verdict => panic!("{verdict}"),
    }
}

#[test]
fn correct_answers_of_every_operation_pass() {
    passes(&answered([
        (0, 1, Op::get("a"), NOTHING),
        (2, 3, Op::set("a", "x"), Ret::Stored),
        (4, 5, Op::get("a"), value("x")),
        (
            6,
            7,
            Op::cas("a", None, "y"),
            Ret::Mismatch(Some("x".into())),
        ),
        (8, 9, Op::cas("a", Some("x".into()), "y"), Ret::Swapped),
        (10, 11, Op::incr("a", 1), Ret::NotANumber),
        (12, 13, Op::del("a"), Ret::Deleted(true)),
        (14, 15, Op::del("a"), Ret::Deleted(false)),
        (16, 17, Op::cas("a", None, "41"), Ret::Swapped),
        (18, 19, Op::incr("a", 1), Ret::Number(42)),
        (20, 21, Op::incr("a", i64::MAX), Ret::Overflow),
        (22, 23, Op::incr("b", -7), Ret::Number(-7)),
        (24, 25, Op::set("c", "too long"), Ret::Refused),
        (26, 27, Op::get("c"), NOTHING),
        (
            28,
            29,
            Op::scan("", None, 9),
            page(&[("a", "42"), ("b", "-7")], None),
        ),
    ]));
}

#[test]
fn only_canonical_decimal_values_are_numbers() {
    for (text, is_number) in [
        ("7", true),
        ("-7", true),
        ("+7", false),
        ("07", false),
        ("-0", false),
        ("", false),
    ] {
        assert_eq!(
            parse_counter(&Some(text.into())).is_some(),
            is_number,
            "{text}"
        );
    }
    assert_eq!(
        parse_counter(&Some("-9223372036854775808".into())),
        Some(i64::MIN)
    );
    assert_eq!(parse_counter(&Some("9223372036854775808".into())), None);
    assert_eq!(parse_counter(&None), Some(0));
}

#[test]
fn a_reply_of_the_wrong_kind_fails() {
    fails(&answered([(0, 1, Op::get("a"), Ret::Number(0))]));
    fails(&answered([(0, 1, Op::get("a"), page(&[], None))]));
    fails(&answered([(0, 1, Op::scan("", None, 9), Ret::Stored)]));
}

#[test]
fn a_stale_read_fails() {
    let violation = fails(&answered([
        (0, 1, Op::set("a", "1"), Ret::Stored),
        (2, 3, Op::set("a", "2"), Ret::Stored),
        (4, 5, Op::get("a"), value("1")),
    ]));
    assert_eq!(violation.key, Some("a".into()));
}

#[test]
fn a_lost_update_fails() {
    fails(&answered([
        (0, 1, Op::set("a", "1"), Ret::Stored),
        (2, 10, Op::cas("a", Some("1".into()), "2"), Ret::Swapped),
        (3, 11, Op::cas("a", Some("1".into()), "3"), Ret::Swapped),
    ]));
    fails(&answered([
        (0, 10, Op::incr("a", 1), Ret::Number(1)),
        (0, 10, Op::incr("a", 1), Ret::Number(1)),
    ]));
}

#[test]
fn a_duplicated_increment_fails() {
    fails(&answered([
        (0, 1, Op::incr("a", 1), Ret::Number(1)),
        (2, 3, Op::get("a"), value("2")),
    ]));
    fails(&answered([(0, 1, Op::incr("a", 1), Ret::Number(2))]));

    // One increment with an unknown outcome explains one additional step.
    let one_step = answered([
        (0, 1, Op::incr("a", 1), Ret::Number(1)),
        (2, 3, Op::get("a"), value("2")),
    ]);
    passes(&and_unknown(one_step, 0, Op::incr("a", 1)));
    let two_steps = answered([
        (0, 1, Op::incr("a", 1), Ret::Number(1)),
        (2, 3, Op::get("a"), value("3")),
    ]);
    fails(&and_unknown(two_steps, 0, Op::incr("a", 1)));
}

#[test]
fn a_read_of_a_value_never_written_fails() {
    fails(&answered([
        (0, 9, Op::set("a", "1"), Ret::Stored),
        (1, 8, Op::get("a"), value("7")),
    ]));
}

#[test]
fn an_unknown_write_takes_effect_later_or_never() {
    let later = answered([
        (0, 1, Op::set("a", "1"), Ret::Stored),
        (5, 6, Op::get("a"), value("1")),
        (7, 8, Op::get("a"), value("2")),
        (9, 10, Op::get("a"), value("2")),
    ]);
    passes(&and_unknown(later, 2, Op::set("a", "2")));

    let never = answered([
        (0, 1, Op::set("a", "1"), Ret::Stored),
        (5, 6, Op::get("a"), value("1")),
    ]);
    passes(&and_unknown(never, 2, Op::set("a", "2")));

    let twice = answered([
        (0, 1, Op::set("a", "1"), Ret::Stored),
        (5, 6, Op::get("a"), value("2")),
        (7, 8, Op::set("a", "3"), Ret::Stored),
        (9, 10, Op::get("a"), value("2")),
    ]);
    fails(&and_unknown(twice, 2, Op::set("a", "2")));

    let before_it_was_sent = answered([(0, 1, Op::get("a"), value("2"))]);
    fails(&and_unknown(before_it_was_sent, 2, Op::set("a", "2")));
}

#[test]
fn every_kind_of_unknown_write_may_take_effect() {
    let read = |seen| {
        answered([
            (0, 1, Op::set("a", "1"), Ret::Stored),
            (5, 6, Op::get("a"), seen),
        ])
    };
    passes(&and_unknown(read(NOTHING), 2, Op::del("a")));
    passes(&and_unknown(
        read(value("2")),
        2,
        Op::cas("a", Some("1".into()), "2"),
    ));
    fails(&and_unknown(
        read(value("2")),
        2,
        Op::cas("a", Some("0".into()), "2"),
    ));
    passes(&and_unknown(read(value("11")), 2, Op::incr("a", 10)));
    fails(&and_unknown(read(value("11")), 2, Op::incr("b", 10)));
}

#[test]
fn a_read_must_not_see_an_older_value_than_a_finished_read() {
    // Both values are valid during the write, but once a read returns the new one, there's no going
    // back.
    let writes = || [(0, 100, Op::set("a", "1"), Ret::Stored)].into_iter();
    passes(&answered(writes().chain([
        (10, 11, Op::get("a"), NOTHING),
        (12, 13, Op::get("a"), value("1")),
    ])));
    fails(&answered(writes().chain([
        (10, 11, Op::get("a"), value("1")),
        (12, 13, Op::get("a"), NOTHING),
    ])));
    passes(&answered(writes().chain([
        (10, 12, Op::get("a"), value("1")),
        (11, 13, Op::get("a"), NOTHING),
    ])));
}

#[test]
fn operations_that_were_not_executed_are_left_out() {
    let mut history = answered([(0, 1, Op::get("a"), NOTHING)]);
    let ticket = history.call(1, Instant::from_nanos(2), Op::set("a", "1"));
    history.record_not_executed(ticket);
    let report = check(&history, BUDGET_DEFAULT);
    assert!(report.verdict.is_linearizable());
    assert_eq!(report.operations, 1);
    assert_eq!(report.not_executed, 1);
    assert_eq!(report.unknown, 0);
    assert_eq!(report.partitions, 1);
}

#[test]
fn the_smallest_failing_partition_is_reported() {
    let mut operations = vec![(0, 1, Op::get("small"), value("7"))];
    for at in 1..5 {
        operations.push((10 * at, 10 * at + 1, Op::set("good", "1"), Ret::Stored));
        operations.push((10 * at, 10 * at + 1, Op::get("large"), value("7")));
    }

    let report = check(&answered(operations), BUDGET_DEFAULT);
    let Verdict::NotLinearizable(violation) = &report.verdict else {
        panic!("{}", report.verdict)
    };
    assert_eq!(
        (violation.key.clone(), violation.operations),
        (Some("small".into()), 1)
    );
    assert_eq!(report.partitions, 3);
    assert!(
        report
            .verdict
            .to_string()
            .starts_with("not linearizable (key b\"small\", 1 operations)\nno order explains:")
    );
}

#[test]
fn undecided_is_worse_than_a_pass_and_a_violation_is_worst() {
    let history = answered([
        (0, 9, Op::set("a", "1"), Ret::Stored),
        (2, 8, Op::get("a"), value("1")),
    ]);
    assert!(matches!(
        check(&history, 0).verdict,
        Verdict::Undecided(Undecided { key: Some(_), .. })
    ));

    let undecided = |operations| {
        Verdict::Undecided(Undecided {
            key: None,
            operations,
            explored: 0,
            excerpt: String::new(),
        })
    };
    let violation = |operations| {
        Verdict::NotLinearizable(Violation {
            key: None,
            operations,
            excerpt: String::new(),
        })
    };
    let from_bad_to_worse = [
        Verdict::Linearizable,
        undecided(2),
        undecided(1),
        violation(2),
        violation(1),
    ];

    for (at, worse) in from_bad_to_worse.iter().enumerate() {
        assert!(
            from_bad_to_worse[..at]
                .iter()
                .all(|better| is_worse(worse, better) && !is_worse(better, worse))
        );
        assert!(!is_worse(worse, worse));
    }
}

#[test]
fn a_scan_must_see_the_map_at_one_point_in_time() {
    let writes = || {
        [
            (0, 1, Op::set("a", "1"), Ret::Stored),
            (0, 1, Op::set("b", "1"), Ret::Stored),
        ]
        .into_iter()
        .chain([
            (10, 90, Op::set("a", "2"), Ret::Stored),
            (10, 90, Op::set("b", "2"), Ret::Stored),
        ])
    };
    let scan = |call, a, b| {
        (
            call,
            call + 1,
            Op::scan("", None, 9),
            page(&[("a", a), ("b", b)], None),
        )
    };

    for (a, b) in [("1", "1"), ("1", "2"), ("2", "1"), ("2", "2")] {
        passes(&answered(writes().chain([scan(20, a, b)])));
    }
    passes(&answered(
        writes().chain([scan(20, "1", "2"), scan(30, "2", "2")]),
    ));

    // Each key is linearizable on its own, but one scan saw only the write to `b`, and the other
    // only the write to `a`.
    let long_scan = |a, b| {
        (
            20,
            60,
            Op::scan("", None, 9),
            page(&[("a", a), ("b", b)], None),
        )
    };
    let violation = fails(&answered(
        writes().chain([long_scan("1", "2"), long_scan("2", "1")]),
    ));
    assert_eq!(violation.key, None);

    // Here key `a` alone shows the violation.
    let violation = fails(&answered(
        writes().chain([scan(20, "2", "1"), scan(30, "1", "2")]),
    ));
    assert_eq!(violation.key, Some("a".into()));
}

#[test]
fn scans_can_decide_orders_that_single_keys_leave_open() {
    // Nothing reads between the writes, so each key on its own allows either order. Whichever the
    // search tries first, one of these histories needs the other.
    for (a, b) in [("1", "1"), ("1", "2"), ("2", "1"), ("2", "2")] {
        passes(&answered([
            (0, 9, Op::set("a", "1"), Ret::Stored),
            (0, 9, Op::set("a", "2"), Ret::Stored),
            (0, 9, Op::set("b", "1"), Ret::Stored),
            (0, 9, Op::set("b", "2"), Ret::Stored),
            (
                10,
                11,
                Op::scan("", None, 9),
                page(&[("a", a), ("b", b)], None),
            ),
        ]));
    }

    // The per-key order can't tell which write of "1" the scan saw, so this needs the search over
    // the whole map.
    passes(&answered([
        (0, 10, Op::set("a", "1"), Ret::Stored),
        (11, 12, Op::set("a", "2"), Ret::Stored),
        (13, 20, Op::set("a", "1"), Ret::Stored),
        (14, 15, Op::set("b", "1"), Ret::Stored),
        (
            5,
            30,
            Op::scan("", None, 9),
            page(&[("a", "1"), ("b", "1")], None),
        ),
    ]));
}

#[test]
fn pages_must_continue_without_gaps() {
    let stored = || {
        [
            (0, 1, Op::set("a", "1"), Ret::Stored),
            (0, 1, Op::set("b", "2"), Ret::Stored),
        ]
        .into_iter()
        .chain([(0, 1, Op::set("c", "3"), Ret::Stored)])
    };
    let scan = |start, end: Option<&'static str>, limit, seen| {
        answered(stored().chain([(5, 6, Op::scan(start, end.map(Bytes::from), limit), seen)]))
    };

    passes(&scan(
        "",
        None,
        2,
        page(&[("a", "1"), ("b", "2")], Some("c")),
    ));
    passes(&scan("b", None, 2, page(&[("b", "2"), ("c", "3")], None)));
    passes(&scan("aa", Some("c"), 2, page(&[("b", "2")], None)));

    // A page may stop early for lack of space, but must then report the next key.
    passes(&scan("", None, 9, page(&[("a", "1")], Some("b"))));
    fails(&scan("", None, 9, page(&[("a", "1")], None)));

    // These pages skip a key, inside the page or at its end.
    fails(&scan("", None, 2, page(&[("a", "1"), ("c", "3")], None)));
    fails(&scan("", None, 2, page(&[("a", "1")], Some("c"))));
    fails(&scan("", None, 2, page(&[("a", "1")], Some("aa"))));

    // These pages are impossible for any map.
    fails(&scan(
        "",
        None,
        9,
        page(&[("b", "2"), ("a", "1")], Some("c")),
    ));
    fails(&scan("b", None, 9, page(&[("a", "1")], None)));
    fails(&scan(
        "",
        Some("b"),
        9,
        page(&[("a", "1"), ("b", "2")], None),
    ));
    fails(&scan(
        "",
        None,
        1,
        page(&[("a", "1"), ("b", "2")], Some("c")),
    ));
    fails(&scan("", None, 9, page(&[], Some("a"))));

    // A range that ends before it starts is empty.
    passes(&scan("c", Some("a"), 9, page(&[], None)));
    fails(&scan("c", Some("a"), 9, page(&[("b", "2")], None)));
}

#[test]
fn a_scan_of_a_key_never_written_fails() {
    let violation = fails(&answered([(
        0,
        1,
        Op::scan("", None, 9),
        page(&[("ghost", "1")], None),
    )]));
    assert_eq!(violation.key, Some("ghost".into()));
}

#[test]
fn an_unanswered_scan_is_ignored() {
    let history = answered([
        (0, 1, Op::set("a", "1"), Ret::Stored),
        (2, 3, Op::get("a"), value("1")),
    ]);
    let report = check(
        &and_unknown(history, 0, Op::scan("", None, 9)),
        BUDGET_DEFAULT,
    );
    assert!(report.verdict.is_linearizable());
    assert_eq!((report.scans, report.unknown), (1, 1));
}

#[test]
fn increments_are_collected() {
    let history = answered([
        (0, 1, Op::incr("a", 2), Ret::Number(2)),
        (0, 1, Op::incr("a", i64::MAX), Ret::Overflow),
        (0, 1, Op::incr("a", 9), Ret::Refused),
        (0, 1, Op::get("a"), value("2")),
        (0, 1, Op::set("b", "2"), Ret::Stored),
    ]);
    let history = and_unknown(history, 5, Op::incr("a", 3));

    let found = increments(&history, b"a").unwrap();
    assert_eq!(
        found,
        [
            Increment::Answered { delta: 2, value: 2 },
            Increment::Unknown { delta: 3 }
        ]
    );
    assert!(Totals::new(0, 5, found.iter().copied()).check().is_ok());
    assert!(Totals::new(0, 6, found).check().is_err());

    assert_eq!(
        increments(&history, b"b"),
        Err(NotACounter(KeyOp::Set("2".into())))
    );
    let down = and_unknown(history, 6, Op::incr("a", -1));
    assert_eq!(increments(&down, b"a"), Err(NotACounter(KeyOp::Incr(-1))));
}
