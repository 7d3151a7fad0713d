//! The reply cache of the session table.

use r2p2::wire::ReplyStatus;

use super::{Cached, Key, Remembered, SessionTable, cost};
use crate::id::LogIndex;

impl SessionTable {
    /// Caches the reply to the write that was admitted at `index`. If there is no room, client keys
    /// that use a large share of the cache lose their oldest replies.
    ///
    /// Returns the hash of the reply and its index if it was cached, so that it is hashed only
    /// once.
    ///
    /// # Panics
    /// If the write was not admitted last, or if its reply was already recorded.
    pub fn record(
        &mut self,
        client: u64,
        seq: u64,
        index: LogIndex,
        status: Option<ReplyStatus>,
        body: &[u8],
    ) -> Option<u64> {
        #[cfg(feature = "mutations")]
        match self.by_client.get(&client).map(|key| self.lookup(client, self.sessions.get(*key).owner, seq)) {
            None if mutated!(ExpiredExecuted) => return None,
            Some(super::Lookup::Executed(Remembered::Reply(_))) if mutated!(DuplicatesExecuted) => return None,
            _ => {}
        }
        // `admit` has moved the session of the write to the end.
        let key = self.sessions.back().expect("a reply is recorded right after the write was admitted");
        let session = self.sessions.get(key);
        assert!(session.client == client && session.window.contains(seq), "({client}, {seq}) has not been admitted");
        if cost(body) > self.limits.cache_bytes_max {
            self.counters.replies_evicted += 1;
            return None;
        }
        while self.reply_bytes.total() + cost(body) > self.limits.cache_bytes_max {
            self.counters.replies_evicted += 1;
            let dispensable = self.dispensable_reply(self.sessions.get(key).owner)?;
            self.evict(dispensable);
        }
        let before = self.sum;
        self.keep(key, seq, index, status, body);
        Some(self.sum.wrapping_sub(before))
    }

    /// Adds a reply, which must be the newest.
    pub(super) fn keep(&mut self, key: Key, seq: u64, index: LogIndex, status: Option<ReplyStatus>, body: &[u8]) {
        let session = self.sessions.get_mut(key);
        let cached = Cached::new(session.client, seq, index, status, body);
        self.reply_bytes.add(session.owner, cost(body));
        self.sum = self.sum.wrapping_add(cached.hash);
        // A session's operations are mostly ordered by seq, so the place is nearly always the last
        // one.
        let is_last = session.replies.back().is_none_or(|&(last, _)| last < seq);
        let place =
            if is_last { session.replies.len() } else { session.replies.partition_point(|&(other, _)| other < seq) };
        let taken = session.replies.get(place).is_some_and(|&(other, _)| other == seq);
        assert!(!taken, "({}, {seq}) has been recorded before", session.client);
        session.replies.insert(place, (seq, self.replies.push_back(cached)));
    }

    /// Evicts a reply. Its write still counts as executed.
    pub(super) fn evict(&mut self, reply: Key) {
        let cached = self.replies.remove(reply);
        self.sum = self.sum.wrapping_sub(cached.hash);
        let key = self.by_client[&cached.client];
        self.reply_bytes.remove(self.sessions.get(key).owner, cost(&cached.body));
        let replies = &mut self.sessions.get_mut(key).replies;
        let place = replies.binary_search_by_key(&cached.seq, |&(seq, _)| seq);
        replies.remove(place.expect("a session lists all of its cached replies"));
    }

    pub(super) fn remembered(&self, key: Key, seq: u64) -> Remembered {
        let replies = &self.sessions.get(key).replies;
        match replies.binary_search_by_key(&seq, |&(seq, _)| seq) {
            Ok(place) if mutated!(ReplyOfAnotherSeq) => {
                Remembered::Reply(self.replies.get(replies[place.saturating_sub(1)].1).reply())
            }
            Ok(place) => Remembered::Reply(self.replies.get(replies[place].1).reply()),
            Err(_) => Remembered::Gone,
        }
    }
}
