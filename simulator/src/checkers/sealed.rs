//! Checks every packet that a packet protector seals or accepts.
//!
//! - No two packets share a key, salt and number, and no body is readable.
//! - A protector accepts only unaltered packets that a protector sealed.
//! - It accepts each request, announcement and member message at most once, and not if it predates
//!   the protector or is meant for another receiver.
//! - A node accepts a request only if the reply is small or goes back to the sender, unless an
//!   attacker has relayed another host's address token to the sender, which a node can't detect.
//! - During a key rotation, nodes and network roles know the key of every packet meant for them.
//!   After the last step, they reject packets under an old key.
//!
//! Seals are parsed according to docs/internals/protocol/keys.md, independently of the protectors'
//! code.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use bytes::Bytes;
use r2p2::Address;
use r2p2::wire::{HEADER_LEN, Header, Packet, SEAL_TAG_LEN, SEALED_KEY_LEN};
use r2p2_seal::{Purpose, WallTime};

use super::violation::{Result, Violation};
use crate::addresses::client_address;
use crate::flight::Party;

/// How far ahead a sender's clock may be, in microseconds, for a protector to still recognize
/// packets that predate it.
const CLOCK_TOLERANCE: WallTime = 1_000_000;
/// Number of rotation steps that replace one cluster secret.
const STEPS_PER_SECRET: u32 = 3;
/// Minimum body length, in bytes, at which ciphertext won't equal plaintext by chance.
const PLAINTEXT_LEN_MIN: usize = 8;
/// Type code of the *forwarded* header extension.
const FORWARDED: u8 = 6;
const PURPOSE_OFFSET: usize = 10;
const FLAGS_OFFSET: usize = 11;
const TOKEN_OFFSET: usize = 40;

/// Identifies a packet protector (a process's encryption layer) within a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProtectorId(usize);

/// Tracks all protectors in a run, and the packets that they have sealed.
#[derive(Debug, Default)]
pub struct SealedPackets {
    protectors: Vec<ProtectorRecord>,
    packets: BTreeMap<PacketName, PacketRecord>,
    /// Issued address tokens, with the host that each was sent to.
    tokens: BTreeSet<(Token, IpAddr)>,
}

/// A client's proof that it can receive at its address.
type Token = [u8; 8];

#[derive(Debug)]
struct ProtectorRecord {
    party: Party,
    /// Start time on the protector's clock.
    started_at: WallTime,
    /// Total number of packets sealed before this protector started.
    packets_before: usize,
    /// Latest time at which it sealed a packet, which bounds the timestamps in its salts.
    last_sealed_at: WallTime,
    /// Key rotation steps applied to its key file.
    rotation_steps: u32,
}

#[derive(Debug)]
struct PacketRecord {
    sender: Party,
    /// `None` if the packet has several receivers.
    receiver: Option<Party>,
    /// Total number of packets sealed before this one.
    position: usize,
    /// Upper bound on the time of the packet's salt.
    salt_time_max: WallTime,
    /// The sender's cluster secret, counted from 0. A reply may be sealed under an earlier one.
    secret: u32,
    wire: Bytes,
    accepted_by: Vec<ProtectorId>,
}

/// A packet's key name, salt and number: the start of its seal, with the flags cleared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct PacketName([u8; 32]);

impl PacketName {
    fn of(wire: &[u8]) -> Option<Self> {
        let mut name = *seal_of(wire)?.first_chunk()?;
        name[FLAGS_OFFSET] = 0;
        Some(Self(name))
    }

    fn has_any_purpose(self, purposes: &[Purpose]) -> bool {
        purposes
            .iter()
            .any(|purpose| *purpose as u8 == self.0[PURPOSE_OFFSET])
    }
}

impl SealedPackets {
    /// Records that a protector starts at `now` on its own clock.
    pub fn add_protector(&mut self, party: Party, now: WallTime) -> ProtectorId {
        self.protectors.push(ProtectorRecord {
            party,
            started_at: now,
            packets_before: self.packets.len(),
            last_sealed_at: 0,
            rotation_steps: 0,
        });
        ProtectorId(self.protectors.len() - 1)
    }

