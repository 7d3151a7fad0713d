//! How sessions end: by their client, or because the client is silent.
//!
//! Most sessions have the expiry time of the cluster. Their order of expiry is the order of their
//! last use, in which the table keeps them anyway. Sessions whose client has chosen a shorter time
//! are also in a set with *lower bounds* on their ends. A request of such a session does not change
//! the set, so it costs nothing. When a bound has passed, the real end replaces it.
//!
//! The bounds depend on when a replica last looked, and never decide anything. All that have
//! expired by some time end together, ordered by their real ends.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use r2p2::wire::SessionTerms;
use r2p2::{Address, Instant};

use super::{SessionState, SessionTable, anonymous_hash};
use crate::id::LogIndex;
use crate::service::SessionEnd;

/// Minimum expiry time that a client can choose.
const OWN_EXPIRY_MIN: Duration = Duration::from_millis(100);

/// Sessions with an expiry time of their own, and those that have ended.
#[derive(Clone, Debug, Default)]
pub(super) struct Lifetimes {
    /// Lower bounds on the ends of sessions with an expiry time of their own.
    bounds: BTreeSet<(Instant, u64)>,
    /// Sessions that have ended since the last call of [`SessionTable::take_ended`].
    pub(super) ended: VecDeque<(u64, SessionEnd)>,
}

impl SessionState {
    /// When the session ends unless it is used; `None` if its expiry time is that of the cluster.
    fn own_end(&self) -> Option<Instant> {
        (!self.own_expiry.is_zero()).then(|| self.used_time + self.own_expiry)
    }
}

impl SessionTable {
    /// Opens a session that expires when it is unused for the time in `terms`, or for the cluster's
    /// expiry time if that is shorter. Zero means the cluster's. See [`Self::open`].
    pub fn open_with_terms(
        &mut self,
        index: LogIndex,
        time: Instant,
        (address, owner): (Address, u32),
        terms: SessionTerms,
    ) -> u64 {
        let client = self.open(index, time, address, owner);
        if !terms.expiry.is_zero() && !mutated!(OwnExpiryIgnored) {
            self.set_own_expiry(client, terms.expiry.max(OWN_EXPIRY_MIN));
        }
        if terms.is_anonymous {
            self.anonymous.insert(client);
            self.sum = self.sum.wrapping_add(anonymous_hash(client));
        }
        client
    }

    /// Sets the expiry time that the client of an open session has chosen.
    pub(super) fn set_own_expiry(&mut self, client: u64, own_expiry: Duration) {
        let Some(&key) = self.by_client.get(&client) else { return };
        let session = self.sessions.get_mut(key);
        session.own_expiry = own_expiry;
        self.sum = self.sum.wrapping_sub(session.hash);
        session.hash = session.hash_now();
        self.sum = self.sum.wrapping_add(session.hash);
        if let Some(end) = session.own_end() {
            self.lifetimes.bounds.insert((end, client));
        }
        // A client chooses the bound, so those of ended sessions might stay for years.
        if self.lifetimes.bounds.len() > 2 * self.sessions.len() {
            self.lifetimes.bounds.retain(|(_, client)| self.by_client.contains_key(client));
        }
    }

    /// Ends the sessions whose own expiry time has passed.
    pub(super) fn expire_own(&mut self) {
        if self.lifetimes.bounds.first().is_none_or(|(bound, _)| *bound > self.time) || mutated!(SessionsNeverExpire) {
            return;
        }
        let mut expired = Vec::new();
        while let Some(&(bound, client)) = self.lifetimes.bounds.first()
            && bound <= self.time
        {
            self.lifetimes.bounds.pop_first();
            match self.own_end_of(client) {
                Some(end) if end > self.time => _ = self.lifetimes.bounds.insert((end, client)),
                Some(end) => expired.push((end, client)),
                None => {}
            }
        }
        expired.sort_unstable();
        for (_, client) in expired {
            self.end(self.by_client[&client], SessionEnd::Expired);
            self.counters.expired += 1;
        }
    }

    /// Log time at which the next session expires, if none is used before.
    pub fn next_expiry(&mut self) -> Option<Instant> {
        while let Some(&(bound, client)) = self.lifetimes.bounds.first() {
            let end = self.own_end_of(client);
            if end == Some(bound) {
                break;
            }
            self.lifetimes.bounds.pop_first();
            self.lifetimes.bounds.extend(end.map(|end| (end, client)));
        }
        let own = self.lifetimes.bounds.first().map(|(end, _)| *end);
        let oldest = self.sessions.front().map(|key| self.sessions.get(key).used_time + self.limits.session_expiry);
        own.into_iter().chain(oldest).min()
    }

    /// Marks a session as used by the entry at `index`, which has no operation of it. Returns
    /// whether the session is open.
    pub fn keep_alive(&mut self, (client, owner): (u64, u32), index: LogIndex, address: Address) -> bool {
        let Some(key) = self.find(client, owner) else { return false };
        if !mutated!(KeepAliveIgnored) {
            self.touch(key, index, 0, address);
        }
        true
    }

    /// Ends a session because its client wants that. Returns whether it was open.
    pub fn close(&mut self, client: u64, reason: SessionEnd) -> bool {
        let Some(&key) = self.by_client.get(&client) else { return false };
        self.end(key, reason);
        true
    }

    /// Takes the next session that has ended since the last call, with the reason.
    pub fn take_ended(&mut self) -> Option<(u64, SessionEnd)> {
        self.lifetimes.ended.pop_front()
    }

    /// Whether [`Self::take_ended`] has a session to return.
    pub fn has_ended(&self) -> bool {
        !self.lifetimes.ended.is_empty()
    }

    /// Address from which the client of an open session was last heard, and its key.
    pub fn owner(&self, client: u64) -> Option<(Address, u32)> {
        let session = self.sessions.get(*self.by_client.get(&client)?);
        Some((session.address, session.owner))
    }

    fn own_end_of(&self, client: u64) -> Option<Instant> {
        self.by_client.get(&client).and_then(|key| self.sessions.get(*key).own_end())
    }
}
