//! Tests the search on a register, with handwritten histories and with random ones small enough to
//! brute-force.

use proptest::prelude::*;
use r2p2::Instant;

use super::*;

/// A register that starts at 0. `Some` is a write and `None` a read.
pub(super) struct Register;

impl Model for Register {
    type Op = Option<u32>;
    type Ret = u32;
    type State = u32;

    fn init() -> u32 {
        0
    }

    fn step(&state: &u32, op: &Option<u32>, ret: Option<&u32>) -> Option<u32> {
        match op {
            Some(value) => Some(*value),
            None => ret.is_none_or(|&ret| ret == state).then_some(state),
        }
    }

    fn observes_only(op: &Option<u32>, _: Option<&u32>) -> bool {
        op.is_none()
    }

    fn overwrites(op: &Option<u32>, _: Option<&u32>) -> bool {
        op.is_some()
    }

    fn needs(op: &Option<u32>, &ret: &u32) -> Option<u32> {
        op.is_none().then_some(ret)
    }

    fn leaves(op: &Option<u32>, _: Option<&u32>) -> Leaves<u32> {
        op.map_or(Leaves::Unchanged, Leaves::Only)
    }
}

pub(super) type RegisterOperation = Operation<Option<u32>, u32>;

pub(super) fn write(value: u32, call: u64, ret: u64) -> RegisterOperation {
    Operation {
        ret: Some(at(ret)),
        output: Some(0),
        ..unknown_write(value, call)
    }
}

pub(super) fn unknown_write(value: u32, call: u64) -> RegisterOperation {
    Operation {
        client: u64::from(value),
        call: at(call),
        ret: None,
        input: Some(value),
        output: None,
    }
}

pub(super) fn read(value: u32, call: u64, ret: u64) -> RegisterOperation {
    Operation {
        client: 0,
        call: at(call),
        ret: Some(at(ret)),
        input: None,
        output: Some(value),
    }
}

fn at(nanos: u64) -> Instant {
    Instant::from_nanos(nanos)
}

fn verdict(operations: impl IntoIterator<Item = RegisterOperation>) -> Verdict {
    check::<Register>(&operations.into_iter().collect(), BUDGET_DEFAULT).verdict
}

fn passes(operations: impl IntoIterator<Item = RegisterOperation>) {
    assert_eq!(verdict(operations), Verdict::Linearizable);
}

fn fails(operations: impl IntoIterator<Item = RegisterOperation>) {
    let verdict = verdict(operations);
    assert!(matches!(verdict, Verdict::NotLinearizable(_)), "{verdict}");
}

#[test]
fn an_empty_history_passes() {
    passes([]);
}

#[test]
fn sequential_operations_pass() {
    passes([
        read(0, 0, 1),
        write(1, 2, 3),
        read(1, 4, 5),
        write(2, 6, 7),
        read(2, 8, 9),
    ]);
}

#[test]
fn a_stale_read_fails() {
    fails([write(1, 0, 1), write(2, 2, 3), read(1, 4, 5)]);
}

#[test]
fn a_read_of_a_value_never_written_fails() {
    fails([write(1, 0, 10), read(7, 5, 20)]);
}

#[test]
fn a_read_before_the_write_fails() {
    fails([read(1, 0, 1), write(1, 2, 3)]);
}

#[test]
fn operations_that_touch_at_one_instant_are_concurrent() {
    passes([write(1, 0, 5), read(0, 5, 6)]);
    fails([write(1, 0, 4), read(0, 5, 6)]);
}

#[test]
fn reads_must_agree_on_the_order_of_concurrent_writes() {
    let writes = [write(1, 0, 100), write(2, 0, 100)];
    passes(
        writes
            .into_iter()
            .chain([read(1, 10, 11), read(2, 12, 13), read(2, 14, 15)]),
    );
    let writes = [write(1, 0, 100), write(2, 0, 100)];
    fails(
        writes
            .into_iter()
            .chain([read(1, 10, 11), read(2, 12, 13), read(1, 14, 15)]),
    );
    let writes = [write(1, 0, 100), write(2, 0, 100)];
    fails(writes.into_iter().chain([read(1, 10, 11), read(0, 12, 13)]));
}

