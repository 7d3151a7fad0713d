//! Runs the rounds: injects the scheduled faults, heals them, waits until the cluster is stable,
//! and checks the history.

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
use super::supervisor::Supervisor;
use super::testbed::Testbed;
use super::{clients, schedule, stability};
use crate::HANG;

/// Interval between two turns of the main loop.
const PACE: Duration = Duration::from_millis(5);
/// Interval for reading the nodes' logs. It must be short, because a leader change is attributed to
/// the faults at about that time.
const LOGS_PACE: Duration = Duration::from_millis(200);
/// Number of violations after which a run ends. The first ones are the most useful.
const VIOLATIONS_MAX: usize = 10;
/// Number of replies that every client must get after healing.
const ANSWERED_AGAIN: u64 = 20;

/// Executes a run; requires the enclosing namespaces. Setting `stop` ends it early without an
/// error.
///
/// # Errors
/// If a system call or a command of the test environment fails. This says nothing about the
/// cluster.
pub fn run(plan: Plan, stop: &AtomicBool) -> io::Result<Report> {
    let mut chaos = Chaos::begin(plan)?;
    let mut round = 0;
    while !stop.load(Ordering::Relaxed)
        && !chaos.has_enough_violations()
        && (round == 0 || chaos.testbed.clock.now() < Instant::ZERO + chaos.testbed.plan.length)
    {
        chaos.round(round, stop)?;
        round += 1;
    }
    chaos.end()
}

/// A run in progress.
struct Chaos {
    testbed: Testbed,
    load: Clients,
    faults: Faults,
    supervisor: Supervisor,
    pace: (Sender<()>, Receiver<()>),
    logs_due: Instant,
    judging: Option<(u64, JoinHandle<Findings>)>,
}

impl Chaos {
    fn begin(plan: Plan) -> io::Result<Self> {
        let testbed = Testbed::start(plan)?;
        Ok(Self {
            load: clients::start(&testbed.plan.setup, &testbed.options, testbed.clock),
            testbed,
            faults: Faults::default(),
            supervisor: Supervisor::default(),
            pace: mpsc::channel(),
            logs_due: Instant::ZERO,
            judging: None,
        })
    }

    fn has_enough_violations(&self) -> bool {
        self.testbed.report.violations.len() >= VIOLATIONS_MAX
    }

    fn turn(&mut self) -> io::Result<()> {
        _ = self.pace.1.recv_timeout(PACE);
        if self.testbed.clock.now() >= self.logs_due {
            self.logs_due = self.testbed.clock.now() + LOGS_PACE;
            self.testbed.read_logs()?;
        }
        self.supervisor.turn(&mut self.testbed)
    }

    fn round(&mut self, number: u64, stop: &AtomicBool) -> io::Result<()> {
        let plan = &self.testbed.plan;
        let length = plan.round;
        let schedule = schedule::round(plan.setup.seed, number, length, &plan.kinds, plan.always);
        self.testbed.note(&format!(
            "round {number}: {} faults scheduled",
            schedule.len()
        ));
        let began = self.testbed.clock.now();
        self.load
            .begin(&clients::load(&self.testbed.plan.setup, number));
        let mut next = schedule.iter().peekable();
        loop {
            self.turn()?;
            let since = self.testbed.clock.now().since(began);
            while let Some(timed) = next.next_if(|timed| timed.at <= since) {
                self.faults
                    .inject(&mut self.testbed, &mut self.supervisor, timed)?;
            }
            let now = self.testbed.clock.now();
            self.faults.undo_due(&mut self.testbed, now)?;
            if since >= length || stop.load(Ordering::Relaxed) || self.has_enough_violations() {
                break;
            }
        }
        self.faults.heal(&mut self.testbed)?;
        let record = self.wait_until_stable()?;
        self.judge(number, record)?;
        self.testbed.report.rounds += 1;
        let minutes = |time: Duration| time.as_secs_f64() / 60.0;
        self.testbed.note(&format!(
            "{:.1} of {:.1} minutes: {} rounds, {} faults, {} leader changes ({} unexplained), {} \
             violations",
            minutes(self.testbed.clock.now().since(Instant::ZERO)),
            minutes(self.testbed.plan.length),
            self.testbed.report.rounds,
            self.testbed.report.count(FaultResult::Done),
            self.testbed.report.leaders.changes(),
            self.testbed.report.leaders.unexplained(),
            self.testbed.report.all_violations().len()
        ));
        Ok(())
    }

