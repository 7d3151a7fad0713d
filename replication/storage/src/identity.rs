//! The encoding of a node's [`Identity`]. Integers are big-endian.
//!
//! | Bytes | Contents |
//! |---|---|
//! | 2 | [`VERSION`] |
//! | 4, 8, 8, 8 | group, member, boot id, cluster |
//! | n | initial membership |
//! | 8 | checksum of the above |

use bytes::{Buf, BufMut};
use hovercraft_core::id::{ClusterId, GroupId, MemberId};
use hovercraft_core::membership::Membership;
use hovercraft_core::storage::{Identity, StorageError};

use super::codec;

pub(super) const VERSION: u16 = 6;

pub(super) fn emit(identity: &Identity) -> Vec<u8> {
    let mut to = Vec::new();
    to.put_u16(VERSION);
    to.put_u32(identity.group.0);
    for word in [identity.member.raft(), identity.boot_id, identity.cluster.0] {
        to.put_u64(word);
    }
    to.extend(identity.membership.emit());

    let checksum = codec::checksum(&to);
    to.put_u64(checksum);
    to
}

pub(super) fn parse(bytes: &[u8]) -> Result<Identity, StorageError> {
    let damaged =
        || StorageError::Damaged("the store's identity does not match its checksum".to_owned());
    let (mut from, checksum) = bytes.split_last_chunk().ok_or_else(damaged)?;
    if codec::checksum(from) != u64::from_be_bytes(*checksum) {
        return Err(damaged());
    }

    let found = from.try_get_u16().map_err(|_| damaged())?;
    if found != VERSION {
        return Err(StorageError::Version {
            found,
            known: VERSION,
        });
    }

    let mut parse_fields = || {
        let group = GroupId(from.try_get_u32().ok()?);
        let member = MemberId::from_raft(from.try_get_u64().ok()?);
        let boot_id = from.try_get_u64().ok()?;
        let cluster = ClusterId(from.try_get_u64().ok()?);
        Some(Identity {
            group,
            member,
            boot_id,
            cluster,
            membership: Membership::parse(from)?,
        })
    };
    parse_fields().ok_or_else(damaged)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hovercraft_core::id::{Incarnation, NodeId};
    use hovercraft_core::membership::Addresses;

    fn identity() -> Identity {
        let member = MemberId::new(NodeId(3), Incarnation(2));
        let address = "10.0.0.3:7420".parse().unwrap();
        let addresses = Addresses {
            peers: address,
            requests: address,
            group_requests: None,
        };
        let membership = Membership::from_voters([(member, addresses)]);
        Identity {
            group: GroupId(7),
            member,
            boot_id: 0x0102_0304_0506_0708,
            cluster: ClusterId(9),
            membership,
        }
    }

    #[test]
    fn a_stored_identity_is_parsed_and_any_flipped_bit_is_detected() {
        let bytes = emit(&identity());
        assert_eq!(parse(&bytes), Ok(identity()));
        for bit in 0..8 * bytes.len() {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(parse(&bytes).is_err(), "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert!(parse(&bytes[..len]).is_err(), "{len} bytes");
        }
    }

    #[test]
    fn other_versions_are_reported() {
        let stored = |version: u16| {
            let mut bytes = version.to_be_bytes().to_vec();
            bytes.extend_from_slice(&[0, 0, 0, 7, 0, 0, 0, 3, 0, 0, 0, 2, 1, 2, 3, 4, 5, 6, 7, 8]);
            let sum = codec::checksum(&bytes);
            bytes.put_u64(sum);
            bytes
        };
        for found in [5, 7] {
            assert_eq!(
                parse(&stored(found)),
                Err(StorageError::Version { found, known: 6 })
            );
        }
    }
}
