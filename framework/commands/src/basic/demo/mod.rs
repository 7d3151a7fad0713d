mod measures;
mod report;

use std::fmt::Display;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use hovercraft_config::FanOut;
use r2p2::Instant;
use r2p2_udp::Clock;

use self::measures::Measurements;
use self::report::{Replies, Report};
use crate::args::{DurabilityArg, FanOutArg, ModeArg};
use crate::catalog::catalog;
use crate::checked::{CheckedLoad, Clients, Plan, Record, RoundProgress};
use crate::cluster_files::ClusterFiles;
use crate::local::{self, LocalCluster};
use crate::output::{Failure, group_digits, pluralize, say, tell};
use crate::processes::{Event, Events, NodeCommand};
use crate::reports::counter;
use crate::requests::missing_generator_failure;

/// Run a cluster on this machine, kill its leader under load, and check that nothing was lost.
///
/// While concurrent clients use the service, the demo kills the aggregator with kill -9, starts a
/// new one, and then kills the leader too. Afterwards it checks the history of all operations: some
/// single order of them must explain every reply (linearizability), and every acknowledged write
/// must have been executed exactly once.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 0 only if every check passes. Needs no privileges, and leaves \
    only its report on disk.\n\n\
    Examples:\n  \
    hovercraft demo\n  \
    hovercraft demo --nodes 5 --drop 1%      every node drops 1% of its datagrams\n  \
    hovercraft demo --mode hovercraft        without an aggregator\n  \
    hovercraft demo --mode raft              plain Raft, as a baseline\n  \
    hovercraft demo --json | tail -1 | jq .failover_ms"
)]
pub(crate) struct Args {
    /// Number of nodes, from 3 to 9.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = clap::value_parser!(u16).range(3..=9)
    )]
    nodes: u16,
    /// Replication mode.
    #[arg(long, value_enum, default_value_t = ModeArg::HovercraftPlusPlus)]
    mode: ModeArg,
    /// Which failures an acknowledged write survives. The data is deleted when the demo ends.
    #[arg(long, value_enum, default_value_t = DurabilityArg::Sync)]
    durability: DurabilityArg,
    /// How a request reaches all nodes [default: multicast if it works on this machine, otherwise
    /// unicast].
    #[arg(long, value_enum)]
    fan_out: Option<FanOutArg>,
    /// How long to run the load, from 2 to 300 seconds.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 6,
        value_parser = clap::value_parser!(u16).range(2..=300)
    )]
    seconds: u16,
    /// Number of concurrent clients, from 1 to 256.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 8,
        value_parser = clap::value_parser!(u16).range(1..=256)
    )]
    clients: u16,
    /// Operations in flight per client, from 1 to 64.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 4,
        value_parser = clap::value_parser!(u16).range(1..=64)
    )]
    in_flight: u16,
    /// Fraction of received datagrams that each node drops, such as 1% or 0.01.
    #[arg(
        long,
        value_name = "SHARE",
        value_parser = crate::command::parse_share,
        default_value = "0"
    )]
    drop: f64,
    /// Directory for the report [default: a new one in the system's temporary directory].
    #[arg(long, value_name = "DIRECTORY")]
    report: Option<PathBuf>,
    /// Print the result to stdout as one JSON object, and progress to stderr.
    #[arg(long)]
    json: bool,
}

