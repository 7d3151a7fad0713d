//! The phases of a run.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use emulated_disk::{Counters, Speed};
use hovercraft_bench::failover::wait;
use hovercraft_bench::trial::UNLIMITED_DURATION;
use hovercraft_commands::output::{Failure, format_duration, format_size, group_digits};
use hovercraft_commands::processes::Events;
use hovercraft_commands::reports::counter;
use hovercraft_config::ClientOptions;
use hovercraft_measure::arrivals::Process;
use hovercraft_measure::generator::{Options, Target};
use hovercraft_measure::load::Pace;
use hovercraft_measure::machine::disk_usage;
use r2p2::Instant;
use r2p2_udp::Clock;

use super::load::{Load, Outcome};
use super::report::Report;
use super::table_files::TableFiles;
use super::workload::{Dataset, Operation};
use super::{Args, Phase};
use crate::bench::testbed::Testbed;

/// The data that the hot phases use. It fits into a node's cache.
const HOT_BYTES: u64 = 10_000_000;
const CLIENTS_MAX: u64 = 64;
/// A scan costs about as much as this many reads, so fewer are kept in flight.
const READS_PER_SCAN: u64 = 8;

/// Few clients with large windows, so that their requests share datagrams.
const BULK_CLIENTS: usize = 8;
const BULK_ROWS_IN_FLIGHT: u64 = 1024;
/// Bulk writes saturate the cluster on purpose, so they may wait much longer than others.
const BULK_TIMEOUT: Duration = Duration::from_secs(120);
/// Bulk writes let all nodes catch up after this much data. A node retains only 64 MiB of its WAL
/// for the others, so a follower that is busy with a merge would end up fetching the whole state.
const BULK_ROUND_BYTES: u64 = 32_000_000;
/// A full merge is due after about half of the rows have been overwritten, or later if smaller
/// merges have removed some of the garbage.
const REWRITES_MAX: u64 = 4;

/// How long the steady load runs before an event, so that a rebooted node has entries to replay.
const LEAD_IN: Duration = Duration::from_secs(3);
/// Compaction counts as idle once no table file has been written for this long. On a busy machine,
/// a large file can take more than a second.
const QUIET: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A merge takes minutes, and each poll looks up about a thousand files.
const MERGE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A step fails if it takes this long, plus the time to process the state at the following rate.
const PATIENCE: Duration = Duration::from_secs(120);
const SLOWEST_BYTES_PER_SECOND: u64 = 500_000;

pub(super) struct Run<'a> {
    args: &'a Args,
    dataset: Dataset,
    events: &'a Events,
    clock: Clock,
    testbed: Testbed,
    report: &'a mut Report,
}

/// The state of a step that is being waited for.
enum Completion {
    /// Has the completed fraction, and what is still missing.
    Running(f64, String),
    Done,
}

impl<'a> Run<'a> {
    pub(super) fn new(
        args: &'a Args,
        events: &'a Events,
        testbed: Testbed,
        report: &'a mut Report,
    ) -> Self {
        Self {
            args,
            dataset: args.dataset(),
            events,
            clock: Clock::new(),
            testbed,
            report,
        }
    }

    /// Fills the state and runs the phases. Reports the resources used even if that fails.
    pub(super) fn measure(mut self) -> Result<(), Failure> {
        let mut phases = self.args.phases().into_iter();
        let result = self
            .fill()
            .and_then(|()| phases.try_for_each(|phase| self.phase(phase)));
        self.resources();
        result
    }

    fn phase(&mut self, phase: Phase) -> Result<(), Failure> {
        self.report.begin(phase.name());
        // A follower that is still catching up would disturb the measurement.
        self.until_ready()?;
        let all = self.dataset.rows();
        let hot = self.dataset.rows_in(HOT_BYTES);
        match phase {
            Phase::Reads => self.saturate(Operation::Read { among: all }, self.args.evict),
            Phase::Writes => self.saturate(Operation::Write { among: all }, self.args.evict),
            Phase::Scans => self.saturate(Operation::Scan, self.args.evict),
            Phase::HotReads => self.saturate(Operation::Read { among: hot }, false),
            Phase::HotWrites => self.saturate(Operation::Write { among: hot }, false),
            Phase::Compaction => self.compaction(),
            Phase::Reboot => self.reboot(),
            Phase::Backup => self.backup(),
            Phase::Replacement => self.replacement(),
        }
    }

