//! Front ends that were told of elements for their blocked clients, and have not yet answered.
//!
//! The service cannot know whether a front end is alive, except for the one whose request it
//! executes. So it gives elements only to waiters of that front end. It sends a *wake-up* to any
//! other, which then collects them with a request of its own. A dead front end never does, and
//! loses nothing.
//!
//! To keep the order of the waiters, a woken front end has its turn for [`TIMEOUT`]. After
//! that, younger waiters pass it until it answers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hovercraft::{ClientId, Instant};
use serde::{Deserialize, Serialize};

use super::expiries::Key;

/// Time for which younger waiters stay behind those of a woken front end.
const TIMEOUT: Duration = Duration::from_millis(50);

/// For each session, the end of its turn in nanoseconds of log time, and the keys with elements.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct WakeUps(BTreeMap<ClientId, (u64, BTreeSet<Key>)>);

impl WakeUps {
    /// Notes that a key has elements for a waiter of `client`. Returns whether the front end has
    /// yet to be told.
    pub(super) fn add(&mut self, client: ClientId, key: Key, now: Instant) -> bool {
        let (_, keys) = self.0.entry(client).or_insert(((now + TIMEOUT).as_nanos(), BTreeSet::new()));
        keys.insert(key) && keys.len() == 1
    }

    /// Whether younger waiters have to stay behind those of `client`.
    pub(super) fn has_turn(&self, client: ClientId, now: Instant) -> bool {
        self.0.get(&client).is_some_and(|(end, _)| now.as_nanos() < *end)
    }

    /// Ends the wake-up of a front end, and returns its keys.
    pub(super) fn take(&mut self, client: ClientId) -> BTreeSet<Key> {
        self.0.remove(&client).unwrap_or_default().1
    }

    /// The keys of the front ends whose turn has ended.
    pub(super) fn overdue(&self, now: Instant) -> impl Iterator<Item = &Key> {
        self.0.values().filter(move |(end, _)| *end <= now.as_nanos()).flat_map(|(_, keys)| keys)
    }

    /// When the next turn ends.
    pub(super) fn next_end(&self, now: Instant) -> Option<Instant> {
        self.0.values().map(|(end, _)| Instant::from_nanos(*end)).filter(|end| *end > now).min()
    }
}
