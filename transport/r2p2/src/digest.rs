use std::fmt;
use std::hash::Hasher as _;

use siphasher::sip128::SipHasher13;

/// A 128-bit keyed hash of an operation's client id, sequence number and body. Big-endian on the
/// wire.
///
/// Aligned to 8 bytes, because `u128`'s 16 would add padding to every header, log entry and table
/// that holds one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C, packed(8))]
pub struct Digest(pub u128);

/// Key for [`digest`]. Messages between clients and servers use the default key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct DigestKey([u8; 16]);

/// Computes a request's digest: SipHash-1-3-128 of three little-endian 64-bit words, then `body`.
///
/// The words are `[1, client id, seq]`, or all zero without a session, so distinct operations never
/// hash the same input. The first half of the hash becomes the low 64 bits.
///
/// The first unacknowledged sequence number is left out because it changes between retransmissions.
pub fn digest(key: &DigestKey, session: Option<(u64, u64)>, body: &[u8]) -> Digest {
    let words = match session {
        Some((client, seq)) => [1, client, seq],
        None => [0, 0, 0],
    };
    digest_of(key, words, body)
}

/// Like [`digest`], but with arbitrary leading `words`.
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
    /// The well-known key `"R2P2 digest key "`, which protects against accidents such as mixed-up
    /// packets, but not against attackers.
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
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DigestKey(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from an independent SipHash implementation, validated against the
    /// published SipHash-2-4-128 test vector.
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
