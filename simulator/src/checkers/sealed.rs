//! The promises of the protectors (docs/internals/protocol/keys.md), checked for each packet that a
//! protector seals or passes on:
//!
//! - No two packets have the same key, salt and number, and no body is readable.
//! - A protector passes on only packets that a protector has sealed, and only unaltered.
//! - It passes on each request, announcement and message of a member at most once.
//! - It passes on none of these from before its own start, or for another receiver.
//! - The protector of a node passes on a request only if its reply goes to its sender, or is short.
//!   An attacker who reads the packets to another host can also bring that host's token to the
//!   sender. The token then proves all that it can.
//! - During a replacement of keys, a node or a network role knows the key of each packet for it.
//!   After the last step it accepts no packet under an old key.
//!
//! The checker reads seals by the layout in the document, without the code of the protectors.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use bytes::Bytes;
use r2p2::Address;
use r2p2::wire::{HEADER_LEN, Header, Packet, SEAL_TAG_LEN, SEALED_KEY_LEN};
use r2p2_seal::{Purpose, WallTime};

use super::violation::{Result, Violation};
use crate::addresses::client_address;
use crate::flight::Party;

/// How far a sender's clock may be ahead, in microseconds, for a packet protector to still
/// recognise packets that were sealed before its own start.
const CLOCK_TOLERANCE: WallTime = 1_000_000;
/// Minimum length of a body, in bytes, at which its ciphertext cannot equal the plaintext by
/// chance.
const TELLING_LEN: usize = 8;
/// Type code of the header extension *forwarded*, which a gateway or router adds to name the
/// client.
const FORWARDED: u8 = 6;
/// Offset of the address token in a seal.
const TOKEN_AT: usize = 36;

/// Identifies one packet protector (the encryption layer of a process) within a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProtectorId(usize);

/// Records of all packet protectors of a run, and of all packets that they have sealed (encrypted
/// and authenticated).
#[derive(Debug, Default)]
pub struct SealedPackets {
    protectors: Vec<ProtectorRecord>,
    packets: BTreeMap<PacketName, PacketRecord>,
    /// Each address token that a node has issued, with the host to which it has sent the token.
    tokens: BTreeSet<(Token, IpAddr)>,
}

/// The token in a packet's seal with which a client proves that it receives at its address.
type Token = [u8; 8];

#[derive(Debug)]
struct ProtectorRecord {
    party: Party,
    /// Time on the protector's clock at its start.
    started: WallTime,
    /// Number of packets that all protectors had sealed before this one started.
    packets_before: usize,
    /// Highest clock time at which the protector has sealed a packet. None of its salts has a later
    /// timestamp.
    latest: WallTime,
    /// Number of key replacement steps that the protector's key file has gone through. Three steps
    /// replace one secret.
    steps: u32,
}

#[derive(Debug)]
struct PacketRecord {
    sender: Party,
    /// The only intended receiver of the packet; `None` if it has several.
    receiver: Option<Party>,
    /// Number of packets that all protectors had sealed before this one.
    position: usize,
    /// Upper bound on the time of the packet's salt.
    salt_time_max: WallTime,
    /// Number of the cluster secret that the packet's sender uses, from 0. A reply may be sealed
    /// under an earlier secret.
    secret: u32,
    wire: Bytes,
    passed_by: Vec<ProtectorId>,
}

/// Identifies a sealed packet by its key name, salt and packet number. These are the first bytes of
/// its seal, with the flags cleared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct PacketName([u8; 28]);

impl PacketName {
    fn of(wire: &[u8]) -> Option<Self> {
        let mut name = *seal_of(wire)?.first_chunk()?;
        name[7] = 0;
        Some(Self(name))
    }

    fn has(self, purposes: &[Purpose]) -> bool {
        purposes.iter().any(|purpose| *purpose as u8 == self.0[5])
    }
}

impl SealedPackets {
    /// Records that a protector of `party` starts, at the time `now` on its clock.
    pub fn started(&mut self, party: Party, now: WallTime) -> ProtectorId {
        self.protectors.push(ProtectorRecord {
            party,
            started: now,
            packets_before: self.packets.len(),
            latest: 0,
            steps: 0,
        });
        ProtectorId(self.protectors.len() - 1)
    }

    /// Records that the key file of a protector has gone through `steps` steps of key replacement.
    /// Three steps replace one secret.
    pub fn has_keys_after(&mut self, protector: ProtectorId, steps: u32) {
        self.protectors[protector.0].steps = steps;
    }

