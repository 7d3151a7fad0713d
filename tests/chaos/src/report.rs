//! Result of a run, as text and as JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use hovercraft_kv::checked::Findings;
use serde_json::{Value, json};

use super::leaders::Leaders;
use super::rings::Rings;
use super::schedule::Kind;
use super::setup::Setup;

/// Maximum number of violations to print. The first ones are the most useful.
pub const SHOWN_MAX: usize = 20;
/// Number of losses and partitions of which at least one must drop a datagram. A single one may
/// rightly match nothing, such as a loss of multicast in a cluster that sends none.
const CUTS_WITH_EFFECT: u64 = 10;
/// The same for delays. A single one may hit a node that is paused.
const DELAYS_WITH_EFFECT: u64 = 3;

/// Result of a fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FaultResult {
    /// The fault was injected.
    Done,
    /// The fault was omitted, because the cluster is not specified to survive it at that moment, or
    /// because there was no suitable target.
    Skipped,
    /// The fault is a command to the cluster, which refused it or did not complete it in time.
    Refused,
}

impl FaultResult {
    fn name(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Skipped => "skipped",
            Self::Refused => "refused",
        }
    }
}

/// Counters and results of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The cluster and its load.
    pub setup: Setup,
    /// Mechanism for delays.
    pub delays: &'static str,
    /// Duration of the run.
    pub took: Duration,
    /// Number of rounds that were checked.
    pub rounds: u64,
    /// Number of faults, by kind and result.
    pub faults: BTreeMap<(Kind, FaultResult), u64>,
    /// Datagrams that the rules dropped: multicast, unicast.
    pub dropped: (u64, u64),
    /// Frames that have passed through a delay.
    pub delayed: u64,
    /// Datagrams of the nodes with the `xdp` datapath.
    pub rings: Rings,
    /// Number of operations, by outcome.
    pub outcomes: BTreeMap<&'static str, u64>,
    /// Number of retransmissions.
    pub retransmitted: u64,
    /// Number of clients that were replaced together with their operations in flight.
    pub client_crashes: u64,
    /// Result of checking all histories.
    pub judgement: Findings,
    /// Number of keys that were read again at the end of the run.
    pub read_again: u64,
    /// Longest period without a completed operation.
    pub longest_gap: Duration,
    /// End of that period.
    pub longest_gap_until: Duration,
    /// Longest time from healing all faults until every client got several replies.
    pub longest_recovery: Duration,
    /// Leaders of all terms.
    pub leaders: Leaders,
    /// Number of rounds after which all replicas had the same state.
    pub equal_states: u64,
    /// Number of snapshots that nodes installed.
    pub snapshots_installed: u64,
    /// Violations other than those found in the histories.
    pub violations: Vec<String>,
}

impl Report {
    /// Creates an empty report.
    pub fn new(setup: Setup) -> Self {
        Self {
            setup,
            delays: "none",
            took: Duration::ZERO,
            rounds: 0,
            faults: BTreeMap::new(),
            dropped: (0, 0),
            delayed: 0,
            rings: Rings::default(),
            outcomes: BTreeMap::new(),
            retransmitted: 0,
            client_crashes: 0,
            judgement: Findings::default(),
            read_again: 0,
            longest_gap: Duration::ZERO,
            longest_gap_until: Duration::ZERO,
            longest_recovery: Duration::ZERO,
            leaders: Leaders::default(),
            equal_states: 0,
            snapshots_installed: 0,
            violations: Vec::new(),
        }
    }

    /// Counts a fault.
    pub fn fault(&mut self, kind: Kind, result: FaultResult) {
        *self.faults.entry((kind, result)).or_default() += 1;
    }

    /// Number of faults with this result.
    pub fn count(&self, result: FaultResult) -> u64 {
        self.faults
            .iter()
            .filter(|((_, other), _)| *other == result)
            .map(|(_, count)| count)
            .sum()
    }

    /// Describes what the run was meant to test, and has not tested according to the counters.
    pub fn missing_evidence(&self) -> Vec<String> {
        let done = |kind| {
            self.faults
                .get(&(kind, FaultResult::Done))
                .copied()
                .unwrap_or(0)
        };
        let mut missing = Vec::new();

        let cuts = done(Kind::Loss) + done(Kind::Partition);
        if cuts >= CUTS_WITH_EFFECT && self.dropped == (0, 0) {
            missing.push(format!(
                "{cuts} losses and partitions have dropped no datagram"
            ));
        }
        let delays = done(Kind::Slow);
        if delays >= DELAYS_WITH_EFFECT && self.delayed == 0 {
            missing.push(format!("{delays} slow links have delayed no frame"));
        }

        for (verb, share) in [
            ("received", self.rings.received()),
            ("transmitted", self.rings.transmitted()),
        ] {
            if self.setup.datapaths.has_xdp() && share.ring == 0 {
                missing.push(format!(
                    "the nodes with xdp have {verb} none of {} datagrams through a ring",
                    share.all
                ));
            }
        }
        missing
    }

