//! An in-memory group and client, to measure the total cost of an operation without system calls.

use std::collections::VecDeque;
use std::hint::black_box;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::applier::{Applier, ApplierConfig, Work};
use hovercraft_core::config::Timing;
use hovercraft_core::service::BoxError;
use hovercraft_core::{
    Addresses, Class, Context, Destination, Incarnation, MemberId, Membership, Mode, Node,
    NodeConfig, NodeId, Output, QueryContext, Reply, StateMachine, UnixTime,
};
use r2p2::client::{Client, ClientConfig, ClientOutput, Outcome, Route, Target};
use r2p2::server::Via;
use r2p2::wire::BUNDLE_MAX;
use r2p2::{Address, Instant};

/// Simulated time per [`Group::write`], chosen to give heartbeats their usual small share.
const STEP: Duration = Duration::from_micros(50);
/// The initial time of day, which every driver must supply to its node.
const TIME_OF_DAY: UnixTime = UnixTime::from_nanos(1_800_000_000_000_000_000);
const CLIENT: Address = Address::v4(Ipv4Addr::LOCALHOST, 9);
/// The group counts as stuck after this many timeouts.
const TIMEOUTS_MAX: usize = 10_000;

pub(super) struct Group {
    now: Instant,
    nodes: Vec<Member>,
    client: Client,
    client_timeout: Instant,
    /// Datagrams in flight, delivered in order.
    wire: VecDeque<Datagram>,
    answered: usize,
    /// Write bodies, used round-robin.
    requests: Vec<Bytes>,
}

/// The running role: 1 for the leader, 2 for a follower, 3 for the client, otherwise 0.
pub(crate) static ROLE_AT_WORK: AtomicUsize = AtomicUsize::new(0);

/// A part of the group whose instructions are counted separately.
#[derive(Clone, Copy)]
enum Role {
    Leader,
    Follower,
    Client,
}

impl Role {
    const fn of_node(index: usize) -> Self {
        if index == 0 {
            Self::Leader
        } else {
            Self::Follower
        }
    }

    /// Runs `work` inside a function named after the role, so that callgrind can count it.
    fn work(self, mut work: impl FnMut()) {
        // Different constants keep the compiler from merging the functions.
        #[inline(never)]
        fn as_leader(work: &mut dyn FnMut()) {
            work();
            black_box(1);
        }
        #[inline(never)]
        fn as_follower(work: &mut dyn FnMut()) {
            work();
            black_box(2);
        }
        #[inline(never)]
        fn as_client(work: &mut dyn FnMut()) {
            work();
            black_box(3);
        }

        ROLE_AT_WORK.store(self as usize + 1, Ordering::Relaxed);
        match self {
            Self::Leader => as_leader(&mut work),
            Self::Follower => as_follower(&mut work),
            Self::Client => as_client(&mut work),
        }
        ROLE_AT_WORK.store(0, Ordering::Relaxed);
    }
}

struct Member {
    node: Node,
    applier: Applier,
    timeout: Instant,
}

enum Datagram {
    Reply {
        from: Address,
        packet: Bytes,
    },
    Request {
        node: usize,
        via: Via,
        packet: Bytes,
    },
    Internal {
        node: usize,
        from: Address,
        packet: Bytes,
    },
}

/// A service that only counts requests.
#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }
    fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, reply: &mut Reply) {
        self.0 += 1;
        reply.write(&self.0.to_be_bytes());
    }
    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}
    fn snapshot(&self) -> Vec<u8> {
        self.0.to_be_bytes().to_vec()
    }
    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Err("this group takes no snapshots".into())
    }
}

impl Group {
    /// Starts a group of [`Counter`]s with a client that doesn't bundle.
    pub(super) fn start(mode: Mode, nodes: u16) -> Self {
        Self::with::<Counter>(mode, nodes, 1, vec![Bytes::from_static(&[0x5a; 24])])
    }

