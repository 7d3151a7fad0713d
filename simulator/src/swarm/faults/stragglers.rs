//! Internal messages that arrive much too late: after an election, a restart or a membership
//! change.
//!
//! Random latency delays single datagrams, and a retransmission soon replaces each. This fault
//! holds back all messages of some kinds, so that the cluster has moved on when they arrive. Copies
//! of the replies to a client are held back in the same way. A *filter* fault is similar, but its
//! datagrams never arrive.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::message::Message;
use rand::Rng;
use rand::rngs::SmallRng;

use crate::flight::message;
use crate::swarm::options::FaultId;
use crate::world::{aggregator_address, client_address};
use crate::{Party, World};

/// Maximum number of datagrams that one fault holds back. Further datagrams are lost, unless the
/// fault only holds back copies and lets the originals pass.
const HELD_MAX: usize = 256;

/// Maximum number of copies of replies that one fault keeps.
const REPLIES_MAX: usize = 48;

/// Time that the affected node takes to verify a received snapshot. It is long enough for the held
/// entries to arrive meanwhile.
const SEAL_DELAY: Duration = Duration::from_millis(8);

/// Alternative to [`SEAL_DELAY`] that is shorter than most syncs, so that the snapshot replaces the
/// log while the held entries are still being written.
const BRIEF_SEAL_DELAY: Duration = Duration::from_micros(500);

