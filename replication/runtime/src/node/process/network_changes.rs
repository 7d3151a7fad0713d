//! Tracks changes to host names, interfaces and routes.
//!
//! DNS can take seconds, so name lookups and interface scans run on separate threads. A loopback
//! cluster without host names needs neither.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hovercraft_config::names::{Names, Resolved};
use hovercraft_config::{ClusterConfig, NodeEntry};
use hovercraft_core::id::{MemberId, NodeId};
use hovercraft_core::membership::{Addresses, Membership};
use hovercraft_core::storage::is_out_of_descriptors;
use hovercraft_multicast::fan_out::{Attachment, Route};
use hovercraft_platform::network::InterfaceWatch;
use r2p2::{Address, Instant};

use super::sockets::Sockets;
use crate::periodic::Periodic;

/// Periods between name lookups while all members are reachable.
const LOOKUP_PERIODS: u32 = 8;

/// Periods between scans while the OS announces no change. We must still scan, because a path MTU
/// learned from a router isn't announced.
const SCAN_PERIODS: u32 = 16;

/// State shared with the helper threads. The lock is never held across a system call.
#[derive(Debug, Default)]
struct Shared {
    peers: Vec<Address>,
    /// Hosts of other processes that may receive our multicast.
    listeners: Vec<IpAddr>,
    names: Names,
    has_unreachable_member: bool,
    resolved: Option<Resolved>,
    scan: Option<InterfaceScan>,
}

#[derive(Debug)]
struct InterfaceScan {
    /// Local addresses, starting with those used to reach peers.
    ips: Vec<IpAddr>,
    /// The largest UDP payload that fits the routes to all peers.
    packet_max: usize,
}

#[derive(Debug)]
pub(crate) enum NetworkChange {
    /// Routes carry UDP payloads up to `packet_max` bytes, of which the seal takes `seal_len`.
    PacketLimit { packet_max: usize, seal_len: usize },
    /// A node's host name resolved to these addresses, in order of preference.
    Node {
        id: NodeId,
        addresses: Vec<Addresses>,
    },
    /// The current addresses of the aggregator, and of the gateway or router.
    Roles {
        aggregator: Option<Address>,
        forwarders: Vec<Address>,
    },
}

#[derive(Debug)]
pub(super) struct NetworkChanges {
    /// Kept up to date with the addresses of the aggregator, gateway and router.
    config: Box<ClusterConfig>,
    entry: NodeEntry,
    /// What this node's host name resolves to. The first entry is the advertised one. If the name
    /// hasn't resolved yet, this has the addresses in the membership, or nothing.
    own_addresses: Vec<Addresses>,
    local_ips: Vec<IpAddr>,
    shared: Arc<Mutex<Shared>>,
    next_check_at: Instant,
    _threads: Vec<Periodic>,
}

impl NetworkChanges {
    pub(super) fn spawn(
        config: &ClusterConfig,
        entry: NodeEntry,
        attached: Vec<Attachment>,
    ) -> io::Result<Self> {
        let shared = Arc::new(Mutex::new(Shared {
            peers: config.nodes.iter().map(|entry| entry.peers).collect(),
            names: config.names.clone(),
            listeners: multicast_listeners(config, &entry, &[]),
            ..Shared::default()
        }));

        let mut threads = Vec::new();
        if !config.names.is_empty() || config.uses_external_network() {
            let task = name_lookup_task(Arc::clone(&shared));
            threads.push(Periodic::spawn(format!("{}-names", entry.node()), task)?.detached());
        }
        if config.uses_external_network() {
            let task = interface_scan_task(Arc::clone(&shared), entry.peers.ip(), attached);
            threads.push(Periodic::spawn(
                format!("{}-interfaces", entry.node()),
                task,
            )?);
        }
        let next = if threads.is_empty() {
            Instant::FAR_FUTURE
        } else {
            Instant::ZERO
        };
        Ok(Self {
            config: Box::new(config.clone()),
            entry,
            own_addresses: Vec::from_iter(entry.resolved_addresses()),
            local_ips: Vec::new(),
            shared,
            next_check_at: next,
            _threads: threads,
        })
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        now >= self.next_check_at
    }

    /// Returns the changes since the last call, and updates this node's addresses in `sockets`.
    ///
    /// From now on the threads watch `members`, and check more often if `has_unreachable_member`.
    pub(super) fn take(
        &mut self,
        now: Instant,
        me: MemberId,
        members: &Membership,
        has_unreachable_member: bool,
        sockets: &mut Sockets,
    ) -> Vec<NetworkChange> {
        self.next_check_at = now + Periodic::INTERVAL / 8;
        let (found, machine) = {
            let mut shared = lock(&self.shared);
            let others = members.members.iter().filter(|(id, _)| **id != me);
            shared.peers = others.map(|(_, member)| member.addresses.peers).collect();
            shared.listeners = multicast_listeners(&self.config, &self.entry, &shared.peers);
            shared.names = self.config.names.with_members(members, self.entry.node());
            shared.has_unreachable_member = has_unreachable_member;
            (shared.resolved.take(), shared.scan.take())
        };

        // Behind a NAT, the others still send to the address that this node had before it restarted.
        if self.own_addresses.is_empty() {
            let listed = members.get(me).map(|member| member.addresses);
            self.own_addresses.extend(listed);
        }

        let mut changes = Vec::new();
        if let Some(machine) = machine {
            let packet_max = machine.packet_max.min(self.config.packet_max());
            changes.push(NetworkChange::PacketLimit {
                packet_max,
                seal_len: self.config.seal_len(),
            });
            self.local_ips = machine.ips;
        }
        if let Some(found) = found {
            self.apply_lookup(found, &mut changes);
        }
        if !changes.is_empty() {
            sockets.set_addresses(&self.own_addresses, &self.local_ips);
        }
        changes
    }

