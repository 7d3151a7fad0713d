//! The cluster under test, which is healed before each fault.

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

use super::kind::FaultKind;
use super::phases::FailoverPhases;
use crate::datapaths::{DatagramCounts, Datapaths, RingShare, check_ring_share};
use crate::hosted;
use crate::network::Network;
use crate::placement::PlacementArgs;
use crate::system::{self, GroupArgs};
use crate::trial::interrupted;

const HEAL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const STATUS_TIMEOUT: Duration = Duration::from_millis(250);
const STATUS_SAMPLES: usize = 8;

pub(super) struct Group<'a> {
    // Must be dropped before `hosts`, so that the processes exit before their network is removed.
    pub(super) cluster: LocalCluster,
    hosts: Option<Hosts<'a>>,
    pub(super) options: ClientOptions,
    placement: &'a PlacementArgs,
    events: &'a Events,
    clock: Clock,
    operator: Operator,
    /// Elections won as of the last query.
    elections_won: BTreeMap<Member, u64>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Member {
    node: u32,
    incarnation: u32,
}

struct Hosts<'a> {
    network: Network,
    datapaths: &'a Datapaths,
}

impl<'a> Group<'a> {
    /// Starts a cluster that runs `service`.
    pub(super) fn start(
        group: GroupArgs,
        datapaths: Option<&'a Datapaths>,
        service: &'static str,
        placement: &'a PlacementArgs,
        events: &'a Events,
        clock: Clock,
    ) -> Result<Self, Failure> {
        let hosts = match datapaths {
            Some(datapaths) => Some(Hosts {
                network: hosted::create_network(group, datapaths, None)?,
                datapaths,
            }),
            None => None,
        };
        let started = match &hosts {
            Some(Hosts { network, datapaths }) => {
                let mut cluster = hosted::start(network, group, datapaths, service, placement)?;
                cluster.wait_ready(events)?.map(|_| cluster)
            }
            None => {
                system::start_cluster(group, NodeCommand::ThisBinary(service), placement, events)?
            }
        };
        let cluster = started.ok_or_else(interrupted)?;

        let options = ClientOptions {
            spin: placement.spin(),
            service: Some(service.to_owned()),
            ..cluster.client_options()
        };
        let operator = Operator::connect(&ClientOptions {
            spin: Duration::ZERO,
            ..options.clone()
        })
        .map_err(|error| Failure::new(error.to_string()))?;
        Ok(Self {
            cluster,
            hosts,
            options,
            placement,
            events,
            clock,
            operator,
            elections_won: BTreeMap::new(),
        })
    }

    pub(super) fn name(&self) -> String {
        let mut name = system::cluster_name(&self.cluster.config);
        if let Some(hosts) = &self.hosts {
            name += &hosts.datapaths.name_suffix();
        }
        name
    }

    pub(super) fn load_options(&self) -> ClientOptions {
        match &self.hosts {
            Some(hosts) => hosts.datapaths.apply_to_client(self.options.clone()),
            None => self.options.clone(),
        }
    }

    /// Fails if most datagrams used sockets. `None` if the datapath has no rings or no node
    /// answers.
    pub(super) fn verify_rings(&self) -> Result<Option<RingShare>, Failure> {
        let Some(hosts) = &self.hosts else {
            return Ok(None);
        };
        if !hosts.datapaths.servers().bypasses_kernel() {
            return Ok(None);
        }
        let reports = self.cluster.reports();
        if reports.is_empty() {
            return Ok(None);
        }

        let share =
            DatagramCounts::from_counters(reports.iter().flat_map(|report| &report.counters))
                .ring_share();
        check_ring_share("the nodes", share.received)?;
        Ok(Some(share))
    }

    /// Undoes the last fault, waits until the cluster is healthy, and returns the leader.
    pub(super) fn heal(&mut self) -> Result<u16, Failure> {
        for node in self.cluster.nodes.values() {
            node.signal(libc::SIGCONT);
        }

        let deadline = self.clock.now() + HEAL_TIMEOUT;
        loop {
            // Reap the processes that have exited, so that they're restarted below.
            for (_, process) in self.cluster.processes() {
                process.poll_new_exit();
            }

            let cluster = &mut self.cluster;
            let mut restart = || {
                self.placement.on_node_cores(|| {
                    cluster
                        .start_missing_nodes()
                        .and_then(|()| cluster.start_roles())
                })?
            };
            match &self.hosts {
                Some(hosts) => hosts.network.on_aggregator_host(restart)?,
                None => restart()?,
            }

            if let Some(leader) = self.healthy_leader() {
                return Ok(leader);
            }
            if self.clock.now() > deadline {
                let logs: Vec<_> = self.cluster.nodes.values().map(Process::log_tail).collect();
                let failure = Failure::new(format!(
                    "the cluster did not recover from a fault within {HEAL_TIMEOUT:?}"
                ))
                .means(format!("The nodes' logs end with:\n{}", logs.join("\n")));
                return Err(failure);
            }
            self.wait(POLL_INTERVAL)?;
        }
    }