    /// Waits until all clients get replies, collects their records, and waits until all replicas
    /// are equal.
    fn wait_until_stable(&mut self) -> io::Result<Record> {
        let before = self.load.answered();
        let healed = self.testbed.clock.now();
        let served = self.until("some clients still get no replies", |chaos| {
            let now = chaos.load.answered();
            Ok(now
                .iter()
                .zip(&before)
                .all(|(now, before)| *now >= before + ANSWERED_AGAIN))
        })?;
        self.testbed.report.longest_recovery = self
            .testbed
            .report
            .longest_recovery
            .max(self.testbed.clock.now().since(healed));
        let commands = self.until(
            "a cluster command or a node replacement has not ended",
            |chaos| Ok(chaos.supervisor.is_idle()),
        )?;
        // A replacement that hangs is reported once, and must not prevent later ones.
        self.supervisor.abandon_replacement();
        self.load.pause();
        let mut record = Record::default();
        self.until("some clients still have operations in flight", |chaos| {
            Ok(chaos.load.collect(&mut record))
        })?;
        let mut last = String::new();
        let settled = served
            && commands
            && self.until("the membership is not stable", |chaos| {
                stability::settled(&mut chaos.testbed, &mut last)
            })?;
        if !settled {
            self.testbed.note(&last);
        }
        let mut last = String::new();
        if settled
            && self.until("the replicas have different states", |chaos| {
                stability::replicas_are_equal(&mut chaos.testbed, &mut last)
            })?
        {
            self.testbed.report.equal_states += 1;
            self.testbed.note(&last);
        } else {
            self.testbed.note(&last);
            stability::keep_status(&self.testbed)?;
        }
        self.testbed.read_logs()?;
        Ok(record)
    }

    /// Waits until a condition holds. Otherwise records a violation and returns false.
    fn until(
        &mut self,
        what: &str,
        mut is_so: impl FnMut(&mut Self) -> io::Result<bool>,
    ) -> io::Result<bool> {
        let end = self.testbed.clock.now() + HANG;
        while !is_so(self)? {
            if self.has_enough_violations() {
                return Ok(false);
            }
            if self.testbed.clock.now() > end {
                self.testbed
                    .violation(format!("{HANG:?} after all faults were healed: {what}"));
                return Ok(false);
            }
            self.turn()?;
        }
        Ok(true)
    }

    fn judge(&mut self, round: u64, mut record: Record) -> io::Result<()> {
        let mut history = self.decode(&mut record);
        self.load.read(&checked::reads_of(checked::keys(&history)));
        // The run has failed already. Without the last replies, writes would look lost that are
        // not.
        if self.has_enough_violations()
            || !self.until("the final reads of the round have not ended", |chaos| {
                Ok(chaos.load.collect(&mut record))
            })?
        {
            return Ok(());
        }
        self.testbed
            .note(&format!("round {round}: {:?}", record.outcomes));
        history.append(self.decode(&mut record));
        for (outcome, count) in record.outcomes {
            *self.testbed.report.outcomes.entry(outcome).or_default() += count;
        }
        self.testbed.report.retransmitted += record.retransmitted;
        self.testbed.report.client_crashes += record.crashes;
        self.judged();
        self.judging = Some((round, thread::spawn(move || checked::judge(&history))));
        Ok(())
    }

    /// Takes the history out of a record. Its errors and its invalid replies are violations.
    fn decode(&mut self, record: &mut Record) -> KvHistory {
        let (history, invalid) = checked::decode(&std::mem::take(&mut record.history));
        record
            .errors
            .drain(..)
            .chain(invalid)
            .for_each(|error| self.testbed.violation(error));
        history
    }

    /// Collects the result for the previous round, which a thread checks in the background.
    fn judged(&mut self) {
        let Some((round, thread)) = self.judging.take() else {
            return;
        };
        match thread.join() {
            Ok(judgement) => {
                for (number, Finding { what, history }) in
                    judgement.violations.iter().take(SHOWN_MAX).enumerate()
                {
                    self.testbed
                        .note(&format!("VIOLATION in round {round}: {what}"));
                    let path = self
                        .testbed
                        .plan
                        .directory
                        .join(format!("violation-{round}-{number}.txt"));
                    _ = fs::write(path, format!("{what}\n\n{history}"));
                }
                self.testbed.report.judgement.add(judgement);
            }
            Err(_) => self
                .testbed
                .violation(format!("the check of round {round} panicked")),
        }
    }

    fn end(mut self) -> io::Result<Report> {
        self.judged();
        let settled = checked::reads_of(self.testbed.report.judgement.settled.keys());
        self.testbed.report.read_again = settled.len() as u64;
        self.load.read(&settled);
        let mut record = Record::default();
        self.until("the reads at the end of the run have not ended", |chaos| {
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
            // A round that was given up may have left its reads.
            let Some(before) = self.testbed.report.judgement.settled.get(key) else {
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

/// Creates the directory of a run: the given one, or a temporary one.
///
/// # Errors
/// If it cannot be created.
pub fn make_directory(wanted: Option<&Path>) -> io::Result<PathBuf> {
    let path = wanted.map_or_else(
        || std::env::temp_dir().join(format!("hovercraft-chaos-{}", std::process::id())),
        Path::to_owned,
    );
    fs::create_dir_all(&path)?;
    fs::canonicalize(path)
}
