use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use hovercraft_config::ClientOptions;
use hovercraft_config::ClusterConfig;
use hovercraft_control::admin::{self, Operator, OperatorError};
use hovercraft_core::NodeId;
use r2p2::Address;
use r2p2_udp::wall_time;

use super::diagnosis::check_single_cluster;
use super::interval::{Activity, Interval, RoleActivity};
use super::probe::{Listening, listening_members};
use crate::output::Failure;
use crate::reports::counter;

const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Polls all of a cluster's processes, following membership changes.
#[derive(Debug)]
pub struct Observer {
    config: ClusterConfig,
    options: ClientOptions,
    /// A connection per node id, so that an unresponsive node doesn't delay the others.
    nodes: BTreeMap<u32, NodeConnection>,
    roles: Vec<ObservedRole>,
    /// Epoch of the membership that `nodes` came from, or 0 if it came from the configuration.
    epoch: u64,
    last_interval: Interval,
}

#[derive(Debug)]
struct NodeConnection {
    address: Address,
    operator: Operator,
}

#[derive(Debug)]
struct ObservedRole {
    name: &'static str,
    address: Address,
    last_refused_total: Option<u64>,
}

impl ObservedRole {
    /// Returns the number of requests rejected since the last poll, or `None` without a reply.
    fn poll(&mut self, options: &ClientOptions) -> Option<u64> {
        let previous_total = self.last_refused_total.take();
        let status = admin::role_status(options, self.address).ok()?;
        let total = status
            .counters
            .iter()
            .filter(|counter| counter.name.contains(".requests_refused"))
            .map(|counter| counter.value)
            .sum::<u64>();

        self.last_refused_total = Some(total);
        Some(total.saturating_sub(previous_total.unwrap_or(total)))
    }
}

impl Observer {
    /// Opens a socket for each configured node, without sending anything.
    pub fn new(config: &ClusterConfig) -> Result<Self, Failure> {
        let options = ClientOptions {
            timeout: POLL_TIMEOUT,
            ..config.client_options()
        };
        let roles = configured_roles(config)
            .map(|(name, address)| ObservedRole {
                name,
                address,
                last_refused_total: None,
            })
            .collect();
        let mut observer = Self {
            config: config.clone(),
            options,
            nodes: BTreeMap::new(),
            roles,
            epoch: 0,
            last_interval: Interval::default(),
        };
        observer.connect()?;
        Ok(observer)
    }

    /// Polls all processes and returns their activity since the last call.
    pub fn observe(&mut self) -> Result<Interval, Failure> {
        let mut interval = self.poll_all()?;
        if self.refresh_members(&interval) {
            self.connect()?;
            interval = self.poll_all()?;
        }
        if interval.leader().is_none() {
            interval.listening = self.probe_silent(&interval);
        }
        self.last_interval = interval.clone();
        Ok(interval)
    }

    fn probe_silent(&mut self, interval: &Interval) -> Vec<Listening> {
        let reports = interval.nodes.iter().map(|node| &node.now);
        let answered: Vec<_> = reports
            .clone()
            .filter_map(|it| Some((NodeId(it.node as u16), self.nodes.get(&it.node)?.address)))
            .collect();

        let newest = reports.max_by_key(|report| report.epoch);
        let Some(node) = newest.and_then(|report| self.nodes.get_mut(&report.node)) else {
            return Vec::new();
        };
        node.operator.forget_cluster();
        let members = node.operator.members_of(node.address, POLL_TIMEOUT).ok();
        let membership = members.as_ref().map(|members| &members.membership);
        listening_members(&self.config, membership, &answered, POLL_TIMEOUT)
    }

    fn connect(&mut self) -> Result<(), Failure> {
        self.nodes.clear();
        for (node, address) in &self.options.nodes {
            let connection = NodeConnection {
                address: *address,
                operator: Operator::connect(&self.options).map_err(Failure::new)?,
            };
            self.nodes.insert(node.0.into(), connection);
        }
        Ok(())
    }

