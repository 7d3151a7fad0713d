//! Delays messages for so long that they arrive after an election, restart or membership change.
//!
//! The network's random latency doesn't have this effect, because it delays only single datagrams,
//! which are soon retransmitted. This fault therefore holds back all messages of certain kinds, and
//! delivers them later. A *filter* fault drops the messages instead.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::message::Message;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::flight::{Flight, message};
use crate::streams::scramble;
use crate::swarm::options::FaultId;
use crate::world::{aggregator_address, client_address, gateway_address};
use crate::{Party, World, bundles};

/// Datagrams held per fault. Any excess is dropped, unless the fault only holds copies.
const HELD_MAX: usize = 256;

const HELD_REPLIES_MAX: usize = 48;

/// Datagrams that [`Echoes`] remembers per node.
const ECHOES_MAX: usize = 96;

/// Time to verify a received snapshot, long enough for the held entries to arrive meanwhile.
const SEAL_DELAY: Duration = Duration::from_millis(8);

/// Shorter than most syncs, so that the snapshot replaces the log while the held entries are still
/// being written.
const BRIEF_SEAL_DELAY: Duration = Duration::from_micros(500);

const KIND_GROUPS: &[&[&str]] = &[
    &["append"],
    &["append", "heartbeat"],
    &["append_ack", "read_ack"],
    &["heartbeat", "commit_notice", "agg_commit", "read_round"],
    &["vote", "vote_reply", "timeout_now"],
    &["append", "append_ack"],
    &["fetch", "bodies", "forward_ids"],
    &[
        "arm",
        "armed",
        "members",
        "members_query",
        "peer_hello_ack",
        "refused",
        "state_hash",
    ],
    &[
        "behind",
        "snapshot_chunk",
        "snapshot_missing",
        "hold",
        "installed",
    ],
];

#[derive(Clone, Debug)]
struct Datagram {
    from: Party,
    to: Party,
    packet: Bytes,
    /// The UDP payload.
    wire: Bytes,
}

impl Datagram {
    fn capture(flight: &Flight<'_>) -> Self {
        Self {
            from: flight.from,
            to: flight.to,
            packet: flight.packet.clone(),
            wire: flight.wire.clone(),
        }
    }
}

const FILTERABLE_KINDS: &[&str] = &[
    "request",
    "response",
    "append",
    "append_ack",
    "heartbeat",
    "commit_notice",
    "bodies",
    "vote_reply",
];

#[derive(Debug, Default)]
pub(super) struct Stragglers(BTreeMap<FaultId, ActiveFault>);

#[derive(Debug)]
struct ActiveFault {
    loss_rule: u64,
    held: Rc<RefCell<Held>>,
}

#[derive(Debug, Default)]
struct Held {
    datagrams: Vec<Datagram>,
    /// The node whose messages are held, or `None` for a client's packets and filters.
    node: Option<u16>,
    /// Cuts the node off from its peers until it has verified its received snapshot.
    is_deaf: bool,
    /// The first heartbeat, if the fault substitutes it for all later ones.
    heartbeat: Option<Datagram>,
    /// A heartbeat was dropped, and `heartbeat` has yet to be delivered in its place.
    owes_heartbeat: bool,
    /// Deliver newest first, so that chunks of older snapshots hit a newer transfer.
    is_reversed: bool,
}

impl Stragglers {
    /// Starts holding back random kinds of messages, or copies of them, sent to `node` or from it
    /// to the aggregator.
    pub(super) fn start(&mut self, world: &mut World, id: FaultId, node: u16, rng: &mut SmallRng) {
        let is_brief = !id.number.is_multiple_of(2) && rng.random_bool(0.5);
        let seal_delay = if is_brief {
            BRIEF_SEAL_DELAY
        } else {
            SEAL_DELAY
        };
        world.host_mut(node).volume_mut().set_seal_delay(seal_delay);

        let held = Rc::new(RefCell::new(Held {
            node: Some(node),
            ..Held::default()
        }));

        let node = Party::Node(node);
        let keeps_copies = rng.random_bool(0.3);
        let mut kinds = Vec::new();
        for group in KIND_GROUPS {
            if rng.random_bool(0.25) {
                kinds.extend_from_slice(group);
            }
        }

        // A follower that is only missing entries can still fetch a snapshot.
        let is_follower = world
            .leader()
            .is_none_or(|leader| Party::Node(leader) != node);
        let misses_entries = is_follower && rng.random_bool(0.4);
        let misses_commits = misses_entries && id.number.is_multiple_of(2);
        if misses_commits {
            kinds = vec!["append", "commit_notice", "read_round", "agg_commit"];
        } else if misses_entries {
            kinds = vec!["append"];
            if rng.random_bool(0.4) {
                kinds.push("snapshot_chunk");
                held.borrow_mut().is_reversed = true;
            }
        }

        let shared = held.clone();
        let loss_rule = world.network_mut().lose_when(move |flight| {
            let mut held = shared.borrow_mut();
            let is_affected = match (flight.from, flight.to) {
                (from, Party::Aggregator(0)) => from == node,
                (from @ (Party::Node(_) | Party::Aggregator(_)), to) => to == node && from != node,
                _ => false,
            };
            if !is_affected {
                return false;
            }

            // Repeating the first heartbeat keeps the node from learning of new commits.
            if misses_commits && flight.what == "heartbeat" {
                held.heartbeat
                    .get_or_insert_with(|| Datagram::capture(flight));
                held.owes_heartbeat = true;
                return true;
            }

            let is_late = kinds.contains(&flight.what);
            if is_late && held.datagrams.len() < HELD_MAX {
                held.datagrams.push(Datagram::capture(flight));
            }
            (is_late && !keeps_copies) || held.is_deaf
        });
        self.0.insert(id, ActiveFault { loss_rule, held });
    }

