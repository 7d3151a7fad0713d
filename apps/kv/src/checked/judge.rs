use std::collections::BTreeMap;
use std::fmt::Write as _;

use bytes::Bytes;
use history::History;
use history::linearizability::increments::Totals;
use history::linearizability::kv::{self, KeyOp, Op, Ret};
use history::linearizability::{BUDGET_DEFAULT, Verdict};
use hovercraft::Class;
use hovercraft_commands::checked::Judgement;

use super::wire;

/// A history of operations on the key-value store.
pub type KvHistory = History<Op, Ret>;

/// The result of [`judge`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Findings {
    /// All operations, including those with an unknown outcome.
    pub operations: u64,
    /// Acknowledged writes of any kind.
    pub acknowledged_writes: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Distinct keys.
    pub keys: u64,
    /// Acknowledged increments.
    pub increments: u64,
    /// Acknowledged increments missing from the counters.
    pub lost: i128,
    /// Increments in excess of those sent, which must have executed more than once.
    pub doubled: i128,
    /// Keys whose history isn't linearizable.
    pub not_linearizable: u64,
    /// Violations, at most one per key.
    pub violations: Vec<Finding>,
    /// Keys whose check ran out of search budget.
    pub undecided: Vec<Finding>,
    /// The final value of each key that no pending operation could still change.
    pub settled: BTreeMap<Bytes, Option<Bytes>>,
}

/// A violation or undecided check for one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// The key and its problem.
    pub description: String,
    /// Every operation on the key, one per line.
    pub history: String,
}

/// Checks a history, which must end with a read of every key.
pub fn judge(history: &KvHistory) -> Findings {
    let mut operations_by_key: BTreeMap<&Bytes, Vec<_>> = BTreeMap::new();
    for operation in history.operations() {
        if let Op::Key { key, .. } = &operation.input {
            operations_by_key
                .entry(key)
                .or_default()
                .push(operation.clone());
        }
    }

    let mut findings = Findings {
        keys: operations_by_key.len() as u64,
        ..Findings::default()
    };
    for (key, operations) in operations_by_key {
        findings.judge_key(key, &operations.into_iter().collect());
    }
    findings
}

impl Findings {
    /// Merges in the findings for a disjoint set of keys.
    pub fn merge(&mut self, other: Self) {
        self.operations += other.operations;
        self.acknowledged_writes += other.acknowledged_writes;
        self.unknown += other.unknown;
        self.keys += other.keys;
        self.increments += other.increments;
        self.lost += other.lost;
        self.doubled += other.doubled;
        self.not_linearizable += other.not_linearizable;
        self.violations.extend(other.violations);
        self.undecided.extend(other.undecided);
        self.settled.extend(other.settled);
    }

    fn judge_key(&mut self, key: &Bytes, history: &KvHistory) {
        let writes = || {
            history
                .operations()
                .filter(|operation| !is_read(&operation.input))
        };
        self.operations += history.operations().count() as u64;
        self.unknown += history.unknown_count() as u64;
        self.acknowledged_writes += writes().filter(|write| write.ret.is_some()).count() as u64;

        let mut problems = Vec::new();
        let final_reply = history
            .operations()
            .max_by_key(|operation| operation.call)
            .and_then(|last| last.output.clone());
        if let Some(Ret::Value(final_value)) = final_reply {
            let is_counter = history
                .operations()
                .any(|operation| is_incr(&operation.input));
            if is_counter {
                problems.extend(self.check_counter(key, history, final_value.as_ref()));
            }

            let has_pending_write = writes().any(|write| write.ret.is_none());
            if !has_pending_write {
                self.settled.insert(key.clone(), final_value);
            }
        } else {
            problems.push("the final read got no reply".to_owned());
        }

        let verdict = kv::check(history, BUDGET_DEFAULT).verdict;
        match verdict {
            Verdict::Linearizable => {}
            Verdict::NotLinearizable(_) => {
                self.not_linearizable += 1;
                problems.push(verdict.to_string());
            }
            Verdict::Undecided(_) => {
                let finding = make_finding(key, &verdict.to_string(), history);
                self.undecided.push(finding);
            }
        }

        if !problems.is_empty() {
            let finding = make_finding(key, &problems.join("; "), history);
            self.violations.push(finding);
        }
    }