    /// Writes all rows at unlimited disk speed, and waits until compaction has caught up.
    fn fill(&mut self) -> Result<(), Failure> {
        self.report.begin("fill");
        let start = self.clock.now();
        // Scattered inserts search every run, which takes most of the time with small rows. That
        // would be wasted if the first phase merges all runs into one.
        let operation = match self.args.phases().first() {
            Some(Phase::Compaction) => Operation::Rewrite,
            _ => Operation::Fill,
        };
        let batches = self.dataset.batches();
        let outcome = self.write_in_bulk(operation, batches, |_, written| {
            Completion::Running(written as f64 / batches as f64, "writing rows".to_owned())
        })?;
        let time = self.clock.now().since(start);
        let rate = self.dataset.rows() as f64 / time.as_secs_f64();
        let note = format!("in {}", format_duration(time));
        self.report.figure("rows", rate, "/s", &note);
        self.report.failed("failed operations", &outcome);
        // The phases would only find the rows missing.
        self.report.verdict()?;

        self.until_ready()?;
        // The last rows stay in memory. `cluster snapshot` would write them, but it also keeps the
        // files on disk for a while, which would hide a merge from the `compaction` phase.
        self.until_quiet()?;
        self.testbed.set_disk_speed(self.args.speed());
        Ok(())
    }

    /// Measures a closed loop.
    fn saturate(&mut self, operation: Operation, evict: bool) -> Result<(), Failure> {
        let in_flight = match operation {
            Operation::Scan => self.args.in_flight.div_ceil(READS_PER_SCAN),
            _ => self.args.in_flight,
        };
        let clients = in_flight.min(CLIENTS_MAX);
        let window = in_flight.div_ceil(clients);
        let pace = Pace::Closed {
            window: window as usize,
        };
        let options = Options {
            warm_up: self.args.duration / 4,
            ..self.options(self.testbed.client_options(), pace, clients as usize)
        };
        let warm_up = options.warm_up;
        let load = Load::start(options, self.dataset, operation, 0);

        self.pause(warm_up, evict, "warming up")?;
        let before = self.reading(&load);
        self.pause(self.args.duration, evict, "measuring")?;
        let after = self.reading(&load);

        let seconds = after.at.since(before.at).as_secs_f64();
        let operations = (after.operations - before.operations) as f64;
        let note = format!("with {} in flight", clients * window);
        self.report
            .figure("operations", operations / seconds, "/s", &note);
        self.report.outcome(&load.finish()?);

        let nodes = self.testbed.cluster().nodes.len() as f64;
        if let Some((after, before)) = after.disks.zip(before.disks) {
            let io = after - before;
            if let Operation::Write { .. } = operation {
                let kilobytes = io.bytes_written as f64 / 1e3 / nodes / operations;
                let note = "by each node, including its WAL";
                self.report
                    .figure("written per operation", kilobytes, "kB", note);
            }
            let reads = io.reads as f64;
            let kilobytes = io.bytes_read as f64 / 1e3 / operations;
            let note = format!("{kilobytes:.1} kB, on all nodes together");
            self.report
                .figure("disk reads per operation", reads / operations, "", &note);
            self.report
                .figure("reads in flight", io.reads_in_flight(), "", "per disk");
            let per_disk = |total: u64| total as f64 / seconds / nodes;
            let megabytes = per_disk(io.bytes_read + io.bytes_written) / 1e6;
            let note = format!("per disk, {megabytes:.1} MB/s");
            self.report
                .figure("IOPS", per_disk(io.reads + io.writes), "", &note);
        }
        Ok(())
    }

