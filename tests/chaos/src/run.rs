//! The main loop. Each round injects faults, heals them, waits for the cluster to recover, and
//! checks the history.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use history::linearizability::kv::{KeyOp, Op, Ret};
use hovercraft_commands::checked::{Clients, Record};
use hovercraft_kv::checked::{self, Finding, Findings, KvHistory};
use r2p2::Instant;

use super::faults::Faults;
use super::plan::Plan;
use super::report::{FaultResult, Report, SHOWN_MAX};
use super::rows::Rows;
use super::supervisor::Supervisor;
use super::testbed::Testbed;
use super::{clients, schedule, stability};
use crate::HANG;

const TURN_INTERVAL: Duration = Duration::from_millis(5);
/// Must be short, because a leader change is attributed to the faults active when it's read from
/// the logs.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A run stops after this many violations.
const VIOLATIONS_MAX: usize = 10;
/// How many replies every client must get after healing.
const REPLIES_AFTER_HEALING: u64 = 20;

/// Executes a run inside the outer namespaces. Setting `stop` ends it early without an error.
///
/// # Errors
/// Fails if the test environment does. Problems with the cluster are reported as violations
/// instead.
pub fn run(plan: Plan, stop: &AtomicBool) -> io::Result<Report> {
    let mut chaos = Chaos::start(plan)?;
    let mut round = 0;
    while !stop.load(Ordering::Relaxed)
        && !chaos.has_enough_violations()
        && !chaos.has_enough_power_cuts()
        && (round == 0 || chaos.testbed.clock.now() < Instant::ZERO + chaos.testbed.plan.length)
    {
        chaos.round(round, stop)?;
        round += 1;
    }
    chaos.finish()
}

struct Chaos {
    testbed: Testbed,
    load: Clients,
    /// Only in a run with power cuts.
    rows: Option<Rows>,
    faults: Faults,
    supervisor: Supervisor,
    /// Never carries a message: only used to wait with a timeout.
    idle: (Sender<()>, Receiver<()>),
    logs_due: Instant,
    pending_check: Option<PendingCheck>,
}

/// The check of a round's history, which runs in the background during the next round.
struct PendingCheck {
    round: u64,
    thread: JoinHandle<Findings>,
}

impl Chaos {
    fn start(plan: Plan) -> io::Result<Self> {
        let testbed = Testbed::start(plan)?;
        let setup = &testbed.plan.setup;
        let rows = setup
            .has_power_cuts()
            .then(|| Rows::new(&testbed.options, setup.seed));
        let mut chaos = Self {
            rows: rows.transpose()?,
            load: clients::start(&testbed.plan.setup, &testbed.options, testbed.clock),
            testbed,
            faults: Faults::default(),
            supervisor: Supervisor::default(),
            idle: mpsc::channel(),
            logs_due: Instant::ZERO,
            pending_check: None,
        };
        chaos.await_rows("the bulk rows are not written yet")?;
        for node in &chaos.testbed.group.nodes {
            if let Some(machine) = &node.machine
                && node.process.has_started
            {
                machine.sync_build_stamp()?;
            }
        }
        Ok(chaos)
    }

    fn has_enough_violations(&self) -> bool {
        self.testbed.report.violations.len() >= VIOLATIONS_MAX
    }

    fn has_enough_power_cuts(&self) -> bool {
        let Report {
            setup, power_cuts, ..
        } = &self.testbed.report;
        setup.has_power_cuts() && power_cuts.missing(setup).is_empty()
    }

    fn await_rows(&mut self, violation: &str) -> io::Result<bool> {
        self.until(violation, |chaos| {
            Ok(chaos.rows.as_ref().is_none_or(Rows::is_idle))
        })
    }

    fn turn(&mut self) -> io::Result<()> {
        if let Some(rows) = &mut self.rows {
            for violation in rows.turn(TURN_INTERVAL)? {
                self.testbed.violation(violation);
            }
            self.faults
                .power
                .turn(&mut self.testbed, &self.supervisor, rows)?;
        } else {
            _ = self.idle.1.recv_timeout(TURN_INTERVAL);
        }
        if self.testbed.clock.now() >= self.logs_due {
            self.logs_due = self.testbed.clock.now() + LOG_POLL_INTERVAL;
            self.testbed.read_logs()?;
        }
        self.supervisor.turn(&mut self.testbed)
    }