    /// Refreshes the membership if the reports suggest that it's stale, and returns whether any
    /// members or addresses changed.
    fn refresh_members(&mut self, interval: &Interval) -> bool {
        // Adopting one cluster's membership would hide the other's nodes.
        if check_single_cluster(interval.nodes.iter().map(|node| &node.now)).is_some() {
            return false;
        }
        let Some(leader) = interval.leader().filter(|leader| !leader.voters.is_empty()) else {
            return false;
        };

        // A node that is silent to us but in step with the leader may have changed its address.
        let is_reached_by_leader = |id: &u32| {
            leader
                .peers
                .iter()
                .any(|peer| peer.node == *id && peer.in_step)
        };
        if leader.epoch == self.epoch && !interval.silent.iter().any(is_reached_by_leader) {
            return false;
        }

        let Some(NodeConnection { operator, .. }) = self.nodes.get_mut(&leader.node) else {
            return false;
        };
        operator.forget_cluster();
        let Ok(report) = operator.members(POLL_TIMEOUT) else {
            return false;
        };
        self.epoch = report.membership.epoch;

        let members = report.membership.members.iter().map(|(id, member)| {
            let node = u32::from(id.node().0);
            let address = match self.nodes.get(&node) {
                // Keep an address that works, because behind NAT the membership's may not.
                Some(connection) if !interval.silent.contains(&node) => connection.address,
                _ => member.addresses.requests,
            };
            (id.node(), address)
        });
        self.options.nodes = members.collect();

        let connected = self.nodes.iter().map(|(id, node)| (*id, node.address));
        let wanted = self
            .options
            .nodes
            .iter()
            .map(|(node, address)| (u32::from(node.0), *address));
        connected.ne(wanted)
    }

    /// Polls every process once. Fails if no node reports and any rejects our key, rather than
    /// showing running nodes as silent.
    fn poll_all(&mut self) -> Result<Interval, Failure> {
        let mut interval = Interval::default();
        let last = &self.last_interval;
        let mut replies = BTreeMap::new();
        let mut forbidden = None;
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for (id, node) in &mut self.nodes {
                let query = move || poll_node(&mut node.operator, node.address, last);
                threads.push((*id, scope.spawn(query)));
            }

            for role in &mut self.roles {
                interval.roles.push(RoleActivity {
                    name: role.name,
                    rejected: role.poll(&self.options),
                });
            }

            for (id, thread) in threads {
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

        if let Some(error) = forbidden
            && replies.is_empty()
        {
            return Err(Failure::new(error));
        }

        // If all nodes share one host name, only the reports say which address is whose, so store
        // each connection under the id that it reported.
        let mut unanswered = std::mem::take(&mut self.nodes);
        for (reported_id, (expected_id, activity)) in replies {
            if let Some(connection) = unanswered.remove(&expected_id) {
                self.nodes.insert(reported_id, connection);
            }
            interval.nodes.push(activity);
            if reported_id != expected_id {
                // Epoch 0 makes `refresh_members` fetch the membership again.
                self.epoch = 0;
            }
        }

        unanswered.retain(|id, _| !self.nodes.contains_key(id));
        interval.silent.extend(unanswered.keys());
        self.nodes.extend(unanswered);
        Ok(interval)
    }
}

pub(crate) fn configured_roles(
    config: &ClusterConfig,
) -> impl Iterator<Item = (&'static str, Address)> {
    let aggregator = config.aggregator().map(|address| ("aggregator", address));
    let gateway = config.gateway.map(|gateway| ("gateway", gateway.address));
    let router = config
        .router
        .as_ref()
        .map(|router| ("router", router.address));
    aggregator.into_iter().chain(gateway).chain(router)
}

fn poll_node(
    operator: &mut Operator,
    address: Address,
    last: &Interval,
) -> Result<Activity, OperatorError> {
    let sent_at = wall_time();
    let report = operator.status(address, POLL_TIMEOUT)?;

    // A synchronised clock would read between the times of our query and its reply, so only the
    // distance from that range counts as skew.
    let clock_ahead = match counter(&report, "process.time_us") {
        0 => 0.0,
        node_time => {
            let nearest_in_range = node_time.max(sent_at).min(wall_time());
            (node_time as f64 - nearest_in_range as f64) / 1e6
        }
    };

    let before = last.node(report.node).map(|last| &last.now);
    Ok(Activity::new(before, report, clock_ahead))
}