    /// Creates garbage until every node starts to merge all its files, and measures those merges.
    fn compaction(&mut self) -> Result<(), Failure> {
        let old = table_files(&self.testbed);
        let left = || old.iter().map(TableFiles::bytes_left).max().unwrap_or(0);
        if old.iter().any(|files| files.bytes_left() == 0) {
            return Err(unobserved_merge("a node has no table files yet"));
        }
        self.testbed.set_disk_speed(Speed::UNLIMITED);
        let batches = self.dataset.batches();
        let speed = self.args.speed();
        let mut is_slowed = false;
        let requests = REWRITES_MAX * batches;
        let outcome = self.write_in_bulk(Operation::Rewrite, requests, |testbed, written| {
            let merging = old.iter().filter(|files| files.is_oldest_merged()).count();
            // Otherwise the first node could finish before the last one starts.
            if merging > 0 && !std::mem::replace(&mut is_slowed, true) {
                testbed.set_disk_speed(speed);
            }
            // Merges start when about half of the rows have been overwritten.
            let share = 2.0 * written as f64 / batches as f64;
            Completion::unless(merging == old.len(), share, "creating garbage")
        })?;
        self.report.failed("failed bulk writes", &outcome);
        if !old.iter().all(TableFiles::is_oldest_merged) {
            self.report.verdict()?;
            return Err(unobserved_merge("a node has not merged its oldest files"));
        }

        let load = self.steady_load(Duration::ZERO)?;
        let start = self.clock.now();
        let total = left();
        if total == 0 {
            return Err(unobserved_merge("it ended before the steady load began"));
        }
        let clock = self.clock;
        let limit = self.args.compaction_limit;
        self.until_within(self.step_timeout(), MERGE_POLL_INTERVAL, |_| {
            let left = left();
            let is_late = limit.is_some_and(|limit| clock.now().since(start) >= limit);
            let share = 1.0 - left as f64 / total as f64;
            Ok(Completion::unless(left == 0 || is_late, share, "merging"))
        })?;
        let note = format!(
            "to merge {} of the last {} of old files",
            format_size(total - left()),
            format_size(total)
        );
        self.report.time(self.clock.now().since(start), &note);
        self.report.outcome(&load.finish()?);
        Ok(())
    }

    fn reboot(&mut self) -> Result<(), Failure> {
        let mut load = Some(self.steady_load(LEAD_IN)?);
        // Nothing can answer while the only node is down.
        if let Some(load) = load.take_if(|_| self.testbed.cluster().nodes.len() == 1) {
            self.report.failed("failed operations", &load.finish()?);
        }

        let id = self.victim();
        self.testbed.crash(id)?;
        let (time, io) = self.restart(id)?;
        let cache = match io {
            Some(_) => "an empty page cache",
            None => "its page cache intact",
        };
        self.report
            .time(time, &format!("until n{id} answers, with {cache}"));
        if let Some(io) = io {
            self.reads(io);
        }
        if let Some(load) = load {
            self.report.outcome(&load.finish()?);
        }
        Ok(())
    }

    fn backup(&mut self) -> Result<(), Failure> {
        let load = self.steady_load(LEAD_IN)?;
        let start = self.clock.now();
        let expected = self.dataset.bytes() as f64;
        let mut backup = self.testbed.start_backup()?;
        self.until(|_| {
            let share = backup.bytes_written() as f64 / expected;
            Ok(Completion::unless(backup.poll()?, share, "copying"))
        })?;
        self.transfer(self.clock.now().since(start), backup.bytes_written());
        self.report.outcome(&load.finish()?);
        Ok(())
    }

    fn replacement(&mut self) -> Result<(), Failure> {
        let load = self.steady_load(LEAD_IN)?;
        let id = self.victim();
        self.testbed.erase(id)?;
        let (time, _) = self.restart(id)?;
        self.transfer(time, self.dataset.bytes());
        self.report.outcome(&load.finish()?);
        Ok(())
    }

    fn resources(&mut self) {
        self.report.begin("resources");
        let mut tables = 0;
        let mut others = 0;
        for id in self.testbed.cluster().nodes.keys() {
            let directory = self.testbed.directory(*id);
            let bytes = TableFiles::list(&directory).bytes_left();
            tables = tables.max(bytes);
            others = others.max(disk_usage(&directory).saturating_sub(bytes));
        }
        let data = self.dataset.bytes();
        let note = format!("{} for {}", format_size(tables), format_size(data));
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        let anonymous = mib(self.testbed.take_memory_peak());
        let total = self.testbed.memory_peak_with_cache().map_or(f64::NAN, mib);

        let report = &mut self.report;
        report.figure(
            "tables against data",
            tables as f64 / data as f64,
            "x",
            &note,
        );
        report.figure("WAL and other files", mib(others), "MiB", "");
        report.figure("anonymous memory", anonymous, "MiB", "peak");
        report.figure("total memory", total, "MiB", "peak, with page cache");
    }

