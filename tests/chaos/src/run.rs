//! Runs the rounds: injects the scheduled faults, heals them, waits until the cluster is stable,
//! and checks the history.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use history::linearizability::kv::{KeyOp, Op, Ret};
use hovercraft_commands::checked::{Clients, Record};
use hovercraft_config::ClientOptions;
use hovercraft_config::ClusterConfig;
use hovercraft_config::keys::create_cluster;
use hovercraft_control::admin::Operator;
use hovercraft_kv::checked::{self, Finding, Findings, KvHistory};
use r2p2::Instant;
use r2p2_udp::Clock;

use super::clients;
use super::faults::Undo;
use super::group::Group;
use super::lab::Lab;
use super::links::Links;
use super::operating::{Job, Replacement};
use super::report::{FaultResult, Report, SHOWN_MAX};
use super::schedule::{self, Kind};
use super::setup::{KEY_NAME, Setup};
use super::watch::Watch;
use crate::HANG;

/// Interval between two turns of the main loop.
const PACE: Duration = Duration::from_millis(5);
/// Interval for reading the nodes' logs. It must be short, because a leader change is attributed to
/// the faults at about that time.
const LOGS_PACE: Duration = Duration::from_millis(200);
/// Number of violations after which a run ends. The first ones are the most useful.
const VIOLATIONS_MAX: usize = 10;

/// Parameters of a run.
#[derive(Debug)]
pub struct Plan {
    /// The cluster and its load.
    pub setup: Setup,
    /// Time after which no new round begins.
    pub length: Duration,
    /// Time during which a round injects faults.
    pub round: Duration,
    /// Kinds of faults to inject.
    pub kinds: Vec<Kind>,
    /// Whether every round has all of these kinds.
    pub always: bool,
    /// Path of the `hovercraft` program.
    pub program: PathBuf,
    /// Directory for all files of the run.
    pub directory: PathBuf,
    /// Whether to print progress on stderr.
    pub verbose: bool,
}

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
        && (round == 0 || chaos.clock.now() < Instant::ZERO + chaos.plan.length)
    {
        chaos.round(round, stop)?;
        round += 1;
    }
    chaos.end()
}

pub(super) struct Chaos {
    pub(super) plan: Plan,
    pub(super) clock: Clock,
    pub(super) pace: (Sender<()>, Receiver<()>),
    pub(super) log: File,
    pub(super) options: ClientOptions,
    pub(super) lab: Lab,
    pub(super) group: Group,
    pub(super) links: Links,
    pub(super) load: Clients,
    pub(super) watch: Watch,
    pub(super) operator: Operator,
    pub(super) undo: Vec<(Instant, Undo)>,
    pub(super) jobs: Vec<Job>,
    pub(super) replacement: Option<Replacement>,
    logs_due: Instant,
    pub(super) judging: Option<(u64, JoinHandle<Findings>)>,
    pub(super) report: Report,
}

/// Time limit for the nodes to start and to elect their first leader.
const INIT_TIMEOUT: Duration = Duration::from_secs(15);

impl Chaos {
    fn begin(plan: Plan) -> io::Result<Self> {
        let clock = Clock::new();
        let lab = Lab::new(&plan.setup.hosts(), plan.setup.network)?;
        let config = plan.setup.config(&plan.directory);
        create_cluster(&plan.directory.join(KEY_NAME)).map_err(io::Error::other)?;
        let named = ClusterConfig::parse(&plan.setup.with_names(&config)).map_err(io::Error::other)?;
        let options = named.client_options();
        let mut report = Report::new(plan.setup.clone());
        report.delays = lab.delays.name();
        let mut chaos = Self {
            group: Group::new(&plan.setup, &config, &plan.program, &plan.directory)?,
            log: File::create(plan.directory.join("events.log"))?,
            load: clients::start(&plan.setup, &options, clock),
            watch: Watch::new(&options)?,
            operator: Operator::connect(&options).map_err(io::Error::other)?,
            pace: mpsc::channel(),
            links: Links::default(),
            undo: Vec::new(),
            jobs: Vec::new(),
            replacement: None,
            logs_due: Instant::ZERO,
            judging: None,
            plan,
            clock,
            options,
            lab,
            report,
        };
        chaos.note(&format!("{}", chaos.plan.setup));
        chaos.group.start_wanted(clock.now())?;
        if let Err(error) = chaos.operator.init(&named, &[], INIT_TIMEOUT) {
            chaos.violation(format!("`cluster init` fails: {error}"));
        }
        Ok(chaos)
    }

    pub(super) fn note(&mut self, what: &str) {
        let line = format!("{:10.3} {what}", self.clock.now().since(Instant::ZERO).as_secs_f64());
        if self.plan.verbose {
            eprintln!("{line}");
        }
        _ = writeln!(self.log, "{line}");
    }

    pub(super) fn violation(&mut self, what: String) {
        self.note(&format!("VIOLATION {what}"));
        self.report.violations.push(what);
    }

    fn has_enough_violations(&self) -> bool {
        self.report.violations.len() >= VIOLATIONS_MAX
    }

    pub(super) fn turn(&mut self) -> io::Result<()> {
        _ = self.pace.1.recv_timeout(PACE);
        if self.clock.now() >= self.logs_due {
            self.logs_due = self.clock.now() + LOGS_PACE;
            self.read_logs()?;
        }
        self.supervise()?;
        self.poll_jobs()?;
        self.continue_replacement()
    }

