//! Which packets a guard passes on. The cheap checks come first, and a packet uses up its number
//! only after all of them. So a copy that a stranger delivers first does not displace the original.

use std::ops::Range;

use r2p2::Address;
use r2p2::wire::{HEADER_LEN, HEADER_LEN_MAX, Header, MessageType, Packet};

use super::control::CHALLENGE_LEN;
use super::sealing::MEMBERS;
use super::{Arrival, Guard};
use crate::key::Purpose;
use crate::packet::{CHALLENGE, Malformed, PROOF, Sealed, Traffic, fingerprint, forwarded, inspect};
use crate::salt::{SECOND, WallTime};

/// Bytes that all receivers together may send to an unproved address for each byte, as in RFC 9000
/// §8.
const AMPLIFICATION_MAX: usize = 3;

/// Counts a refused packet.
fn refuse<T>(counter: &mut u64) -> Option<T> {
    *counter += 1;
    None
}

impl Guard {
    /// Opens a packet that `socket` has received, in place. Returns the range that now has the
    /// packet without its seal, or `None` if the packet has to be ignored. Any bytes are safe.
    pub fn open(&mut self, now: WallTime, socket: usize, from: Address, packet: &mut [u8]) -> Option<Range<usize>> {
        let sealed = &match inspect(packet) {
            Ok(Some(sealed)) => sealed,
            Ok(None) if self.config.permits_plain && is_plain_request(packet) => return Some(0..packet.len()),
            Ok(None) | Err(Malformed) => return refuse(&mut self.counters.packets_refused_unsealed),
        };
        let (arrival, Sealed { seal, name, .. }) = (Arrival { now, socket, from }, sealed);
        self.screen(arrival, sealed)?;
        self.challenges.follow_clock(now);
        self.windows.forget(now);
        let is_at_proved_address = self.is_at_proved_address(arrival, sealed);
        let may_answer = is_at_proved_address || has_short_answer(sealed, packet);
        let range = self.authenticate(arrival, sealed, may_answer, packet)?;
        let body = &packet[sealed.header_len..range.end];
        if seal.has(CHALLENGE | PROOF) {
            self.answer_challenge(arrival, sealed, body);
            return None;
        }
        let is_permitted = match (name.purpose, &self.config.aggregation) {
            (Purpose::Aggregation, rules) => rules.as_ref().is_some_and(|rules| (rules.opens)(&packet[range.clone()])),
            _ => is_at_proved_address || body == MEMBERS || body.is_empty() && sealed.header_len < HEADER_LEN_MAX,
        };
        if !is_permitted {
            return refuse(&mut self.counters.packets_refused_wrong_purpose);
        }
        // The answer may be a recorded one, so only a challenge replaces a token.
        if name.purpose == Purpose::Answer && *self.token(socket, from) == 0 {
            *self.token(socket, from) = seal.token();
        }
        self.counters.packets_opened += 1;
        Some(range)
    }

    /// The checks that need no key.
    fn screen(&mut self, arrival: Arrival, Sealed { seal, name, kind, .. }: &Sealed) -> Option<()> {
        if matches!(name.purpose, Purpose::Members | Purpose::Aggregation) {
            // Multicast returns to its sender, and brings an aggregator all messages of the nodes.
            let has_aggregation = self.aggregation.is_some();
            if self.sealer_towards(name.purpose).map_or(has_aggregation, |own| own.last().0 == seal.salt()) {
                return None;
            }
        }
        if name.expiry != 0 && arrival.now / (60 * SECOND) >= u64::from(name.expiry) {
            return refuse(&mut self.counters.packets_refused_expired);
        }
        let socket = self.sockets.get(arrival.socket);
        if seal.receiver() != 0 && !socket.is_some_and(|socket| socket.receivers.contains(&seal.receiver())) {
            return refuse(&mut self.counters.packets_refused_other_receiver);
        }
        // The owner of a shared secret could derive a key that names a client.
        let is_personal = matches!(name.purpose, Purpose::Request | Purpose::Answer | Purpose::Refusal);
        if is_personal != name.client.is_some() || !seal.has(CHALLENGE | PROOF) && !name.purpose.covers(*kind) {
            return refuse(&mut self.counters.packets_refused_wrong_purpose);
        }
        Some(())
    }

    /// Whether the packet has the token of the address that will get its answer, or needs none.
    fn is_at_proved_address(&mut self, Arrival { now, from, .. }: Arrival, sealed: &Sealed) -> bool {
        // A network role answers requests for its status. Those of clients are the business of the
        // nodes.
        let answered = if self.answers.is_some() { Purpose::Roles } else { Purpose::Request };
        let needs_token = sealed.kind == MessageType::Request as u8 && sealed.name.purpose == answered;
        self.issuer.as_mut().filter(|_| needs_token).is_none_or(|issuer| {
            issuer.is_valid(now, sealed.name.number(), sealed.forwarded.unwrap_or(from), sealed.seal.token())
        })
    }

