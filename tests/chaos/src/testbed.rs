//! The cluster under test, together with the run's event log and report.

use std::fs::File;
use std::io::{self, Write};
use std::time::Duration;

use hovercraft_config::ClientOptions;
use hovercraft_config::keys::create_cluster;
use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_control::admin::Operator;
use hovercraft_core::NodeId;
use r2p2::{Address, Instant};
use r2p2_udp::Clock;

use super::cuts;
use super::group::Group;
use super::namespaces::Namespaces;
use super::plan::Plan;
use super::report::Report;
use super::schedule::Target;
use super::setup::{Host, KEY_NAME};
use super::watch::Watch;

/// How long the nodes may take to start and elect their first leader.
const INIT_TIMEOUT: Duration = Duration::from_secs(15);

/// State shared by all parts of a run.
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

        testbed.log(&format!("{}", testbed.plan.setup));
        testbed.group.start_wanted(clock.now())?;
        if let Err(error) = testbed.operator.init(&named, &[], INIT_TIMEOUT) {
            testbed.violation(format!("`cluster init` failed: {error}"));
        }
        Ok(testbed)
    }

    pub(super) fn log(&mut self, message: &str) {
        let line = format!(
            "{:10.3} {message}",
            self.clock.now().since(Instant::ZERO).as_secs_f64()
        );
        if self.plan.verbose {
            eprintln!("{line}");
        }
        _ = writeln!(self.log, "{line}");
    }

    pub(super) fn violation(&mut self, message: String) {
        self.log(&format!("VIOLATION {message}"));
        self.report.violations.push(message);
    }

    /// Picks a running node for `target`.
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

    pub(super) fn address_of(&self, id: NodeId) -> Option<Address> {
        let (_, address) = self.options.nodes.iter().find(|(node, _)| *node == id)?;
        Some(*address)
    }

    pub(super) fn is_durable(&self) -> bool {
        self.plan.setup.durability != Durability::Memory
    }

    pub(super) fn mark_as_lost(&mut self, id: u16) {
        let node = self.group.node(id);
        node.lost = Some(node.lost.unwrap_or(node.incarnation));
    }

    /// Stops a removed node, and makes its id available for a later replacement.
    pub(super) fn retire(&mut self, id: u16) {
        let node = self.group.node(id);
        node.process.kill();
        node.wanted = false;
        node.leaving = false;
        node.was_removed = true;
        // If this id is reused, the new node starts without any state.
        self.mark_as_lost(id);
    }

    /// Scans new log lines for panics, damage, leaders, installed snapshots and started nodes.
    pub(super) fn read_logs(&mut self) -> io::Result<()> {
        let now = self.clock.now();
        let mut saw_leader = false;
        for (host, line) in self.group.new_lines()? {
            let field = |name: &str| {
                let rest = &line[line.find(name)? + name.len()..];
                rest.split([' ', ',']).next()?.parse().ok()
            };
            let is_harm = self.plan.setup.forbids_repairs() && cuts::reports_harm(&line);
            if is_harm || line.contains("panicked at") {
                self.violation(format!("{}: {line}", host.name()));
            } else if let Host::Node(id) = host
                && line.contains("role=Leader")
            {
                saw_leader = true;
                if let Some(term) = field("term=")
                    && self.report.leaders.record(now, term, id)
                {
                    self.log(&format!("n{id} became the leader, which no fault explains"));
                }
            } else if line.contains("installed snapshot") {
                self.report.snapshots_installed += 1;
            } else if line.contains(" node started ")
                && let Some(process) = self.group.process(host)
            {
                process.has_started = true;
            }
        }

        if saw_leader && let Some(term) = self.report.leaders.disputed() {
            self.violation(format!("two nodes led in term {term}"));
        }
        Ok(())
    }
}