    /// Records how many rotation steps a protector's key file has had.
    pub fn set_rotation_steps(&mut self, protector: ProtectorId, steps: u32) {
        self.protectors[protector.0].rotation_steps = steps;
    }

    /// Checks that a protector wasn't required to have the key of a packet that it couldn't open.
    /// Assumes that packets are never misdelivered.
    pub fn check_unknown_key(&self, id: ProtectorId, wire: &[u8]) -> Result {
        let ProtectorRecord {
            party,
            rotation_steps: steps,
            ..
        } = self.protectors[id.0];
        let Some(name) = PacketName::of(wire) else {
            return Ok(());
        };
        let Some(packet) = self.packets.get(&name) else {
            return Ok(());
        };

        // Clients have only one key, as does a node that asks to join.
        let needs_key = match party {
            Party::Aggregator(_) => name.has_any_purpose(&[Purpose::Aggregation]),
            Party::Node(_) | Party::Gateway => {
                !name.has_any_purpose(&[Purpose::Reply, Purpose::Refusal])
            }
            Party::Client(_) | Party::Raw => false,
        };
        let required_secrets = steps / STEPS_PER_SECRET..=steps.div_ceil(STEPS_PER_SECRET);
        if steps > 0 && needs_key && required_secrets.contains(&packet.secret) {
            let what = format!(
                "has no key for a packet from {} after rotation step {steps}",
                packet.sender
            );
            return Err(Violation::SealBroken { party, what });
        }
        Ok(())
    }

    /// Checks and records a packet that a protector sealed at its local time `now`.
    ///
    /// `plain` is the packet before sealing, or `None` if the protector generated it. `receiver` is
    /// set if there is only one.
    pub fn check_sealed(
        &mut self,
        protector: ProtectorId,
        now: WallTime,
        receiver: Option<Party>,
        plain: Option<&[u8]>,
        wire: &Bytes,
    ) -> Result {
        let protector = &mut self.protectors[protector.0];
        protector.last_sealed_at = protector.last_sealed_at.max(now);
        let sender = protector.party;
        let salt_time_max = protector.last_sealed_at;
        let position = self.packets.len();
        let broken = |what: &str| {
            Err(Violation::SealBroken {
                party: sender,
                what: what.to_owned(),
            })
        };

        let Some(name) = PacketName::of(wire) else {
            return broken("sent an unsealed packet");
        };
        let is_readable = |plain: &[u8]| {
            plain.len() >= PLAINTEXT_LEN_MIN && wire[..wire.len() - SEAL_TAG_LEN].ends_with(plain)
        };
        let body = plain.and_then(|plain| plain.get(header_len(plain)?..));
        if body.is_some_and(is_readable) {
            return broken("sent an unencrypted body");
        }

        // A protector starts sealing under the next secret at the second step of a rotation.
        let secret = (protector.rotation_steps + 1) / STEPS_PER_SECRET;
        let record = PacketRecord {
            sender,
            receiver,
            position,
            salt_time_max,
            secret,
            wire: wire.clone(),
            accepted_by: Vec::new(),
        };
        match self.packets.insert(name, record) {
            Some(_) => broken("sealed two packets with the same key, salt and number"),
            None => Ok(()),
        }
    }

    /// Records a sealed packet's destination. A reply or challenge issues its address token to
    /// `to`.
    pub fn record_destination(&mut self, wire: &[u8], to: Address) {
        if let Some(name) = PacketName::of(wire)
            && name.has_any_purpose(&[Purpose::Reply])
            && let Some(token) = token_of(wire)
        {
            self.tokens.insert((token, to.ip()));
        }
    }

