//! The cluster that faults are injected into. It is restored to full health before each fault.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_commands::local::LocalCluster;
use hovercraft_commands::output::Failure;
use hovercraft_commands::processes::{Event, Events, NodeCommand, Process};
use hovercraft_commands::reports::counter;
use hovercraft_config::ClientOptions;
use hovercraft_control::admin::{Operator, role_status};
use hovercraft_core::NodeId;
use hovercraft_core::membership::MemberRole;
use hovercraft_core::node::StatusReport;
use hovercraft_measure::outage::{Fault, Outage};
use r2p2::Instant;
use r2p2_udp::Clock;

use super::kind::Kind;
use super::phases::FailoverPhases;
use crate::datapaths::{Datagrams, Datapaths, RingShare, expect_rings};
use crate::hosted;
use crate::network::Network;
use crate::placement::PlacementArgs;
use crate::system::{self, GroupArgs};

/// Time limit for the cluster to become healthy again.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between two health checks.
const PACE: Duration = Duration::from_millis(5);
/// Timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_millis(250);
/// Number of status requests that ask a new leader for the times of its election. The reply with
/// the shortest round trip is used.
const QUESTIONS: usize = 8;

/// Failure text for a run that was asked to end.
pub(super) const INTERRUPTED: &str = "interrupted";

/// A cluster under test, and the elections that its nodes have won.
pub(super) struct Group<'a> {
    // Fields are dropped in this order: the processes before their network.
    pub(super) cluster: LocalCluster,
    /// `None` if the cluster runs on the loopback interface.
    network: Option<Network>,
    datapaths: Option<&'a Datapaths>,
    pub(super) options: ClientOptions,
    placement: &'a PlacementArgs,
    events: &'a Events,
    clock: Clock,
    operator: Operator,
    /// Number of elections that each process had won at the last query, by (node id, incarnation).
    won: BTreeMap<(u32, u32), u64>,
}

impl<'a> Group<'a> {
    /// Starts a cluster that runs `service`. With `datapaths`, each process gets its own host.
    pub(super) fn start(
        group: GroupArgs,
        datapaths: Option<&'a Datapaths>,
        service: &'static str,
        placement: &'a PlacementArgs,
        events: &'a Events,
        clock: Clock,
    ) -> Result<Self, Failure> {
        let network = datapaths
            .map(|datapaths| hosted::network(group, datapaths, None))
            .transpose()?;
        let started = match network.as_ref().zip(datapaths) {
            Some((network, datapaths)) => {
                let mut cluster = hosted::start(network, group, datapaths, service, placement)?;
                cluster.wait_ready(events)?.map(|_| cluster)
            }
            None => system::start_cluster(group, NodeCommand::Own(service), placement, events)?,
        };
        let cluster = started.ok_or_else(interrupted)?;

        let service = Some(service.to_owned());
        let options = ClientOptions {
            spin: placement.spin(),
            service,
            ..cluster.client_options()
        };
        let operator = Operator::connect(&ClientOptions {
            spin: Duration::ZERO,
            ..options.clone()
        })
        .map_err(|error| Failure::new(error.to_string()))?;
        Ok(Self {
            cluster,
            network,
            datapaths,
            options,
            placement,
            events,
            clock,
            operator,
            won: BTreeMap::new(),
        })
    }

    /// Name in tables and charts.
    pub(super) fn name(&self) -> String {
        let clients = self
            .datapaths
            .map(Datapaths::name_suffix)
            .unwrap_or_default();
        format!("{}{clients}", system::name(&self.cluster.config))
    }

    /// Options of the load generator's clients.
    pub(super) fn load_options(&self) -> ClientOptions {
        match self.datapaths {
            Some(datapaths) => datapaths.for_load(self.options.clone()),
            None => self.options.clone(),
        }
    }

    /// The share of the rings at the nodes that answer, since they have started. `None` if their
    /// datapath has no rings, or if none answers. Fails if they have mostly used their sockets.
    pub(super) fn verify_rings(&self) -> Result<Option<RingShare>, Failure> {
        let Some(datapaths) = self.datapaths else {
            return Ok(None);
        };
        if !datapaths.servers()?.bypasses_kernel() {
            return Ok(None);
        }
        let reports = self.cluster.reports();
        if reports.is_empty() {
            return Ok(None);
        }

        let share = Datagrams::of(reports.iter().flat_map(|report| &report.counters)).ring_share();
        expect_rings("the nodes", share.received)?;
        Ok(Some(share))
    }

    /// Undoes the last fault, and waits until the cluster is healthy. Then every node is a voter,
    /// knows the leader and has caught up, and the leader has set up the aggregator, if any.
    /// Returns the leader's id.
    pub(super) fn heal(&mut self) -> Result<u16, Failure> {
        for node in self.cluster.nodes.values() {
            node.signal(libc::SIGCONT);
        }
        let deadline = self.clock.now() + TIMEOUT;
        loop {
            for (_, process) in self.cluster.processes() {
                process.just_ended();
            }
            let cluster = &mut self.cluster;
            let mut restart = || {
                self.placement.on_node_cores(|| {
                    cluster.start_missing().and_then(|()| cluster.start_roles())
                })?
            };
            match &self.network {
                Some(network) => network.on_aggregator_host(restart)?,
                None => restart()?,
            }
            if let Some(leader) = self.healthy_leader() {
                return Ok(leader);
            }
            if self.clock.now() > deadline {
                let words: Vec<_> = self.cluster.nodes.values().map(Process::log_tail).collect();
                return Err(Failure::new(format!(
                    "the cluster did not recover from a fault within {TIMEOUT:?}"
                ))
                .means(format!("The nodes' logs end with:\n{}", words.join("\n"))));
            }
            self.wait(PACE)?;
        }
    }