    /// Returns the leader if every node votes and has caught up, and any aggregator is armed.
    fn healthy_leader(&mut self) -> Option<u16> {
        let node_count = self.cluster.config.nodes.len();
        let members = self.operator.members_by_leader(STATUS_TIMEOUT).ok()?;
        let leader = members.leader?;
        let membership = &members.membership;
        let all_are_voters = !membership.is_joint()
            && membership.members.len() == node_count
            && membership
                .members
                .values()
                .all(|member| member.role == MemberRole::Voter);

        let reports = self.cluster.reports();
        let is_caught_up = |report: &StatusReport| {
            report.unready().is_none()
                && report.leader == u32::from(leader.0)
                && report.term == members.term
                && report.epoch == reports[0].epoch
                && report.applied == reports[0].applied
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

        if all_are_voters
            && reports.len() == node_count
            && reports.iter().all(is_caught_up)
            && is_armed
        {
            Some(leader.0)
        } else {
            None
        }
    }

    /// Injects a fault and returns when it took effect.
    ///
    /// The caller should extend the result's `until` to the end of the load.
    pub(super) fn inject(
        &mut self,
        kind: FaultKind,
        leader: u16,
        pause: Duration,
    ) -> Result<Fault, Failure> {
        let clock = self.clock;
        let victim = match kind {
            FaultKind::Aggregator => self.cluster.aggregator.as_ref(),
            _ => self.cluster.nodes.get(&leader),
        };
        let victim =
            victim.ok_or_else(|| Failure::new("the fault's target process is not running"))?;

        let began = clock.now();
        match kind {
            // SIGKILL stops all threads, so don't wait for the exit, which takes longer.
            FaultKind::Crash | FaultKind::Aggregator => _ = victim.signal(libc::SIGKILL),
            FaultKind::Silence | FaultKind::Pause => victim.pause(),
            FaultKind::Stop => _ = victim.signal(libc::SIGTERM),
        }
        let done = clock.now();

        if kind == FaultKind::Pause {
            let wait_result = self.wait(pause);
            if let Some(victim) = self.cluster.nodes.get(&leader) {
                victim.signal(libc::SIGCONT);
            }
            wait_result?;
        }

        Ok(Fault {
            began,
            done,
            until: done,
        })
    }

    pub(super) fn take_new_elections(&mut self) -> u64 {
        let mut elections = 0;
        for report in self.cluster.reports() {
            let total = counter(&report, "node.elections_won");
            let member = Member {
                node: report.node,
                incarnation: report.incarnation,
            };
            let previous_total = self.elections_won.insert(member, total);
            elections += total.saturating_sub(previous_total.unwrap_or(0));
        }
        elections
    }

    /// Asks the new leader for the phases of the failover.
    ///
    /// Returns `None` if the leader was elected before the fault `began`.
    pub(super) fn query_phases(
        &mut self,
        began: Instant,
        outage: &Outage,
    ) -> Option<FailoverPhases> {
        let leader = self.cluster.leader()?;
        let address = self.cluster.config.entry(NodeId(leader))?.requests;

        // The leader reports how long ago each phase was, but not when it read its clock, so use
        // the reply with the shortest round trip.
        let sample = |_| {
            let sent_at = self.clock.now();
            let report = self.operator.status(address, STATUS_TIMEOUT).ok()?;
            let round_trip = self.clock.now().since(sent_at);
            Some((round_trip, sent_at + round_trip / 2, report.election?))
        };
        let (_, reported_at, election) = (0..STATUS_SAMPLES)
            .filter_map(sample)
            .min_by_key(|(round_trip, ..)| *round_trip)?;
        FailoverPhases::new(&election, reported_at, began, outage)
    }

    pub(super) fn wait(&self, duration: Duration) -> Result<(), Failure> {
        wait(self.events, self.clock, duration)
    }
}

/// Sleeps for `duration`, failing early only on a stop signal.
pub fn wait(events: &Events, clock: Clock, duration: Duration) -> Result<(), Failure> {
    let deadline = clock.now() + duration;
    while clock.now() < deadline {
        if events.wait(deadline.since(clock.now())) == Some(Event::Stop) {
            return Err(interrupted());
        }
    }
    Ok(())
}