#[test]
fn unread_concurrent_writes_can_come_first() {
    // 2 and 3 return before the read of 1, so both must come before 1, although 1 returned first.
    passes([
        write(2, 0, 20),
        write(3, 0, 21),
        write(1, 0, 10),
        read(1, 30, 31),
    ]);
    // 2 was invoked after 1 returned, so it cannot come before 1.
    fails([write(1, 0, 10), write(2, 11, 20), read(1, 30, 31)]);
    // Only one of the two writes can be the last.
    fails([
        write(1, 0, 10),
        write(2, 0, 10),
        read(1, 30, 31),
        read(2, 32, 33),
    ]);
}

#[test]
fn an_unknown_write_takes_effect_later_or_never() {
    passes([
        write(1, 0, 1),
        unknown_write(2, 2),
        read(1, 10, 11),
        read(2, 12, 13),
        read(2, 14, 15),
    ]);
    passes([
        write(1, 0, 1),
        unknown_write(2, 2),
        read(1, 10, 11),
        write(3, 12, 13),
        read(3, 14, 15),
    ]);
    // An unknown write takes effect at most once, and not before it was invoked.
    fails([
        write(1, 0, 1),
        unknown_write(2, 2),
        read(2, 10, 11),
        write(1, 12, 13),
        read(2, 14, 15),
    ]);
    fails([read(2, 0, 1), unknown_write(2, 2)]);
}

#[test]
fn a_write_with_a_lost_reply_must_take_effect() {
    let executed = |value, call, ret| Operation {
        ret: Some(at(ret)),
        ..unknown_write(value, call)
    };
    passes([executed(1, 0, 10), read(0, 5, 6), read(1, 11, 12)]);
    fails([executed(1, 0, 10), read(0, 11, 12)]);
}

#[test]
fn running_out_of_budget_is_undecided() {
    let operations = || {
        [
            write(2, 0, 20),
            write(3, 0, 21),
            write(1, 0, 10),
            read(1, 30, 31),
        ]
        .into_iter()
        .collect()
    };
    let enough = check::<Register>(&operations(), BUDGET_DEFAULT);
    assert_eq!(enough.verdict, Verdict::Linearizable);

    let exact = check::<Register>(&operations(), enough.explored);
    assert_eq!(exact.verdict, Verdict::Linearizable);

    let short = check::<Register>(&operations(), enough.explored - 1);
    let Verdict::Undecided(undecided) = &short.verdict else {
        panic!("{}", short.verdict)
    };
    assert_eq!(undecided.operations, 4);
    assert!(undecided.explored >= enough.explored);
    assert!(!short.verdict.is_linearizable());
}

#[test]
fn a_report_counts_operations() {
    let mut history: History<_, _> = [write(1, 0, 1), unknown_write(2, 2)].into_iter().collect();
    let refused = history.call(9, at(3), Some(9));
    history.record_not_executed(refused);
    let report = check::<Register>(&history, BUDGET_DEFAULT);
    assert_eq!(report.operations, 2);
    assert_eq!(report.unknown, 1);
    assert_eq!(report.not_executed, 1);
    assert_eq!(report.partitions, 1);
}

#[test]
fn a_failure_names_the_operation() {
    // Writing 7 twice defeats the shortcut in `zones.rs`, which forces a search.
    let operations = [
        write(7, 0, 1),
        write(7, 0, 1),
        write(1, 2, 3),
        read(7, 4, 5),
    ];
    let Verdict::NotLinearizable(violation) = verdict(operations) else {
        panic!("the read of the overwritten 7 must fail")
    };
    assert_eq!(
        violation.excerpt,
        "before:\n  \
         0.000000000s .. 0.000000001s client 7: Some(7) -> 0\n  \
         0.000000000s .. 0.000000001s client 7: Some(7) -> 0\n\
         no order explains:\n  \
         0.000000004s .. 0.000000005s client 0: None -> 7\n\
         together with:\n  \
         0.000000002s .. 0.000000003s client 1: Some(1) -> 0\n\
         reachable state just before: 7\n"
    );

    // Both swaps expect 0, but only one can see it.
    let swap = |client, new| Operation {
        client,
        call: at(0),
        ret: Some(at(9)),
        input: BusyOp::Swap(0, new),
        output: Some(1),
    };
    let verdict = check::<Busy>(
        &[swap(1, 1), swap(2, 2)].into_iter().collect(),
        BUDGET_DEFAULT,
    )
    .verdict;
    let Verdict::NotLinearizable(violation) = verdict else {
        panic!("a lost update must fail")
    };
    assert_eq!(
        violation.excerpt,
        "no order explains:\n  \
         0.000000000s .. 0.000000009s client 2: Swap(0, 2) -> 1\n\
         together with:\n  \
         0.000000000s .. 0.000000009s client 1: Swap(0, 1) -> 1\n\
         reachable state just before: 0\n"
    );
}