    /// Starts a stopped node. Returns the time until it's ready, and its disk's I/O meanwhile.
    fn restart(&mut self, id: u16) -> Result<(Duration, Option<Counters>), Failure> {
        let mut before = self.testbed.disk_counters();
        let start = self.clock.now();
        self.testbed.restart(id)?;
        let expected = self.dataset.bytes() as f64;
        self.until(|testbed| {
            let share = disk_usage(&testbed.directory(id)) as f64 / expected;
            let unready = testbed.unready();
            Ok(unready.map_or(Completion::Done, |reason| {
                Completion::Running(share, reason)
            }))
        })?;
        let time = self.clock.now().since(start);
        let io = self.testbed.disk_counters().remove(&id);
        let io = io.zip(before.remove(&id)).map(|(now, then)| now - then);
        Ok((time, io))
    }

    /// Picks a follower if there is one, because `bench failover` already measures elections.
    fn victim(&self) -> u16 {
        let cluster = self.testbed.cluster();
        let leader = cluster.leader();
        let ids = cluster.nodes.keys().copied();
        ids.max_by_key(|id| Some(*id) != leader)
            .expect("a cluster has nodes")
    }

    fn reads(&mut self, io: Counters) {
        let note = format_size(io.bytes_read);
        let report = &mut self.report;
        report.figure("disk reads", io.reads as f64, "", &note);
        report.figure("reads in flight", io.reads_in_flight(), "", "");
        report.figure("waiting for reads", io.time_reading.as_secs_f64(), "s", "");
    }

    fn transfer(&mut self, time: Duration, bytes: u64) {
        let rate = bytes as f64 / 1e6 / time.as_secs_f64();
        let note = format!(
            "for {} MB, at {rate:.1} MB/s",
            group_digits(bytes / 1_000_000)
        );
        self.report.time(time, &note);
    }

    /// Starts an open loop of uniform writes, and lets it run unmeasured for `lead_in`.
    fn steady_load(&mut self, lead_in: Duration) -> Result<Load, Failure> {
        let pace = Pace::Open {
            process: Process::Poisson,
            rate: self.args.rate,
        };
        let options = Options {
            warm_up: lead_in,
            ..self.options(self.testbed.client_options(), pace, CLIENTS_MAX as usize)
        };
        let among = self.dataset.rows();
        let load = Load::start(options, self.dataset, Operation::Write { among }, 0);
        self.pause(lead_in, false, "starting the load")?;
        Ok(load)
    }

    /// Sends up to `requests` bulk requests, in [rounds](BULK_ROUND_BYTES), until one fails or
    /// `poll` is done. That gets the number of requests completed so far, and must then stay done.
    ///
    /// Returns the outcome of the last round.
    fn write_in_bulk(
        &mut self,
        operation: Operation,
        requests: u64,
        mut poll: impl FnMut(&Testbed, u64) -> Completion,
    ) -> Result<Outcome, Failure> {
        let round_rows = self.dataset.rows_in(BULK_ROUND_BYTES);
        let round_requests = round_rows.div_ceil(self.dataset.batch_rows());
        let mut first = 0;
        loop {
            let end = requests.min(first + round_requests);
            let load = self.bulk_load(operation, first..end);
            self.until(|testbed| {
                let step = poll(testbed, first + load.succeeded());
                Ok(step.or_done(load.has_ended()))
            })?;
            let outcome = load.finish()?;
            if outcome.failed > 0 || end == requests {
                return Ok(outcome);
            }

            let mut target = None;
            self.until(|testbed| {
                let applied = testbed.applied();
                // The newest index keeps growing, because the leader also proposes ticks.
                target = target.or(applied.as_ref().map(|range| *range.end()));
                let is_level = applied.is_some_and(|range| Some(*range.start()) >= target);
                Ok(poll(testbed, end).or_done(is_level))
            })?;
            if matches!(poll(&self.testbed, end), Completion::Done) {
                return Ok(outcome);
            }
            first = end;
        }
    }

    fn bulk_load(&self, operation: Operation, requests: Range<u64>) -> Load {
        let client = ClientOptions {
            timeout: BULK_TIMEOUT,
            ..self.testbed.client_options()
        };
        let in_flight = BULK_ROWS_IN_FLIGHT.div_ceil(self.dataset.batch_rows()) as usize;
        let window = in_flight.div_ceil(BULK_CLIENTS);
        let options = Options {
            operations_max: Some(requests.end - requests.start),
            retries_unsent: true,
            ..self.options(client, Pace::Closed { window }, BULK_CLIENTS)
        };
        Load::start(options, self.dataset, operation, requests.start)
    }