/// The demo fails if the cluster takes longer than this to recover from a kill.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Bounds the history's memory use. Clients throttle themselves to stay below it.
const OPERATIONS_MAX: f64 = 1e6;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    if args.mode == ModeArg::Unreplicated {
        return Err(
            Failure::usage("the demo kills a node, but mode unreplicated has only one")
                .todo("Use --mode hovercraft++, hovercraft or raft."),
        );
    }

    let (app, new_load) = catalog()
        .apps
        .iter()
        .find_map(|app| Some((app, app.checked.as_ref()?)))
        .ok_or_else(|| missing_generator_failure("demo"))?;
    let in_flight = usize::from(args.clients) * usize::from(args.in_flight);
    let load = Arc::from(new_load(in_flight));

    let progress = ProgressLog {
        clock: Clock::new(),
        to_stderr: args.json,
    };
    let events = Events::listen()?;
    let (mut config, ports, note) =
        local::new_config(usize::from(args.nodes), args.fan_out.map(FanOut::from))?;
    if let Some(note) = note {
        progress.log(format_args!("note: {note}"));
    }
    config.mode = args.mode.into();
    config.faults.loss = args.drop;
    let files = ClusterFiles::temporary()?;
    files.keep_data_of(&mut config, args.durability.into());

    progress.log(format_args!(
        "starting {} nodes in mode {}, with durability {}",
        args.nodes,
        config.mode.name(),
        config.durability().name()
    ));
    let node_command = if app.recording_factory.is_some() {
        NodeCommand::Recording(&app.name)
    } else {
        NodeCommand::ThisBinary(&app.name)
    };
    let mut cluster = LocalCluster::start(config, Some(ports), files, node_command)?;
    let Some(leader) = cluster.wait_ready(&events)? else {
        return Err(interrupted());
    };
    progress.log(format_args!("ready: n{leader} is the leader"));

    let directory = args.report.clone().unwrap_or_else(local::report_directory);
    let result = Run::begin(args, &load, &mut cluster, &events, &progress).finish(args, &*load);
    let mut report = result.inspect_err(|failure| {
        if !failure.is_interrupted() {
            copy_logs(&mut cluster, &directory);
            tell(format_args!(
                "the nodes' logs are in {}",
                directory.display()
            ));
        }
    })?;

    cluster.stop(&events);
    // If the report can't be written, still print the summary before failing.
    let html = report.write(&directory).map_err(|error| {
        Failure::new(format!(
            "cannot write the report to {}: {error}",
            directory.display()
        ))
        .todo("Choose another directory with --report DIRECTORY.")
    });
    if !report.passed {
        copy_logs(&mut cluster, &directory);
    }
    drop(cluster);

    print_summary(&report, &progress);
    let html = html?;
    progress.log(format_args!("report written to {}", html.display()));
    if args.json {
        say(report.to_json());
    }
    Ok(if report.passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

struct ProgressLog {
    clock: Clock,
    to_stderr: bool,
}

impl ProgressLog {
    fn log(&self, line: impl Display) {
        let seconds = self.clock.now().since(Instant::ZERO).as_secs_f64();
        self.print(format_args!("{seconds:6.2} s  {line}"));
    }

    fn print(&self, line: impl Display) {
        if self.to_stderr {
            tell(line)
        } else {
            say(line)
        }
    }
}

struct Run<'a> {
    cluster: &'a mut LocalCluster,
    events: &'a Events,
    progress: &'a ProgressLog,
    clients: Clients,
    clock: Clock,
    started_at: Instant,
    /// The planned duration of the load. Slow recoveries extend it.
    duration: Duration,
}

impl<'a> Run<'a> {
    fn begin(
        args: &Args,
        load: &Arc<dyn CheckedLoad>,
        cluster: &'a mut LocalCluster,
        events: &'a Events,
        progress: &'a ProgressLog,
    ) -> Self {
        let clock = Clock::new();
        let length = Duration::from_secs(args.seconds.into());
        let options = cluster.client_options();
        // Spread the budget of operations evenly over the run, with 5% available from the start.
        let may_submit = move |progress: RoundProgress| {
            let share = progress.elapsed.div_duration_f64(length).clamp(0.05, 1.0);
            progress.submitted_total as f64 <= OPERATIONS_MAX * share
        };
        let mut clients = Clients::start(Plan {
            clock,
            clients: args.clients.into(),
            in_flight: args.in_flight.into(),
            options: Box::new(move |_| Ok(options.clone())),
            may_submit: Box::new(may_submit),
            crashes: None,
            // With recording nodes, every new session may add to the record, so reading it with a
            // new client each time would never reach its end.
            reads_with_new_client: false,
        });

        progress.log(format_args!(
            "load: {} with {} in flight each ({})",
            pluralize(args.clients.into(), "client"),
            pluralize(args.in_flight.into(), "operation"),
            load.operations()
        ));

        let start = clock.now();
        clients.begin(load);
        Self {
            cluster,
            events,
            progress,
            clients,
            clock,
            started_at: start,
            duration: length,
        }
    }