    /// Checks a packet whose key a protector does not know. The check needs a world in which each
    /// packet arrives only where it was sent.
    ///
    /// # Errors
    /// A replacement of keys has locked the sender out too early.
    pub fn lacks_key(&self, id: ProtectorId, wire: &[u8]) -> Result {
        let ProtectorRecord { party, steps, .. } = self.protectors[id.0];
        let Some((name, packet)) =
            PacketName::of(wire).and_then(|name| Some((name, self.packets.get(&name)?)))
        else {
            return Ok(());
        };
        // A client has one key, and so has a node that asks to be added.
        let is_for_it = match party {
            Party::Aggregator(_) => name.has(&[Purpose::Aggregation]),
            Party::Node(_) | Party::Gateway => !name.has(&[Purpose::Reply, Purpose::Refusal]),
            Party::Client(_) | Party::Raw => false,
        };
        if steps > 0 && is_for_it && (steps / 3..=steps.div_ceil(3)).contains(&packet.secret) {
            let what = format!(
                "lacks the key of a packet of {}, after step {steps} of a replacement",
                packet.sender
            );
            return Err(Violation::SealBroken { party, what });
        }
        Ok(())
    }

    /// Checks a packet that a protector has sealed at the time `now` on its clock. `plain` is the
    /// packet before sealing; `None` if the protector has created the packet itself. `receiver` is
    /// set if the packet has only one receiver.
    ///
    /// # Errors
    /// The packet reuses a packet number, or its body is readable.
    pub fn sealed(
        &mut self,
        protector: ProtectorId,
        now: WallTime,
        receiver: Option<Party>,
        plain: Option<&[u8]>,
        wire: &Bytes,
    ) -> Result {
        let protector = &mut self.protectors[protector.0];
        protector.latest = protector.latest.max(now);
        let sender = protector.party;
        let salt_time_max = protector.latest;
        let position = self.packets.len();
        let broken = |what: &str| {
            Err(Violation::SealBroken {
                party: sender,
                what: what.to_owned(),
            })
        };
        let Some(name) = PacketName::of(wire) else {
            return broken("sends a packet without a seal");
        };
        let is_readable = |plain: &[u8]| {
            plain.len() >= TELLING_LEN && wire[..wire.len() - SEAL_TAG_LEN].ends_with(plain)
        };
        if plain
            .and_then(|plain| plain.get(usize::from(*plain.get(1)?)..))
            .is_some_and(is_readable)
        {
            return broken("sends a body that is not encrypted");
        }
        let secret = (protector.steps + 1) / 3;
        let record = PacketRecord {
            sender,
            receiver,
            position,
            salt_time_max,
            secret,
            wire: wire.clone(),
            passed_by: Vec::new(),
        };
        match self.packets.insert(name, record) {
            Some(_) => broken("seals two packets with the same key, salt and number"),
            None => Ok(()),
        }
    }

    /// Records the destination of a sealed packet. If the packet is a reply or a challenge to a
    /// client, its address token counts as issued for `to`.
    pub fn addressed(&mut self, wire: &[u8], to: Address) {
        if PacketName::of(wire).is_some_and(|name| name.has(&[Purpose::Reply])) {
            self.tokens
                .extend(token_of(wire).map(|token| (token, to.ip())));
        }
    }

    /// Checks a packet that a protector has accepted and passed on to its process. `wire` is the
    /// packet as it arrived from the address `from`.
    ///
    /// # Errors
    /// The protector should have rejected the packet.
    pub fn passed(&mut self, id: ProtectorId, from: Address, wire: &[u8]) -> Result {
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
            return broken("accepts a packet that no protector has sealed".to_owned());
        };
        let sender = packet.sender;
        // A gateway or router has no key for requests. It checks only their seals.
        let is_unopened = protector.party == Party::Gateway && name.has(&[Purpose::Request]);
        if !is_unopened && protected(wire) != protected(&packet.wire) {
            return broken(format!("accepts a packet of {sender} that was altered"));
        }
        if packet.secret < protector.steps / 3 {
            return broken(format!(
                "accepts a packet of {sender} under a key that was dropped"
            ));
        }
        // The cores recognise old replies and old FEEDBACK by their names (rules 9 and 15).
        if name.has(&[Purpose::Reply, Purpose::Refusal, Purpose::Feedback]) {
            return Ok(());
        }
        if packet.passed_by.contains(&id) {
            return broken(format!("accepts a packet of {sender} twice"));
        }
        packet.passed_by.push(id);
        // A packet from a clock that is ahead can be delivered again when its time has come.
        if packet.position < protector.packets_before
            && packet.salt_time_max <= protector.started + CLOCK_TOLERANCE
        {
            return broken(format!(
                "accepts a packet that {sender} has sealed before the start of this protector"
            ));
        }
        let has_token_for = |at: Address| {
            token_of(wire).is_some_and(|token| self.tokens.contains(&(token, at.ip())))
        };
        if let (Party::Node(_), Party::Client(number)) = (protector.party, sender)
            && let Some(at) =
                answered_at(wire, from).filter(|at| at.ip() != client_address(number).ip())
            && (!has_token_for(at) || has_token_for(client_address(number)))
        {
            return broken(format!(
                "accepts a request of {sender} whose reply goes to {at}"
            ));
        }
        match packet.receiver {
            // All aggregators have one address.
            Some(Party::Aggregator(_)) if matches!(protector.party, Party::Aggregator(_)) => Ok(()),
            // A gateway or router passes packets on to the nodes.
            Some(receiver) if receiver != protector.party && receiver != Party::Gateway => broken(
                format!("accepts a packet that {sender} has sent to {receiver} alone"),
            ),
            _ => Ok(()),
        }
    }
}