    /// Checks that a protector was right to accept `wire`.
    pub fn check_accepted(&mut self, id: ProtectorId, from: Address, wire: &[u8]) -> Result {
        let protector = &self.protectors[id.0];
        let broken = |what| {
            Err(Violation::SealBroken {
                party: protector.party,
                what,
            })
        };

        let Some((name, packet)) =
            PacketName::of(wire).and_then(|name| Some((name, self.packets.get_mut(&name)?)))
        else {
            return broken("accepted a packet that no protector sealed".to_owned());
        };
        let sender = packet.sender;

        // A gateway or router can't decrypt requests, so it checks only their seals.
        let is_unopened =
            protector.party == Party::Gateway && name.has_any_purpose(&[Purpose::Request]);
        if !is_unopened && immutable_parts(wire) != immutable_parts(&packet.wire) {
            return broken(format!("accepted an altered packet from {sender}"));
        }
        if packet.secret < protector.rotation_steps / STEPS_PER_SECRET {
            return broken(format!(
                "accepted a packet from {sender} under a retired key"
            ));
        }

        // The cores themselves recognize replayed replies and FEEDBACK (rules 9 and 15 in keys.md).
        if name.has_any_purpose(&[Purpose::Reply, Purpose::Refusal, Purpose::Feedback]) {
            return Ok(());
        }
        if packet.accepted_by.contains(&id) {
            return broken(format!("accepted a packet from {sender} twice"));
        }
        packet.accepted_by.push(id);

        // A packet from a clock that is far ahead can be replayed once its time has come.
        if packet.position < protector.packets_before
            && packet.salt_time_max <= protector.started_at + CLOCK_TOLERANCE
        {
            return broken(format!(
                "accepted a packet that {sender} sealed before this protector started"
            ));
        }

        // A reply may go to another host only if the token was issued to that host and not to the
        // sender.
        let has_token_for = |address: Address| {
            token_of(wire).is_some_and(|token| self.tokens.contains(&(token, address.ip())))
        };
        if let Party::Node(_) = protector.party
            && let Party::Client(number) = sender
            && let Some(at) = reply_address(wire, from)
            && at.ip() != client_address(number).ip()
            && (!has_token_for(at) || has_token_for(client_address(number)))
        {
            return broken(format!(
                "accepted a request from {sender} whose reply goes to {at}"
            ));
        }

        match packet.receiver {
            // All aggregators share one address.
            Some(Party::Aggregator(_)) if matches!(protector.party, Party::Aggregator(_)) => Ok(()),
            // A gateway or router forwards packets to the nodes.
            Some(receiver) if receiver != protector.party && receiver != Party::Gateway => broken(
                format!("accepted a packet that {sender} sent only to {receiver}"),
            ),
            _ => Ok(()),
        }
    }
}

fn header_len(packet: &[u8]) -> Option<usize> {
    packet.get(1).copied().map(usize::from)
}

fn seal_of(wire: &[u8]) -> Option<&[u8; SEALED_KEY_LEN]> {
    wire.get(..header_len(wire)?)?.last_chunk()
}

fn token_of(wire: &[u8]) -> Option<Token> {
    seal_of(wire)?[TOKEN_OFFSET..].first_chunk().copied()
}

/// Returns a request's reply address, or `None` for session and admin requests, which need no
/// token.
fn reply_address(wire: &[u8], from: Address) -> Option<Address> {
    let extensions = Packet::new_checked(wire)
        .and_then(|packet| Header::parse(&packet))
        .ok()?
        .extensions;
    let has_small_reply = extensions.admin
        || extensions
            .session
            .is_some_and(|session| session.client == 0);
    if has_small_reply {
        return None;
    }

    Some(
        extensions
            .forwarded
            .map_or(from, |forwarded| forwarded.client),
    )
}

/// Returns the range of a packet's unauthenticated *forwarded* extension, which is empty if it has
/// none.
pub(crate) fn forwarded_range(wire: &[u8]) -> std::ops::Range<usize> {
    let len = match wire.get(HEADER_LEN) {
        Some(&FORWARDED) => r2p2::FORWARDED_LEN,
        _ => 0,
    };
    HEADER_LEN..HEADER_LEN + len
}

