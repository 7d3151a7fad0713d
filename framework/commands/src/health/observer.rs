//! Asks all processes of a cluster for their reports.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use hovercraft_config::ClientOptions;
use hovercraft_config::ClusterConfig;
use hovercraft_control::admin::{self, Operator, OperatorError};
use r2p2::Address;
use r2p2_udp::wall_time;

use super::diagnosis::two_clusters;
use super::interval::{Activity, Interval};
use crate::output::Failure;
use crate::reports::counter;

/// Time limit for a report.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Asks all processes of a cluster for their reports. It follows changes of the members.
#[derive(Debug)]
pub struct Observer {
    options: ClientOptions,
    /// The address of each node and a separate connection to it, by node id. An unresponsive node
    /// therefore does not delay queries to the others.
    nodes: BTreeMap<u32, (Address, Operator)>,
    /// The cluster's helper processes: aggregator, gateway and router. Each has its name, its
    /// address, and the number of refused requests in its last status report.
    roles: Vec<(&'static str, Address, Option<u64>)>,
    /// Epoch (version number) of the membership that `nodes` reflects; 0 while the nodes come from
    /// the configuration file.
    epoch: u64,
    last: Interval,
}

impl Observer {
    /// Opens a socket for each node of the configuration, and sends nothing yet.
    pub fn new(config: &ClusterConfig) -> Result<Self, Failure> {
        let options = ClientOptions {
            timeout: TIMEOUT,
            ..config.client_options()
        };
        let roles = roles(config)
            .map(|(name, address)| (name, address, None))
            .collect();
        let mut observer = Self {
            options,
            nodes: BTreeMap::new(),
            roles,
            epoch: 0,
            last: Interval::default(),
        };
        observer.connect()?;
        Ok(observer)
    }

    /// Asks all processes for their reports, and returns their activity since the last call.
    pub fn observe(&mut self) -> Result<Interval, Failure> {
        let mut interval = self.ask()?;
        if self.learn_members(&interval) {
            self.connect()?;
            interval = self.ask()?;
        }
        self.last = interval.clone();
        Ok(interval)
    }

    fn connect(&mut self) -> Result<(), Failure> {
        self.nodes.clear();
        for (node, address) in &self.options.nodes {
            self.nodes.insert(
                node.0.into(),
                (
                    *address,
                    Operator::connect(&self.options).map_err(Failure::new)?,
                ),
            );
        }
        Ok(())
    }

    /// Asks for the membership if the reports suggest that members have changed or moved. Returns
    /// whether the observer now has other members or addresses.
    fn learn_members(&mut self, interval: &Interval) -> bool {
        // The membership of one cluster would hide the nodes of the other.
        if two_clusters(interval.nodes.iter().map(|node| &node.now)).is_some() {
            return false;
        }
        let Some(leader) = interval.leader().filter(|leader| !leader.voters.is_empty()) else {
            return false;
        };
        let is_reached_by_leader = |id: &u32| {
            leader
                .peers
                .iter()
                .any(|peer| peer.node == *id && peer.in_step)
        };
        if leader.epoch == self.epoch && !interval.silent.iter().any(is_reached_by_leader) {
            return false;
        }
        let asked = self.nodes.get_mut(&leader.node).map(|(_, operator)| {
            operator.forget_cluster();
            operator.members(TIMEOUT)
        });
        let Some(Ok(report)) = asked else {
            return false;
        };
        self.epoch = report.membership.epoch;
        // An address that works is kept: behind NAT, the one in the membership may not.
        let works = |id: u32| {
            self.nodes
                .get(&id)
                .filter(|_| !interval.silent.contains(&id))
                .map(|(at, _)| *at)
        };
        let members = report
            .membership
            .members
            .iter()
            .map(|(id, member)| (id.node(), member.addresses.requests));
        let members = members
            .map(|(node, address)| (node, works(node.0.into()).unwrap_or(address)))
            .collect();
        self.options.nodes = members;
        let connected = self.nodes.iter().map(|(id, (address, _))| (*id, *address));
        connected.ne(self
            .options
            .nodes
            .iter()
            .map(|(node, address)| (u32::from(node.0), *address)))
    }

    /// Asks every process for its report once. Fails if no node reports and at least one refuses
    /// this client's key, because running nodes would otherwise be shown as silent.
    fn ask(&mut self) -> Result<Interval, Failure> {
        let mut interval = Interval::default();
        let last = &self.last;
        let mut replies = BTreeMap::new();
        let mut forbidden = None;
        thread::scope(|scope| {
            let asked = self.nodes.iter_mut().map(|(id, (address, operator))| {
                (*id, scope.spawn(move || ask_node(operator, *address, last)))
            });
            let asked: Vec<_> = asked.collect();
            for (name, address, before) in &mut self.roles {
                let now = admin::role_status(&self.options, *address)
                    .ok()
                    .map(|status| {
                        let refusals = status
                            .counters
                            .iter()
                            .filter(|found| found.name.contains(".requests_refused"));
                        refusals.map(|found| found.value).sum::<u64>()
                    });
                interval.roles.push((
                    *name,
                    now.map(|now| now.saturating_sub(before.unwrap_or(now))),
                ));
                *before = now;
            }
            for (id, thread) in asked {
                let reply = thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                match reply {
                    Ok(activity) => _ = replies.insert(activity.now.node, (id, activity)),
                    Err(error @ OperatorError::Forbidden(_)) => forbidden = Some(error),
                    Err(_) => {}
                }
            }
        });
        if let Some(error) = forbidden.filter(|_| replies.is_empty()) {
            return Err(Failure::new(error));
        }
        // With one name for all nodes, only its report tells which node has an address.
        let mut rest = std::mem::take(&mut self.nodes);
        for (node, (asked, activity)) in replies {
            self.nodes
                .extend(rest.remove(&asked).map(|connection| (node, connection)));
            interval.nodes.push(activity);
            if node != asked {
                self.epoch = 0;
            }
        }
        rest.retain(|id, _| !self.nodes.contains_key(id));
        interval.silent.extend(rest.keys());
        self.nodes.extend(rest);
        Ok(interval)
    }
}

/// Names and addresses of the aggregator, the gateway and the router, if the configuration has
/// them.
pub(crate) fn roles(config: &ClusterConfig) -> impl Iterator<Item = (&'static str, Address)> {
    let aggregator = config.aggregator().map(|address| ("aggregator", address));
    let gateway = config.gateway.map(|gateway| ("gateway", gateway.address));
    let router = config
        .router
        .as_ref()
        .map(|router| ("router", router.address));
    aggregator.into_iter().chain(gateway).chain(router)
}

fn ask_node(
    operator: &mut Operator,
    address: Address,
    last: &Interval,
) -> Result<Activity, OperatorError> {
    let asked = wall_time();
    let report = operator.status(address, TIMEOUT)?;
    // An equal clock shows a time between question and reply.
    let ahead = match counter(&report, "process.time_us") {
        0 => 0.0,
        time => (time as f64 - time.max(asked).min(wall_time()) as f64) / 1e6,
    };
    Ok(Activity::new(
        last.node(report.node).map(|last| &last.now),
        report,
        ahead,
    ))
}
