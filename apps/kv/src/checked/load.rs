//! Load of `hovercraft demo`: operations on few keys, whose history is checked for linearizability.
//! Every acknowledged increment must have been executed exactly once.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use history::History;
use history::linearizability::increments::Totals;
use history::linearizability::kv::{self, KeyOp, Op, Ret};
use history::linearizability::{BUDGET_DEFAULT, Verdict};
use hovercraft_program::checked::{CheckedClient, CheckedLoad, ClientHistory, Judgement};
use hovercraft_program::command::Failure;
use hovercraft_runtime::client::Kind;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::checked::{self, Seen, Shares};

/// Minimum number of registers in use at a time: few, so that clients access the same ones
/// concurrently.
const REGISTERS_MIN: usize = 8;
/// Average number of operations in flight per register. With many more, the check would have to try
/// too many orders.
const IN_FLIGHT_PER_REGISTER: usize = 4;
/// Number of registers per counter.
const REGISTERS_PER_COUNTER: usize = 2;
/// Number of operations after which a new key replaces an old one. The check of so short a history
/// decides quickly.
const OPERATIONS_PER_KEY: u64 = 1000;
/// Shares of the operations.
const SHARES: Shares = Shares { incr: 20, count: 5, set: 25, cas: 15, del: 2 };

type KvHistory = History<Op, Ret>;

/// The load of all clients.
pub struct Load {
    /// Operations on each register, over all keys that it has had.
    registers: Vec<AtomicU64>,
    counters: Vec<AtomicU64>,
}

/// One client.
struct Client<'a> {
    load: &'a Load,
    id: u64,
    rng: SmallRng,
    seen: Seen,
}

impl Load {
    /// Creates the load of clients that together keep `in_flight` operations in flight.
    pub fn new(in_flight: usize) -> Self {
        let registers = (in_flight / IN_FLIGHT_PER_REGISTER).max(REGISTERS_MIN);
        let slots = |count| (0..count).map(|_| AtomicU64::new(0)).collect();
        Self { registers: slots(registers), counters: slots(registers / REGISTERS_PER_COUNTER) }
    }

    /// The current key of a random register or counter.
    fn key(&self, rng: &mut SmallRng, counter: bool) -> Bytes {
        let slots: &[AtomicU64] = if counter { &self.counters } else { &self.registers };
        let slot = rng.random_range(0..slots.len());
        let generation = slots[slot].fetch_add(1, Ordering::Relaxed) / OPERATIONS_PER_KEY;
        let name = if counter { "counter" } else { "key" };
        format!("{name}-{slot}-{generation:04}").into()
    }
}

impl CheckedLoad for Load {
    fn operations(&self) -> String {
        "get, set, cas, del, incr".to_owned()
    }

    fn client(&self, id: u64) -> Box<dyn CheckedClient + '_> {
        // Only the current keys matter.
        let seen = Seen::new(4 * self.registers.len());
        Box::new(Client { load: self, id, rng: SmallRng::seed_from_u64(id), seen })
    }

    fn judge(
        &self,
        history: ClientHistory,
        read: &mut dyn FnMut(Vec<Bytes>) -> Result<ClientHistory, Failure>,
    ) -> Judgement {
        let (mut all, mut wrong) = decode(&history);
        drop(history);
        let mut keys: Vec<Bytes> = Vec::new();
        for operation in all.operations() {
            if let Op::Key { key, .. } = &operation.input {
                keys.push(key.clone());
            }
        }
        keys.sort_unstable();
        keys.dedup();
        match read(keys.into_iter().map(|key| checked::encode(&Op::get(key))).collect()) {
            Ok(last) => {
                let (last, why) = decode(&last);
                all.append(last);
                wrong = wrong.or(why);
            }
            Err(failure) => wrong = wrong.or(Some(failure.to_string())),
        }
        let mut judgement = judge(&all);
        judgement.reason = judgement.reason.or(wrong);
        judgement
    }
}