    /// Compares a counter's final value with its increments, and describes any discrepancy.
    fn check_counter(
        &mut self,
        key: &Bytes,
        history: &KvHistory,
        final_value: Option<&Bytes>,
    ) -> Option<String> {
        let value = final_value.map_or(&b"0"[..], |value| value);
        let Ok(Ok(final_count)) = str::from_utf8(value).map(str::parse) else {
            let value = value.escape_ascii();
            return Some(format!("the counter's value is not a number: {value}"));
        };
        let increments = match kv::increments(history, key) {
            Ok(increments) => increments,
            Err(error) => return Some(error.to_string()),
        };

        let totals = Totals::new(0, final_count, increments);
        self.increments += u64::try_from(totals.acknowledged).unwrap_or(0);
        self.lost += totals.lost_acknowledged;
        self.doubled += totals.duplicated;
        totals.check().err().map(|violation| violation.to_string())
    }
}

impl From<Findings> for Judgement {
    fn from(findings: Findings) -> Self {
        let is_refuted = findings.not_linearizable > 0;
        let is_undecided = !findings.undecided.is_empty();
        let first_finding = findings
            .violations
            .into_iter()
            .chain(findings.undecided)
            .next();

        Self {
            linearizable: !is_refuted && !is_undecided,
            undecided: !is_refuted && is_undecided,
            lost_acknowledged: findings.lost,
            duplicated: findings.doubled,
            counted: "increment",
            parts: findings.keys as usize,
            parts_name: "keys",
            reason: first_finding.map(|finding| finding.description),
        }
    }
}

fn is_read(op: &Op) -> bool {
    wire::class(op) == Class::Read
}

fn is_incr(op: &Op) -> bool {
    matches!(
        op,
        Op::Key {
            op: KeyOp::Incr(_),
            ..
        }
    )
}

fn make_finding(key: &Bytes, what: &str, key_history: &KvHistory) -> Finding {
    let mut history = String::new();
    for operation in key_history.operations() {
        let returned_at = operation
            .ret
            .map_or_else(|| "?".to_owned(), |ret| ret.as_nanos().to_string());
        _ = writeln!(
            history,
            "{:>15} {:>15} client {} {:?} -> {:?}",
            operation.call.as_nanos(),
            returned_at,
            operation.client,
            operation.input,
            operation.output
        );
    }

    Finding {
        description: format!("key {}: {what}", key.escape_ascii()),
        history,
    }
}

#[cfg(test)]
mod tests {
    use hovercraft::Instant;

    use super::*;

    fn at(ms: u64) -> Instant {
        Instant::from_nanos(ms * 1_000_000)
    }

    fn done(history: &mut KvHistory, from: u64, to: u64, op: Op, ret: Ret) {
        let ticket = history.call(1, at(from), op);
        history.ret(ticket, at(to), ret);
    }

    /// Builds a history with two acknowledged increments, one pending increment and a register
    /// write, then final reads that return the given values.
    fn history(counter: &str, register: &str) -> KvHistory {
        let mut history = KvHistory::new();
        done(&mut history, 0, 10, Op::incr("n", 1), Ret::Number(1));
        done(&mut history, 6, 16, Op::incr("n", 1), Ret::Number(2));
        history.call(2, at(17), Op::incr("n", 1));
        done(&mut history, 5, 15, Op::set("a", "one"), Ret::Stored);

        let value = |text: &str| Ret::Value(Some(Bytes::copy_from_slice(text.as_bytes())));
        done(&mut history, 40, 50, Op::get("n"), value(counter));
        done(&mut history, 40, 50, Op::get("a"), value(register));
        history
    }

