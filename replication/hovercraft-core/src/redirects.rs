//! Ports at which a node reaches clients behind a symmetric NAT (protocol.md §7.16). They differ
//! from the port that the gateway sees, and from node to node. So they are not replicated.

use std::collections::BTreeMap;

use r2p2::Address;
use r2p2::wire::{Header, Packet};

/// Maximum number of redirects. A further one evicts another, if possible of the same client key.
const REDIRECTS_MAX: usize = 16_384;

/// The port at which a node hears a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Redirect {
    /// Number of the client's key. No client can redirect the answers of another one.
    pub(crate) key: u32,
    /// The address that the gateway sees.
    pub(crate) named: Address,
    pub(crate) port: u16,
}

/// The redirects of one sending thread.
#[derive(Debug, Default)]
pub(crate) struct Redirects(BTreeMap<(u32, Address), u16>);

impl Redirects {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the table has changed.
    pub(crate) fn set(&mut self, Redirect { key, named, port }: Redirect) -> bool {
        if port == named.port() {
            return self.0.remove(&(key, named)).is_some();
        }
        if self.0.len() == REDIRECTS_MAX && !self.0.contains_key(&(key, named)) {
            let neighbours =
                self.0.range((key, named)..).next().into_iter().chain(self.0.range(..(key, named)).next_back());
            match neighbours.map(|(name, _)| *name).find(|name| name.0 == key) {
                Some(name) => _ = self.0.remove(&name),
                None => _ = self.0.pop_first(),
            }
        }
        self.0.insert((key, named), port) != Some(port)
    }

    /// Returns the destination of a packet for the client at `to`.
    pub(crate) fn destination(&self, to: Address, packet: &[u8]) -> Address {
        if self.is_empty() {
            return to;
        }
        let header = Packet::new_checked(packet).and_then(|packet| Header::parse(&packet));
        let key = header.ok().and_then(|header| header.extensions.key).map_or(0, |key| key.number);
        self.of_client(key, to)
    }

    /// Returns the destination for the client at `to`, given the number of its key.
    pub(crate) fn of_client(&self, key: u32, to: Address) -> Address {
        self.0.get(&(key, to)).map_or(to, |port| Address::new(to.ip(), *port))
    }
}

#[cfg(test)]
mod tests {
    use r2p2::wire::{ClientKey, Extensions, write_drop_for};

    use super::*;

    #[test]
    fn redirects_belong_to_a_key_and_are_bounded() {
        let (mut all, named) = (Redirects::default(), Address::new([10, 0, 0, 1], 1));
        let refusal = |key| write_drop_for(1, &Extensions { key: ClientKey::of_answer(key), ..Extensions::default() });
        let port = |all: &Redirects, key| all.destination(named, &refusal(key)).port();
        let past = REDIRECTS_MAX as u32 + 1;
        assert!((1..past).all(|key| all.set(Redirect { key, named, port: 2 })));
        assert_eq!([1, past].map(|key| port(&all, key)), [2, 1]);
        all.set(Redirect { key: past, named, port: 2 });
        assert_eq!([1, past].map(|key| port(&all, key)), [1, 2]);
        (3..100).for_each(|other| _ = all.set(Redirect { key: past, named: Address::new(named.ip(), other), port: 2 }));
        assert_eq!((port(&all, 2), all.0.len()), (2, REDIRECTS_MAX));
        assert!(all.set(Redirect { key: 2, named, port: 1 }) && port(&all, 2) == 1);
    }
}
