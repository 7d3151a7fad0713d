//! The 128-bit keyed hash that identifies a request (docs/reference/glossary.md "digest").

use std::fmt;
use std::hash::Hasher as _;

use siphasher::sip128::SipHasher13;

/// Keyed hash over an operation's client id, sequence number and body. On the wire: 16 bytes in
/// network order.
///
/// It is aligned to 8 bytes. The 16-byte alignment of `u128` would pad every header, log entry and
/// table that has a digest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C, packed(8))]
pub struct Digest(pub u128);

/// Key of the hash function [`digest`], which identifies a request. Messages between clients and
/// servers use the default key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct DigestKey([u8; 16]);

/// Computes the keyed hash that identifies a request: SipHash-1-3-128 of three 64-bit words and
/// `body`.
///
/// The words are little-endian. For an operation of a session they are 1, the client id and the
/// sequence number; without a session they are three zeros. So two different operations never hash
/// the same bytes. The first half of the hash becomes the lower 64 bits.
///
/// The session's first unacknowledged sequence number is not hashed, because it differs between
/// retransmissions of one operation.
pub fn digest(key: &DigestKey, session: Option<(u64, u64)>, body: &[u8]) -> Digest {
    digest_of(
        key,
        session.map_or([0, 0, 0], |(client, seq)| [1, client, seq]),
        body,
    )
}

/// Computes the keyed hash (SipHash-1-3-128) of `words` followed by `body`. It is the hash of
/// [`digest`], but the caller chooses the three words.
pub fn digest_of(key: &DigestKey, words: [u64; 3], body: &[u8]) -> Digest {
    let mut hasher = SipHasher13::new_with_key(&key.0);
    hasher.write(words.map(u64::to_le_bytes).as_flattened());
    // `as_u128` would swap the bytes on big-endian machines.
    let hash = hasher.hash(body);
    Digest(u128::from(hash.h1) | u128::from(hash.h2) << 64)
}

impl DigestKey {
    /// Creates a key from 16 bytes.
    pub const fn new(key: [u8; 16]) -> Self {
        Self(key)
    }
}

impl Default for DigestKey {
    /// The fixed, published key `"R2P2 digest key "`. A digest under this key detects accidents
    /// such as mixed-up packets, but not attackers.
    fn default() -> Self {
        Self(*b"R2P2 digest key ")
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", { self.0 })
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl fmt::Debug for DigestKey {
    /// Prints no part of the key, because keys do not belong in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DigestKey(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from another implementation of SipHash, which was checked against
    /// the published vector of SipHash-2-4-128.
    #[test]
    fn matches_another_implementation() {
        let key = DigestKey::default();
        let long: Vec<u8> = (0..4000).map(|at| (at % 251) as u8).collect();
        let replies = [
            (None, &b""[..], 0x8568d546c576b06af75ae17401d68a39),
            (None, b"set k v", 0xaf766e00313896470c02f29be2197c01),
            (Some((7, 8)), b"set k v", 0x3e194896ec231cebcb905a88f3153401),
            (Some((7, 8)), &long, 0xd12bd73699d90d99511409182c08e572),
        ];
        for (session, body, reply) in replies {
            assert_eq!(digest(&key, session, body), Digest(reply));
        }
    }

    #[test]
    fn depends_on_key_session_and_body() {
        let key = DigestKey::default();
        let all = [
            digest(&key, None, b""),
            digest(&key, Some((0, 0)), b""),
            digest(&key, Some((0, 1)), b""),
            digest(&key, Some((1, 0)), b""),
            digest(&key, None, b"\0"),
            digest(&key, None, &[0; 24]),
            digest(&DigestKey::new([0; 16]), None, b""),
        ];
        let different: std::collections::BTreeSet<_> = all.into_iter().collect();
        assert_eq!(different.len(), all.len());
    }

    #[test]
    fn keys_are_not_printed() {
        assert_eq!(format!("{:?}", DigestKey::default()), "DigestKey(..)");
        assert_eq!(
            format!("{}", Digest(0xab)),
            "000000000000000000000000000000ab"
        );
    }
}