    /// Turns the result of a name lookup into `changes`, and remembers the new addresses of this
    /// node and of the network roles.
    fn apply_lookup(&mut self, found: Resolved, changes: &mut Vec<NetworkChange>) {
        self.config.set_role_addresses(&found);
        for (id, mut candidates) in found.nodes {
            if id == self.entry.node() {
                // Prefer local addresses and then the current one, so that the node doesn't move
                // just because its name gained an address.
                candidates.sort_by_key(|addresses| {
                    let is_local = self.local_ips.contains(&addresses.peers.ip());
                    let is_current = Some(addresses) == self.own_addresses.first();
                    (!is_local, !is_current)
                });
                let previous = std::mem::replace(&mut self.own_addresses, candidates.clone());

                // Without `listen`, the sockets are bound to the configured address and can't move.
                if self.entry.listen.is_none() {
                    if previous != candidates && !candidates.contains(&self.entry.addresses()) {
                        tracing::warn!(
                            node = %id,
                            address = %candidates[0].peers,
                            "this node's name resolves to a different address than its sockets \
                             use; restart the node, and set listen = \"0.0.0.0\" so that it can \
                             move while running"
                        );
                    }
                    continue;
                }
            } else if self.config.names.of_node(id).is_none() {
                // The name comes only from the membership, so the node may still be at its
                // configured address.
                candidates.extend(self.config.entry(id).map(NodeEntry::addresses));
            }
            changes.push(NetworkChange::Node {
                id,
                addresses: candidates,
            });
        }

        changes.push(NetworkChange::Roles {
            aggregator: self.config.aggregator(),
            forwarders: self.config.forwarders(),
        });
    }
}

fn name_lookup_task(shared: Arc<Mutex<Shared>>) -> impl FnMut() {
    let mut periods = (0..LOOKUP_PERIODS).cycle();
    move || {
        if periods.next() == Some(0) || lock(&shared).has_unreachable_member {
            let names = lock(&shared).names.clone();
            let found = names.look_up();
            lock(&shared).resolved = Some(found);
        }
    }
}

/// Returns the periodic task that scans interfaces and routes, and renews multicast attachments.
fn interface_scan_task(
    shared: Arc<Mutex<Shared>>,
    advertised: IpAddr,
    mut attached: Vec<Attachment>,
) -> impl FnMut() {
    let mut periods = (0..SCAN_PERIODS).cycle();
    let mut watch = InterfaceWatch::start();
    let mut last_scanned = None;
    move || {
        let state = lock(&shared);
        let hosts = (state.peers.clone(), state.listeners.clone());
        let is_urgent = state.has_unreachable_member;
        drop(state);

        let has_changed = watch.has_changed(&mut |index| {
            for attachment in &mut attached {
                attachment.mark_removed(index);
            }
        });
        let is_due = periods.next() == Some(0) || has_changed || is_urgent;
        if !is_due && last_scanned.as_ref() == Some(&hosts) {
            return;
        }

        let (peers, listeners) = last_scanned.insert(hosts);
        let Some(machine) = InterfaceScan::run(peers) else {
            // Keep the known addresses, and retry in the next period.
            last_scanned = None;
            return;
        };
        for attachment in &mut attached {
            attachment.reattach_if_changed();
        }

        // Behind a NAT, nodes on this host advertise an address that no interface has.
        let is_local = |ip: &IpAddr| machine.may_be_local(*ip) || *ip == advertised;
        for attachment in &attached {
            attachment.set_loopback(listeners.iter().any(is_local));
        }
        lock(&shared).scan = Some(machine);
    }
}

/// Returns the hosts of `members`, the other configured nodes and the aggregator.
fn multicast_listeners(config: &ClusterConfig, me: &NodeEntry, members: &[Address]) -> Vec<IpAddr> {
    let configured = config
        .nodes
        .iter()
        .filter(|entry| entry.id != me.id)
        .map(|entry| entry.peers);
    members
        .iter()
        .copied()
        .chain(configured)
        .chain(config.aggregator())
        .map(|address| address.ip())
        .collect()
}

impl InterfaceScan {
    fn may_be_local(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || ip.is_unspecified() || self.ips.is_empty() || self.ips.contains(&ip)
    }

    /// Lists the local addresses and the routes to `peers`.
    ///
    /// Returns `None` if the process is out of file descriptors.
    fn run(peers: &[Address]) -> Option<Self> {
        let interfaces = match hovercraft_multicast::fan_out::interfaces() {
            Err(error) if is_out_of_descriptors(&error) => return None,
            interfaces => interfaces.unwrap_or_default(),
        };
        let routes: Vec<Route> = peers
            .iter()
            .filter_map(|peer| Route::to(*peer).ok())
            .collect();

        let mut ips: Vec<IpAddr> = interfaces
            .into_iter()
            .flat_map(|interface| interface.addresses)
            .collect();
        let is_route_source = |ip: &IpAddr| routes.iter().any(|route| route.source == *ip);
        ips.sort_by_key(|ip| (!is_route_source(ip), *ip));

        let packet_max = routes.iter().map(|route| route.packet_max).min();
        Some(Self {
            ips,
            packet_max: packet_max.unwrap_or(usize::MAX),
        })
    }
}

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