    fn round(&mut self, number: u64, stop: &AtomicBool) -> io::Result<()> {
        let length = self.plan.round;
        let schedule = schedule::round(self.plan.setup.seed, number, length, &self.plan.kinds, self.plan.always);
        self.note(&format!("round {number}: {} faults scheduled", schedule.len()));
        let began = self.clock.now();
        self.load.begin(&clients::load(&self.plan.setup, number));
        let mut next = schedule.iter().peekable();
        loop {
            self.turn()?;
            let since = self.clock.now().since(began);
            while let Some(timed) = next.next_if(|timed| timed.at <= since) {
                self.inject(timed)?;
            }
            self.undo_due(self.clock.now())?;
            if since >= length || stop.load(Ordering::Relaxed) || self.has_enough_violations() {
                break;
            }
        }
        self.heal()?;
        let record = self.wait_until_stable()?;
        self.judge(number, record)?;
        self.report.rounds += 1;
        let minutes = |time: Duration| time.as_secs_f64() / 60.0;
        self.note(&format!(
            "{:.1} of {:.1} minutes: {} rounds, {} faults, {} leader changes ({} unexplained), {} violations",
            minutes(self.clock.now().since(Instant::ZERO)),
            minutes(self.plan.length),
            self.report.rounds,
            self.report.count(FaultResult::Done),
            self.report.leaders.changes(),
            self.report.leaders.unexplained(),
            self.report.all_violations().len()
        ));
        Ok(())
    }

    /// Waits until a condition holds. Otherwise records a violation and returns false.
    pub(super) fn until(
        &mut self,
        what: &str,
        mut is_so: impl FnMut(&mut Self) -> io::Result<bool>,
    ) -> io::Result<bool> {
        let end = self.clock.now() + HANG;
        while !is_so(self)? {
            if self.has_enough_violations() {
                return Ok(false);
            }
            if self.clock.now() > end {
                self.violation(format!("{HANG:?} after all faults were healed: {what}"));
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
            || !self
                .until("the final reads of the round have not ended", |chaos| Ok(chaos.load.collect(&mut record)))?
        {
            return Ok(());
        }
        self.note(&format!("round {round}: {:?}", record.outcomes));
        history.append(self.decode(&mut record));
        for (outcome, count) in record.outcomes {
            *self.report.outcomes.entry(outcome).or_default() += count;
        }
        self.report.retransmitted += record.retransmitted;
        self.report.client_crashes += record.crashes;
        self.judged();
        self.judging = Some((round, thread::spawn(move || checked::judge(&history))));
        Ok(())
    }

    /// Takes the history out of a record. Its errors and its invalid replies are violations.
    fn decode(&mut self, record: &mut Record) -> KvHistory {
        let (history, invalid) = checked::decode(&std::mem::take(&mut record.history));
        record.errors.drain(..).chain(invalid).for_each(|error| self.violation(error));
        history
    }

    /// Collects the result for the previous round, which a thread checks in the background.
    fn judged(&mut self) {
        let Some((round, thread)) = self.judging.take() else { return };
        match thread.join() {
            Ok(judgement) => {
                for (number, Finding { what, history }) in judgement.violations.iter().take(SHOWN_MAX).enumerate() {
                    self.note(&format!("VIOLATION in round {round}: {what}"));
                    let path = self.plan.directory.join(format!("violation-{round}-{number}.txt"));
                    _ = fs::write(path, format!("{what}\n\n{history}"));
                }
                self.report.judgement.add(judgement);
            }
            Err(_) => self.violation(format!("the check of round {round} panicked")),
        }
    }

    fn end(mut self) -> io::Result<Report> {
        self.judged();
        let settled = checked::reads_of(self.report.judgement.settled.keys());
        self.report.read_again = settled.len() as u64;
        self.load.read(&settled);
        let mut record = Record::default();
        self.until("the reads at the end of the run have not ended", |chaos| Ok(chaos.load.collect(&mut record)))?;
        for operation in self.decode(&mut record).operations() {
            let Op::Key { key, op: KeyOp::Get } = &operation.input else { continue };
            // A round that was given up may have left its reads.
            let Some(before) = self.report.judgement.settled.get(key) else { continue };
            match &operation.output {
                Some(Ret::Value(value)) if value == before => {}
                now => {
                    let what = format!(
                        "key {}: its value was {before:?} after its round, but {now:?} at the end of the run",
                        key.escape_ascii()
                    );
                    self.report.violations.push(what);
                }
            }
        }
        for host in self.plan.setup.hosts() {
            let (multicast, unicast) = self.lab.dropped(host);
            self.report.dropped.0 += multicast;
            self.report.dropped.1 += unicast;
        }
        let gap = self.load.longest_gap();
        self.report.longest_gap = gap.length;
        self.report.longest_gap_until = gap.until.since(Instant::ZERO);
        self.report.took = self.clock.now().since(Instant::ZERO);
        let text = self.report.to_string();
        fs::write(self.plan.directory.join("report.txt"), &text)?;
        fs::write(self.plan.directory.join("report.json"), self.report.to_json().to_string())?;
        Ok(self.report)
    }
}

/// Creates the directory of a run: the given one, or a temporary one.
///
/// # Errors
/// If it cannot be created.
pub fn make_directory(wanted: Option<&Path>) -> io::Result<PathBuf> {
    let path = wanted
        .map_or_else(|| std::env::temp_dir().join(format!("hovercraft-chaos-{}", std::process::id())), Path::to_owned);
    fs::create_dir_all(&path)?;
    fs::canonicalize(path)
}
