//! Tracks changes of host names, interfaces and routes for the process of a node.
//!
//! One thread looks up names. A name server can take seconds, so a separate thread watches this
//! machine's interfaces and routes. A cluster on loopback without names has neither thread.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hovercraft_config::names::{Found, Names};
use hovercraft_config::{ClusterConfig, NodeEntry};
use hovercraft_core::id::{MemberId, NodeId};
use hovercraft_core::membership::{Addresses, Membership};
use hovercraft_core::storage::is_out_of_descriptors;
use hovercraft_multicast::fan_out::{Attachment, Route};
use hovercraft_platform::network::InterfaceWatch;
use r2p2::{Address, Instant};

use super::sockets::Sockets;
use crate::periodic::Periodic;

/// Number of periodic checks between two look-ups of names, while the node hears from all members.
const LOOK_UP_EVERY: u32 = 8;

/// Number of periodic checks between two scans of this machine's interfaces and routes, while the
/// system announces no change. The scans are needed because the system does not announce a path MTU
/// that a router has reported.
const LOOK_AGAIN_EVERY: u32 = 16;

/// State that the network thread shares with two helper threads. One resolves host names, and the
/// other watches the network interfaces. No thread holds the lock on this state during a system
/// call.
#[derive(Debug, Default)]
struct Shared {
    peers: Vec<Address>,
    /// The hosts of the other processes that may receive the multicast of this node.
    listeners: Vec<IpAddr>,
    /// Host names from the configuration and from the membership.
    names: Names,
    misses_a_member: bool,
    found: Option<Found>,
    machine: Option<Machine>,
}

/// The addresses and routes of this machine.
#[derive(Debug)]
struct Machine {
    /// The addresses of this machine, first those from which it sends to other nodes.
    ips: Vec<IpAddr>,
    /// Longest UDP payload on the routes to all nodes.
    packet_max: usize,
}

/// A change in the network that the node core has to know about.
#[derive(Debug)]
pub(crate) enum NetworkChange {
    /// The routes to the other nodes carry UDP payloads of up to `packet_max` bytes. Encryption and
    /// authentication take `seal_len` of these bytes.
    PacketLimit { packet_max: usize, seal_len: usize },
    /// The host name of a node has these addresses, the preferred ones first.
    Node {
        id: NodeId,
        addresses: Vec<Addresses>,
    },
    /// The current addresses of the helper processes. `aggregator` merges the followers'
    /// acknowledgements. `forwarders` are the gateway or router, which forward the requests of
    /// clients.
    Roles {
        aggregator: Option<Address>,
        forwarders: Vec<Address>,
    },
}

/// The network thread's handle on the background threads that watch for changes of host name
/// resolution and of this machine's network interfaces.
#[derive(Debug)]
pub(super) struct NetworkChanges {
    /// The configuration, updated with the current addresses of aggregator, gateway and router.
    config: Box<ClusterConfig>,
    entry: NodeEntry,
    /// The addresses to which this node's host name resolves. The first element is the one that the
    /// node advertises.
    own: Vec<Addresses>,
    ips: Vec<IpAddr>,
    shared: Arc<Mutex<Shared>>,
    next: Instant,
    _threads: Vec<Periodic>,
}

impl NetworkChanges {
    pub(super) fn spawn(
        config: &ClusterConfig,
        entry: NodeEntry,
        mut attached: Vec<Attachment>,
    ) -> io::Result<Self> {
        let peers = config.nodes.iter().map(|entry| entry.peers).collect();
        let names = config.names.clone();
        let shared = Shared {
            peers,
            listeners: listeners(config, &entry, &[]),
            names,
            ..Shared::default()
        };
        let shared = Arc::new(Mutex::new(shared));
        let mut threads = Vec::new();
        if !config.names.is_empty() || config.leaves_this_machine() {
            let shared = Arc::clone(&shared);
            let mut turns = (0..LOOK_UP_EVERY).cycle();
            let look = move || {
                if turns.next() == Some(0) || lock(&shared).misses_a_member {
                    let names = lock(&shared).names.clone();
                    let found = names.look_up();
                    lock(&shared).found = Some(found);
                }
            };
            threads.push(Periodic::spawn(format!("{}-names", entry.node()), look)?.detached());
        }
        if config.leaves_this_machine() {
            let shared = Arc::clone(&shared);
            let mut turns = (0..LOOK_AGAIN_EVERY).cycle();
            let mut watch = InterfaceWatch::start();
            let mut before = None;
            threads.push(Periodic::spawn(
                format!("{}-interfaces", entry.node()),
                move || {
                    let (others, is_urgent) = {
                        let shared = lock(&shared);
                        (
                            (shared.peers.clone(), shared.listeners.clone()),
                            shared.misses_a_member,
                        )
                    };
                    let has_changed = watch.has_changed(&mut |index| {
                        attached.iter_mut().for_each(|of| of.note_removed(index))
                    });
                    if turns.next() == Some(0)
                        || has_changed
                        || is_urgent
                        || before.as_ref() != Some(&others)
                    {
                        let (peers, listeners) = before.insert(others);
                        let Some(machine) = Machine::toward(peers) else {
                            // Keeps the known addresses, and makes the next check scan again.
                            before = None;
                            return;
                        };
                        attached.iter_mut().for_each(Attachment::renew);
                        // Behind a NAT, nodes of one host advertise an address that no interface
                        // has.
                        let is_here =
                            |ip: &IpAddr| machine.may_have(*ip) || *ip == entry.peers.ip();
                        attached.iter().for_each(|attachment| {
                            attachment.set_loopback(listeners.iter().any(is_here))
                        });
                        lock(&shared).machine = Some(machine);
                    }
                },
            )?);
        }
        let next = if threads.is_empty() {
            Instant::FAR_FUTURE
        } else {
            Instant::ZERO
        };
        let config = Box::new(config.clone());
        let own = vec![entry.addresses()];
        Ok(Self {
            config,
            entry,
            own,
            ips: Vec::new(),
            shared,
            next,
            _threads: threads,
        })
    }