/// Whether `order` is a proof on its own, without any search budget.
fn is_proven_by<M: Model>(
    operations: impl IntoIterator<Item = Operation<M::Op, M::Ret>>,
    order: &[usize],
) -> bool {
    let order: Vec<_> = order.iter().copied().map(Ticket).collect();
    check_in_order::<M>(&operations.into_iter().collect(), &order, 0)
        .verdict
        .is_linearizable()
}

#[test]
fn an_order_of_the_writes_needs_no_search_for_the_reads() {
    let writes = || [write(1, 0, 100), write(2, 0, 100), write(1, 0, 100)].into_iter();
    // The last read would be correct after the first write too, but must follow the read of 2.
    let reads = [
        read(1, 14, 15),
        read(2, 12, 13),
        read(1, 10, 11),
        read(0, 0, 200),
        read(1, 101, 102),
    ];
    assert!(is_proven_by::<Register>(writes().chain(reads), &[0, 1, 2]));

    let stale = [read(1, 10, 11), read(0, 12, 13)];
    assert!(!is_proven_by::<Register>(writes().chain(stale), &[0, 1, 2]));
    assert!(!is_proven_by::<Register>(
        writes().chain([read(2, 101, 102)]),
        &[0, 1, 2]
    ));
}

/// A register with every kind of operation: reads, blind writes, swaps and additions.
struct Busy;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum BusyOp {
    Read,
    Write(i8),
    Swap(i8, i8),
    Add(i8),
}

impl BusyOp {
    fn execute(&self, state: i8) -> (i8, i8) {
        match *self {
            Self::Read => (state, state),
            Self::Write(value) => (value, 0),
            Self::Swap(expect, new) if expect == state => (new, 1),
            Self::Swap(..) => (state, 0),
            Self::Add(delta) => (state + delta, state + delta),
        }
    }
}

impl Model for Busy {
    type Op = BusyOp;
    type Ret = i8;
    type State = i8;

    fn init() -> i8 {
        0
    }

    fn step(&state: &i8, op: &BusyOp, ret: Option<&i8>) -> Option<i8> {
        let (after, reply) = op.execute(state);
        ret.is_none_or(|&ret| ret == reply).then_some(after)
    }

    fn observes_only(op: &BusyOp, ret: Option<&i8>) -> bool {
        matches!((op, ret), (BusyOp::Read, _) | (BusyOp::Swap(..), Some(0)))
    }

    fn overwrites(op: &BusyOp, ret: Option<&i8>) -> bool {
        matches!((op, ret), (BusyOp::Write(_), None | Some(0)))
    }

    fn needs(op: &BusyOp, &ret: &i8) -> Option<i8> {
        match *op {
            BusyOp::Read => Some(ret),
            BusyOp::Add(delta) => Some(ret - delta),
            BusyOp::Swap(expect, _) if ret == 1 => Some(expect),
            BusyOp::Swap(..) | BusyOp::Write(_) => None,
        }
    }

    fn leaves(op: &BusyOp, ret: Option<&i8>) -> Leaves<i8> {
        match (op, ret) {
            (BusyOp::Read, _) | (BusyOp::Swap(..), Some(0)) => Leaves::Unchanged,
            (BusyOp::Swap(_, value) | BusyOp::Write(value), _) => Leaves::Only(*value),
            (BusyOp::Add(_), Some(sum)) => Leaves::Only(*sum),
            (BusyOp::Add(1), None) => Leaves::Among(|&state| state > -100),
            (BusyOp::Add(_), None) => Leaves::Among(|_| true),
        }
    }
}