impl CheckedClient for Client<'_> {
    fn draw(&mut self) -> (Kind, Bytes) {
        let (load, id) = (self.load, self.id);
        let fresh = |rng: &mut SmallRng| Bytes::from(format!("{id}.{:016x}", rng.random::<u64>()));
        let op = SHARES.draw(&mut self.rng, &self.seen, |rng, counter| load.key(rng, counter), fresh);
        (checked::kind(&op), checked::encode(&op))
    }

    fn answered(&mut self, request: &Bytes, reply: &Bytes) {
        // A reply that cannot be decoded is reported with the whole history.
        if let Ok(op) = checked::operation(request)
            && let Ok(ret) = checked::decode(&op, reply)
        {
            self.seen.remember(&op, &ret);
        }
    }
}

/// Decodes requests and replies. Also returns the first reply that does not match its request.
fn decode(history: &ClientHistory) -> (KvHistory, Option<String>) {
    let mut wrong = None;
    let operations = history.operations().map(|operation| {
        let op = checked::operation(&operation.input.1).expect("the clients sent valid requests");
        let ret = operation.output.as_ref().map(|reply| checked::decode(&op, reply)).transpose();
        let output = ret.unwrap_or_else(|why| {
            wrong.get_or_insert_with(|| format!("unexpected reply to {op:?}: {why}"));
            None
        });
        history::Operation { client: operation.client, call: operation.call, ret: operation.ret, input: op, output }
    });
    let decoded = operations.collect();
    (decoded, wrong)
}

/// Checks a history that ends with one more read of every key.
fn judge(history: &KvHistory) -> Judgement {
    let mut parts: BTreeMap<&Bytes, Vec<_>> = BTreeMap::new();
    let mut reason = None;
    for operation in history.operations() {
        match &operation.input {
            Op::Key { key, .. } => parts.entry(key).or_default().push(operation.clone()),
            Op::Scan { .. } => {
                reason = Some("the history contains a scan, which the check of the demo does not support".to_owned())
            }
        }
    }
    let mut judgement = Judgement {
        linearizable: true,
        undecided: false,
        lost_acknowledged: 0,
        duplicated: 0,
        counted: "increment",
        parts: parts.len(),
        parts_name: "keys",
        reason,
    };
    let (mut violation, mut undecided) = (None, None);
    for (key, operations) in parts {
        let part: KvHistory = operations.into_iter().collect();
        count(&mut judgement, key, &part);
        let verdict = kv::check(&part, BUDGET_DEFAULT).verdict;
        match verdict {
            Verdict::Linearizable => {}
            Verdict::NotLinearizable(_) => _ = violation.get_or_insert_with(|| verdict.to_string()),
            Verdict::Undecided(_) => _ = undecided.get_or_insert_with(|| verdict.to_string()),
        }
    }
    judgement.linearizable = violation.is_none() && undecided.is_none();
    judgement.undecided = violation.is_none() && undecided.is_some();
    // A proven violation has priority over an undecided key.
    judgement.reason = violation.or(judgement.reason).or(undecided);
    judgement
}

/// Compares the final value of a key with its increments, if it is a counter.
fn count(judgement: &mut Judgement, key: &Bytes, part: &KvHistory) {
    let is_counter = |op: &Op| matches!(op, Op::Key { op: KeyOp::Incr(_), .. });
    if !part.operations().any(|operation| is_counter(&operation.input)) {
        return;
    }
    let last_read =
        part.operations().filter(|operation| operation.ret.is_some()).max_by_key(|operation| operation.call);
    let last = match last_read.map(|operation| &operation.output) {
        Some(Some(Ret::Value(Some(value)))) => std::str::from_utf8(value).ok().and_then(|text| text.parse().ok()),
        Some(Some(Ret::Value(None))) => Some(0),
        _ => None,
    };
    match (last, kv::increments(part, key)) {
        (Some(last), Ok(increments)) => {
            let totals = Totals::new(0, last, increments);
            judgement.lost_acknowledged += totals.lost_acknowledged;
            judgement.duplicated += totals.duplicated;
            if let Err(violation) = totals.check() {
                judgement.reason.get_or_insert_with(|| format!("counter {}: {violation}", key.escape_ascii()));
            }
        }
        (None, _) => {
            let why = format!("cannot check counter {}: the last read of it has no reply", key.escape_ascii());
            judgement.reason.get_or_insert(why);
        }
        (_, Err(error)) => {
            judgement.reason.get_or_insert_with(|| error.to_string());
        }
    }
}

