use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default)]
pub(super) struct Owners {
    sessions: BTreeMap<u64, BTreeSet<u64>>,
    by_count: BTreeSet<SessionCount>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct SessionCount {
    count: usize,
    owner: u64,
}

impl SessionCount {
    fn of(owner: u64, sessions: &BTreeSet<u64>) -> Self {
        Self {
            count: sessions.len(),
            owner,
        }
    }
}

impl Owners {
    pub(super) fn insert(&mut self, owner: u64, session: u64) {
        let sessions = self.sessions.entry(owner).or_default();
        self.by_count.remove(&SessionCount::of(owner, sessions));
        sessions.insert(session);
        self.by_count.insert(SessionCount::of(owner, sessions));
    }

    pub(super) fn remove(&mut self, owner: u64, session: u64) {
        let Some(sessions) = self.sessions.get_mut(&owner) else {
            return;
        };
        self.by_count.remove(&SessionCount::of(owner, sessions));
        sessions.remove(&session);
        if sessions.is_empty() {
            self.sessions.remove(&owner);
        } else {
            self.by_count.insert(SessionCount::of(owner, sessions));
        }
    }

    pub(super) fn count(&self, owner: u64) -> usize {
        self.sessions.get(&owner).map_or(0, BTreeSet::len)
    }

    pub(super) fn contains(&self, owner: u64, session: u64) -> bool {
        self.sessions
            .get(&owner)
            .is_some_and(|sessions| sessions.contains(&session))
    }

    pub(super) fn check(&self, open: usize) -> Result<(), String> {
        let counts: BTreeSet<_> = self
            .sessions
            .iter()
            .map(|(owner, sessions)| SessionCount::of(*owner, sessions))
            .collect();
        let total: usize = counts.iter().map(|entry| entry.count).sum();
        invariant!(
            counts == self.by_count && total == open,
            "each client key counts exactly its open sessions"
        );
        Ok(())
    }

    pub(super) fn oldest_session(&self, owner: u64) -> Option<u64> {
        self.sessions.get(&owner)?.first().copied()
    }

    /// The highest session count of any key, and that key's oldest session.
    pub(super) fn busiest(&self) -> Option<(usize, u64)> {
        let SessionCount { count, owner } = self.by_count.last()?;
        Some((*count, *self.sessions.get(owner)?.first()?))
    }
}