    /// Kills the aggregator and then the leader, lets the load finish, and checks the history.
    fn finish(mut self, args: &Args, load: &dyn CheckedLoad) -> Result<Report, Failure> {
        self.sleep_until(self.started_at + self.duration / 5)?;
        self.kill_and_restart_aggregator()?;
        self.sleep_until(self.started_at + self.duration * 2 / 5)?;
        let kill = self.kill_leader()?;
        self.sleep_until(self.started_at + self.duration)?;
        let end = self.clock.now();

        let cluster = &*self.cluster;
        let progress = self.progress;
        let Record {
            history,
            replies,
            retransmitted,
            bundled,
            errors,
            ..
        } = self.clients.finish();
        let reports = cluster.reports();

        progress.log(format_args!(
            "checking the history of {} operations",
            group_digits(history.operations().count() as u64)
        ));
        let Measurements {
            answered,
            unknown,
            throughput_ops_s,
            latency_us,
            failover,
            replies_by_step,
        } = measures::measure(
            &history,
            self.started_at,
            end,
            kill.signalled_at,
            kill.dead_at,
        );

        let mut judgement = self.clients.judge(load, history);
        judgement.reason = judgement.reason.or(errors.into_iter().next());
        if judgement.reason.is_none() && failover.is_none() {
            judgement.reason =
                Some("no operation submitted after the kill was answered".to_owned());
        }

        let replies_of = |entry: &hovercraft_config::NodeEntry| Replies {
            node: entry.id,
            replies: replies.get(&entry.requests).copied().unwrap_or(0),
        };
        Ok(Report {
            passed: judgement.passed(),
            nodes: usize::from(args.nodes),
            mode: cluster.config.mode.name().to_owned(),
            fan_out: match cluster.config.fan_out {
                FanOut::Auto => "multicast".to_owned(),
                FanOut::Unicast => "unicast".to_owned(),
            },
            clients: args.clients.into(),
            in_flight: args.in_flight.into(),
            seconds: args.seconds.into(),
            drop: args.drop,
            operations: answered,
            unknown,
            throughput_ops_s,
            limited_by_clients: self.clients.was_limited(),
            p50_us: latency_us.value_at_quantile(0.5),
            p99_us: latency_us.value_at_quantile(0.99),
            max_us: latency_us.max(),
            killed: kill.node,
            leader_after: local::leader_of(&reports).unwrap_or(0),
            failover_ms: failover.map_or(0.0, |gap| (gap.as_secs_f64() * 1e6).round() / 1e3),
            killed_at_ms: kill.signalled_at.since(self.started_at).as_secs_f64() * 1e3,
            judgement,
            replies: cluster.config.nodes.iter().map(replies_of).collect(),
            bodies_fetched: reports
                .iter()
                .map(|report| counter(report, "node.bodies_fetched"))
                .sum(),
            retransmitted,
            bundled,
            report: None,
            replies_by_step,
        })
    }

    fn sleep_until(&self, deadline: Instant) -> Result<(), Failure> {
        self.wait_until(deadline, || false)
    }

    /// Waits until `deadline` or until `done` returns true.
    ///
    /// Fails on a stop signal.
    fn wait_until(&self, deadline: Instant, mut done: impl FnMut() -> bool) -> Result<(), Failure> {
        while !done() && self.clock.now() < deadline {
            let timeout = POLL_INTERVAL.min(deadline.since(self.clock.now()));
            if self.events.wait(timeout) == Some(Event::Stop) {
                return Err(interrupted());
            }
        }
        Ok(())
    }

    /// Kills the aggregator, if any, and restarts it after a tenth of the planned duration.
    fn kill_and_restart_aggregator(&mut self) -> Result<(), Failure> {
        let Some(mut aggregator) = self.cluster.aggregator.take() else {
            return Ok(());
        };
        let before = AggCommits::count(self.cluster);
        aggregator.kill();
        self.progress.log(format_args!(
            "killed the aggregator with kill -9 (pid {}); nodes had received {} messages from it",
            aggregator.pid(),
            group_digits(before.received)
        ));
        self.cluster.aggregator = Some(aggregator);

        let answered_before = self.clients.total_answered();
        self.sleep_until(self.clock.now() + self.duration / 10)?;
        let after = AggCommits::count(self.cluster);
        let answered = group_digits(self.clients.total_answered() - answered_before);
        let timeouts = after.missed.saturating_sub(before.missed);
        self.progress.log(format_args!(
            "{} more operations answered without an aggregator; leader timeouts while waiting \
             for it: {}",
            answered, timeouts
        ));

        self.cluster.start_roles()?;
        self.progress.log("started a new aggregator");
        self.wait_until(self.clock.now() + RECOVERY_TIMEOUT, || {
            AggCommits::count(self.cluster).received > after.received
        })?;
        if AggCommits::count(self.cluster).received == after.received {
            return Err(Failure::new(format!(
                "the leader did not start using the new aggregator within {RECOVERY_TIMEOUT:?}"
            )));
        }
        self.progress.log("the leader is using the new aggregator");
        Ok(())
    }