/// Groups of message kinds. A fault that draws a group delays all kinds in it.
const KINDS: &[&[&str]] = &[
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

/// Sender, receiver, packet and UDP payload of a datagram.
type Datagram = (Party, Party, Bytes, Bytes);

/// Kinds of datagrams that a `Filter` fault may drop.
const FILTERED: &[&str] = &[
    "request",
    "response",
    "append",
    "append_ack",
    "heartbeat",
    "commit_notice",
    "bodies",
    "vote_reply",
];

/// The active faults that delay or filter datagrams, each with the id of its loss rule and the
/// datagrams that it holds.
#[derive(Debug, Default)]
pub(super) struct Stragglers(BTreeMap<FaultId, (u64, Rc<RefCell<Held>>)>);

#[derive(Debug, Default)]
struct Held {
    datagrams: Vec<Datagram>,
    /// The node whose messages are held; `None` for the replies to a client, and for a filter.
    node: Option<u16>,
    /// Whether the node receives nothing from other nodes until it has verified its received
    /// snapshot.
    is_deaf: bool,
    /// The first heartbeat during the fault, if the fault replaces each later heartbeat by a copy
    /// of it.
    heartbeat: Option<Datagram>,
    /// Whether a heartbeat was dropped, so that a copy of the saved `heartbeat` must be delivered
    /// instead.
    owes_heartbeat: bool,
    /// Whether the datagrams arrive newest first, so that chunks of earlier snapshots meet the
    /// transfer of a later one.
    is_reversed: bool,
}

impl Stragglers {
    /// Begins to hold back messages to a node, or copies of them.
    pub(super) fn start(&mut self, world: &mut World, id: FaultId, node: u16, rng: &mut SmallRng) {
        let is_brief = !id.number.is_multiple_of(2) && rng.random_bool(0.5);
        world
            .host_mut(node)
            .volume_mut()
            .set_seal_delay(if is_brief {
                BRIEF_SEAL_DELAY
            } else {
                SEAL_DELAY
            });
        let shared = Rc::new(RefCell::new(Held {
            node: Some(node),
            ..Held::default()
        }));
        let node = Party::Node(node);
        let keeps_copies = rng.random_bool(0.3);
        let mut kinds: Vec<_> = KINDS
            .iter()
            .filter(|_| rng.random_bool(0.25))
            .flat_map(|kinds| *kinds)
            .collect();
        // A follower that only lacks entries can still fetch a snapshot.
        let lacks_entries = world
            .leader()
            .is_none_or(|leader| Party::Node(leader) != node)
            && rng.random_bool(0.4);
        let misses_commits = lacks_entries && id.number.is_multiple_of(2);
        if lacks_entries {
            kinds = if misses_commits {
                vec![&"append", &"commit_notice", &"read_round", &"agg_commit"]
            } else {
                vec![&"append"]
            };
        }
        if lacks_entries && !misses_commits && rng.random_bool(0.4) {
            kinds.push(&"snapshot_chunk");
            shared.borrow_mut().is_reversed = true;
        }
        let held = shared.clone();
        let rule = world.network_mut().lose_when(move |flight| {
            let mut held = held.borrow_mut();
            let is_affected = match (flight.from, flight.to) {
                (from, Party::Aggregator(0)) => from == node,
                (from @ (Party::Node(_) | Party::Aggregator(_)), to) => to == node && from != node,
                _ => false,
            };
            if misses_commits && is_affected && flight.what == "heartbeat" {
                held.heartbeat.get_or_insert((
                    flight.from,
                    flight.to,
                    flight.packet.clone(),
                    flight.wire.clone(),
                ));
                held.owes_heartbeat = true;
                return true;
            }
            let is_late = is_affected && kinds.contains(&&flight.what);
            if is_late && held.datagrams.len() < HELD_MAX {
                held.datagrams.push((
                    flight.from,
                    flight.to,
                    flight.packet.clone(),
                    flight.wire.clone(),
                ));
            }
            is_late && !keeps_copies || is_affected && held.is_deaf
        });
        self.0.insert(id, (rule, shared));
    }

    /// Begins to hold back copies of the replies to a client with a session.
    pub(super) fn start_replies(&mut self, world: &mut World, id: FaultId, client: usize) {
        let shared = Rc::<RefCell<Held>>::default();
        let held = shared.clone();
        let rule = world.network_mut().lose_when(move |flight| {
            let datagrams = &mut held.borrow_mut().datagrams;
            if matches!(flight.from, Party::Node(_))
                && flight.to == Party::Client(client)
                && datagrams.len() < REPLIES_MAX
            {
                datagrams.push((
                    flight.from,
                    flight.to,
                    flight.packet.clone(),
                    flight.wire.clone(),
                ));
            }
            false
        });
        self.0.insert(id, (rule, shared));
    }

    /// Begins to lose all datagrams of one kind, either from a node or to it.
    pub(super) fn filter(&mut self, world: &mut World, id: FaultId, node: u16, rng: &mut SmallRng) {
        let kind = FILTERED[rng.random_range(0..FILTERED.len())];
        let is_outward = rng.random_bool(0.5);
        let rule = world.network_mut().lose_when(move |flight| {
            flight.what == kind
                && Party::Node(node) == if is_outward { flight.from } else { flight.to }
        });
        self.0
            .insert(id, (rule, Rc::new(RefCell::new(Held::default()))));
    }

    /// Delivers the held entries while their node verifies a received snapshot, which makes that
    /// snapshot outdated.
    ///
    /// Every second fault delivers only the Appends from before the commit of that snapshot, and
    /// the node receives nothing else. So its log may pass the snapshot, while its commit index
    /// does not.
    pub(super) fn act(&mut self, world: &mut World) {
        let mut ended = Vec::new();
        for (&id, (_, held)) in &self.0 {
            let is_owed = std::mem::take(&mut held.borrow_mut().owes_heartbeat);
            let heartbeat = held.borrow().heartbeat.clone().filter(|_| is_owed);
            deliver(world, heartbeat.into_iter().collect());
            // A durable leader offers a snapshot only for entries that have left its journal.
            if let Some(leader) = world
                .leader()
                .filter(|id| is_owed && world.config().node.durable && !world.host(*id).is_paused())
            {
                world.node_mut(leader).take_snapshot();
            }
            let mut held = held.borrow_mut();
            match (
                held.node
                    .and_then(|node| world.host(node).volume().sealed_index()),
                held.is_deaf,
            ) {
                (Some(index), false) if id.number.is_multiple_of(2) => {
                    held.is_deaf = true;
                    let is_early = |(.., packet, _): &mut Datagram| match message(packet) {
                        Some((_, Message::Append(append))) => append.commit < index,
                        _ => false,
                    };
                    let early: Vec<_> = held.datagrams.extract_if(.., is_early).collect();
                    drop(held);
                    deliver(world, early);
                }
                (Some(_), false) | (None, true) => ended.push(id),
                _ => {}
            }
        }
        ended.into_iter().for_each(|id| self.end(world, id));
    }

    /// Ends all faults that delay or filter datagrams, and delivers the held messages.
    pub(super) fn heal(&mut self, world: &mut World) {
        while let Some((&id, _)) = self.0.first_key_value() {
            self.end(world, id);
        }
    }

    /// Ends the fault `id` and delivers the messages that it has held. Does nothing for faults of
    /// other kinds.
    pub(super) fn end(&mut self, world: &mut World, id: FaultId) {
        let Some((rule, held)) = self.0.remove(&id) else {
            return;
        };
        world.network_mut().remove_rule(rule);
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

/// Lets held datagrams arrive now.
fn deliver(world: &mut World, datagrams: Vec<Datagram>) {
    for (from, to, packet, wire) in datagrams {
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
            _ => (address(from), address(to)),
        };
        world.network_mut().arrive_late(from, to, packet, wire);
    }
}