    /// Starts three nodes with a client that sends `requests` in full bundles, and executes each
    /// once.
    pub(super) fn with_bundles<M: StateMachine + Default>(requests: Vec<Bytes>) -> Self {
        let mut group = Self::with::<M>(Mode::Hovercraft, 3, BUNDLE_MAX.into(), requests);
        while group.answered < group.requests.len() {
            group.write(super::BUNDLED);
        }

        let sent = group.client.counters().packets_sent;
        group.write(super::BUNDLED);
        let packets = group.client.counters().packets_sent - sent;
        assert!(
            packets <= super::BUNDLED as u64 / 16,
            "the bundles are not full: {packets} packets"
        );
        group
    }

    /// Returns once the group has a leader and the client has a session.
    fn with<M: StateMachine + Default>(
        mode: Mode,
        nodes: u16,
        bundle_max: usize,
        requests: Vec<Bytes>,
    ) -> Self {
        let now = Instant::from_nanos(1);
        let id = |node| MemberId::new(NodeId(node), Incarnation(1));
        let addresses = |node| Addresses {
            peers: peers_at(node),
            requests: requests_at(node),
            group_requests: None,
        };
        let membership =
            Membership::from_voters((1..=nodes).map(|node| (id(node), addresses(node))));

        let start = |node| {
            let config = NodeConfig {
                mode,
                ..NodeConfig::new(id(node), membership.clone())
            };
            let mut member = Node::new(now, config, M::classify_in);
            member.set_time_of_day(now, Duration::ZERO, TIME_OF_DAY);
            Member {
                node: member,
                applier: Applier::new(M::default(), ApplierConfig::new(NodeId(node))),
                timeout: now,
            }
        };

        let config = ClientConfig {
            nodes: (1..=nodes).map(requests_at).collect(),
            fan_out: if mode == Mode::Hovercraft {
                Route::Group
            } else {
                Route::Sticky
            },
            bundle_max,
            ..ClientConfig::default()
        };
        let mut group = Self {
            now,
            nodes: (1..=nodes).map(start).collect(),
            client: Client::new(config, 1),
            client_timeout: now,
            wire: VecDeque::new(),
            answered: 0,
            requests,
        };

        group.nodes[0].node.campaign(now);
        group.write(1);
        // Members accept each other on their first tick, and none commits early until then.
        group.now += Timing::default().tick;
        group.write(1);
        group
    }

    /// Submits `count` writes together and waits for their replies.
    pub(super) fn write(&mut self, count: usize) {
        self.now += STEP;
        let goal = self.answered + count;
        Role::Client.work(|| {
            for number in self.answered..goal {
                let body = self.requests[number % self.requests.len()].clone();
                self.client
                    .submit(self.now, Class::Write, body)
                    .expect("the client's window is not full");
            }
        });

        for _ in 0..TIMEOUTS_MAX {
            self.run_until_idle();
            if self.answered >= goal {
                return;
            }

            let timeouts = self
                .nodes
                .iter()
                .map(|member| member.timeout)
                .chain([self.client_timeout]);
            self.now = self.now.max(timeouts.min().unwrap_or(self.now));
        }
        panic!("the group did not answer after {TIMEOUTS_MAX} timeouts");
    }

    fn run_until_idle(&mut self) {
        if self.now >= self.client_timeout {
            self.client.handle_timeout(self.now);
        }
        Role::Client.work(|| self.drain_client());
        for index in 0..self.nodes.len() {
            if self.now >= self.nodes[index].timeout {
                self.nodes[index].node.handle_timeout(self.now);
            }
            Role::of_node(index).work(|| self.drain_node(index));
        }

        while !self.wire.is_empty() {
            // Like the runtime, deliver all datagrams before polling for output.
            let mut touched = vec![false; self.nodes.len()];
            for datagram in std::mem::take(&mut self.wire) {
                match datagram {
                    Datagram::Reply { from, packet } => {
                        Role::Client.work(|| self.client.handle_datagram(self.now, from, &packet))
                    }
                    Datagram::Request { node, via, packet } => {
                        touched[node] = true;
                        let role = Role::of_node(node);
                        let node = &mut self.nodes[node].node;
                        role.work(|| {
                            node.handle_client_packet(self.now, self.now, via, CLIENT, &packet)
                        });
                    }
                    Datagram::Internal { node, from, packet } => {
                        touched[node] = true;
                        Role::of_node(node).work(|| {
                            self.nodes[node]
                                .node
                                .handle_peer_packet(self.now, self.now, from, &packet)
                        });
                    }
                }
            }

            Role::Client.work(|| self.drain_client());
            for index in (0..self.nodes.len()).filter(|index| touched[*index]) {
                Role::of_node(index).work(|| self.drain_node(index));
            }
        }
    }