    /// Whether the run passed: at least one round was checked, and there are no violations.
    pub fn passed(&self) -> bool {
        self.violations.is_empty() && self.judgement.violations.is_empty() && self.rounds > 0
    }

    /// Descriptions of all violations.
    pub fn all_violations(&self) -> Vec<String> {
        let keys = self
            .judgement
            .violations
            .iter()
            .map(|finding| finding.what.clone());
        self.violations.iter().cloned().chain(keys).collect()
    }

    /// The report as one JSON object.
    pub fn to_json(&self) -> Value {
        let mut faults = BTreeMap::<_, BTreeMap<_, u64>>::new();
        for ((kind, result), count) in &self.faults {
            faults
                .entry(kind.name())
                .or_default()
                .insert(result.name(), *count);
        }
        let judgement = &self.judgement;
        json!({
            "passed": self.passed(),
            "seed": self.setup.seed,
            "nodes": self.setup.nodes,
            "mode": self.setup.mode.name(),
            "gateway": self.setup.gateway,
            "fan_out": format!("{:?}", self.setup.fan_out).to_lowercase(),
            "durability": self.setup.durability.name(),
            "clients": self.setup.clients,
            "in_flight": self.setup.in_flight,
            "delays": self.delays,
            "seconds": self.took.as_secs_f64(),
            "rounds": self.rounds,
            "faults": faults,
            "faults_injected": self.count(FaultResult::Done),
            "datagrams_dropped_multicast": self.dropped.0,
            "datagrams_dropped_unicast": self.dropped.1,
            "frames_delayed": self.delayed,
            "ring_received_datagrams": self.rings.received().ring,
            "ring_transmitted_datagrams": self.rings.transmitted().ring,
            "operations": judgement.operations,
            "outcomes": self.outcomes,
            "retransmitted": self.retransmitted,
            "client_crashes": self.client_crashes,
            "acknowledged_writes": judgement.acknowledged_writes,
            "acknowledged_increments": judgement.increments,
            "lost_increments": judgement.lost.to_string(),
            "doubled_increments": judgement.doubled.to_string(),
            "keys": judgement.keys,
            "keys_undecided": judgement.undecided.len(),
            "keys_read_again": self.read_again,
            "longest_gap_ms": self.longest_gap.as_secs_f64() * 1e3,
            "longest_gap_until_s": self.longest_gap_until.as_secs_f64(),
            "longest_recovery_ms": self.longest_recovery.as_secs_f64() * 1e3,
            "leader_changes": self.leaders.changes(),
            "leader_changes_unexplained": self.leaders.unexplained(),
            "equal_states": self.equal_states,
            "snapshots_installed": self.snapshots_installed,
            "violations": self.all_violations(),
        })
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let judgement = &self.judgement;
        let operations = self
            .outcomes
            .iter()
            .map(|(outcome, count)| format!("{count} {outcome}"));
        let operations: Vec<_> = operations.collect();
        writeln!(f, "run              {}", self.setup)?;
        writeln!(
            f,
            "rounds           {} in {:.0} s",
            self.rounds,
            self.took.as_secs_f64()
        )?;
        writeln!(
            f,
            "faults           {} (delays by {})",
            self.count(FaultResult::Done),
            self.delays
        )?;
        for kind in Kind::ALL {
            let of = |result| self.faults.get(&(kind, result)).copied().unwrap_or(0);
            let counts = [
                FaultResult::Done,
                FaultResult::Skipped,
                FaultResult::Refused,
            ]
            .map(of);
            if counts != [0; 3] {
                let [done, skipped, refused] = counts;
                write!(f, "  {:<14} {done}", kind.name())?;
                for (count, what) in [(skipped, "skipped"), (refused, "refused")] {
                    if count > 0 {
                        write!(f, ", {count} {what}")?;
                    }
                }
                writeln!(f)?;
            }
        }
        writeln!(
            f,
            "dropped          {} multicast and {} unicast datagrams",
            self.dropped.0, self.dropped.1
        )?;
        writeln!(f, "delayed          {} frames", self.delayed)?;
        if self.setup.datapaths.has_xdp() {
            let received = self.rings.received();
            let transmitted = self.rings.transmitted();
            writeln!(
                f,
                "rings            {} of {} datagrams received, {} of {} transmitted",
                received.ring, received.all, transmitted.ring, transmitted.all
            )?;
        }
        writeln!(f, "operations       {}", operations.join(", "))?;
        writeln!(
            f,
            "                 {} retransmissions, {} client crashes",
            self.retransmitted, self.client_crashes
        )?;
        writeln!(
            f,
            "longest gap      {:.0} ms without a completed operation, ending at {:.1} s",
            self.longest_gap.as_secs_f64() * 1e3,
            self.longest_gap_until.as_secs_f64()
        )?;
        writeln!(
            f,
            "recovery         all clients got replies within {:.0} ms after healing",
            self.longest_recovery.as_secs_f64() * 1e3
        )?;
        writeln!(
            f,
            "leader changes   {}, of which {} are not explained by a fault",
            self.leaders.changes(),
            self.leaders.unexplained()
        )?;
        writeln!(
            f,
            "replicas         equal after {} of {} rounds; {} snapshots installed",
            self.equal_states, self.rounds, self.snapshots_installed
        )?;
        writeln!(
            f,
            "writes           {} acknowledged; {} keys, {} of them read again at the end",
            judgement.acknowledged_writes, judgement.keys, self.read_again
        )?;
        writeln!(
            f,
            "increments       {} acknowledged, {} lost, {} executed twice",
            judgement.increments, judgement.lost, judgement.doubled
        )?;
        let undecided = match judgement.undecided.len() {
            0 => String::new(),
            count => format!(" ({count} of {} keys undecided)", judgement.keys),
        };
        let linearizable = if judgement.violations.is_empty() {
            "yes"
        } else {
            "NO"
        };
        writeln!(f, "linearizable     {linearizable}{undecided}")?;
        let violations = self.all_violations();
        for violation in violations.iter().take(SHOWN_MAX) {
            writeln!(f, "VIOLATION        {violation}")?;
        }
        if violations.len() > SHOWN_MAX {
            writeln!(
                f,
                "                 and {} more",
                violations.len() - SHOWN_MAX
            )?;
        }
        write!(f, "{}", if self.passed() { "PASSED" } else { "FAILED" })
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_core::node::{CounterValue, StatusReport};
    use r2p2::Instant;

    use super::super::setup::{Datapaths, Overrides};
    use super::*;

    #[test]
    fn faults_without_an_effect_and_unused_rings_are_reported() {
        let overrides = Overrides {
            datapaths: Some(Datapaths::Xdp),
            ..Overrides::default()
        };
        let mut report = Report::new(Setup::draw(7, overrides));
        for _ in 0..CUTS_WITH_EFFECT {
            report.fault(Kind::Partition, FaultResult::Done);
            report.fault(Kind::Slow, FaultResult::Done);
        }
        assert_eq!(report.missing_evidence().len(), 4);

        report.dropped = (0, 1);
        report.delayed = 1;
        let counters = ["ring_received", "received", "transmitted"].map(|name| CounterValue {
            name: format!("socket.{name}_datagrams.peers"),
            value: 5,
        });
        report.rings.record(
            1,
            &StatusReport {
                counters: counters.into(),
                ..StatusReport::default()
            },
        );
        assert_eq!(
            report.missing_evidence(),
            ["the nodes with xdp have transmitted none of 5 datagrams through a ring"]
        );
    }

    #[test]
    fn a_run_fails_with_a_violation_or_without_a_round() {
        let mut report = Report::new(Setup::draw(7, Overrides::default()));
        assert!(!report.passed());
        report.rounds = 1;
        report.fault(Kind::Kill, FaultResult::Done);
        report.fault(Kind::Kill, FaultResult::Done);
        report.fault(Kind::Kill, FaultResult::Skipped);
        for (term, id) in [(1, 1), (2, 3), (5, 1)] {
            report.leaders.lead(Instant::ZERO, term, id);
        }
        assert!(report.passed());
        let text = report.to_string();
        assert!(
            text.ends_with("PASSED") && text.contains("  kill           2, 1 skipped\n"),
            "{text}"
        );
        let json = report.to_json();
        assert_eq!(
            (&json["faults"]["kill"]["done"], &json["faults_injected"]),
            (&json!(2), &json!(2))
        );
        assert_eq!(
            (&json["leader_changes"], &json["passed"]),
            (&json!(2), &json!(true))
        );

        report.violations.push("n2 panicked".to_owned());
        assert!(!report.passed());
        assert!(
            report
                .to_string()
                .contains("VIOLATION        n2 panicked\n")
        );
        assert_eq!(report.to_json()["violations"], json!(["n2 panicked"]));
    }
}