    /// Starts holding back copies of the replies to `client`, which must have a session.
    pub(super) fn start_replies(&mut self, world: &mut World, id: FaultId, client: usize) {
        let held = Rc::<RefCell<Held>>::default();
        let shared = held.clone();
        let loss_rule = world.network_mut().lose_when(move |flight| {
            let datagrams = &mut shared.borrow_mut().datagrams;
            if matches!(flight.from, Party::Node(_))
                && flight.to == Party::Client(client)
                && datagrams.len() < HELD_REPLIES_MAX
            {
                datagrams.push(Datagram::capture(flight));
            }
            false
        });
        self.0.insert(id, ActiveFault { loss_rule, held });
    }

    /// Starts holding back a third of the requests in the sessions of `client`, chosen by `salt`.
    ///
    /// Retransmissions keep their rid, so they are held too. If the client abandons such an
    /// operation, its copies arrive after the client's later operations.
    pub(super) fn start_requests(
        &mut self,
        world: &mut World,
        id: FaultId,
        client: usize,
        salt: u64,
    ) {
        let held = Rc::<RefCell<Held>>::default();
        let shared = held.clone();
        let loss_rule = world.network_mut().lose_when(move |flight| {
            if flight.from != Party::Client(client) || flight.what != "request" {
                return false;
            }
            let is_late = bundles::operations(flight.packet)
                .next()
                .is_some_and(|(header, _)| {
                    let is_in_session = header.extensions.session.is_some_and(|it| it.client != 0);
                    is_in_session && scramble(salt ^ u64::from(header.rid)).is_multiple_of(3)
                });

            let datagrams = &mut shared.borrow_mut().datagrams;
            if is_late && datagrams.len() < HELD_MAX {
                datagrams.push(Datagram::capture(flight));
            }
            is_late
        });
        self.0.insert(id, ActiveFault { loss_rule, held });
    }

    pub(super) fn filter(&mut self, world: &mut World, id: FaultId, node: u16, rng: &mut SmallRng) {
        let kind = FILTERABLE_KINDS[rng.random_range(0..FILTERABLE_KINDS.len())];
        let is_outward = rng.random_bool(0.5);
        let loss_rule = world.network_mut().lose_when(move |flight| {
            let party = if is_outward { flight.from } else { flight.to };
            flight.what == kind && party == Party::Node(node)
        });
        let held = Rc::default();
        self.0.insert(id, ActiveFault { loss_rule, held });
    }

    /// Rigs an election: drops the leader's Appends and heartbeats, and the vote requests of all
    /// nodes but `favorite`. If `favorite` is the leader, another node takes its place.
    pub(super) fn rig_election(
        &mut self,
        world: &mut World,
        id: FaultId,
        favorite: u16,
        rng: &mut SmallRng,
    ) -> Option<()> {
        let leader = world.leader()?;
        let mut followers = world.running();
        followers.retain(|node| *node != leader);
        let favorite = if favorite == leader {
            *followers.choose(rng)?
        } else {
            favorite
        };

        let loss_rule = world
            .network_mut()
            .lose_when(move |flight| match flight.what {
                "append" | "heartbeat" | "commit_notice" | "read_round" => {
                    flight.from == Party::Node(leader)
                }
                "vote" => flight.from != Party::Node(favorite),
                _ => false,
            });
        let held = Rc::default();
        self.0.insert(id, ActiveFault { loss_rule, held });

        // Otherwise the followers would wait for an election timeout, and the moment would pass.
        for follower in followers {
            if !world.host(follower).is_paused() {
                world.node_mut(follower).break_connection(leader);
            }
        }
        Some(())
    }

