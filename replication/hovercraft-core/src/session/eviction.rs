//! Which sessions and replies a table gives up, so that no client key displaces another
//! (protocol.md §3.5).

use super::{Key, SessionTable};
use crate::service::SessionEnd;

/// Number of the oldest sessions or replies among which one of the right owner is searched.
const LOOKED_AT_MAX: usize = 64;

impl SessionTable {
    /// The session that ends when `owner` opens one and there are too many: of the owners with the
    /// most sessions, the least recently used one. So no client can end the sessions of others by
    /// opening its own.
    pub(super) fn dispensable(&self, owner: u32) -> Option<Key> {
        let (most, oldest) = self.owners.most()?;
        if self.owners.count(owner) >= most {
            // The new session would make this owner the one with the most.
            let own = self.sessions.iter().take(LOOKED_AT_MAX).find(|session| session.owner == owner);
            let own = own.map(|session| session.client).or_else(|| self.owners.first(owner))?;
            return self.by_client.get(&own).copied();
        }
        let mut oldest_uses = self.sessions.iter().take(LOOKED_AT_MAX);
        let found = oldest_uses.find(|session| self.owners.count(session.owner) == most);
        self.by_client.get(&found.map_or(oldest, |session| session.client)).copied()
    }

    /// The reply that is evicted for one of `owner`: the oldest of a key with at least the average
    /// amount. `None` if there is none among the oldest and `owner` is such a key. Its new reply is
    /// not cached then.
    pub(super) fn dispensable_reply(&self, owner: u32) -> Option<Key> {
        let heavy = self.replies.iter().take(LOOKED_AT_MAX).find_map(|cached| {
            let session = self.sessions.get(self.by_client[&cached.client]);
            let place = session.replies.binary_search_by_key(&cached.seq, |&(seq, _)| seq).ok()?;
            self.reply_bytes.is_heavy(session.owner).then(|| session.replies[place].1)
        });
        heavy.or_else(|| self.replies.front().filter(|_| !self.reply_bytes.is_heavy(owner)))
    }

    /// Ends all sessions, in the order in which they were opened.
    pub fn end_all(&mut self) {
        while let Some((_, &key)) = self.by_client.first_key_value() {
            self.end(key, SessionEnd::Evicted);
        }
    }

    /// Ends all sessions of a client key, in the order in which they were opened.
    pub fn revoke(&mut self, owner: u32) {
        while let Some(client) = self.owners.first(owner) {
            self.end(self.by_client[&client], SessionEnd::Evicted);
        }
    }
}