#[cfg(test)]
mod tests {
    use r2p2::Instant;

    use super::*;

    fn at(ms: u64) -> Instant {
        Instant::from_nanos(ms * 1_000_000)
    }

    fn done(history: &mut KvHistory, from: u64, to: u64, op: Op, ret: Ret) {
        let ticket = history.call(1, at(from), op);
        history.ret(ticket, at(to), ret);
    }

    /// A history that a correct cluster can produce. It ends with a read of the counter.
    fn good(counter: i64) -> KvHistory {
        let mut history = KvHistory::new();
        done(&mut history, 0, 10, Op::set("a", "one"), Ret::Stored);
        done(&mut history, 5, 15, Op::incr("n", 1), Ret::Number(1));
        done(&mut history, 6, 16, Op::incr("n", 1), Ret::Number(2));
        let lost = history.call(2, at(17), Op::incr("n", 1));
        _ = lost; // Never answered: it may have been executed or not.
        done(&mut history, 20, 30, Op::get("a"), Ret::Value(Some("one".into())));
        done(&mut history, 40, 50, Op::get("a"), Ret::Value(Some("one".into())));
        done(&mut history, 40, 50, Op::get("n"), Ret::Value(Some(counter.to_string().into())));
        history
    }

    #[test]
    fn a_correct_history_passes_whether_or_not_the_unknown_increment_was_executed() {
        for counter in [2, 3] {
            let judgement = judge(&good(counter));
            assert!(judgement.passed(), "{judgement:?}");
            assert_eq!(judgement.parts, 2);
        }
    }

    #[test]
    fn a_lost_increment_is_detected() {
        let judgement = judge(&good(1));
        assert_eq!((judgement.lost_acknowledged, judgement.duplicated), (1, 0));
        assert!(!judgement.linearizable && !judgement.passed());
    }

    #[test]
    fn an_increment_executed_twice_is_detected() {
        let judgement = judge(&good(4));
        assert_eq!((judgement.lost_acknowledged, judgement.duplicated), (0, 1));
        assert!(!judgement.linearizable && !judgement.passed());
    }

    #[test]
    fn an_incorrect_history_is_rejected() {
        // An acknowledged write is missing.
        let mut history = good(2);
        done(&mut history, 60, 70, Op::set("a", "two"), Ret::Stored);
        done(&mut history, 80, 90, Op::get("a"), Ret::Value(Some("one".into())));
        let judgement = judge(&history);
        assert!(!judgement.linearizable && !judgement.passed());
        assert!(judgement.reason.expect("a violation has a reason").contains("no order explains"));

        // A read returns a value that was never written.
        let mut history = good(2);
        done(&mut history, 60, 70, Op::get("a"), Ret::Value(Some("three".into())));
        assert!(!judge(&history).passed());

        // Two replies report the same value of the counter.
        let mut history = good(3);
        done(&mut history, 18, 19, Op::incr("n", 1), Ret::Number(2));
        let judgement = judge(&history);
        assert_eq!(judgement.lost_acknowledged, 1);
        assert!(!judgement.passed());
    }

    #[test]
    fn a_counter_without_a_final_read_fails_the_check() {
        let mut history = KvHistory::new();
        done(&mut history, 0, 10, Op::incr("n", 1), Ret::Number(1));
        assert!(!judge(&history).passed());
    }
}