    fn round(&mut self, number: u64, stop: &AtomicBool) -> io::Result<()> {
        let plan = &self.testbed.plan;
        let length = plan.round;
        let schedule = schedule::round(plan.setup.seed, number, length, &plan.kinds, plan.always);
        self.testbed.log(&format!(
            "round {number}: {} faults scheduled",
            schedule.len()
        ));

        let started = self.testbed.clock.now();
        self.load
            .begin(&clients::load(&self.testbed.plan.setup, number));
        if let Some(rows) = &mut self.rows {
            rows.resume();
        }
        let mut upcoming = schedule.iter().peekable();
        loop {
            self.turn()?;
            let elapsed = self.testbed.clock.now().since(started);
            let is_done = self.has_enough_power_cuts();
            while !is_done && let Some(timed) = upcoming.next_if(|timed| timed.at <= elapsed) {
                self.faults
                    .inject(&mut self.testbed, &mut self.supervisor, timed)?;
            }
            let now = self.testbed.clock.now();
            self.faults.undo_due(&mut self.testbed, now)?;
            let is_over = (elapsed >= length || is_done) && self.faults.power.is_idle();
            if is_over || stop.load(Ordering::Relaxed) || self.has_enough_violations() {
                break;
            }
        }

        self.faults.heal(&mut self.testbed)?;
        let record = self.wait_until_stable()?;
        self.check_round(number, record)?;
        self.testbed.report.rounds += 1;
        self.log_progress();
        Ok(())
    }

    fn log_progress(&mut self) {
        let minutes = |time: Duration| time.as_secs_f64() / 60.0;
        let report = &self.testbed.report;
        let progress = format!(
            "{:.1} of {:.1} minutes: {} rounds, {} faults, {} leader changes ({} unexplained), {} \
             violations",
            minutes(self.testbed.clock.now().since(Instant::ZERO)),
            minutes(self.testbed.plan.length),
            report.rounds,
            report.count(FaultResult::Done),
            report.leaders.changes(),
            report.leaders.unexplained(),
            report.all_violations().len()
        );
        self.testbed.log(&progress);
    }

    /// Waits for the clients to get replies and the replicas to converge, and returns the round's
    /// record.
    fn wait_until_stable(&mut self) -> io::Result<Record> {
        let before = self.load.answered_per_client();
        let healed = self.testbed.clock.now();
        let served = self.until("some clients still get no replies", |chaos| {
            let now = chaos.load.answered_per_client();
            Ok(now
                .iter()
                .zip(&before)
                .all(|(now, before)| *now >= before + REPLIES_AFTER_HEALING))
        })?;
        let recovery = self.testbed.clock.now().since(healed);
        let report = &mut self.testbed.report;
        report.longest_recovery = report.longest_recovery.max(recovery);

        let commands_finished = self.until(
            "a cluster command or node replacement is still running",
            |chaos| Ok(chaos.supervisor.is_idle()),
        )?;
        // Report a stuck replacement once, and don't let it block later ones.
        self.supervisor.abandon_replacement();

        self.load.pause();
        if let Some(rows) = &mut self.rows {
            rows.pause();
        }
        let mut record = Record::default();
        self.until("some clients still have operations in flight", |chaos| {
            Ok(chaos.load.collect(&mut record))
        })?;
        let are_rows_settled = self.await_rows("writes to the bulk rows are still in flight")?;

        let mut observed = String::new();
        let is_stable = served
            && commands_finished
            && self.until("the membership is not stable", |chaos| {
                stability::membership_is_stable(&mut chaos.testbed, &mut observed)
            })?;
        if !is_stable {
            self.testbed.log(&observed);
        }

        let mut observed = String::new();
        let converged = is_stable
            && self.until("the replicas have different states", |chaos| {
                stability::replicas_are_equal(&mut chaos.testbed, &mut observed)
            })?;
        self.testbed.log(&observed);
        if converged {
            self.testbed.report.equal_states += 1;
        } else {
            stability::save_status(&self.testbed)?;
        }

        if are_rows_settled && let Some(rows) = &mut self.rows {
            rows.read_back();
            self.await_rows("the bulk rows are not read back yet")?;
        }

        self.testbed.read_logs()?;
        Ok(record)
    }

    /// Waits for `condition`. After [`HANG`], records `violation` and returns `false`.
    fn until(
        &mut self,
        violation: &str,
        mut condition: impl FnMut(&mut Self) -> io::Result<bool>,
    ) -> io::Result<bool> {
        let deadline = self.testbed.clock.now() + HANG;
        while !condition(self)? {
            if self.has_enough_violations() {
                return Ok(false);
            }
            if self.testbed.clock.now() > deadline {
                self.testbed.violation(format!(
                    "{HANG:?} after all faults were healed: {violation}"
                ));
                return Ok(false);
            }
            self.turn()?;
        }
        Ok(true)
    }

