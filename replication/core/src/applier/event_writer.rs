//! Turns events into packets (docs/internals/protocol/services.md#events).

use std::collections::{BTreeMap, BTreeSet};

use r2p2::Address;
use r2p2::message::{MessageHead, write_packets};
use r2p2::server::SharedResponse;
use r2p2::wire::{ClientKey, Extensions, MessageType, Policy, ReplyStatus, Session};

use super::Transmit;
use super::unacknowledged::Outgoing;
use crate::session::{Sender, SessionTable};

#[derive(Debug)]
pub(super) struct EventWriter {
    packet_max: usize,
    /// The sessions, each with its key, that can read several events from one packet. Older clients
    /// would take that for one event. Each node hears this for itself, so it isn't replicated.
    packing: BTreeSet<(u64, u64)>,
    /// By session, until the next flush.
    unsent: BTreeMap<u64, Unsent>,
}

#[derive(Debug)]
struct Unsent {
    /// The fields that all events in the packet must share. The rest of its header is the first
    /// event's.
    envelope: (Address, u16, Option<ClientKey>),
    packet: SharedResponse,
}

impl EventWriter {
    pub(super) fn new(packet_max: usize) -> Self {
        Self {
            packet_max,
            packing: BTreeSet::new(),
            unsent: BTreeMap::new(),
        }
    }

    /// The session may not be open here yet, if this node lags.
    pub(super) fn allow_packing(&mut self, client: u64, key: u64, sessions: &SessionTable) {
        if self.packing.len() >= 2 * sessions.limits().sessions_max {
            let is_open = |client, key| sessions.owner(client).is_some_and(|it| it.key() == key);
            self.packing.retain(|&(client, key)| is_open(client, key));
        }
        self.packing.insert((client, key));
    }

    /// Sends or buffers an event or probe. An event without a body is sent as REPLY GONE.
    pub(super) fn send(
        &mut self,
        message: &Outgoing<'_>,
        (to, receiver): (Address, Sender),
        cluster: Option<u64>,
        send: &mut Transmit<'_>,
    ) {
        let status = message.body.is_none().then_some(ReplyStatus::ReplyGone);
        let body = message.body.unwrap_or_default();
        let extensions = Extensions {
            session: Some(Session {
                client: message.client,
                seq: message.number,
                first_unacked: message.first_retained,
            }),
            entry_index: Some(message.index),
            status,
            cluster,
            key: ClientKey::of_reply(receiver.key(), receiver.key_epoch()),
            ..Extensions::default()
        };

        if self.packing.contains(&(message.client, receiver.key())) {
            let envelope = (to, message.label, extensions.key);
            let unsent = self.unsent.entry(message.client).or_insert_with(|| Unsent {
                envelope,
                packet: SharedResponse::for_events(self.packet_max),
            });
            let is_probe = message.number == 0;
            let is_alike = std::mem::replace(&mut unsent.envelope, envelope) == envelope;
            let packet = &mut unsent.packet;
            let id = (message.label, message.number);
            if !is_probe && is_alike && packet.push_alike(id, status, body) {
                return;
            }
            // Otherwise the client would see a gap, and ask for the buffered events.
            packet.flush(send);
            if !is_probe && packet.push((to, message.label), &extensions, body, send) {
                return;
            }
        }

        let head = MessageHead {
            kind: MessageType::Event,
            policy: Policy::Fixed,
            rid: message.label,
            extensions,
        };
        let head = head.with_digest(body, self.packet_max);
        write_packets(&head, body, self.packet_max, &mut |packet| send(to, packet))
            .expect("an event is no longer than a reply");
    }

    #[inline]
    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    #[inline(never)]
    pub(super) fn flush(&mut self, send: &mut Transmit<'_>) {
        for mut unsent in std::mem::take(&mut self.unsent).into_values() {
            unsent.packet.flush(send);
        }
    }
}
