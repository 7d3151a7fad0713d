//! Makes sure that elements aren't lost by handing them to clients of a dead front end.
//!
//! When a key receives elements, the clients that are blocked on it should get them. However, the
//! only front end that we know to be alive is the one whose request is executing, so only its
//! clients get elements right away. Any other front end is sent a *wake-up*, and then collects the
//! elements with a request of its own.
//!
//! To serve blocked clients in order, a woken front end has priority for [`PRIORITY_TIMEOUT`]. If
//! it hasn't answered by then, clients that blocked later can overtake its clients until it does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hovercraft::{ClientId, Instant};
use serde::{Deserialize, Serialize};

use super::expiries::Key;

const PRIORITY_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
struct WakeUp {
    /// In nanoseconds of log time.
    priority_until: u64,
    keys: BTreeSet<Key>,
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct WakeUps(BTreeMap<ClientId, WakeUp>);

impl WakeUps {
    /// Records that `key` has elements for `client`. Returns whether to send it a wake-up.
    pub(super) fn add(&mut self, client: ClientId, key: Key, now: Instant) -> bool {
        let wake_up = self.0.entry(client).or_insert(WakeUp {
            priority_until: (now + PRIORITY_TIMEOUT).as_nanos(),
            keys: BTreeSet::new(),
        });
        wake_up.keys.insert(key) && wake_up.keys.len() == 1
    }

    pub(super) fn has_priority(&self, client: ClientId, now: Instant) -> bool {
        self.0
            .get(&client)
            .is_some_and(|wake_up| now.as_nanos() < wake_up.priority_until)
    }

    pub(super) fn remove(&mut self, client: ClientId) -> BTreeSet<Key> {
        self.0.remove(&client).unwrap_or_default().keys
    }

    pub(super) fn overdue(&self, now: Instant) -> impl Iterator<Item = &Key> {
        self.0
            .values()
            .filter(move |wake_up| wake_up.priority_until <= now.as_nanos())
            .flat_map(|wake_up| &wake_up.keys)
    }

    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        self.0
            .values()
            .map(|wake_up| Instant::from_nanos(wake_up.priority_until))
            .filter(|end| *end > now)
            .min()
    }
}