    fn drain_client(&mut self) {
        loop {
            match self.client.poll_output(self.now) {
                ClientOutput::Transmit {
                    target: Target::Group,
                    packet,
                } => {
                    for node in 0..self.nodes.len() {
                        self.wire.push_back(Datagram::Request {
                            node,
                            via: Via::Group,
                            packet: packet.clone(),
                        });
                    }
                }
                ClientOutput::Transmit {
                    target: Target::Address(at),
                    packet,
                } => {
                    let node = usize::from(at.port() - REQUESTS);
                    self.wire.push_back(Datagram::Request {
                        node: node - 1,
                        via: Via::Unicast,
                        packet,
                    });
                }
                ClientOutput::Done(completion) => {
                    assert!(
                        matches!(completion.outcome, Outcome::Ok(_)),
                        "{completion:?}"
                    );
                    self.answered += 1;
                }
                ClientOutput::Timeout(at, _) => {
                    self.client_timeout = at;
                    return;
                }
            }
        }
    }

    fn drain_node(&mut self, index: usize) {
        let now = self.now;
        let from = index as u16 + 1;
        let others = (0..self.nodes.len()).filter(|other| *other != index);
        let Self { nodes, wire, .. } = self;
        let Member {
            node,
            applier,
            timeout,
        } = &mut nodes[index];
        let answer = |wire: &mut VecDeque<_>, packet| {
            wire.push_back(Datagram::Reply {
                from: requests_at(from),
                packet: r2p2::wire::stamp(now, r2p2::wire::Mark::NONE, packet),
            })
        };

        loop {
            match node.poll_output(now) {
                Output::Peers {
                    to: Destination::Group,
                    packet,
                } => {
                    wire.extend(others.clone().map(|other| Datagram::Internal {
                        node: other,
                        from: peers_at(from),
                        packet: packet.clone(),
                    }));
                }
                Output::Peers {
                    to: Destination::Peer { at, .. },
                    packet,
                } => {
                    let node = usize::from(at.port() - PEERS) - 1;
                    wire.push_back(Datagram::Internal {
                        node,
                        from: peers_at(from),
                        packet,
                    });
                }
                Output::Client { packet, .. } => {
                    wire.push_back(Datagram::Reply {
                        from: requests_at(from),
                        packet,
                    });
                }
                Output::Apply(
                    work @ (Work::Apply(_) | Work::RetransmitReply { .. } | Work::Epoch(_)),
                ) => {
                    applier
                        .handle(work, &mut |_, packet| answer(wire, packet))
                        .expect("the service does not panic");
                }
                Output::Timeout(..) if applier.applied() > node.applied() => {
                    applier.flush(&mut |_, packet| answer(wire, packet));
                    node.handle_applied(now, applier.applied());
                }
                Output::Timeout(at, _) => {
                    *timeout = at;
                    return;
                }
                // In memory mode nothing is persisted, and the membership does not change.
                _ => {}
            }
        }
    }
}

const PEERS: u16 = 1000;
const REQUESTS: u16 = 2000;

fn peers_at(node: u16) -> Address {
    Address::v4(Ipv4Addr::LOCALHOST, PEERS + node)
}

fn requests_at(node: u16) -> Address {
    Address::v4(Ipv4Addr::LOCALHOST, REQUESTS + node)
}
