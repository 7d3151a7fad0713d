//! The messages with which each side of a connection identifies itself. Members send nothing else
//! over these connections.
//!
//! Each side sends its [`Hello`]. In a cluster with a key, a random number follows, and then a tag
//! over both messages and the address to which the connection was made. So a process without the
//! key can neither pretend to be a member nor connect two members through itself.

use hovercraft_core::id::{GroupId, MemberId};
use r2p2::Address;
use r2p2_seal::{Secret, is_equal};

/// Length of an encoded `Hello` in bytes.
pub(super) const HELLO_LEN: usize = 24;
/// Length in bytes of the random nonce that each side of a connection sends after its `Hello`
/// message, for authentication.
const NONCE_LEN: usize = 16;
/// Length in bytes of the authentication tag with which a side proves that it has the cluster's
/// key.
const TAG_LEN: usize = Secret::LEN;
/// First bytes of an encoded `Hello`. The last of them is the version of this format.
const MAGIC: [u8; 4] = *b"HCW\x01";

/// State of one side of a connection until its peer has identified itself.
#[derive(Debug, Default)]
pub(super) struct Exchange {
    /// The encoded `Hello` that this side has sent, with its random number.
    sent: Vec<u8>,
    /// Whether this side has sent its authentication tag.
    has_proved: bool,
    received: Vec<u8>,
}

/// What this side of the connection does next in the handshake, after it has received bytes from
/// the peer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The peer's handshake is not complete yet. Send it these bytes, if there are any.
    Send(Vec<u8>),
    /// The peer has identified itself. Send these bytes, if there are any.
    Identified(Hello, Vec<u8>),
    Invalid,
}

impl Exchange {
    /// Begins the handshake in which two members identify themselves on a connection, and returns
    /// the first bytes to send. `secrets` is empty if the cluster runs without keys.
    pub(super) fn begin(&mut self, hello: &Hello, secrets: &[Secret], random: &[u8; 32]) -> &[u8] {
        self.sent = hello.emit().to_vec();
        if !secrets.is_empty() {
            self.sent.extend_from_slice(&random[..NONCE_LEN]);
        }
        &self.sent
    }

    /// Processes `bytes` that the peer has sent in the handshake by which two members identify
    /// themselves on a TCP connection. `to` is the configured address of the side that has accepted
    /// the connection. `opened` is true on the side that has opened it.
    pub(super) fn take(
        &mut self,
        bytes: &[u8],
        secrets: &[Secret],
        to: Address,
        opened: bool,
    ) -> Step {
        self.received.extend_from_slice(bytes);
        let (hello_len, tag_len) = if secrets.is_empty() {
            (HELLO_LEN, 0)
        } else {
            (HELLO_LEN + NONCE_LEN, TAG_LEN)
        };
        if self.received.len() > hello_len + tag_len {
            return Step::Invalid;
        }
        let Some((theirs, tag)) = self.received.split_at_checked(hello_len) else {
            return Step::Send(Vec::new());
        };
        let Some(hello) = theirs.first_chunk().and_then(Hello::parse) else {
            return Step::Invalid;
        };
        let to = to.to_string();
        let proof = |secret: &Secret, by_opener: bool, of: &[u8], about: &[u8]| {
            secret.tag(&[&[u8::from(by_opener)], of, about, to.as_bytes()])
        };
        let own = secrets.first().filter(|_| !self.has_proved);
        let own = own
            .map(|secret| proof(secret, opened, &self.sent, theirs).to_vec())
            .unwrap_or_default();
        self.has_proved = true;
        if tag.len() < tag_len {
            return Step::Send(own);
        }
        let is_member = secrets
            .iter()
            .any(|secret| is_equal(&proof(secret, !opened, theirs, &self.sent), tag));
        if secrets.is_empty() || is_member {
            Step::Identified(hello, own)
        } else {
            Step::Invalid
        }
    }
}

/// The message with which a member's process identifies itself on a TCP connection to another
/// member. Members keep these connections to notice when a process exits.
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

    /// Parses the message. Returns `None` if the bytes are not a `Hello`.
    pub(super) fn parse(bytes: &[u8; HELLO_LEN]) -> Option<Self> {
        let [a, b, c, d, e, f, g, h, member @ .., _, _, _, _, _, _, _, _] = *bytes;
        let boot_id = bytes.last_chunk().copied().map(u64::from_be_bytes)?;
        let member = MemberId::from_raft(u64::from_be_bytes(member));
        ([a, b, c, d] == MAGIC).then_some(Self {
            group: GroupId(u32::from_be_bytes([e, f, g, h])),
            member,
            boot_id,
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

    /// The accepting side finds the proof invalid, so the other side waits in vain for a reply.
    const REFUSED: [Step; 2] = [Step::Send(Vec::new()), Step::Invalid];

    /// Runs both sides of a connection, with its address as each side knows it.
    fn meet(secrets: [&[Secret]; 2], seen: [Address; 2]) -> [Step; 2] {
        let mut sides = [Exchange::default(), Exchange::default()];
        let mut waiting = [0, 1].map(|side: usize| {
            sides[side]
                .begin(&hello(side as u16 + 1), secrets[side], &[side as u8; 32])
                .to_vec()
        });
        let mut last = [Step::Invalid, Step::Invalid];
        for _ in 0..3 {
            for side in 0..2 {
                let bytes = std::mem::take(&mut waiting[1 - side]);
                if bytes.is_empty() {
                    continue;
                }
                last[side] = sides[side].take(&bytes, secrets[side], seen[side], side == 0);
                if let Step::Send(reply) | Step::Identified(_, reply) = &mut last[side] {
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
            Step::Identified(hello(2), Vec::new()),
            Step::Identified(hello(1), Vec::new()),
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

    /// A process without the key accepts a connection of a member, and passes everything on to
    /// another member. If that worked, it could close both connections, and each member would
    /// believe that the other has ended.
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
