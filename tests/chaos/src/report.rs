//! Result of a run, as text and as JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use hovercraft_kv::checked::Findings;
use serde_json::{Value, json};

use super::cuts::Cuts;
use super::leaders::Leaders;
use super::links::Dropped;
use super::rings::Rings;
use super::schedule::Kind;
use super::setup::Setup;

/// How many violations to print. The first ones are the most useful.
pub const SHOWN_MAX: usize = 20;
/// After this many losses and partitions, some datagram must have been dropped. A single one may
/// match nothing, like multicast loss in a cluster that only uses unicast.
const CUTS_WITH_EFFECT: u64 = 10;
/// The same for delays, since a single one may hit a paused node.
const DELAYS_WITH_EFFECT: u64 = 3;

/// Result of a fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FaultResult {
    /// The fault was injected.
    Done,
    /// The cluster isn't specified to survive the fault at that moment, or there was no suitable
    /// target.
    Skipped,
    /// The cluster rejected the operator command or didn't complete it in time.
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
    /// Datagrams dropped at the bridge.
    pub dropped: Dropped,
    /// Number of delayed frames.
    pub delayed: u64,
    /// Datagram counts of the nodes that use `xdp`.
    pub rings: Rings,
    /// Number of operations, by outcome.
    pub outcomes: BTreeMap<&'static str, u64>,
    /// Number of retransmissions.
    pub retransmitted: u64,
    /// Number of clients replaced with operations in flight.
    pub client_crashes: u64,
    /// Result of checking all histories.
    pub findings: Findings,
    /// Number of keys that were read again at the end of the run.
    pub read_again: u64,
    /// Longest period without a completed operation.
    pub longest_gap: Duration,
    /// End of that period.
    pub longest_gap_until: Duration,
    /// Longest time from healing until every client had several replies.
    pub longest_recovery: Duration,
    /// Leaders of all terms.
    pub leaders: Leaders,
    /// Number of rounds after which the replicas converged.
    pub equal_states: u64,
    /// Number of snapshots that nodes installed.
    pub snapshots_installed: u64,
    /// Power cuts, by where they landed.
    pub power_cuts: Cuts,
    /// Number of acknowledged writes to the bulk rows.
    pub rows_written: u64,
    /// Number of times that a bulk row was read back with the right value.
    pub rows_verified: u64,
    /// Number of nodes whose table files were checked in full at the end of the run.
    pub tables_verified: u64,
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
            dropped: Dropped::default(),
            delayed: 0,
            rings: Rings::default(),
            outcomes: BTreeMap::new(),
            retransmitted: 0,
            client_crashes: 0,
            findings: Findings::default(),
            read_again: 0,
            longest_gap: Duration::ZERO,
            longest_gap_until: Duration::ZERO,
            longest_recovery: Duration::ZERO,
            leaders: Leaders::default(),
            equal_states: 0,
            snapshots_installed: 0,
            power_cuts: Cuts::default(),
            rows_written: 0,
            rows_verified: 0,
            tables_verified: 0,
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

    /// Lists what the run was meant to exercise but, according to the counters, didn't.
    pub fn missing_evidence(&self) -> Vec<String> {
        let done = |kind| {
            self.faults
                .get(&(kind, FaultResult::Done))
                .copied()
                .unwrap_or(0)
        };
        let mut missing = self.power_cuts.missing(&self.setup);

        let cuts = done(Kind::Loss) + done(Kind::Partition);
        if cuts >= CUTS_WITH_EFFECT && self.dropped == Dropped::default() {
            missing.push(format!("{cuts} losses and partitions dropped no datagrams"));
        }
        let delays = done(Kind::Slow);
        if delays >= DELAYS_WITH_EFFECT && self.delayed == 0 {
            missing.push(format!("{delays} slow links delayed no frames"));
        }

        for (verb, share) in [
            ("received", self.rings.received()),
            ("transmitted", self.rings.transmitted()),
        ] {
            if self.setup.datapaths.has_xdp() && share.ring == 0 {
                missing.push(format!(
                    "the xdp nodes {verb} none of their {} datagrams through a ring",
                    share.all
                ));
            }
        }
        missing
    }

    /// Whether at least one round was checked, without any violations.
    pub fn passed(&self) -> bool {
        self.violations.is_empty() && self.findings.violations.is_empty() && self.rounds > 0
    }

    /// Describes all violations.
    pub fn all_violations(&self) -> Vec<String> {
        let keys = self
            .findings
            .violations
            .iter()
            .map(|finding| finding.description.clone());
        self.violations.iter().cloned().chain(keys).collect()
    }

    /// Returns the report as a JSON object.
    pub fn to_json(&self) -> Value {
        let mut faults = BTreeMap::<_, BTreeMap<_, u64>>::new();
        for ((kind, result), count) in &self.faults {
            faults
                .entry(kind.name())
                .or_default()
                .insert(result.name(), *count);
        }

        let findings = &self.findings;
        let mut report = json!({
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
            "datagrams_dropped_multicast": self.dropped.multicast,
            "datagrams_dropped_unicast": self.dropped.unicast,
            "frames_delayed": self.delayed,
            "ring_received_datagrams": self.rings.received().ring,
            "ring_transmitted_datagrams": self.rings.transmitted().ring,
            "operations": findings.operations,
            "outcomes": self.outcomes,
            "retransmitted": self.retransmitted,
            "client_crashes": self.client_crashes,
            "acknowledged_writes": findings.acknowledged_writes,
            "acknowledged_increments": findings.increments,
            "lost_increments": findings.lost.to_string(),
            "doubled_increments": findings.doubled.to_string(),
            "keys": findings.keys,
            "keys_undecided": findings.undecided.len(),
            "keys_read_again": self.read_again,
            "longest_gap_ms": self.longest_gap.as_secs_f64() * 1e3,
            "longest_gap_until_s": self.longest_gap_until.as_secs_f64(),
            "longest_recovery_ms": self.longest_recovery.as_secs_f64() * 1e3,
            "leader_changes": self.leaders.changes(),
            "leader_changes_unexplained": self.leaders.unexplained(),
            "equal_states": self.equal_states,
            "snapshots_installed": self.snapshots_installed,
            "violations": self.all_violations(),
        });
        if self.setup.has_power_cuts() {
            report["power_cuts"] = self.power_cuts.to_json();
            report["rows_written"] = self.rows_written.into();
            report["rows_verified"] = self.rows_verified.into();
            report["tables_verified"] = self.tables_verified.into();
        }
        report
    }

    fn write_faults(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "faults           {} (delays by {})",
            self.count(FaultResult::Done),
            self.delays
        )?;
        for kind in Kind::ALL {
            let count = |result| self.faults.get(&(kind, result)).copied().unwrap_or(0);
            let done = count(FaultResult::Done);
            let skipped = count(FaultResult::Skipped);
            let refused = count(FaultResult::Refused);
            if done + skipped + refused == 0 {
                continue;
            }

            write!(f, "  {:<14} {done}", kind.name())?;
            if skipped > 0 {
                write!(f, ", {skipped} skipped")?;
            }
            if refused > 0 {
                write!(f, ", {refused} refused")?;
            }
            writeln!(f)?;
        }
        Ok(())
    }

    fn write_network(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "dropped          {} multicast and {} unicast datagrams",
            self.dropped.multicast, self.dropped.unicast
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
        Ok(())
    }

    fn write_checks(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let findings = &self.findings;
        writeln!(
            f,
            "writes           {} acknowledged; {} keys, {} of them read again at the end",
            findings.acknowledged_writes, findings.keys, self.read_again
        )?;
        writeln!(
            f,
            "increments       {} acknowledged, {} lost, {} executed twice",
            findings.increments, findings.lost, findings.doubled
        )?;

        let undecided = match findings.undecided.len() {
            0 => String::new(),
            count => format!(" ({count} of {} keys undecided)", findings.keys),
        };
        let linearizable = if findings.violations.is_empty() {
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
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "run              {}", self.setup)?;
        writeln!(
            f,
            "rounds           {} in {:.0} s",
            self.rounds,
            self.took.as_secs_f64()
        )?;
        self.write_faults(f)?;
        if self.setup.has_power_cuts() {
            write!(f, "{}", self.power_cuts)?;
            writeln!(
                f,
                "bulk rows        {} written, {} read back; table files of {} nodes verified",
                self.rows_written, self.rows_verified, self.tables_verified
            )?;
        }
        self.write_network(f)?;

        let operations: Vec<_> = self
            .outcomes
            .iter()
            .map(|(outcome, count)| format!("{count} {outcome}"))
            .collect();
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

        self.write_checks(f)?;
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

        report.dropped.unicast = 1;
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
            ["the xdp nodes transmitted none of their 5 datagrams through a ring"]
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
            report.leaders.record(Instant::ZERO, term, id);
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