    /// Checks that the owner of a key has sealed the packet and that it is no copy, and decrypts
    /// it.
    fn authenticate(
        &mut self,
        arrival: Arrival,
        sealed: &Sealed,
        may_answer: bool,
        packet: &mut [u8],
    ) -> Option<Range<usize>> {
        let (seal, from) = (&sealed.seal, arrival.from);
        let Some(known) = self.windows.get_mut(&seal.salt_id()) else {
            return self.authenticate_unproved(arrival, sealed, may_answer, packet);
        };
        let is_message = matches!(sealed.name.purpose, Purpose::Members | Purpose::Aggregation);
        if is_message && seal.receiver() == 0 && !seal.has(CHALLENGE | PROOF) {
            if known.source.is_none() && seal.token() == fingerprint(from) && sealed.passes(known.gate) {
                known.source = Some(from);
            }
            if known.source.is_some_and(|source| source != from) {
                return refuse(&mut self.counters.packets_refused_copies);
            }
        }
        // A request may have waited in a router while its client proved itself. A challenge gets it
        // repeated.
        let is_overtaken = sealed.forwarded.is_some() && seal.number() < known.proved_at;
        if !is_overtaken && !known.window.is_new(seal.number().into()) {
            return refuse(&mut self.counters.packets_refused_copies);
        }
        if !may_answer || is_overtaken {
            return self.authenticate_unproved(arrival, sealed, false, packet);
        }
        let opened = match &known.traffic {
            Some(traffic) => sealed.open(traffic, packet),
            None => sealed.passes(known.gate).then_some(0..packet.len()),
        };
        let Some(range) = opened else { return refuse(&mut self.counters.packets_refused_forged) };
        known.window.insert(seal.number().into());
        Some(range)
    }

    /// Handles a packet with an unknown salt, or from an address that is not proved.
    #[cold]
    fn authenticate_unproved(
        &mut self,
        arrival: Arrival,
        sealed: &Sealed,
        may_answer: bool,
        packet: &mut [u8],
    ) -> Option<Range<usize>> {
        let (now, Sealed { seal, name, kind, .. }) = (arrival.now, sealed);
        let Some((rule, gate)) = self.config.accepted.iter().find_map(|rule| Some((rule, rule.gate(*name)?))) else {
            return refuse(&mut self.counters.packets_refused_unknown_key);
        };
        if !sealed.passes(gate) {
            return refuse(&mut self.counters.packets_refused_forged);
        }
        if seal.has(PROOF) && !self.challenges.is_proof(now, seal) {
            return refuse(&mut self.counters.packets_refused_unproved);
        }
        if name.purpose == Purpose::Feedback && !self.windows.is_plausible(now, seal.salt()) {
            return refuse(&mut self.counters.packets_refused_copies);
        }
        let demands_proof = seal.has(PROOF) || name.purpose.demands_proof(*kind);
        let is_doubtful = demands_proof && !self.windows.is_fresh(now, seal.salt());
        if !may_answer || is_doubtful && !seal.has(CHALLENGE | PROOF) {
            // Seals that a gateway invents must not make those of their client look like copies.
            let is_forwarder = self.forwarder().is_some_and(|at| at.ip() == arrival.from.ip());
            let source = (is_forwarder, seal.token() == fingerprint(arrival.from));
            let Some(attempt) = self.attempts.note(sealed, (may_answer && sealed.forwarded.is_none(), source)) else {
                return refuse(&mut self.counters.packets_refused_copies);
            };
            let audience = self.sockets.get(arrival.socket).map_or(1, |socket| socket.audience);
            if attempt.affords((audience * CHALLENGE_LEN).div_ceil(AMPLIFICATION_MAX))
                && sealed.forwarded.is_none_or(|client| self.attempts.may_disturb(now, client.ip()))
            {
                self.challenge(arrival, sealed);
            }
            return refuse(&mut self.counters.packets_refused_unproved);
        }
        let (id, key) = (seal.salt_id(), self.attempts.key(seal.salt_id()));
        if key.as_ref().is_none_or(|(salt, _)| *salt != id) {
            *key = rule.root(*name).map(|root| (id, Traffic::new(&root, seal.salt())));
            self.counters.keys_derived += u64::from(key.is_some());
        }
        let opened = key.as_ref().map_or(Some(0..packet.len()), |(_, traffic)| sealed.open(traffic, packet));
        let Some(range) = opened else { return refuse(&mut self.counters.packets_refused_forged) };
        // The challenge of a process that has not proved itself only causes a proof. After a proof,
        // nothing counts that was sealed before it.
        if !is_doubtful || seal.has(PROOF) {
            if self.windows.insert(now, sealed, || (gate, key.take().map(|(_, traffic)| traffic)), is_doubtful) {
                return Some(range);
            }
            if demands_proof {
                return refuse(&mut self.counters.packets_refused_full);
            }
        }
        self.attempts.note(sealed, ()).map(|_| range).or_else(|| refuse(&mut self.counters.packets_refused_copies))
    }
}

/// Whether a client without a token asks for a session, or asks one node for the members. The
/// answer is not much longer than such a request.
fn has_short_answer(sealed: &Sealed, packet: &[u8]) -> bool {
    let Ok(header) = Packet::new_checked(packet).and_then(|packet| Header::parse(&packet)) else { return false };
    let is_short = match header.extensions.session {
        _ if header.extensions.admin => sealed.header_len == HEADER_LEN_MAX && sealed.seal.receiver() != 0,
        session => session.is_some_and(|session| session.client == 0),
    };
    is_short && header.first && header.last && sealed.seal.token() == 0
}

/// Whether a packet is a request in the format of the published C implementation, perhaps forwarded
/// by a gateway.
fn is_plain_request(packet: &[u8]) -> bool {
    let header_len = HEADER_LEN + forwarded(packet).map_or(0, |_| r2p2::FORWARDED_LEN);
    let is_plain = packet.get(1).is_some_and(|len| *len == 8 || usize::from(*len) == header_len);
    is_plain && packet.get(2).is_some_and(|kind| kind >> 4 == MessageType::Request as u8)
}
