//! A process outside the group that observes all messages, and sends forged ones that only nodes
//! may send.
//!
//! It claims that requests are answered, that a member has persisted everything, that all entries
//! are committed, and that the group has new addresses. None of that may have any effect. If the
//! nodes have keys, it also sends forgeries from the aggregator's address, with authentication tags
//! that it has observed.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::rc::Rc;

use bytes::Bytes;
use hovercraft_core::message::{AggCommit, AppendAck, Envelope, Message};
use hovercraft_multicast::credit::RpcId;
use r2p2::Address;
use r2p2::wire::{Feedback, Header, NodeAddresses, Packet, write_feedback, write_nodes};
use rand::Rng;
use rand::rngs::SmallRng;

use crate::flight::{internal_packets, message};
use crate::world::{aggregator_address, client_address, gateway_address, peer_address};
use crate::{Party, World};

/// Source address of the forged messages.
const STRANGER: Address = Address::v4(Ipv4Addr::new(10, 9, 0, 1), 9_000);

/// Number of observed requests that the forger remembers. Some of them are not answered yet.
const REQUESTS: usize = 32;

/// The forger, with the last messages that it observed.
#[derive(Debug, Default)]
pub struct Forger(Rc<RefCell<Heard>>);

#[derive(Debug, Default)]
struct Heard {
    /// Last requests to a gateway or router.
    requests: VecDeque<RpcId>,
    /// Last acknowledgement to an aggregator.
    acknowledged: Option<(Envelope, AppendAck)>,
    /// Last log index in the Appends to an aggregator.
    last: u64,
    /// The last AggCommit (commit announcement) that an aggregator has sent.
    announced: Option<(Envelope, AggCommit)>,
}

impl Forger {
    /// Observes all messages from now on, until [`heal`](crate::world::NetworkMut::heal).
    pub fn listen(&self, world: &mut World) {
        let heard = Rc::clone(&self.0);
        world.network_mut().lose_when(move |flight| {
            let mut heard = heard.borrow_mut();
            match (flight.what, flight.from, flight.to) {
                ("request", Party::Client(number), Party::Gateway) => {
                    let header = Packet::new_checked(&flight.packet[..])
                        .and_then(|packet| Header::parse(&packet));
                    heard.requests.extend(header.map(|header| RpcId {
                        client: client_address(number),
                        rid: header.rid,
                    }));
                    if heard.requests.len() > REQUESTS {
                        heard.requests.pop_front();
                    }
                }
                ("append", _, Party::Aggregator(_)) => {
                    if let Some((_, Message::Append(append))) = message(flight.packet) {
                        heard.last = append.last();
                    }
                }
                ("append_ack", _, Party::Aggregator(_)) => {
                    if let Some((envelope, Message::AppendAck(ack))) = message(flight.packet) {
                        heard.acknowledged = Some((envelope, ack));
                    }
                }
                ("agg_commit", ..) => {
                    if let Some((envelope, Message::AggCommit(commit))) = message(flight.packet) {
                        heard.announced = Some((envelope, commit));
                    }
                }
                _ => {}
            }
            false
        });
    }

    /// Sends forged messages, based on those that it observed.
    pub fn forge(&self, world: &mut World, has_keys: bool, rng: &mut SmallRng) {
        let heard = self.0.borrow();
        let mut forged = Vec::new();
        let mut captured = Vec::new();
        for &RpcId { client, rid } in &heard.requests {
            forged.push((gateway_address(), write_feedback(&Feedback { rid, client })));
        }
        if !heard.requests.is_empty() {
            let here = NodeAddresses {
                requests: STRANGER,
                group_requests: STRANGER,
            };
            forged.push((
                gateway_address(),
                write_nodes(0, rng.random_range(0..1 << 20), 0, std::iter::once(here)),
            ));
        }
        if let Some((envelope, ack)) = &heard.acknowledged {
            let all = Message::AppendAck(AppendAck {
                matched: heard.last,
                ..*ack
            });
            forged.push((aggregator_address(), internal(envelope, &all)));
            let straight = Message::AppendAck(AppendAck {
                matched: heard.last,
                arm: 0,
                epoch: 0,
                ..*ack
            });
            forged.extend(nodes(world).map(|at| (at, internal(envelope, &straight))));
        }
        if let Some((envelope, said)) = &heard.announced {
            let mut said = said.clone();
            said.commit = heard.last;
            said.members
                .iter_mut()
                .for_each(|figures| figures.matched = heard.last);
            let packet = internal(envelope, &Message::AggCommit(said));
            forged.extend(nodes(world).map(|at| (at, packet.clone())));
            captured.extend(
                nodes(world)
                    .filter(|_| has_keys)
                    .map(|at| (at, packet.clone())),
            );
        }
        drop(heard);
        for (to, packet) in captured {
            world
                .network_mut()
                .send_raw(aggregator_address(), to, packet);
        }
        for (to, packet) in forged {
            world.network_mut().send_raw(STRANGER, to, packet);
        }
    }
}

fn nodes(world: &World) -> impl Iterator<Item = Address> + use<> {
    (1..=world.hosts()).map(peer_address)
}

fn internal(envelope: &Envelope, message: &Message) -> Bytes {
    // A longer message is split, and only its last packet is sent. That is a valid test too.
    internal_packets(&message.emit(envelope))
        .pop()
        .unwrap_or_default()
}
