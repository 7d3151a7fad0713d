//! An outsider that eavesdrops on all traffic and forges messages that only nodes may send.
//!
//! The forgeries must have no effect. If the nodes use keys, the forger also spoofs the
//! aggregator's address and reuses captured authentication tags.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::rc::Rc;

use bytes::Bytes;
use hovercraft_core::message::{AggCommit, AppendAck, Envelope, Message};
use hovercraft_multicast::credit::RpcId;
use r2p2::Address;
use r2p2::wire::{Feedback, Header, NodeAddresses, Packet, write_feedback, write_nodes};
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::flight::{internal_packets, message};
use crate::world::{aggregator_address, client_address, gateway_address, peer_address};
use crate::{Party, World};

const FORGER_ADDRESS: Address = Address::v4(Ipv4Addr::new(10, 9, 0, 1), 9_000);

const RECENT_REQUESTS_MAX: usize = 32;

/// Forges messages from those that it observed.
#[derive(Debug, Default)]
pub struct Forger(Rc<RefCell<Observations>>);

#[derive(Debug, Default)]
struct Observations {
    requests: VecDeque<RpcId>,
    last_ack: Option<(Envelope, AppendAck)>,
    /// Last log index of the latest Append sent to an aggregator.
    last_index: u64,
    last_commit: Option<(Envelope, AggCommit)>,
}

impl Forger {
    /// Observes all messages until the next [`heal`](crate::world::NetworkMut::heal).
    pub fn listen(&self, world: &mut World) {
        let observed = Rc::clone(&self.0);
        world.network_mut().lose_when(move |flight| {
            let mut observed = observed.borrow_mut();
            match (flight.what, flight.from, flight.to) {
                ("request", Party::Client(number), Party::Gateway) => {
                    let header = Packet::new_checked(&flight.packet[..])
                        .and_then(|packet| Header::parse(&packet));
                    if let Ok(header) = header {
                        observed.requests.push_back(RpcId {
                            client: client_address(number),
                            rid: header.rid,
                        });
                    }
                    if observed.requests.len() > RECENT_REQUESTS_MAX {
                        observed.requests.pop_front();
                    }
                }
                ("append", _, Party::Aggregator(_)) => {
                    if let Some((_, Message::Append(append))) = message(flight.packet) {
                        observed.last_index = append.last();
                    }
                }
                ("append_ack", _, Party::Aggregator(_)) => {
                    if let Some((envelope, Message::AppendAck(ack))) = message(flight.packet) {
                        observed.last_ack = Some((envelope, ack));
                    }
                }
                ("agg_commit", ..) => {
                    if let Some((envelope, Message::AggCommit(commit))) = message(flight.packet) {
                        observed.last_commit = Some((envelope, commit));
                    }
                }
                _ => {}
            }
            false
        });
    }

    /// Sends forgeries based on the observed messages.
    pub fn forge(&self, world: &mut World, has_keys: bool, rng: &mut SmallRng) {
        let observed = self.0.borrow();
        let mut forged = Vec::new();
        let mut spoofed = Vec::new();

        // Claim that the requests were answered, and that the group has moved.
        for &RpcId { client, rid } in &observed.requests {
            forged.push((gateway_address(), write_feedback(&Feedback { rid, client })));
        }
        if !observed.requests.is_empty() {
            let forger_addresses = NodeAddresses {
                requests: FORGER_ADDRESS,
                group_requests: FORGER_ADDRESS,
            };
            forged.push((
                gateway_address(),
                write_nodes(
                    0,
                    rng.random_range(0..1 << 20),
                    0,
                    std::iter::once(forger_addresses),
                ),
            ));
        }

        // Claim that a member has persisted everything.
        if let Some((envelope, ack)) = &observed.last_ack {
            let ack_for_aggregator = Message::AppendAck(AppendAck {
                matched: observed.last_index,
                ..*ack
            });
            forged.push((
                aggregator_address(),
                encode_internal(envelope, &ack_for_aggregator),
            ));
            let ack_for_leader = Message::AppendAck(AppendAck {
                matched: observed.last_index,
                arm: 0,
                epoch: 0,
                ..*ack
            });
            forged.extend(
                peer_addresses(world).map(|to| (to, encode_internal(envelope, &ack_for_leader))),
            );
        }

        // Claim that all entries are committed.
        if let Some((envelope, commit)) = &observed.last_commit {
            let mut commit = commit.clone();
            commit.commit = observed.last_index;
            for member in commit.members.iter_mut() {
                member.matched = observed.last_index;
            }
            let packet = encode_internal(envelope, &Message::AggCommit(commit));
            forged.extend(peer_addresses(world).map(|to| (to, packet.clone())));
            if has_keys {
                spoofed.extend(peer_addresses(world).map(|to| (to, packet.clone())));
            }
        }
        drop(observed);

        for (to, packet) in spoofed {
            world
                .network_mut()
                .send_raw(aggregator_address(), to, packet);
        }
        for (to, packet) in forged {
            world.network_mut().send_raw(FORGER_ADDRESS, to, packet);
        }
    }
}

fn peer_addresses(world: &World) -> impl Iterator<Item = Address> + use<> {
    (1..=world.hosts()).map(peer_address)
}

fn encode_internal(envelope: &Envelope, message: &Message) -> Bytes {
    // Only the last packet of a fragmented message is sent, which is a valid test too.
    internal_packets(&message.emit(envelope))
        .pop()
        .unwrap_or_default()
}
