//! The handshake, which is the only traffic on the watcher's connections.
//!
//! Each side sends a [`Hello`] to identify itself. If the cluster has a key, each side also sends a
//! nonce, and then an authentication tag that covers both sides' messages and the address that was
//! dialed. A process without the key therefore can't impersonate a member, or relay the handshake
//! between two members.

use hovercraft_core::id::{GroupId, MemberId};
use r2p2::Address;
use r2p2_seal::{Secret, is_equal};

pub(super) const HELLO_LEN: usize = 24;
const NONCE_LEN: usize = 16;
const TAG_LEN: usize = Secret::LEN;
/// The last byte is the format version.
const MAGIC: [u8; 4] = *b"HCW\x01";

#[derive(Debug, Default)]
pub(super) struct Handshake {
    own_greeting: Vec<u8>,
    has_sent_tag: bool,
    received: Vec<u8>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum HandshakeStep {
    /// The handshake is incomplete. Send these bytes, if any.
    Send(Vec<u8>),
    /// The peer has identified itself. Send these bytes, if any.
    Identified(Hello, Vec<u8>),
    Invalid,
}

impl Handshake {
    /// Returns the first bytes to send. `secrets` is empty if the cluster has no key.
    pub(super) fn begin(&mut self, hello: &Hello, secrets: &[Secret], random: &[u8; 32]) -> &[u8] {
        self.own_greeting = hello.emit().to_vec();
        if !secrets.is_empty() {
            self.own_greeting.extend_from_slice(&random[..NONCE_LEN]);
        }
        &self.own_greeting
    }

