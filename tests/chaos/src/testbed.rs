//! The cluster under test, with the log and the report of the run.

use std::fs::File;
use std::io::{self, Write};
use std::time::Duration;

use hovercraft_config::ClientOptions;
use hovercraft_config::keys::create_cluster;
use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_control::admin::Operator;
use r2p2::Instant;
use r2p2_udp::Clock;

use super::group::Group;
use super::namespaces::Namespaces;
use super::plan::Plan;
use super::report::Report;
use super::schedule::Target;
use super::setup::{Host, KEY_NAME};
use super::watch::Watch;

/// Time limit for the nodes to start and to elect their first leader.
const INIT_TIMEOUT: Duration = Duration::from_secs(15);

/// What all parts of a run act on and report to.
pub(super) struct Testbed {
    pub(super) plan: Plan,
    pub(super) clock: Clock,
    log: File,
    pub(super) options: ClientOptions,
    pub(super) namespaces: Namespaces,
    pub(super) group: Group,
    pub(super) watch: Watch,
    pub(super) operator: Operator,
    pub(super) report: Report,
}

impl Testbed {
    /// Creates the networks, starts the processes, and initializes the cluster.
    pub(super) fn start(plan: Plan) -> io::Result<Self> {
        let clock = Clock::new();
        let namespaces = Namespaces::new(&plan.setup.hosts(), plan.setup.network)?;
        let config = plan.setup.config(&plan.directory);
        create_cluster(&plan.directory.join(KEY_NAME)).map_err(io::Error::other)?;
        let named =
            ClusterConfig::parse(&plan.setup.with_names(&config)).map_err(io::Error::other)?;
        let options = named.client_options();
        let mut report = Report::new(plan.setup.clone());
        report.delays = namespaces.delays.name();

        let mut testbed = Self {
            group: Group::new(&plan.setup, &config, &plan.program, &plan.directory)?,
            log: File::create(plan.directory.join("events.log"))?,
            watch: Watch::new(&options)?,
            operator: Operator::connect(&options).map_err(io::Error::other)?,
            plan,
            clock,
            options,
            namespaces,
            report,
        };

        testbed.note(&format!("{}", testbed.plan.setup));
        testbed.group.start_wanted(clock.now())?;
        if let Err(error) = testbed.operator.init(&named, &[], INIT_TIMEOUT) {
            testbed.violation(format!("`cluster init` fails: {error}"));
        }
        Ok(testbed)
    }

    pub(super) fn note(&mut self, what: &str) {
        let line = format!(
            "{:10.3} {what}",
            self.clock.now().since(Instant::ZERO).as_secs_f64()
        );
        if self.plan.verbose {
            eprintln!("{line}");
        }
        _ = writeln!(self.log, "{line}");
    }

    pub(super) fn violation(&mut self, what: String) {
        self.note(&format!("VIOLATION {what}"));
        self.report.violations.push(what);
    }

    /// Resolves the target to a running node that is a member or about to become one.
    pub(super) fn resolve(&self, target: Target) -> Option<u16> {
        let running = self.group.running();
        let leader = || {
            self.watch
                .known()?
                .leader
                .map(|leader| leader.0)
                .filter(|id| running.contains(id))
        };
        match target {
            Target::Leader => leader().or_else(|| running.first().copied()),
            Target::Any(number) => running
                .get(usize::from(number) % running.len().max(1))
                .copied(),
        }
    }

    pub(super) fn is_durable(&self) -> bool {
        self.plan.setup.durability != Durability::Memory
    }

    /// Records that this node has lost its state.
    pub(super) fn mark_as_lost(&mut self, id: u16) {
        let node = self.group.node(id);
        node.lost = Some(node.lost.unwrap_or(node.incarnation));
    }

    /// Searches the nodes' logs for new leaders, snapshots and panics.
    pub(super) fn read_logs(&mut self) -> io::Result<()> {
        let now = self.clock.now();
        let mut somebody_leads = false;
        for (host, line) in self.group.new_lines()? {
            let field = |name: &str| {
                let rest = &line[line.find(name)? + name.len()..];
                rest.split([' ', ',']).next()?.parse().ok()
            };
            if line.contains("panicked at") {
                self.violation(format!("{}: {line}", host.name()));
            } else if let (Host::Node(id), true) = (host, line.contains("role=Leader")) {
                somebody_leads = true;
                if field("term=").is_some_and(|term: u64| self.report.leaders.lead(now, term, id)) {
                    self.note(&format!("n{id} became the leader, which no fault explains"));
                }
            } else if line.contains("installed snapshot") {
                self.report.snapshots_installed += 1;
            } else if line.contains(" node started ")
                && let Some(process) = self.group.process(host)
            {
                process.has_started = true;
            }
        }
        // The protocol permits only one leader per term.
        if let (Some(term), true) = (self.report.leaders.disputed(), somebody_leads) {
            self.violation(format!("two nodes led in term {term}"));
        }
        Ok(())
    }
}
