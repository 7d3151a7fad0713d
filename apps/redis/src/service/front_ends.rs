//! Tracks which front end owns each session.
//!
//! This lets front ends find each other. It also lets a restarted front end immediately cancel the
//! waits and subscriptions that it left behind.
//!
//! Both features work only among front ends that use the same client key. Redis clients send their
//! passwords to the addresses listed here, so the holder of another key mustn't be able to change
//! those addresses.

use std::collections::BTreeMap;

use hovercraft::ClientId;
use serde::{Deserialize, Serialize};

use crate::listing::Listing;
use crate::request::Origin;

/// Limits the peers that we report, so they fit in even the smallest `reply_max`.
const PEERS_MAX: usize = 24;

#[derive(Serialize, Deserialize, Clone, Debug)]
struct Session {
    origin: Origin,
    /// The client key, or `None` in a cluster without keys.
    key: Option<u64>,
    /// Only set for the session that carries the front end's own requests.
    listing: Option<Listing>,
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct FrontEnds {
    by_session: BTreeMap<ClientId, Session>,
    changed_at: u64,
}

impl FrontEnds {
    /// Records that session `client` belongs to `origin`.
    ///
    /// If the session is new, returns the sessions of the processes that it replaces: earlier ones
    /// listed at the same address with the same key.
    pub(super) fn register(
        &mut self,
        client: ClientId,
        origin: Origin,
        key: Option<u64>,
    ) -> Vec<ClientId> {
        if self.by_session.contains_key(&client) {
            return Vec::new();
        }

        let predecessors: Vec<_> = self
            .by_session
            .values()
            .filter(|session| session.key == key && session.listing.is_some())
            .map(|session| session.origin)
            .filter(|other| other.place == origin.place && other.started < origin.started)
            .collect();
        let is_replaced = |session: &Session| {
            predecessors.contains(&session.origin)
                && (session.key == key || session.listing.is_none())
        };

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
            .filter(|(_, session)| is_replaced(session))
            .map(|(client, _)| *client)
            .collect()
    }

    /// Returns the peers that the session's clients can fail over to.
    pub(super) fn update_listing(
        &mut self,
        client: ClientId,
        listing: &Listing,
        index: u64,
    ) -> Vec<Listing> {
        let Some(current) = self.by_session.get_mut(&client) else {
            return Vec::new();
        };
        if current.listing.as_ref() != Some(listing) {
            current.listing = Some(listing.clone());
            self.changed_at = index;
        }

        let Session { origin, key, .. } = *current;
        self.by_session
            .values()
            .filter(|session| session.key == key && session.origin != origin)
            .flat_map(|session| &session.listing)
            .filter(|other| other.is_peer_of(listing))
            .take(PEERS_MAX)
            .cloned()
            .collect()
    }

    pub(super) fn remove(&mut self, client: ClientId, index: u64) {
        if let Some(session) = self.by_session.remove(&client)
            && session.listing.is_some()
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
        // A user's session on the first front end.
        front_ends.register(
            ClientId(9),
            Origin {
                place: 100,
                started: 1,
            },
            Some(8),
        );

        let mut start = |id, place, key| {
            let ended = front_ends.register(ClientId(id), Origin { place, started: id }, Some(key));
            let peers = front_ends.update_listing(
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