    #[test]
    fn consistent_histories_have_no_violations() {
        for counter in ["2", "3"] {
            let findings = judge(&history(counter, "one"));
            assert_eq!(findings.violations, []);
            assert_eq!(findings.undecided, []);
            assert_eq!(findings.operations, 6);
            assert_eq!(findings.acknowledged_writes, 3);
            assert_eq!(findings.unknown, 1);
            assert_eq!(findings.keys, 2);
            assert_eq!(findings.increments, 2);
            assert_eq!(findings.lost, 0);
            assert_eq!(findings.doubled, 0);
            let judgement = Judgement::from(findings.clone());
            assert!(judgement.passed() && judgement.parts == 2, "{judgement:?}");
            // The pending increment could still change the counter.
            assert_eq!(
                findings.settled,
                BTreeMap::from([("a".into(), Some("one".into()))])
            );
        }
    }

    #[test]
    fn lost_and_duplicated_increments_are_violations() {
        let lost = judge(&history("1", "one"));
        assert_eq!((lost.lost, lost.doubled, lost.violations.len()), (1, 0, 1));

        let doubled = judge(&history("4", "one"));
        assert_eq!(
            (doubled.lost, doubled.doubled, doubled.violations.len()),
            (0, 1, 1)
        );
        assert!(
            doubled.violations[0].history.contains("Incr"),
            "{doubled:?}"
        );

        for (findings, expected) in [(lost, (1, 0)), (doubled, (0, 1))] {
            let judgement = Judgement::from(findings);
            assert_eq!(
                (judgement.lost_acknowledged, judgement.duplicated),
                expected
            );
            assert!(!judgement.linearizable && !judgement.passed());
        }
    }

    #[test]
    fn a_value_that_was_never_written_is_a_violation() {
        let findings = judge(&history("2", "two"));
        assert_eq!(findings.violations.len(), 1);
        assert!(
            findings.violations[0]
                .description
                .contains("no order explains"),
            "{findings:?}"
        );
    }

    #[test]
    fn a_missing_write_and_a_repeated_value_of_a_counter_are_violations() {
        let mut missing = history("2", "one");
        done(&mut missing, 60, 70, Op::set("a", "two"), Ret::Stored);
        done(
            &mut missing,
            80,
            90,
            Op::get("a"),
            Ret::Value(Some("one".into())),
        );
        let judgement = Judgement::from(judge(&missing));
        assert!(!judgement.linearizable && !judgement.passed());
        assert!(
            judgement
                .reason
                .expect("a violation has a reason")
                .contains("no order explains")
        );

        let mut repeated = history("3", "one");
        done(&mut repeated, 18, 19, Op::incr("n", 1), Ret::Number(2));
        let judgement = Judgement::from(judge(&repeated));
        assert_eq!(
            (judgement.lost_acknowledged, judgement.passed()),
            (1, false)
        );
    }

    #[test]
    fn a_counter_without_a_final_read_fails_the_check() {
        let mut history = KvHistory::new();
        done(&mut history, 0, 10, Op::incr("n", 1), Ret::Number(1));
        assert!(!Judgement::from(judge(&history)).passed());
    }

    #[test]
    fn a_key_without_a_final_read_is_a_violation() {
        let mut history = history("2", "one");
        history.call(1, at(60), Op::get("a"));
        let findings = judge(&history);
        assert_eq!(findings.violations.len(), 1);
        assert!(
            findings.violations[0].description.contains("final read"),
            "{findings:?}"
        );
    }

    #[test]
    fn results_of_several_histories_add_up() {
        let mut sum = judge(&history("2", "one"));
        sum.merge(judge(&history("1", "two")));
        assert_eq!(
            (sum.operations, sum.keys, sum.lost, sum.violations.len()),
            (12, 4, 1, 2)
        );
    }
}
