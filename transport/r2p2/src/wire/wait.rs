//! The *wait* extension. See docs/internals/protocol/waiting-reads.md.

use std::time::Duration;

use super::{DigestKey, digest};

/// In a direct read, this asks the node to hold the read until there is news.
///
/// In a reply, it says that the node has obeyed. A reply with `seen` has no body, because that is
/// the one that the client has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Wait {
    /// How long the node may hold the read.
    pub millis: u16,
    /// The client's last reply to the same read.
    pub seen: Option<Seen>,
}

/// Identifies a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Seen {
    /// The log index at which it was computed, or 0.
    pub index: u64,
    /// The [digest](Self::digest_of) of its body.
    pub digest: u64,
}

impl Seen {
    /// Hashes a reply's body.
    pub fn digest_of(body: &[u8]) -> u64 {
        digest(&DigestKey::default(), None, body).0 as u64
    }
}

impl Wait {
    pub(super) const LEN_MAX: usize = 18;
    const LEN_MIN: usize = 2;

    /// How long the node may hold the read.
    pub const fn duration(self) -> Duration {
        Duration::from_millis(self.millis as u64)
    }

    pub(super) const fn len(self) -> usize {
        if self.seen.is_some() {
            Self::LEN_MAX
        } else {
            Self::LEN_MIN
        }
    }

    pub(super) fn parse(value: &[u8]) -> Option<Self> {
        let (millis, rest) = value.split_first_chunk()?;
        let seen = match rest.as_chunks() {
            ([], []) => None,
            ([index, digest], []) => Some(Seen {
                index: u64::from_be_bytes(*index),
                digest: u64::from_be_bytes(*digest),
            }),
            _ => return None,
        };
        Some(Self {
            millis: u16::from_be_bytes(*millis),
            seen,
        })
    }

    /// `value` must be [`len`](Self::len) bytes long.
    #[cold]
    pub(super) fn emit(self, value: &mut [u8]) {
        let (millis, rest) = value.split_at_mut(Self::LEN_MIN);
        millis.copy_from_slice(&self.millis.to_be_bytes());
        if let Some(Seen { index, digest }) = self.seen {
            rest.copy_from_slice([index, digest].map(u64::to_be_bytes).as_flattened());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_two_lengths_parse() {
        let bytes: Vec<u8> = (1..=20).collect();
        for len in 0..=20 {
            let parsed = Wait::parse(&bytes[..len]);
            assert_eq!(parsed.is_some(), len == 2 || len == 18);
            if let Some(wait) = parsed {
                let mut emitted = vec![0; wait.len()];
                wait.emit(&mut emitted);
                assert_eq!((wait.millis, &emitted[..]), (0x0102, &bytes[..len]));
            }
        }
    }
}
