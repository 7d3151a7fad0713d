//! Front ends that were notified of elements for their blocked clients, and have not answered yet.
//!
//! The service cannot know whether a front end is alive, except for the front end whose request it
//! is executing. So it gives elements only to the blocked clients of that front end. Any other
//! front end gets a *wake-up*, and then collects the elements with its own request. A dead front
//! end never collects them, so no element is lost.
//!
//! To keep the order of blocked clients, a woken front end has priority (its *turn*) for
//! [`TIMEOUT`]. After that, clients that blocked later overtake it until it answers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hovercraft::{ClientId, Instant};
use serde::{Deserialize, Serialize};

use super::expiries::Key;

/// Time that a front end (a Redis proxy) has to collect elements for its blocked clients, after the
/// service has notified it. Until then, clients that blocked later cannot take those elements.
const TIMEOUT: Duration = Duration::from_millis(50);

/// The unanswered wake-up notices, by the session of the Redis proxy that was notified. A notice
/// tells a proxy that elements are available for its blocked clients to pop.
///
/// Each value holds a deadline, in nanoseconds of the cluster's replicated clock, and the Redis
/// keys that have elements. Until the deadline, the proxy's blocked clients keep priority over
/// clients that blocked later.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct WakeUps(BTreeMap<ClientId, (u64, BTreeSet<Key>)>);

impl WakeUps {
    /// Notes that the Redis key `key` now has elements for which a blocking command, such as
    /// `BLPOP`, waits. `client` is the front end, the proxy process that holds that command's
    /// connection. Returns whether the caller must send that process a wake-up message.
    pub(super) fn add(&mut self, client: ClientId, key: Key, now: Instant) -> bool {
        let (_, keys) = self
            .0
            .entry(client)
            .or_insert(((now + TIMEOUT).as_nanos(), BTreeSet::new()));
        keys.insert(key) && keys.len() == 1
    }

    /// Returns whether the front end (Redis proxy) `client` still has priority to collect new
    /// elements for its blocked commands, such as `BLPOP`. It gets this priority for a limited time
    /// when it is notified of the elements. Meanwhile, connections that blocked later have to wait.
    pub(super) fn has_turn(&self, client: ClientId, now: Instant) -> bool {
        self.0
            .get(&client)
            .is_some_and(|(end, _)| now.as_nanos() < *end)
    }

    /// Removes the pending notification that told the front end `client` of new elements for its
    /// blocked commands, such as `BLPOP`. Returns the Redis keys of that notification.
    pub(super) fn take(&mut self, client: ClientId) -> BTreeSet<Key> {
        self.0.remove(&client).unwrap_or_default().1
    }

    /// Returns the Redis keys whose wake-up notice has gone unanswered for `TIMEOUT`. Such a notice
    /// tells a Redis proxy that its clients that are blocked on the key can proceed.
    pub(super) fn overdue(&self, now: Instant) -> impl Iterator<Item = &Key> {
        self.0
            .values()
            .filter(move |(end, _)| *end <= now.as_nanos())
            .flat_map(|(_, keys)| keys)
    }

    /// Returns the next time after `now` at which an unanswered wake-up times out. A wake-up tells
    /// a front end that elements are available for its blocked clients.
    pub(super) fn next_end(&self, now: Instant) -> Option<Instant> {
        self.0
            .values()
            .map(|(end, _)| Instant::from_nanos(*end))
            .filter(|end| *end > now)
            .min()
    }
}
