//! Records which front end process owns each session. This lets a restarted front end end its
//! predecessor's blocked commands and subscriptions at once, and lets front ends discover each
//! other.
//!
//! Both work only among sessions with the same client key. Clients send their passwords to the
//! addresses that a front end lists, so the holder of another key must not add or remove an
//! address.

use std::collections::BTreeMap;

use hovercraft::ClientId;
use serde::{Deserialize, Serialize};

use crate::listing::Listing;
use crate::request::Origin;

/// Maximum number of other front ends that the service reports to one front end. Their descriptions
/// then fit into one reply, even with the smallest `reply_max`.
const PEERS_MAX: usize = 24;

#[derive(Serialize, Deserialize, Clone, Debug)]
struct Session {
    origin: Origin,
    /// Id of the client key with which the session has authenticated; `None` in a cluster without
    /// keys.
    key: Option<u32>,
    /// The information that this session's Redis proxy shares with the other proxies: its address
    /// and the hosts of its clients. `Some` only for the session in which the proxy sends its own
    /// requests.
    listing: Option<Listing>,
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct FrontEnds {
    by_session: BTreeMap<ClientId, Session>,
    /// Log index at which a front end (a proxy for Redis clients) last appeared, disappeared, or
    /// changed its advertised address or client hosts.
    changed_at: u64,
}

impl FrontEnds {
    /// Records that the session `client` belongs to the process `origin`, a proxy for Redis
    /// clients. `key` is the id of the credential with which the session has authenticated.
    ///
    /// If the session is new, returns all sessions of the predecessors of `origin`, including those
    /// that they opened for their Redis users. A predecessor is an earlier proxy process at the
    /// same address that used the same credential to announce itself to the other proxies.
    pub(super) fn note(
        &mut self,
        client: ClientId,
        origin: Origin,
        key: Option<u32>,
    ) -> Vec<ClientId> {
        if self.by_session.contains_key(&client) {
            return Vec::new();
        }
        let listed = self
            .by_session
            .values()
            .filter(|it| it.key == key && it.listing.is_some())
            .map(|it| it.origin);
        let earlier: Vec<_> = listed
            .filter(|it| it.place == origin.place && it.started < origin.started)
            .collect();
        let has_ended =
            |it: &Session| earlier.contains(&it.origin) && (it.key == key || it.listing.is_none());
        self.by_session.insert(
            client,
            Session {
                origin,
                key,
                listing: None,
            },
        );
        self.by_session
            .iter()
            .filter(|(_, it)| has_ended(it))
            .map(|(client, _)| *client)
            .collect()
    }

    /// Stores `listing`, in which a Redis proxy publishes its address and the hosts of its clients.
    /// `client` is the proxy's session, and `index` is the current log index. Returns the listings
    /// of up to `PEERS_MAX` other proxies with the same key, to which this proxy's clients can fail
    /// over.
    pub(super) fn list(&mut self, client: ClientId, listing: &Listing, index: u64) -> Vec<Listing> {
        let Some(own) = self.by_session.get_mut(&client) else {
            return Vec::new();
        };
        if own.listing.as_ref() != Some(listing) {
            (own.listing, self.changed_at) = (Some(listing.clone()), index);
        }
        let origin = own.origin;
        let key = own.key;
        let others = self
            .by_session
            .values()
            .filter(|it| it.key == key && it.origin != origin);
        others
            .flat_map(|it| &it.listing)
            .filter(|it| it.is_peer_of(listing))
            .take(PEERS_MAX)
            .cloned()
            .collect()
    }

    pub(super) fn remove(&mut self, client: ClientId, index: u64) {
        if self
            .by_session
            .remove(&client)
            .is_some_and(|session| session.listing.is_some())
        {
            self.changed_at = index;
        }
    }

    pub(super) fn changed_at(&self) -> u64 {
        self.changed_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_key_neither_adds_nor_removes_a_front_end() {
        let mut front_ends = FrontEnds::default();
        // The session of a user of the first front end.
        front_ends.note(
            ClientId(9),
            Origin {
                place: 100,
                started: 1,
            },
            Some(8),
        );
        let mut start = |id, place, key| {
            let ended = front_ends.note(ClientId(id), Origin { place, started: id }, Some(key));
            let peers = front_ends.list(
                ClientId(id),
                &Listing {
                    port: id as u16,
                    ..Listing::default()
                },
                id,
            );
            (ended, Vec::from_iter(peers.iter().map(|peer| peer.port)))
        };
        assert_eq!(start(1, 100, 7), (vec![], vec![]));
        assert_eq!(start(2, 100, 8), (vec![], vec![]));
        assert_eq!(start(3, 200, 7), (vec![], vec![1]));
        assert_eq!(start(4, 100, 7).0, [ClientId(1), ClientId(9)]);
    }
}