    fn kill_leader(&mut self) -> Result<LeaderKill, Failure> {
        let clock = self.clock;
        let progress = self.progress;
        let answered = self.clients.total_answered();
        progress.log(format_args!(
            "{} operations answered so far",
            group_digits(answered)
        ));
        if answered == 0 {
            return Err(
                Failure::new("the cluster has a leader but answers no requests")
                    .means("Requests do not reach the nodes, or replies do not reach the clients.")
                    .todo(
                        "A firewall may be filtering multicast on loopback. Try --fan-out unicast.",
                    ),
            );
        }

        let mut victim = None;
        self.wait_until(clock.now() + RECOVERY_TIMEOUT, || {
            victim = self.cluster.leader();
            victim.is_some()
        })?;
        let no_leader =
            || Failure::new("the cluster lost its leader under load and did not elect another");
        let victim = victim.ok_or_else(no_leader)?;
        let node = self.cluster.nodes.get_mut(&victim).ok_or_else(no_leader)?;

        let signalled_at = clock.now();
        node.kill();
        let dead_at = clock.now();
        self.clients.set_fault_time(dead_at);
        progress.log(format_args!(
            "killed the leader n{victim} with kill -9 (pid {})",
            node.pid()
        ));

        self.wait_until(dead_at + RECOVERY_TIMEOUT, || {
            self.clients.recovered_at().is_some()
        })?;
        progress.log(match self.clients.recovered_at() {
            Some(recovered) => {
                let ms = recovered.since(signalled_at).as_secs_f64() * 1e3;
                format!("the cluster recovered {ms:.0} ms after the kill")
            }
            None => format!("the cluster did not answer within {RECOVERY_TIMEOUT:?} of the kill"),
        });

        Ok(LeaderKill {
            node: victim,
            signalled_at,
            dead_at,
        })
    }
}

struct LeaderKill {
    node: u16,
    signalled_at: Instant,
    dead_at: Instant,
}

struct AggCommits {
    received: u64,
    missed: u64,
}

impl AggCommits {
    fn count(cluster: &LocalCluster) -> Self {
        let sum = |name| {
            let reports = cluster.reports();
            reports.iter().map(|report| counter(report, name)).sum()
        };
        Self {
            received: sum("node.agg_commits_received"),
            missed: sum("node.agg_commits_missed"),
        }
    }
}

fn print_summary(report: &Report, progress: &ProgressLog) {
    let judgement = &report.judgement;
    let replies: Vec<String> = report
        .replies
        .iter()
        .map(|replies| format!("n{} {}", replies.node, group_digits(replies.replies)))
        .collect();

    progress.print("");
    progress.print(format_args!(
        "operations       {} answered, {} with unknown outcome, {} sent in bundles",
        group_digits(report.operations),
        report.unknown,
        group_digits(report.bundled)
    ));
    let note = if report.limited_by_clients {
        " (limited by the clients, to keep the history checkable)"
    } else {
        ""
    };
    progress.print(format_args!(
        "throughput       {} operations/s, including the failover{note}",
        group_digits(report.throughput_ops_s)
    ));
    progress.print(format_args!(
        "latency          p50 {} µs, p99 {} µs, max {} µs",
        group_digits(report.p50_us),
        group_digits(report.p99_us),
        group_digits(report.max_us)
    ));
    progress.print(format_args!(
        "failover         {:.1} ms without a reply",
        report.failover_ms
    ));
    progress.print(format_args!(
        "replies          {} (n{} was killed)",
        replies.join(", "),
        report.killed
    ));

    if report.drop > 0.0 {
        progress.print(format_args!(
            "loss             {} % of datagrams; {} request bodies fetched from other nodes, {} \
             requests retransmitted",
            report.drop * 100.0,
            group_digits(report.bodies_fetched),
            group_digits(report.retransmitted)
        ));
    }
    progress.print(format_args!(
        "{:<16} {} acknowledged {}s lost, {} executed twice",
        format!("{}s", judgement.counted),
        judgement.lost_acknowledged,
        judgement.counted,
        judgement.duplicated
    ));
    progress.print(format_args!(
        "linearizable     {} ({} {})",
        report.verdict(),
        judgement.parts,
        judgement.parts_name
    ));
    if let Some(reason) = &judgement.reason {
        progress.print(format_args!("\n{reason}"));
    }
    progress.print("");
    progress.log(if report.passed {
        "PASSED: no acknowledged write was lost, and none was executed twice"
    } else {
        "FAILED"
    });
}

fn interrupted() -> Failure {
    Failure::interrupted().means("The cluster was stopped, so there is no result.")
}

fn copy_logs(cluster: &mut LocalCluster, directory: &std::path::Path) {
    _ = hovercraft_config::trusted::create_directory(directory);
    let logs = cluster.files.directory().to_owned();
    for (role, _) in cluster.processes() {
        if let Ok(log) = std::fs::read(role.log(&logs)) {
            _ = hovercraft_config::trusted::write(&role.log(directory), log);
        }
    }
}