    /// Processes `bytes` from the peer, and returns the next step.
    ///
    /// `dialed` is the accepting side's configured address.
    pub(super) fn receive(
        &mut self,
        bytes: &[u8],
        secrets: &[Secret],
        dialed: Address,
        is_dialer: bool,
    ) -> HandshakeStep {
        self.received.extend_from_slice(bytes);
        let (hello_len, tag_len) = if secrets.is_empty() {
            (HELLO_LEN, 0)
        } else {
            (HELLO_LEN + NONCE_LEN, TAG_LEN)
        };
        if self.received.len() > hello_len + tag_len {
            return HandshakeStep::Invalid;
        }
        let Some((peer_greeting, peer_tag)) = self.received.split_at_checked(hello_len) else {
            return HandshakeStep::Send(Vec::new());
        };
        let Some(hello) = peer_greeting.first_chunk().and_then(Hello::parse) else {
            return HandshakeStep::Invalid;
        };

        let dialed = dialed.to_string();
        let compute_tag = |secret: &Secret, by_dialer: bool, prover: &[u8], verifier: &[u8]| {
            secret.tag(&[&[u8::from(by_dialer)], prover, verifier, dialed.as_bytes()])
        };
        let own_tag = match secrets.first() {
            Some(secret) if !self.has_sent_tag => {
                compute_tag(secret, is_dialer, &self.own_greeting, peer_greeting).to_vec()
            }
            _ => Vec::new(),
        };
        self.has_sent_tag = true;
        if peer_tag.len() < tag_len {
            return HandshakeStep::Send(own_tag);
        }

        let is_member = secrets.iter().any(|secret| {
            let expected = compute_tag(secret, !is_dialer, peer_greeting, &self.own_greeting);
            is_equal(&expected, peer_tag)
        });
        if secrets.is_empty() || is_member {
            HandshakeStep::Identified(hello, own_tag)
        } else {
            HandshakeStep::Invalid
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::node::process) struct Hello {
    pub(in crate::node::process) group: GroupId,
    pub(in crate::node::process) member: MemberId,
    pub(in crate::node::process) boot_id: u64,
}

impl Hello {
    pub(super) fn emit(&self) -> [u8; HELLO_LEN] {
        let mut bytes = [0; HELLO_LEN];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4..8].copy_from_slice(&self.group.0.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.member.raft().to_be_bytes());
        bytes[16..].copy_from_slice(&self.boot_id.to_be_bytes());
        bytes
    }

    pub(super) fn parse(bytes: &[u8; HELLO_LEN]) -> Option<Self> {
        let (magic, rest) = bytes.split_first_chunk()?;
        if *magic != MAGIC {
            return None;
        }

        let (group, rest) = rest.split_first_chunk()?;
        let (member, rest) = rest.split_first_chunk()?;
        let boot_id = rest.first_chunk()?;
        Some(Self {
            group: GroupId(u32::from_be_bytes(*group)),
            member: MemberId::from_raft(u64::from_be_bytes(*member)),
            boot_id: u64::from_be_bytes(*boot_id),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hovercraft_core::id::{Incarnation, NodeId};

    fn hello(node: u16) -> Hello {
        Hello {
            group: GroupId(7),
            member: MemberId::new(NodeId(node), Incarnation(1)),
            boot_id: node.into(),
        }
    }

    fn at(port: u16) -> Address {
        Address::v4([127, 0, 0, 1].into(), port)
    }

    /// The acceptor rejects the proof, so the dialer never gets a reply.
    const REFUSED: [HandshakeStep; 2] = [HandshakeStep::Send(Vec::new()), HandshakeStep::Invalid];

    /// Runs both sides of a handshake, given the address that each one sees.
    fn meet(secrets: [&[Secret]; 2], seen: [Address; 2]) -> [HandshakeStep; 2] {
        let mut sides = [Handshake::default(), Handshake::default()];
        let mut waiting = [0, 1].map(|side: usize| {
            sides[side]
                .begin(&hello(side as u16 + 1), secrets[side], &[side as u8; 32])
                .to_vec()
        });

        let mut last = [HandshakeStep::Invalid, HandshakeStep::Invalid];
        for _ in 0..3 {
            for side in 0..2 {
                let bytes = std::mem::take(&mut waiting[1 - side]);
                if bytes.is_empty() {
                    continue;
                }
                last[side] = sides[side].receive(&bytes, secrets[side], seen[side], side == 0);
                if let HandshakeStep::Send(reply) | HandshakeStep::Identified(_, reply) =
                    &mut last[side]
                {
                    waiting[side].append(reply);
                }
            }
        }
        last
    }

    #[test]
    fn only_processes_with_the_key_identify_each_other() {
        let old = Secret::new([1; 32]);
        let new = Secret::new([2; 32]);
        let met = [
            HandshakeStep::Identified(hello(2), Vec::new()),
            HandshakeStep::Identified(hello(1), Vec::new()),
        ];
        assert_eq!(meet([&[], &[]], [at(9); 2]), met, "without a key");

        let one = std::slice::from_ref(&old);
        let other = [new.clone(), old.clone()];
        assert_eq!(meet([one, one], [at(9); 2]), met);
        assert_eq!(
            meet([&other, &[old.clone(), new.clone()]], [at(9); 2]),
            met,
            "while keys are replaced"
        );
        assert_eq!(meet([one, std::slice::from_ref(&new)], [at(9); 2]), REFUSED);
    }

    /// A relay without the key could otherwise close both connections, and make each member believe
    /// that the other had exited.
    #[test]
    fn nobody_can_stand_between_two_members() {
        let secret = [Secret::new([1; 32])];
        assert_eq!(meet([&secret, &secret], [at(9), at(10)]), REFUSED);
    }

    #[test]
    fn a_message_is_parsed_and_any_other_prefix_is_rejected() {
        let hello = Hello {
            group: GroupId(7),
            member: MemberId::new(NodeId(3), Incarnation(2)),
            boot_id: 1 << 60 | 5,
        };
        let bytes = hello.emit();
        assert_eq!(Hello::parse(&bytes), Some(hello));
        for at in 0..MAGIC.len() {
            let mut other = bytes;
            other[at] ^= 1;
            assert_eq!(Hello::parse(&other), None);
        }
    }
}
