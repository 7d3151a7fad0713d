//! Address tokens, which a client echoes to prove that it's reachable at its address.

use r2p2::Address;

use crate::key::{GateKey, Secret};
use crate::salt::{SECOND, WallTime};

/// Tokens are also valid in the adjacent periods, because nodes don't roll over at the same
/// instant.
const TOKEN_PERIOD: WallTime = 86_400 * SECOND;

/// The cache has `1 << CACHE_BITS` slots of 48 bytes.
const CACHE_BITS: u32 = 10;

#[derive(Debug)]
pub(crate) struct Tokens {
    key: GateKey,
    /// A direct-mapped cache, because every request and reply needs a token. Tokens can't be stored
    /// with the client's salt, which is unknown when replying.
    cache: Box<[Cached]>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Subject {
    client: u64,
    address: Address,
    period: u64,
}

impl Subject {
    fn slot(&self) -> usize {
        const FIBONACCI_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

        let word = self.address.word() ^ self.client.rotate_left(32) ^ self.period;
        (word.wrapping_mul(FIBONACCI_MULTIPLIER) >> (u64::BITS - CACHE_BITS)) as usize
    }
}

#[derive(Clone, Copy, Debug)]
struct Cached {
    subject: Subject,
    /// 0 in an empty slot.
    token: u64,
}

impl Tokens {
    pub(crate) fn new(secret: &Secret) -> Self {
        let empty = Cached {
            subject: Subject {
                client: 0,
                address: Address::NONE,
                period: 0,
            },
            token: 0,
        };
        Self {
            key: GateKey(secret.expand(&[b"addresses"])),
            cache: vec![empty; 1 << CACHE_BITS].into(),
        }
    }

    /// `client` is a key number. Never returns 0.
    #[inline]
    pub(crate) fn issue(&mut self, now: WallTime, client: u64, address: Address) -> u64 {
        // Ignore the port, which a NAT may vary per node, except on loopback where nothing else
        // tells users apart.
        let address = if address.ip().is_loopback() {
            address
        } else {
            Address::new(address.ip(), 0)
        };

        let period = now / TOKEN_PERIOD;
        let subject = Subject {
            client,
            address,
            period,
        };

        let cached = &self.cache[subject.slot()];
        if cached.subject == subject && cached.token != 0 {
            cached.token
        } else {
            self.compute_and_cache(subject)
        }
    }

    #[cold]
    fn compute_and_cache(&mut self, subject: Subject) -> u64 {
        let Subject {
            client,
            address,
            period,
        } = subject;
        let mut bytes = [0; 10 + Address::LEN];
        bytes[..8].copy_from_slice(&client.to_be_bytes());
        bytes[8..10].copy_from_slice(&(period as u16).to_be_bytes());
        bytes[10..].copy_from_slice(&address.to_bytes());

        let token = self.key.tag(&bytes).max(1);
        self.cache[subject.slot()] = Cached { subject, token };
        token
    }

    pub(crate) fn is_valid(
        &mut self,
        now: WallTime,
        client: u64,
        address: Address,
        token: u64,
    ) -> bool {
        let mut is_issued_at = |time| self.issue(time, client, address) == token;
        token != 0
            && (is_issued_at(now)
                || is_issued_at(now.saturating_sub(TOKEN_PERIOD))
                || is_issued_at(now + TOKEN_PERIOD))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn a_cached_token_belongs_to_one_key_address_and_period() {
        let mut tokens = Tokens::new(&Secret::new([7; Secret::LEN]));
        // There are more subjects than slots, so some of each kind collide.
        let mut issue_all = || {
            let mut issued = Vec::new();
            for n in 2..2 + (2u16 << CACHE_BITS) {
                issued.push(tokens.issue(0, n.into(), Address::v4(Ipv4Addr::LOCALHOST, 1)));
                issued.push(tokens.issue(0, 1, Address::v4(Ipv4Addr::LOCALHOST, n)));
                issued.push(tokens.issue(
                    u64::from(n) * TOKEN_PERIOD,
                    1,
                    Address::v4(Ipv4Addr::LOCALHOST, 1),
                ));
            }
            issued
        };

        let first = issue_all();
        assert_eq!(BTreeSet::from_iter(&first).len(), first.len());
        assert_eq!(issue_all(), first);
    }
}