/// Brute force: tries every order, with every subset of the unknown outcomes.
fn some_order_explains(operations: &[Operation<BusyOp, i8>], placed: u32, state: i8) -> bool {
    let is_open = |index: &usize| placed & (1 << index) == 0;
    if (0..operations.len())
        .filter(is_open)
        .all(|index| operations[index].ret.is_none())
    {
        return true;
    }

    (0..operations.len()).filter(is_open).any(|index| {
        let operation = &operations[index];
        let is_first = (0..operations.len()).filter(is_open).all(|other| {
            // An operation can come first only if no remaining operation returned before it was
            // invoked.
            operations[other]
                .ret
                .is_none_or(|ret| ret >= operation.call)
        });
        is_first
            && Busy::step(&state, &operation.input, operation.output.as_ref())
                .is_some_and(|after| some_order_explains(operations, placed | 1 << index, after))
    })
}

fn busy_op() -> impl Strategy<Value = BusyOp> {
    prop_oneof![
        3 => Just(BusyOp::Read),
        4 => (1..4_i8).prop_map(BusyOp::Write),
        2 => (0..4_i8, 1..4_i8).prop_map(|(expect, new)| BusyOp::Swap(expect, new)),
        2 => prop_oneof![Just(1_i8), Just(-1)].prop_map(BusyOp::Add),
    ]
}

/// Generates a linearizable history, then corrupts some of its replies.
fn busy_operations() -> impl Strategy<Value = Vec<Operation<BusyOp, i8>>> {
    // (execution time, time since invocation, time until return, operation, outcome, reply error)
    let operation = (
        0..12_u64,
        0..8_u64,
        0..8_u64,
        busy_op(),
        0..10_u8,
        prop_oneof![9 => Just(0_i8), 1 => -2..3_i8],
    );
    proptest::collection::vec(operation, 0..9).prop_map(|mut operations| {
        operations.sort_by_key(|operation| operation.0);
        let mut state = 0;
        let execute =
            |(moment, before, after, op, fate, change): (u64, u64, u64, BusyOp, u8, i8)| {
                let moment = moment + 10;
                let mut operation = Operation {
                    client: 0,
                    call: at(moment - before),
                    ret: Some(at(moment + after)),
                    input: op,
                    output: None,
                };

                if fate != 0 {
                    let output;
                    (state, output) = operation.input.execute(state);
                    operation.output = Some(output + change);
                }
                match fate {
                    0 | 1 => {
                        operation.ret = None;
                        operation.output = None;
                    }
                    2 => operation.output = None,
                    _ => {}
                }
                operation
            };
        operations.into_iter().map(execute).collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(prerequisites::sample_size(20_000, 1000)))]

    #[test]
    fn agrees_with_trying_every_order(operations in busy_operations()) {
        let expected = some_order_explains(&operations, 0, Busy::init());
        let report = check::<Busy>(&operations.iter().cloned().collect(), BUDGET_DEFAULT);
        match report.verdict {
            Verdict::Linearizable => prop_assert!(expected),
            Verdict::NotLinearizable(violation) => {
                prop_assert!(!expected, "{}", violation.excerpt);
            }
            Verdict::Undecided(_) => {
                prop_assert!(false, "undecided after {} states", report.explored);
            }
        }
    }

    #[test]
    fn a_proof_without_its_reads_is_completed(operations in busy_operations()) {
        let expected = some_order_explains(&operations, 0, Busy::init());
        let operations: Vec<_> = operations.iter().collect();
        let mut order = check_partition::<Busy>(None, &operations, BUDGET_DEFAULT).order;
        order.retain(|&index| {
            let Operation { input, output, .. } = operations[index];
            !Busy::observes_only(input, output.as_ref())
        });

        let completed = completion::insert_omitted_reads::<Busy>(&operations, &order);
        prop_assert_eq!(certificate::replay::<Busy>(&operations, &completed).is_ok(), expected);
    }
}
