//! Tracks which front end owns each session.
//!
//! This lets front ends find each other, and agree on which of them has been listed longest. It
//! also lets a restarted front end immediately cancel the waits and subscriptions that it left
//! behind.
//!
//! Both features work only among front ends that use the same client key. Redis clients send their
//! passwords to the addresses listed here, so the holder of another key mustn't be able to change
//! those addresses.

use std::collections::BTreeMap;

use hovercraft::ClientId;
use serde::{Deserialize, Serialize};

use crate::listing::Listing;
use crate::request::Origin;

/// Limits the listings that we report, so they fit in even the smallest `reply_max`.
const LISTINGS_MAX: usize = 24;

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
struct Identity {
    origin: Origin,
    /// The client key, or `None` in a cluster without keys.
    key: Option<u64>,
}

#[derive(Serialize, Deserialize, Clone, Debug)]
struct Entry {
    /// The session that carries the front end's own requests. The entry ends with it.
    client: ClientId,
    identity: Identity,
    listing: Listing,
}

impl Entry {
    fn is_shown_to(&self, key: Option<u64>, listing: &Listing) -> bool {
        self.identity.key == key && self.listing.is_peer_of(listing)
    }
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct FrontEnds {
    by_session: BTreeMap<ClientId, Identity>,
    /// Longest-listed first. Session ids wouldn't do as the order: a front end that opens its
    /// session first but reports second would displace a master that clients already use.
    listed: Vec<Entry>,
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
            .listed
            .iter()
            .filter(|entry| entry.identity.key == key)
            .map(|entry| entry.identity.origin)
            .filter(|other| other.place == origin.place && other.started < origin.started)
            .collect();
        self.by_session.insert(client, Identity { origin, key });

        let is_replaced = |session: ClientId, identity: &Identity| {
            predecessors.contains(&identity.origin)
                && (identity.key == key || self.position_of(session).is_none())
        };
        self.by_session
            .iter()
            .filter(|(session, identity)| is_replaced(**session, identity))
            .map(|(session, _)| *session)
            .collect()
    }

    /// Lists the session's front end, and returns it with its peers, longest-listed first.
    pub(super) fn update_listing(
        &mut self,
        client: ClientId,
        listing: &Listing,
        index: u64,
    ) -> Vec<Listing> {
        let Some(&identity) = self.by_session.get(&client) else {
            return Vec::new();
        };

        let known = self
            .listed
            .iter_mut()
            .find(|entry| entry.identity == identity);
        if let Some(entry) = known {
            // A process can replace a session that hasn't ended yet, as it does when its key
            // expires. It hasn't gone, so it keeps its place. Later sessions have higher ids.
            entry.client = entry.client.max(client);
            if entry.listing != *listing {
                entry.listing = listing.clone();
                self.changed_at = index;
            }
        } else {
            self.listed.push(Entry {
                client,
                identity,
                listing: listing.clone(),
            });
            self.changed_at = index;
        }

        self.listed
            .iter()
            .filter(|entry| entry.is_shown_to(identity.key, listing))
            .take(LISTINGS_MAX)
            .map(|entry| entry.listing.clone())
            .collect()
    }

    /// Forgets a session. Returns those of the front ends that may have named it as the master.
    pub(super) fn remove(&mut self, client: ClientId, index: u64) -> Vec<ClientId> {
        self.by_session.remove(&client);
        let Some(position) = self.position_of(client) else {
            return Vec::new();
        };

        let gone = self.listed.remove(position);
        self.changed_at = index;
        self.listed[position..]
            .iter()
            .filter(|entry| gone.is_shown_to(entry.identity.key, &entry.listing))
            .map(|entry| entry.client)
            .collect()
    }

    fn position_of(&self, client: ClientId) -> Option<usize> {
        self.listed.iter().position(|entry| entry.client == client)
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

        assert_eq!(start(1, 100, 7), (vec![], vec![1]));
        assert_eq!(start(2, 100, 8), (vec![], vec![2]));
        assert_eq!(start(3, 200, 7), (vec![], vec![1, 3]));
        assert_eq!(start(4, 100, 7).0, [ClientId(1), ClientId(9)]);
        assert_eq!(front_ends.remove(ClientId(1), 5), [3, 4].map(ClientId));
    }

    #[test]
    fn front_ends_are_listed_in_the_order_of_their_first_reports() {
        let front_ends = &mut FrontEnds::default();
        assert_eq!(report(front_ends, 3, 30), [30]);
        assert_eq!(report(front_ends, 1, 10), [30, 10]);
        assert_eq!(report(front_ends, 2, 20), [30, 10, 20]);
        assert_eq!(report(front_ends, 3, 30), [30, 10, 20]);

        assert_eq!(front_ends.remove(ClientId(1), 4), [ClientId(2)]);
        assert_eq!(front_ends.remove(ClientId(3), 5), [ClientId(2)]);
        assert_eq!(report(front_ends, 6, 30), [20, 30], "it had gone");
    }

    #[test]
    fn a_front_end_that_replaces_its_live_session_keeps_its_place() {
        let front_ends = &mut FrontEnds::default();
        report(front_ends, 1, 10);
        report(front_ends, 2, 20);
        assert_eq!(report(front_ends, 3, 10), [10, 20]);

        // A late report in the old session, which then expires.
        report(front_ends, 1, 10);
        assert!(front_ends.remove(ClientId(1), 4).is_empty());
        assert_eq!(report(front_ends, 2, 20), [10, 20]);
        assert_eq!(front_ends.remove(ClientId(3), 5), [ClientId(2)]);
    }

    #[test]
    fn past_the_limit_the_newest_listings_are_left_out() {
        let front_ends = &mut FrontEnds::default();
        let limit = LISTINGS_MAX as u16;
        for port in 1..=limit + 1 {
            let expected = Vec::from_iter(1..=port.min(limit));
            assert_eq!(report(front_ends, port.into(), port), expected);
        }
    }

    /// Reports the process at `port` in `session`, and returns the ports that it's told of.
    fn report(front_ends: &mut FrontEnds, session: u64, port: u16) -> Vec<u16> {
        let origin = Origin {
            place: port.into(),
            started: 0,
        };
        let listing = Listing {
            port,
            ..Listing::default()
        };
        front_ends.register(ClientId(session), origin, None);
        let listings = front_ends.update_listing(ClientId(session), &listing, session);
        listings.iter().map(|listing| listing.port).collect()
    }
}
