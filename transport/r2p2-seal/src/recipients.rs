//! Which sessions may receive events.
//!
//! A reply or a retransmitted event answers a request, whose key has just been checked. A new event
//! doesn't, and the log doesn't record when the key behind a session expires. So each node
//! remembers that from the packets that it opens. See docs/internals/protocol/keys.md#rules.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use r2p2::Address;

use crate::key::KeyName;
use crate::salt::WallTime;

/// Each session takes two entries of about 60 bytes. A session that we forget gets its next event
/// only after a probe.
pub(crate) const RECIPIENTS_MAX: usize = if cfg!(test) { 16 } else { 1 << 17 };

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Recipient {
    Session(u64),
    /// A client that has asked for a session. The service can send it an event before it has
    /// learned the session's id.
    Opening(Address),
}

/// Shared by the threads of a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recipients(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    /// By key number, when the longest-lived key that each recipient has used expires. A renewed
    /// key has the same number, so the number alone would keep the old key's sessions served.
    expiries: BTreeMap<u64, BTreeMap<Recipient, WallTime>>,
    len: usize,
}

impl Recipients {
    /// Records an authentic request in `session`, or for a new session if that is 0.
    pub(crate) fn record(&self, key: KeyName, session: u64, from: Address) {
        let recipient = match session {
            0 => Recipient::Opening(from),
            id => Recipient::Session(id),
        };
        let table = &mut *self.table();
        let expiries = table.expiries.entry(key.number).or_default();
        let expires_at = expiries.entry(recipient).or_insert_with(|| {
            table.len += 1;
            0
        });
        *expires_at = key.expires_at().max(*expires_at);

        if table.len > RECIPIENTS_MAX {
            // Sparing the light users means that no key can delay their events.
            let average = table.len / table.expiries.len();
            table.expiries.retain(|_, of_key| of_key.len() < average);
            table.len = table.expiries.values().map(BTreeMap::len).sum();
        }
    }

    /// Whether `session` has used a key that is still valid.
    ///
    /// An unknown session has not. Otherwise a restart would resume the events of an expired key,
    /// and its holder could hide from a node on purpose.
    pub(crate) fn is_entitled(&self, now: WallTime, key: u64, session: u64, to: Address) -> bool {
        let table = self.table();
        let expires_at = table.expiries.get(&key).and_then(|expiries| {
            expiries
                .get(&Recipient::Session(session))
                .or_else(|| expiries.get(&Recipient::Opening(to)))
        });
        expires_at.is_some_and(|expires_at| now < *expires_at)
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