    fn healthy_leader(&mut self) -> Option<u16> {
        let nodes = self.cluster.config.nodes.len();
        let members = self.operator.members_by_leader(STATUS_TIMEOUT).ok()?;
        let leader = members.leader?;
        let membership = &members.membership;
        let all_vote = !membership.is_joint()
            && membership.members.len() == nodes
            && membership
                .members
                .values()
                .all(|member| member.role == MemberRole::Voter);
        let reports = self.cluster.reports();
        let same = |report: &StatusReport| {
            report.unready().is_none()
                && report.leader == u32::from(leader.0)
                && report.term == members.term
                && (report.epoch, report.applied) == (reports[0].epoch, reports[0].applied)
                && report.peers.iter().all(|peer| peer.in_step)
        };
        let aggregator = self.cluster.config.aggregator();
        let is_armed = aggregator.is_none_or(|address| {
            let options = ClientOptions {
                timeout: STATUS_TIMEOUT,
                ..self.options.clone()
            };
            role_status(&options, address)
                .is_ok_and(|status| status.value("aggregator.armed_groups") > 0)
        });
        (all_vote && reports.len() == nodes && reports.iter().all(same) && is_armed)
            .then_some(leader.0)
    }

    /// Injects a fault, and returns its times. The result's `until` equals `done`; the caller may
    /// raise it to the end of the load.
    pub(super) fn inject(
        &mut self,
        kind: Kind,
        leader: u16,
        pause: Duration,
    ) -> Result<Fault, Failure> {
        let clock = self.clock;
        let victim = match kind {
            Kind::Aggregator => self.cluster.aggregator.as_ref(),
            _ => self.cluster.nodes.get(&leader),
        };
        let victim = victim.ok_or_else(|| {
            Failure::new("the process that the fault is meant for is not running")
        })?;
        let began = clock.now();
        match kind {
            // After SIGKILL no thread of the process runs on; to wait until it has ended would take
            // longer.
            Kind::Crash | Kind::Aggregator => _ = victim.signal(libc::SIGKILL),
            Kind::Silence | Kind::Pause => victim.pause(),
            Kind::Stop => _ = victim.signal(libc::SIGTERM),
        }
        let done = clock.now();
        if kind == Kind::Pause {
            let woken = self.wait(pause);
            if let Some(victim) = self.cluster.nodes.get(&leader) {
                victim.signal(libc::SIGCONT);
            }
            woken?;
        }
        Ok(Fault {
            began,
            done,
            until: done,
        })
    }

    /// Elections won since the last call, as reported by the nodes that answer.
    pub(super) fn elections(&mut self) -> u64 {
        let mut elections = 0;
        for report in self.cluster.reports() {
            let now = counter(&report, "node.elections_won");
            let before = self.won.insert((report.node, report.incarnation), now);
            elections += now - before.unwrap_or(0).min(now);
        }
        elections
    }

    /// Phases of the failover, as reported by the new leader. `None` if it was elected before
    /// `began`.
    pub(super) fn phases(&mut self, began: Instant, outage: &Outage) -> Option<FailoverPhases> {
        let leader = self.cluster.leader()?;
        let address = self.cluster.config.entry(NodeId(leader))?.requests;
        // The leader reports how long ago each phase was, but not when it read its clock. The reply
        // with the shortest round trip has the smallest error.
        let ask = |_| {
            let asked = self.clock.now();
            let report = self.operator.status(address, STATUS_TIMEOUT).ok()?;
            let doubt = self.clock.now().since(asked);
            Some((doubt, asked + doubt / 2, report.election?))
        };
        let (_, at, election) = (0..QUESTIONS)
            .filter_map(ask)
            .min_by_key(|(doubt, ..)| *doubt)?;
        FailoverPhases::new(&election, at, began, outage)
    }

    /// Waits for the full duration `how_long`, ignoring other events. Fails if this program is
    /// asked to stop.
    pub(super) fn wait(&self, how_long: Duration) -> Result<(), Failure> {
        wait(self.events, self.clock, how_long)
    }
}

/// Waits for the full duration `how_long`, ignoring other events. Fails if this program is asked to
/// stop.
pub fn wait(events: &Events, clock: Clock, how_long: Duration) -> Result<(), Failure> {
    let deadline = clock.now() + how_long;
    while clock.now() < deadline {
        if events.wait(deadline.since(clock.now())) == Some(Event::Stop) {
            return Err(interrupted());
        }
    }
    Ok(())
}

fn interrupted() -> Failure {
    Failure::new(INTERRUPTED)
        .means("All processes that it had started are stopped; there is no result.")
}
