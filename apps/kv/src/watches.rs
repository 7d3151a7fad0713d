//! [`Watches`]: which clients receive the changes of which keys.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use hovercraft_core::ClientId;

/// The clients that watch keys. Each client watches the keys with one prefix.
#[derive(Clone, Debug, Default)]
pub(super) struct Watches {
    clients: BTreeMap<ClientId, Bytes>,
    /// The same pairs, by the length and the bytes of the prefix.
    prefixes: BTreeMap<usize, BTreeMap<Bytes, BTreeSet<ClientId>>>,
}

impl Watches {
    /// Makes a client watch the keys with this prefix, and no others. Returns its former prefix.
    pub(super) fn insert(&mut self, client: ClientId, prefix: Bytes) -> Option<Bytes> {
        let former = self.remove(client);
        self.prefixes.entry(prefix.len()).or_default().entry(prefix.clone()).or_default().insert(client);
        self.clients.insert(client, prefix);
        former
    }

    /// Removes the watch of a client, and returns its prefix.
    pub(super) fn remove(&mut self, client: ClientId) -> Option<Bytes> {
        let prefix = self.clients.remove(&client)?;
        let same_length = self.prefixes.get_mut(&prefix.len())?;
        if let Some(clients) = same_length.get_mut(&prefix) {
            clients.remove(&client);
            if clients.is_empty() {
                same_length.remove(&prefix);
            }
        }
        if same_length.is_empty() {
            self.prefixes.remove(&prefix.len());
        }
        Some(prefix)
    }

    /// Returns whether no client watches anything.
    pub(super) fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    /// Returns the clients that watch a key. This takes one search for each length of a prefix,
    /// however many clients watch other keys.
    pub(super) fn of<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = ClientId> + 'a {
        let prefixes = self.prefixes.range(..=key.len());
        prefixes.filter_map(|(len, same_length)| same_length.get(&key[..*len])).flatten().copied()
    }

    /// Returns all clients with their prefixes.
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (ClientId, &Bytes)> {
        self.clients.iter().map(|(client, prefix)| (*client, prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_reaches_the_clients_whose_prefix_matches() {
        let mut watches = Watches::default();
        for (client, prefix) in [(1, ""), (2, "a"), (3, "a/b"), (4, "a/b"), (5, "b")] {
            assert_eq!(watches.insert(ClientId(client), prefix.into()), None);
        }
        let of = |watches: &Watches, key: &str| watches.of(key.as_bytes()).map(|client| client.0).collect::<Vec<_>>();
        assert_eq!(of(&watches, "a/b/c"), [1, 2, 3, 4]);
        assert_eq!(of(&watches, "a"), [1, 2]);
        assert_eq!(of(&watches, ""), [1]);

        assert_eq!(watches.insert(ClientId(3), "b".into()), Some("a/b".into()));
        assert_eq!(watches.remove(ClientId(1)), Some("".into()));
        assert_eq!(watches.remove(ClientId(1)), None);
        assert_eq!(of(&watches, "a/b/c"), [2, 4]);
        assert_eq!(of(&watches, "b"), [3, 5]);
        for client in 2..=5 {
            watches.remove(ClientId(client));
        }
        assert!(watches.is_empty() && watches.prefixes.is_empty());
    }
}
