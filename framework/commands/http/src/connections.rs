//! The connection limit. Once it's reached, new connections displace idle ones, so silent or slow
//! connections can't lock callers out.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::caller::KeyFile;
use crate::limits::Slot;
use crate::sync::lock;

const DISPLACE_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// All open connections, except event streams.
#[derive(Debug)]
pub(crate) struct Connections {
    max: usize,
    permits: Arc<Semaphore>,
    idle: Mutex<Idle>,
}

/// Connections waiting for input, numbered in the order they became idle.
#[derive(Debug, Default)]
struct Idle {
    /// The close signal of each connection, by owner and number.
    by_owner: BTreeMap<Owner, BTreeMap<u64, Arc<Notify>>>,
    last_number: u64,
    displaced_count: u64,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Owner {
    Unauthenticated,
    /// The key of the last request authenticated on the connection.
    Key(KeyFile),
}

#[derive(Debug)]
pub(crate) struct Connection {
    connections: Arc<Connections>,
    displaced: Arc<Notify>,
    kind: Mutex<Kind>,
}

#[derive(Debug)]
enum Kind {
    /// `owner` and `number` locate the connection's latest entry in [`Idle`].
    Ordinary {
        _permit: OwnedSemaphorePermit,
        owner: Owner,
        number: u64,
    },
    Stream {
        _slot: Arc<Slot>,
    },
}

/// Protects a connection from being displaced until dropped.
#[derive(Debug)]
pub(crate) struct BusyGuard<'a> {
    connection: &'a Connection,
    key: KeyFile,
}

impl Connections {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            max,
            permits: Arc::new(Semaphore::new(max)),
            idle: Mutex::default(),
        })
    }

    /// Waits for a permit, displacing an idle connection if necessary.
    pub(crate) async fn admit(self: &Arc<Self>) -> Connection {
        let permit = loop {
            if self.permits.available_permits() == 0 {
                self.displace_one();
            }
            let acquire = Arc::clone(&self.permits).acquire_owned();
            if let Ok(Ok(permit)) = tokio::time::timeout(DISPLACE_RETRY_INTERVAL, acquire).await {
                break permit;
            }
        };

        let connection = Connection {
            connections: Arc::clone(self),
            displaced: Arc::default(),
            kind: Mutex::new(Kind::Ordinary {
                _permit: permit,
                owner: Owner::Unauthenticated,
                number: 0,
            }),
        };
        connection.set_idle(Some(Owner::Unauthenticated));
        connection
    }

    /// Closes the longest-idle connection of the key with the most idle connections.
    ///
    /// Unauthenticated connections go first, but only while they exceed a quarter of the limit.
    /// Otherwise new connections would evict each other before sending their first request.
    fn displace_one(&self) {
        let mut idle = lock(&self.idle);
        let candidates = idle.by_owner.iter().filter_map(|(owner, connections)| {
            let eviction_priority = match owner {
                Owner::Unauthenticated if connections.len() > self.max / 4 => usize::MAX,
                Owner::Unauthenticated => 0,
                Owner::Key(_) => connections.len(),
            };
            let (oldest, _) = connections.first_key_value()?;
            Some((eviction_priority, Reverse(*oldest), owner))
        });
        let Some((_, Reverse(number), owner)) = candidates.max() else {
            return;
        };

        let owner = owner.clone();
        if let Some(displaced) = idle.remove(&owner, number) {
            displaced.notify_one();
            idle.displaced_count += 1;
        }
    }

    pub(crate) fn report(&self) -> Value {
        let used = self.max - self.permits.available_permits();
        json!({ "used": used, "max": self.max, "displaced": lock(&self.idle).displaced_count })
    }
}

impl Idle {
    fn remove(&mut self, owner: &Owner, number: u64) -> Option<Arc<Notify>> {
        let connections = self.by_owner.get_mut(owner)?;
        let removed = connections.remove(&number);
        if connections.is_empty() {
            self.by_owner.remove(owner);
        }
        removed
    }
}

impl Connection {
    pub(crate) async fn displaced(&self) {
        self.displaced.notified().await;
    }

    /// Attributes the connection to `key` once a request's headers are authenticated. It stays
    /// idle, because the body may never arrive.
    pub(crate) fn attribute_to(&self, key: &KeyFile) {
        self.set_idle(Some(Owner::Key(key.clone())));
    }

    pub(crate) fn mark_busy(&self, key: &KeyFile) -> BusyGuard<'_> {
        self.set_idle(None);
        BusyGuard {
            connection: self,
            key: key.clone(),
        }
    }

    /// Permanently moves the connection under the stream limit, where it can't be displaced.
    pub(crate) fn become_stream(&self, slot: Arc<Slot>) {
        self.set_idle(None);
        *lock(&self.kind) = Kind::Stream { _slot: slot };
    }

    /// Marks the connection as newly idle under `new_owner`, or as busy if that is `None`.
    fn set_idle(&self, new_owner: Option<Owner>) {
        let Kind::Ordinary { owner, number, .. } = &mut *lock(&self.kind) else {
            return;
        };

        let mut idle = lock(&self.connections.idle);
        idle.remove(owner, *number);
        let Some(new_owner) = new_owner else {
            return;
        };

        idle.last_number += 1;
        *owner = new_owner.clone();
        *number = idle.last_number;
        idle.by_owner
            .entry(new_owner)
            .or_default()
            .insert(*number, Arc::clone(&self.displaced));
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.set_idle(None);
    }
}

impl Drop for BusyGuard<'_> {
    fn drop(&mut self) {
        self.connection.attribute_to(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[tokio::test]
    async fn unauthenticated_clients_are_displaced_first_and_calls_in_flight_never() {
        let all = full().await;
        let _call = all[0].mark_busy(&None);
        all[1].attribute_to(&None);
        assert_eq!(
            [(); 4].map(|()| displace(&all)),
            [Some(2), Some(1), Some(3), None]
        );
    }

    #[tokio::test]
    async fn the_key_with_the_most_idle_connections_loses_one() {
        let all = full().await;
        for (connection, name) in all.iter().zip(["a", "b", "b", "b"]) {
            connection.attribute_to(&Some(Path::new(name).into()));
        }
        assert_eq!([(); 4].map(|()| displace(&all)), [1, 2, 0, 3].map(Some));
    }

    async fn full() -> [Connection; 4] {
        let connections = Connections::new(4);
        [
            connections.admit().await,
            connections.admit().await,
            connections.admit().await,
            connections.admit().await,
        ]
    }

    /// Displaces a connection and returns its index.
    fn displace(all: &[Connection]) -> Option<usize> {
        all[0].connections.displace_one();
        all.iter().position(|one| {
            pin!(one.displaced())
                .poll(&mut Context::from_waker(Waker::noop()))
                .is_ready()
        })
    }
}