    fn check_round(&mut self, round: u64, mut record: Record) -> io::Result<()> {
        let mut history = self.decode(&mut record);
        self.load
            .read(&checked::read_requests(checked::keys(&history)));
        // Skip the check if the run has already failed: without the final reads, writes would
        // wrongly look lost.
        if self.has_enough_violations()
            || !self.until("the round's final reads are still in flight", |chaos| {
                Ok(chaos.load.collect(&mut record))
            })?
        {
            return Ok(());
        }

        self.testbed
            .log(&format!("round {round}: {:?}", record.outcomes));
        history.append(self.decode(&mut record));
        for (outcome, count) in record.outcomes {
            *self.testbed.report.outcomes.entry(outcome).or_default() += count;
        }
        self.testbed.report.retransmitted += record.retransmitted;
        self.testbed.report.client_crashes += record.crashes;

        self.finish_pending_check();
        let thread = thread::spawn(move || checked::judge(&history));
        self.pending_check = Some(PendingCheck { round, thread });
        Ok(())
    }

    /// Moves the history out of `record`, reporting errors and invalid replies as violations.
    fn decode(&mut self, record: &mut Record) -> KvHistory {
        let (history, invalid) = checked::decode(&std::mem::take(&mut record.history));
        for error in record.errors.drain(..).chain(invalid) {
            self.testbed.violation(error);
        }
        history
    }

    fn finish_pending_check(&mut self) {
        let Some(PendingCheck { round, thread }) = self.pending_check.take() else {
            return;
        };
        let Ok(findings) = thread.join() else {
            self.testbed
                .violation(format!("the check of round {round} panicked"));
            return;
        };

        let shown = findings.violations.iter().take(SHOWN_MAX);
        for (
            number,
            Finding {
                description: what,
                history,
            },
        ) in shown.enumerate()
        {
            self.testbed
                .log(&format!("VIOLATION in round {round}: {what}"));
            let name = format!("violation-{round}-{number}.txt");
            let path = self.testbed.plan.directory.join(name);
            _ = fs::write(path, format!("{what}\n\n{history}"));
        }
        self.testbed.report.findings.merge(findings);
    }

    /// Checks that the keys of earlier rounds still have their final values.
    fn reread_keys(&mut self) -> io::Result<()> {
        let settled = checked::read_requests(self.testbed.report.findings.settled.keys());
        self.testbed.report.read_again = settled.len() as u64;
        self.load.read(&settled);
        let mut record = Record::default();
        self.until("the run's final reads are still in flight", |chaos| {
            Ok(chaos.load.collect(&mut record))
        })?;

        for operation in self.decode(&mut record).operations() {
            let Op::Key {
                key,
                op: KeyOp::Get,
            } = &operation.input
            else {
                continue;
            };
            // An abandoned round may have left reads behind.
            let Some(before) = self.testbed.report.findings.settled.get(key) else {
                continue;
            };
            match &operation.output {
                Some(Ret::Value(value)) if value == before => {}
                now => {
                    let what = format!(
                        "key {}: its value was {before:?} after its round, but {now:?} at the end \
                         of the run",
                        key.escape_ascii()
                    );
                    self.testbed.report.violations.push(what);
                }
            }
        }

        Ok(())
    }

    fn finish(mut self) -> io::Result<Report> {
        self.finish_pending_check();
        self.reread_keys()?;
        if let Some(rows) = &self.rows {
            self.testbed.report.rows_written = rows.writes();
            self.testbed.report.rows_verified = rows.verified();
            // In a broken cluster, each backup would only wait for its timeout.
            if self.testbed.report.violations.is_empty() {
                stability::verify_tables(&mut self.testbed)?;
            }
        }
        self.testbed.report.dropped = self.testbed.namespaces.dropped()?;
        self.testbed.report.delayed = self.testbed.namespaces.delayed()?;
        for what in self.testbed.report.missing_evidence() {
            self.testbed.violation(what);
        }

        let gap = self.load.longest_gap();
        self.testbed.report.longest_gap = gap.length;
        self.testbed.report.longest_gap_until = gap.until.since(Instant::ZERO);
        self.testbed.report.took = self.testbed.clock.now().since(Instant::ZERO);

        let text = self.testbed.report.to_string();
        fs::write(self.testbed.plan.directory.join("report.txt"), &text)?;
        fs::write(
            self.testbed.plan.directory.join("report.json"),
            self.testbed.report.to_json().to_string(),
        )?;
        Ok(self.testbed.report)
    }
}

/// Creates the run's directory, which defaults to a temporary one.
///
/// # Errors
/// Fails if the directory can't be created.
pub fn make_directory(wanted: Option<&Path>) -> io::Result<PathBuf> {
    let path = wanted.map_or_else(
        || std::env::temp_dir().join(format!("hovercraft-chaos-{}", std::process::id())),
        Path::to_owned,
    );
    fs::create_dir_all(&path)?;
    fs::canonicalize(path)
}
