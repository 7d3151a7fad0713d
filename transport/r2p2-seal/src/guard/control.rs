//! Messages between guards: a challenge, the proof that returns it, and the repetition of the
//! request that it was about.

use bytes::{Buf, Bytes};
use r2p2::Address;
use r2p2::wire::{HEADER_LEN, MAGIC, MessageType, SEAL_LEN};

use super::sealing::REPEATABLE_FOR;
use super::{Arrival, Guard};
use crate::key::{GateKey, KeyName, Purpose, Secret};
use crate::packet::{CHALLENGE, Options, PROOF, Seal, Sealed};
use crate::salt::{CLOCK_TOLERANCE, SECOND, Salt, WallTime};
use crate::sealer::Batch;

/// Limit on the messages that wait for [`Guard::poll_control`].
const CONTROL_MAX: usize = 1024;
/// Time for which a challenge can be returned. A challenge of the period before is valid too.
const PERIOD: WallTime = 10 * SECOND;
/// Number of times that a guard repeats one request: for a gateway, a node, and a clock that is
/// ahead.
const REPETITIONS_MAX: u8 = 3;
/// Header of challenges and proofs. Its type is ACK, on which no other process acts.
const HEADER: [u8; HEADER_LEN] = [MAGIC, 8, (MessageType::Ack as u8) << 4 | 1, 0xc0, 0, 0, 0, 1];
/// Length of a challenge in bytes. Its body has salt and number of the refused packet, the value to
/// return, and the time of the receiver.
pub(super) const CHALLENGE_LEN: usize = HEADER_LEN + SEAL_LEN + Salt::LEN + 4 + 8 + 8;

/// A message that waits to be sealed and sent.
#[derive(Debug)]
pub(super) struct Control {
    socket: usize,
    to: Address,
    message: Message,
}

#[derive(Debug)]
enum Message {
    /// About a packet under this key.
    Challenge(KeyName, Seal),
    /// For the sender of a challenge under a key of this purpose.
    Proof(Purpose, u64),
    /// A request, and the number of this repetition.
    Request(Bytes, u8),
    /// The last announcement.
    Announcement,
}

/// The values that this process demands as proofs. It stores none of them.
#[derive(Debug)]
pub(super) struct Challenges {
    key: GateKey,
    latest: WallTime,
    /// Number of times that the clock was set back. A recorded proof must not become valid again.
    setbacks: u64,
}

impl Challenges {
    pub(super) fn new(seed: &Secret) -> Self {
        Self { key: GateKey(seed.expand(&[b"challenges"])), latest: 0, setbacks: 0 }
    }

    pub(super) fn follow_clock(&mut self, now: WallTime) {
        let is_set_back = now + CLOCK_TOLERANCE < self.latest;
        self.setbacks += u64::from(is_set_back);
        self.latest = if is_set_back { now } else { now.max(self.latest) };
    }

    fn value(&self, now: WallTime, salt: Salt) -> u64 {
        let mut bytes = [0; 16 + Salt::LEN];
        bytes[..8].copy_from_slice(&(now / PERIOD).to_be_bytes());
        bytes[8..16].copy_from_slice(&self.setbacks.to_be_bytes());
        bytes[16..].copy_from_slice(&salt.0);
        self.key.tag(&bytes)
    }

    pub(super) fn is_proof(&self, now: WallTime, seal: &Seal) -> bool {
        // A salt from the future would seem to be new to the next process.
        !seal.salt().is_from_the_future(now)
            && [now, now.saturating_sub(PERIOD)].iter().any(|time| self.value(*time, seal.salt()) == seal.token())
    }
}

impl Guard {
    /// Returns whether [`Self::poll_control`] has anything to do.
    pub fn has_control(&self) -> bool {
        !self.control.is_empty()
    }

