//! Which key seals which packet.

use bytes::Bytes;
use r2p2::Address;
use r2p2::wire::{Answered, KEY_LEN, MessageType, Packet};

use super::Guard;
use crate::packet::{FORWARDABLE, Options, find_key, receiver};
use crate::salt::{SECOND, Salt, WallTime};
use crate::sealer::Batch;

/// Body of the question with which a client begins.
pub(super) const MEMBERS: &[u8] = b"members";
/// Number of its last packets that a client can repeat when a receiver demands a proof.
const RECENT_MAX: usize = 64;
/// The same after its start and after a challenge, when more challenges are likely. A client
/// without a session never retransmits, so it would lose most of its first burst.
const RECENT_AT_FIRST_MAX: usize = 4096;
/// Time after which a request is not repeated. A stranger can provoke a challenge with a recorded
/// one.
pub(super) const REPEATABLE_FOR: WallTime = 3 * SECOND;

/// A request that a receiver may refuse until this client has proved itself.
#[derive(Clone, Debug)]
pub(super) struct Recent {
    pub(super) sealed_as: (Salt, u32),
    pub(super) sent: WallTime,
    pub(super) socket: usize,
    pub(super) to: Address,
    pub(super) packet: Bytes,
    /// 0 unless the guard itself has repeated the request.
    pub(super) repetition: u8,
}

impl Guard {
    /// Seals a packet that `socket` will send to `to`. With `shared`, the same packet goes to other
    /// receivers too, and all get the same bytes. Returns `None` if this process has no key for the
    /// packet, which must not be sent then.
    pub fn seal(&mut self, batch: Batch, socket: usize, to: Address, packet: &Bytes, shared: bool) -> Option<Bytes> {
        let is = |kind: MessageType| packet.get(2).is_some_and(|byte| byte >> 4 == kind as u8);
        let sealed = match find_key(packet) {
            Some((at, KEY_LEN)) => self.seal_answer(batch, to, packet, at),
            // A gateway forwards what others have sealed.
            Some(_) => return Some(packet.clone()),
            None if is(MessageType::RaftMessage) => self.seal_message(batch, socket, to, packet, shared),
            None if is(MessageType::Request) && self.requests.is_some() => {
                self.seal_request(batch, socket, to, packet, shared, 0)
            }
            None if is(MessageType::Feedback) && is_announcement(packet) => {
                self.announced = Some(((!shared).then_some(to), packet.clone()));
                self.seal_announcement(batch)
            }
            None if is(MessageType::Feedback) => {
                self.feedback.as_mut().and_then(|sealer| sealer.seal(batch, packet, Options::default()))
            }
            None => match &mut self.answers {
                Some(sealer) if is(MessageType::Response) => sealer.seal(batch, packet, Options::default()),
                _ if self.config.permits_plain => return Some(packet.clone()),
                _ => None,
            },
        };
        match sealed {
            Some(_) => self.counters.packets_sealed += 1,
            None => self.counters.packets_unsealable += 1,
        }
        sealed
    }

    pub(super) fn seal_announcement(&mut self, batch: Batch) -> Option<Bytes> {
        self.announcements.as_mut()?.seal(batch, &self.announced.as_ref()?.1, Options::default())
    }

    /// Seals a packet for the client whose key the extension at `key_at` names.
    fn seal_answer(&mut self, batch: Batch, to: Address, packet: &[u8], key_at: usize) -> Option<Bytes> {
        let number = u32::from_be_bytes(*packet.get(key_at + 2..)?.first_chunk()?);
        let token = self.issuer.as_mut().map_or(0, |issuer| issuer.issue(batch.now, number, to));
        self.clients.as_mut()?.seal(batch, number, packet, Options { token, ..Options::default() })
    }

    fn seal_message(&mut self, batch: Batch, socket: usize, to: Address, packet: &[u8], shared: bool) -> Option<Bytes> {
        let token = self.sockets.get(socket).map_or(0, |socket| socket.source);
        let options = Options { token, ..self.addressed(to, shared) };
        let is_aggregated = self.config.aggregation.as_ref().is_some_and(|rules| (rules.seals)(packet));
        let sealer = if is_aggregated { &mut self.aggregation } else { &mut self.messages };
        sealer.as_mut()?.seal(batch, packet, options)
    }

    pub(super) fn seal_request(
        &mut self,
        batch: Batch,
        socket: usize,
        to: Address,
        packet: &Bytes,
        shared: bool,
        repetition: u8,
    ) -> Option<Bytes> {
        let (token, options) = (*self.token(socket, to), self.addressed(to, shared));
        let pad = token == 0 && options.receiver != 0 && packet.get(usize::from(packet[1])..) == Some(MEMBERS);
        let sealer = self.requests.as_mut()?;
        let sealed = sealer.seal(batch, packet, Options { token, pad, ..options })?;
        let is_unsure = batch.now.abs_diff(*self.unsure_since.get_or_insert(batch.now)) < REPEATABLE_FOR;
        while self.recent.len() >= if is_unsure { RECENT_AT_FIRST_MAX } else { RECENT_MAX } {
            self.recent.pop_front();
        }
        let (sealed_as, packet) = (sealer.last(), packet.clone());
        self.recent.push_back(Recent { sealed_as, sent: batch.now, socket, to, packet, repetition });
        Some(sealed)
    }

    /// Binds a packet to its receiver, if there is only one.
    fn addressed(&self, to: Address, shared: bool) -> Options {
        if self.config.frontend == Some(to) {
            Options { flags: FORWARDABLE, ..Options::default() }
        } else if shared || to.ip().is_multicast() {
            Options::default()
        } else {
            Options { receiver: receiver(to), ..Options::default() }
        }
    }
}

/// Whether a FEEDBACK tells more than finished requests. Only the network thread of a node sends
/// those.
fn is_announcement(packet: &[u8]) -> bool {
    let answered = Packet::new_checked(packet).and_then(|packet| Answered::of(&packet));
    !matches!(answered, Ok(Some(Answered { registers: false, leaves: false, .. })))
}