    fn options(&self, client: ClientOptions, pace: Pace, clients: usize) -> Options {
        let target = Target::Cluster(Box::new(client));
        Options {
            clock: self.clock,
            // Each load needs its own seed, because the previous one's rows are still cached.
            seed: self.clock.now().as_nanos(),
            ..Options::new(target, pace, clients, UNLIMITED_DURATION)
        }
    }

    fn reading(&self, load: &Load) -> Reading {
        let disks = self.testbed.disk_counters();
        Reading {
            at: self.clock.now(),
            operations: load.succeeded(),
            disks: (!disks.is_empty()).then(|| disks.into_values().sum()),
        }
    }

    /// Lets a load run for `duration`. With `evict`, keeps the tables out of the page cache.
    fn pause(&mut self, duration: Duration, evict: bool, what: &str) -> Result<(), Failure> {
        let clock = self.clock;
        let start = clock.now();
        self.until_within(duration + PATIENCE, POLL_INTERVAL, |testbed| {
            if evict {
                table_files(testbed).iter().for_each(TableFiles::evict);
            }
            let elapsed = clock.now().since(start);
            let share = elapsed.div_duration_f64(duration);
            Ok(Completion::unless(elapsed >= duration, share, what))
        })
    }

    fn until_ready(&mut self) -> Result<(), Failure> {
        self.until(|testbed| {
            let unready = testbed.unready();
            Ok(unready.map_or(Completion::Done, |reason| Completion::Running(1.0, reason)))
        })
    }

    fn until_quiet(&mut self) -> Result<(), Failure> {
        let clock = self.clock;
        let mut written = BTreeMap::new();
        let mut changed_at = clock.now();
        self.until(|testbed| {
            for report in testbed.cluster().reports() {
                let bytes = counter(&report, "tables.bytes_written");
                if written.insert(report.node, bytes) != Some(bytes) {
                    changed_at = clock.now();
                }
            }
            let is_quiet = clock.now().since(changed_at) >= QUIET;
            Ok(Completion::unless(is_quiet, 1.0, "compacting"))
        })
    }

    fn until(
        &mut self,
        poll: impl FnMut(&Testbed) -> Result<Completion, Failure>,
    ) -> Result<(), Failure> {
        self.until_within(self.step_timeout(), POLL_INTERVAL, poll)
    }

    fn step_timeout(&self) -> Duration {
        PATIENCE + Duration::from_secs(self.dataset.bytes() / SLOWEST_BYTES_PER_SECOND)
    }

    /// Polls a step and shows its progress. Fails if a node exits or the user interrupts.
    fn until_within(
        &mut self,
        timeout: Duration,
        interval: Duration,
        mut poll: impl FnMut(&Testbed) -> Result<Completion, Failure>,
    ) -> Result<(), Failure> {
        let phase = self.report.phase();
        let deadline = self.clock.now() + timeout;
        loop {
            // A dead node comes first, because it would explain any other failure.
            self.testbed.watch(&format!("in the {phase} phase"))?;
            let Completion::Running(share, missing) = poll(&self.testbed)? else {
                return Ok(());
            };
            if self.clock.now() > deadline {
                return Err(Failure::new(format!(
                    "the {phase} phase is stuck after {timeout:?}: {missing}"
                )));
            }
            self.report.progress(share, &missing);
            wait(self.events, self.clock, interval)?;
        }
    }
}

impl Completion {
    fn unless(is_done: bool, share: f64, missing: &str) -> Self {
        if is_done {
            Self::Done
        } else {
            Self::Running(share, missing.to_owned())
        }
    }

    fn or_done(self, is_done: bool) -> Self {
        if is_done { Self::Done } else { self }
    }
}

/// Running totals of all nodes together.
struct Reading {
    at: Instant,
    operations: u64,
    /// `None` unless the disks are emulated.
    disks: Option<Counters>,
}

fn unobserved_merge(why: &str) -> Failure {
    Failure::new(format!("cannot measure a compaction: {why}"))
        .todo("Use more --rows, and run this phase before a backup or a replacement.")
}

fn table_files(testbed: &Testbed) -> Vec<TableFiles> {
    let ids = testbed.cluster().nodes.keys();
    ids.map(|id| TableFiles::list(&testbed.directory(*id)))
        .collect()
}