    /// Returns the next message of this guard to another: the socket that sends it, its receiver,
    /// and the packet.
    pub fn poll_control(&mut self, batch: Batch) -> Option<(usize, Address, Bytes)> {
        loop {
            let Control { socket, to, message } = self.control.pop_front()?;
            let sealed = match message {
                Message::Challenge(name, seal) => self.seal_challenge(batch, to, name, &seal),
                Message::Proof(purpose, token) => {
                    let options = Options { flags: PROOF, token, ..Options::default() };
                    self.sealer_towards(purpose).and_then(|sealer| sealer.seal(batch, &HEADER, options))
                }
                Message::Announcement => self.seal_announcement(batch),
                Message::Request(packet, repetition) => {
                    self.seal_request(batch, socket, to, &packet, false, repetition)
                }
            };
            if let Some(packet) = sealed {
                return Some((socket, to, packet));
            }
        }
    }

    /// Asks the sender of a packet to prove that it is active now, and receives packets at its
    /// address.
    pub(super) fn challenge(&mut self, Arrival { socket, from, .. }: Arrival, sealed: &Sealed) {
        self.push_control(socket, sealed.forwarded.unwrap_or(from), Message::Challenge(sealed.name, sealed.seal));
    }

    fn seal_challenge(&mut self, batch: Batch, to: Address, name: KeyName, about: &Seal) -> Option<Bytes> {
        let (number, value) = (about.number(), self.challenges.value(batch.now, about.salt()));
        let packet =
            [&HEADER[..], &about.salt().0, &number.to_be_bytes(), &value.to_be_bytes(), &batch.now.to_be_bytes()];
        let packet = packet.concat();
        let token = self.issuer.as_mut().map_or(0, |issuer| issuer.issue(batch.now, name.number(), to));
        let options = Options { flags: CHALLENGE, token, ..Options::default() };
        let sealed = match name.purpose {
            Purpose::Request => self.clients.as_mut()?.seal(batch, name.number(), &packet, options),
            Purpose::Roles => self.answers.as_mut()?.seal(batch, &packet, options),
            purpose => self.sealer_towards(purpose)?.seal(batch, &packet, options),
        };
        self.counters.challenges_sent += 1;
        sealed
    }

    /// Reacts to the body of a message of another guard. That of a proof is empty.
    pub(super) fn answer_challenge(&mut self, arrival: Arrival, sealed: &Sealed, body: &[u8]) -> Option<()> {
        let (Arrival { socket, from, .. }, purpose) = (arrival, sealed.name.purpose);
        // The answer is longer than the challenge, so it must not go to a victim.
        if purpose == Purpose::Announcement && self.forwarder().is_some_and(|at| at != from) {
            return None;
        }
        let (salt, mut rest) = body.split_first_chunk().map(|(salt, rest)| (Salt(*salt), rest))?;
        let (number, value, theirs) = (rest.try_get_u32().ok()?, rest.try_get_u64().ok()?, rest.try_get_u64().ok()?);
        let refused = self.recent.iter().rfind(|recent| recent.sealed_as == (salt, number)).cloned();
        let sealer = self.sealer_towards(purpose)?;
        if sealer.last().0 == salt {
            sealer.compare_clock(theirs);
            self.counters.challenges_answered += 1;
            self.push_control(socket, from, Message::Proof(purpose, value));
            if purpose == Purpose::Announcement {
                self.push_control(socket, from, Message::Announcement);
            }
        } else if refused.is_none() {
            // It is late, or a recorded one.
            return None;
        }
        if matches!(purpose, Purpose::Answer | Purpose::Roles) {
            *self.token(socket, from) = sealed.seal.token();
        }
        self.unsure_since = Some(arrival.now);
        let is_awaited = |sent: WallTime| arrival.now.abs_diff(sent) < REPEATABLE_FOR;
        let refused = refused.filter(|refused| refused.repetition < REPETITIONS_MAX && is_awaited(refused.sent))?;
        let to = if purpose == Purpose::Refusal { self.config.frontend.filter(|to| *to == refused.to)? } else { from };
        self.push_control(refused.socket, to, Message::Request(refused.packet, refused.repetition + 1));
        Some(())
    }

    fn push_control(&mut self, socket: usize, to: Address, message: Message) {
        if self.control.len() >= CONTROL_MAX {
            self.counters.control_dropped_full += 1;
            return;
        }
        let socket = self.config.sockets.get(socket).map_or(socket, |socket| socket.answers);
        self.control.push_back(Control { socket, to, message });
    }
}