    /// Delivers held entries while their node is verifying a received snapshot, making that
    /// snapshot stale.
    ///
    /// Even-numbered faults deliver only the Appends sent before the snapshot's index was
    /// committed, so the log can pass the snapshot while the commit index doesn't.
    pub(super) fn act(&mut self, world: &mut World) {
        let mut ended = Vec::new();
        for (&id, ActiveFault { held, .. }) in &self.0 {
            let owes_heartbeat = std::mem::take(&mut held.borrow_mut().owes_heartbeat);
            if owes_heartbeat {
                let heartbeat = held.borrow().heartbeat.clone();
                deliver(world, heartbeat);
                // A durable leader only offers a snapshot for entries that are gone from its WAL.
                if let Some(leader) = world.leader()
                    && world.config().node.durable
                    && !world.host(leader).is_paused()
                {
                    world.node_mut(leader).take_snapshot();
                }
            }

            let mut held = held.borrow_mut();
            let verifying_index = held
                .node
                .and_then(|node| world.host(node).volume().sealing_index());
            match verifying_index {
                Some(index) if !held.is_deaf && id.number.is_multiple_of(2) => {
                    held.is_deaf = true;
                    let is_early = |datagram: &mut Datagram| match message(&datagram.packet) {
                        Some((_, Message::Append(append))) => append.commit < index,
                        _ => false,
                    };
                    let early: Vec<_> = held.datagrams.extract_if(.., is_early).collect();
                    drop(held);
                    deliver(world, early);
                }
                // Release all remaining messages: right away for an odd-numbered fault, and
                // otherwise once the snapshot is verified.
                Some(_) if !held.is_deaf => ended.push(id),
                None if held.is_deaf => ended.push(id),
                _ => {}
            }
        }

        for id in ended {
            self.end(world, id);
        }
    }

    pub(super) fn heal(&mut self, world: &mut World) {
        while let Some((&id, _)) = self.0.first_key_value() {
            self.end(world, id);
        }
    }

    /// Delivers the messages held by fault `id`.
    pub(super) fn end(&mut self, world: &mut World, id: FaultId) {
        let Some(ActiveFault { loss_rule, held }) = self.0.remove(&id) else {
            return;
        };
        world.network_mut().remove_rule(loss_rule);
        if let Some(node) = held.borrow().node {
            world
                .host_mut(node)
                .volume_mut()
                .set_seal_delay(Duration::ZERO);
        }

        let Held {
            mut datagrams,
            is_reversed,
            ..
        } = held.take();
        if is_reversed {
            datagrams.reverse();
        }
        deliver(world, datagrams);
    }
}

/// Remembers the latest datagrams that were sent to each node, including those that were lost.
#[derive(Debug, Default)]
pub(super) struct Echoes(Rc<RefCell<BTreeMap<Party, VecDeque<Datagram>>>>);

impl Echoes {
    pub(super) fn listen(&self, world: &mut World) {
        let recent = self.0.clone();
        world.network_mut().lose_when(move |flight| {
            let is_internal = matches!(flight.from, Party::Node(_) | Party::Aggregator(_))
                && matches!(flight.to, Party::Node(_))
                && flight.from != flight.to;
            // Heartbeats would soon push out everything else.
            if is_internal && !["heartbeat", "protector"].contains(&flight.what) {
                let mut recent = recent.borrow_mut();
                let datagrams = recent.entry(flight.to).or_default();
                if datagrams.len() == ECHOES_MAX {
                    datagrams.pop_front();
                }
                datagrams.push_back(Datagram::capture(flight));
            }
            false
        });
    }

    /// Delivers the datagrams for `node` up to a random point in time, sometimes out of order.
    pub(super) fn deliver(&self, world: &mut World, node: u16, rng: &mut SmallRng) {
        let recent = self.0.borrow().get(&Party::Node(node)).cloned();
        let mut datagrams = Vec::from(recent.unwrap_or_default());
        if rng.random() {
            datagrams.truncate(rng.random_range(0..=datagrams.len()));
        }
        if rng.random_ratio(1, 3) {
            datagrams.shuffle(rng);
        }
        deliver(world, datagrams);
    }
}

/// Injects held datagrams into the network, as if they had only now arrived.
fn deliver(world: &mut World, datagrams: impl IntoIterator<Item = Datagram>) {
    for Datagram {
        from,
        to,
        packet,
        wire,
    } in datagrams
    {
        let address = |party| {
            if let Party::Node(id) = party {
                world.host(id).addresses().peers
            } else {
                aggregator_address()
            }
        };
        let (from, to) = match (from, to) {
            (Party::Node(id), Party::Client(number)) => {
                world.tally_mut().count("replies_held_back");
                (world.host(id).addresses().requests, client_address(number))
            }
            (Party::Client(number), _) => {
                world.tally_mut().count("requests_held_back");
                let receiver = match to {
                    Party::Node(id) => world.host(id).addresses().requests,
                    _ => gateway_address(),
                };
                (client_address(number), receiver)
            }
            _ => (address(from), address(to)),
        };
        world.network_mut().arrive_late(from, to, packet, wire);
    }
}
