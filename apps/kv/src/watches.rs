use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use hovercraft::ClientId;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

/// At most one prefix per client.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub(super) struct Watches {
    clients: BTreeMap<ClientId, Bytes>,
    /// Reverse index of `clients`, grouped by prefix length.
    prefixes: BTreeMap<usize, BTreeMap<Bytes, BTreeSet<ClientId>>>,
    hash: u64,
}

type Stored = Vec<(ClientId, Vec<u8>)>;

impl Watches {
    pub(super) fn insert(&mut self, client: ClientId, prefix: Bytes) {
        self.remove(client);
        self.hash = self.hash.wrapping_add(watch_hash(client, &prefix));

        let same_length = self.prefixes.entry(prefix.len()).or_default();
        let watchers = same_length.entry(prefix.clone()).or_default();
        watchers.insert(client);
        self.clients.insert(client, prefix);
    }

    pub(super) fn remove(&mut self, client: ClientId) -> Option<Bytes> {
        let prefix = self.clients.remove(&client)?;
        self.hash = self.hash.wrapping_sub(watch_hash(client, &prefix));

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

    pub(super) fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    pub(super) fn watchers<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = ClientId> + 'a {
        self.prefixes
            .range(..=key.len())
            .filter_map(|(len, same_length)| same_length.get(&key[..*len]))
            .flatten()
            .copied()
    }

    pub(super) fn hash(&self) -> u64 {
        self.hash
    }
}

fn watch_hash(client: ClientId, prefix: &[u8]) -> u64 {
    SipHasher13::new_with_keys(client.0, 0).hash(prefix)
}

impl From<Stored> for Watches {
    fn from(stored: Stored) -> Self {
        let mut watches = Self::default();
        for (client, prefix) in stored {
            watches.insert(client, prefix.into());
        }
        watches
    }
}

impl From<Watches> for Stored {
    fn from(watches: Watches) -> Self {
        watches
            .clients
            .into_iter()
            .map(|(client, prefix)| (client, prefix.into()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_reaches_the_clients_whose_prefix_matches() {
        let mut watches = Watches::default();
        for (client, prefix) in [(1, ""), (2, "a"), (3, "a/b"), (4, "a/b"), (5, "b")] {
            watches.insert(ClientId(client), prefix.into());
        }

        let of = |watches: &Watches, key: &str| {
            watches
                .watchers(key.as_bytes())
                .map(|client| client.0)
                .collect::<Vec<_>>()
        };
        assert_eq!(of(&watches, "a/b/c"), [1, 2, 3, 4]);
        assert_eq!(of(&watches, "a"), [1, 2]);
        assert_eq!(of(&watches, ""), [1]);

        watches.insert(ClientId(3), "b".into());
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