fn seal_of(wire: &[u8]) -> Option<&[u8; SEALED_KEY_LEN]> {
    wire.get(..usize::from(*wire.get(1)?))?.last_chunk()
}

fn token_of(wire: &[u8]) -> Option<Token> {
    seal_of(wire)?[TOKEN_AT..].first_chunk().copied()
}

/// Returns the address that gets the reply to a request from the address `from`. `None` for a
/// request for a session or an admin request, which need no address token.
fn answered_at(wire: &[u8], from: Address) -> Option<Address> {
    let extensions = Packet::new_checked(wire)
        .and_then(|packet| Header::parse(&packet))
        .ok()?
        .extensions;
    let is_short = extensions.admin
        || extensions
            .session
            .is_some_and(|session| session.client == 0);
    (!is_short).then(|| {
        extensions
            .forwarded
            .map_or(from, |forwarded| forwarded.client)
    })
}

/// Returns the bytes of the extension *forwarded* in a packet, which no tag protects. The range is
/// empty if the packet has no such extension.
pub(crate) fn forwarded_range(wire: &[u8]) -> std::ops::Range<usize> {
    HEADER_LEN
        ..HEADER_LEN
            + if wire.get(HEADER_LEN) == Some(&FORWARDED) {
                r2p2::FORWARDED_LEN
            } else {
                0
            }
}

/// Returns the parts of a sealed packet that forwarding does not change.
fn protected(wire: &[u8]) -> [Option<&[u8]>; 3] {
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
        (seal[5], seal[27]) = (purpose as u8, number);
        [
            &[0xcc, 62, 0, 0, 0, 0, 0, 0, 8, 52][..],
            &seal,
            &[7; SEAL_TAG_LEN],
        ]
        .concat()
        .into()
    }

    #[test]
    fn copies_altered_packets_and_repeated_numbers_are_found() {
        let mut checker = SealedPackets::default();
        let [one, two, three] = [N1, N2, Party::Node(3)].map(|party| checker.started(party, NOW));
        let packet = wire(Purpose::Members, 1);
        assert!(
            checker.passed(two, client_address(0), &packet).is_err(),
            "no protector has sealed it"
        );
        assert_eq!(checker.sealed(one, NOW, Some(N2), None, &packet), Ok(()));
        assert!(
            checker
                .passed(two, client_address(0), &packet[..packet.len() - 1])
                .is_err()
        );
        assert_eq!(checker.passed(two, client_address(0), &packet), Ok(()));
        assert!(
            checker.passed(two, client_address(0), &packet).is_err()
                && checker.passed(three, client_address(0), &packet).is_err()
        );
        assert!(checker.sealed(one, NOW, None, None, &packet).is_err());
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
            (request[3], request[7]) = (0xc0, 1);
            let [client, node] = [Party::Client(1), N1].map(|party| checker.started(party, NOW));
            hosts.iter().for_each(|host| {
                checker.addressed(&wire(Purpose::Reply, 1), client_address(*host))
            });
            assert_eq!(
                checker.sealed(client, NOW, None, None, &request.clone().into()),
                Ok(())
            );
            assert_eq!(
                checker.passed(node, client_address(0), &request).is_ok(),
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
            let sender = checker.started(N1, NOW);
            assert_eq!(
                checker.sealed(sender, NOW + lead, None, None, &packet),
                Ok(())
            );
            let receiver = checker.started(N2, NOW);
            assert_eq!(
                checker.passed(receiver, client_address(0), &packet).is_ok(),
                is_exempt,
                "{purpose:?}, {lead}"
            );
        }
    }
}