    /// Whether it is time to call [`NetworkChanges::take`].
    pub(super) fn is_due(&self, now: Instant) -> bool {
        now >= self.next
    }

    /// Returns the network changes that the helper threads have seen since the last call, and gives
    /// `sockets` this node's current addresses. From now on, the threads watch the names and routes
    /// of `members`.
    pub(super) fn take(
        &mut self,
        now: Instant,
        (me, members): (MemberId, &Membership),
        misses_a_member: bool,
        sockets: &mut Sockets,
    ) -> Vec<NetworkChange> {
        self.next = now + Periodic::INTERVAL / 8;
        let (found, machine) = {
            let mut shared = lock(&self.shared);
            let others = members.members.iter().filter(|(id, _)| **id != me);
            shared.peers = others.map(|(_, member)| member.addresses.peers).collect();
            shared.listeners = listeners(&self.config, &self.entry, &shared.peers);
            shared.names = self.config.names.with_members(members, self.entry.node());
            shared.misses_a_member = misses_a_member;
            (shared.found.take(), shared.machine.take())
        };
        let mut changes = Vec::new();
        if let Some(machine) = machine {
            let packet_max = machine.packet_max.min(self.config.packet_max());
            changes.push(NetworkChange::PacketLimit {
                packet_max,
                seal_len: self.config.seal_len(),
            });
            self.ips = machine.ips;
        }
        if let Some(found) = found {
            self.follow_names(found, &mut changes);
        }
        if !changes.is_empty() {
            sockets.set_addresses(&self.own, &self.ips);
        }
        changes
    }

    fn follow_names(&mut self, found: Found, changes: &mut Vec<NetworkChange>) {
        for (id, mut all) in found.nodes {
            if id == self.entry.node() {
                // A name that gains an address is no reason to move.
                all.sort_by_key(|of| (!self.ips.contains(&of.peers.ip()), *of != self.own[0]));
                let before = std::mem::replace(&mut self.own, all.clone());
                if self.entry.listen.is_none() {
                    if before != all && !all.contains(&self.entry.addresses()) {
                        tracing::warn!(
                            node = %id,
                            address = %all[0].peers,
                            "the name of this node has another address than its sockets; restart \
                             the node, and set listen = \"0.0.0.0\" so that it can move while it \
                             runs"
                        );
                    }
                    continue;
                }
            } else if self.config.names.of_node(id).is_none() {
                // Only the membership has this name. The node may still be at its configured
                // address.
                all.extend(self.config.entry(id).map(NodeEntry::addresses));
            }
            changes.push(NetworkChange::Node { id, addresses: all });
        }
        let config = &mut *self.config;
        config.aggregator.address = found.aggregator.unwrap_or(config.aggregator.address);
        if let Some((gateway, address)) = config.gateway.as_mut().zip(found.gateway) {
            gateway.address = address;
        }
        if let Some((router, address)) = config.router.as_mut().zip(found.router) {
            router.address = address;
        }
        changes.push(NetworkChange::Roles {
            aggregator: config.aggregator(),
            forwarders: config.forwarders(),
        });
    }
}

/// Returns the hosts of the other `members`, of the other configured nodes, and of the aggregator.
fn listeners(config: &ClusterConfig, me: &NodeEntry, members: &[Address]) -> Vec<IpAddr> {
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

impl Machine {
    /// Whether `ip` may be an address of this machine. It is true for any `ip` if the system has
    /// listed no addresses.
    fn may_have(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || ip.is_unspecified() || self.ips.is_empty() || self.ips.contains(&ip)
    }

    /// Scans the interfaces and routes. Returns `None` if the process is out of file descriptors.
    fn toward(peers: &[Address]) -> Option<Self> {
        let interfaces = match hovercraft_multicast::fan_out::interfaces() {
            Err(error) if is_out_of_descriptors(&error) => return None,
            interfaces => interfaces.unwrap_or_default(),
        };
        let routes: Vec<Route> = peers
            .iter()
            .filter_map(|peer| Route::to(*peer).ok())
            .collect();
        let all = interfaces
            .into_iter()
            .flat_map(|interface| interface.addresses);
        let mut ips: Vec<IpAddr> = all.collect();
        ips.sort_by_key(|ip| (routes.iter().all(|route| route.source != *ip), *ip));
        Some(Self {
            ips,
            packet_max: routes
                .iter()
                .map(|route| route.packet_max)
                .min()
                .unwrap_or(usize::MAX),
        })
    }
}

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