/// The parts of a sealed packet that forwarding doesn't change.
fn immutable_parts(wire: &[u8]) -> [Option<&[u8]>; 3] {
    [
        wire.get(..1),
        wire.get(2..HEADER_LEN),
        wire.get(forwarded_range(wire).end..),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallTime = 1_000 * CLOCK_TOLERANCE;
    const N1: Party = Party::Node(1);
    const N2: Party = Party::Node(2);

    /// Returns a packet with a seal of this purpose and number, and a tag.
    fn wire(purpose: Purpose, number: u8) -> Bytes {
        let mut seal = [0; SEALED_KEY_LEN];
        seal[PURPOSE_OFFSET] = purpose as u8;
        seal[31] = number;
        [
            &[0xcc, 66, 0, 0, 0, 0, 0, 0, 8, 56][..],
            &seal,
            &[7; SEAL_TAG_LEN],
        ]
        .concat()
        .into()
    }

    #[test]
    fn copies_altered_packets_and_repeated_numbers_are_found() {
        let mut checker = SealedPackets::default();
        let [one, two, three] =
            [N1, N2, Party::Node(3)].map(|party| checker.add_protector(party, NOW));
        let packet = wire(Purpose::Members, 1);
        assert!(
            checker
                .check_accepted(two, client_address(0), &packet)
                .is_err(),
            "no protector has sealed it"
        );

        assert_eq!(
            checker.check_sealed(one, NOW, Some(N2), None, &packet),
            Ok(())
        );
        assert!(
            checker
                .check_accepted(two, client_address(0), &packet[..packet.len() - 1])
                .is_err()
        );
        assert_eq!(
            checker.check_accepted(two, client_address(0), &packet),
            Ok(())
        );
        assert!(
            checker
                .check_accepted(two, client_address(0), &packet)
                .is_err()
                && checker
                    .check_accepted(three, client_address(0), &packet)
                    .is_err()
        );
        assert!(checker.check_sealed(one, NOW, None, None, &packet).is_err());
    }

    #[test]
    fn a_reply_may_go_to_another_host_only_with_a_token_for_that_host_alone() {
        for (hosts, is_exempt) in [
            (&[][..], false),
            (&[1], false),
            (&[0], true),
            (&[0, 1], false),
        ] {
            let mut checker = SealedPackets::default();
            let mut request = wire(Purpose::Request, 1).to_vec();
            // The request has a single packet.
            request[3] = 0xc0;
            request[7] = 1;
            let [client, node] =
                [Party::Client(1), N1].map(|party| checker.add_protector(party, NOW));
            for host in hosts {
                checker.record_destination(&wire(Purpose::Reply, 1), client_address(*host));
            }
            assert_eq!(
                checker.check_sealed(client, NOW, None, None, &request.clone().into()),
                Ok(())
            );
            assert_eq!(
                checker
                    .check_accepted(node, client_address(0), &request)
                    .is_ok(),
                is_exempt,
                "{hosts:?}"
            );
        }
    }

    #[test]
    fn only_a_reply_or_a_packet_from_a_clock_that_is_ahead_may_be_older_than_its_receiver() {
        for (purpose, lead, is_exempt) in [
            (Purpose::Request, CLOCK_TOLERANCE, false),
            (Purpose::Request, CLOCK_TOLERANCE + 1, true),
            (Purpose::Reply, 0, true),
        ] {
            let mut checker = SealedPackets::default();
            let packet = wire(purpose, 1);
            let sender = checker.add_protector(N1, NOW);
            assert_eq!(
                checker.check_sealed(sender, NOW + lead, None, None, &packet),
                Ok(())
            );
            let receiver = checker.add_protector(N2, NOW);
            assert_eq!(
                checker
                    .check_accepted(receiver, client_address(0), &packet)
                    .is_ok(),
                is_exempt,
                "{purpose:?}, {lead}"
            );
        }
    }
}
