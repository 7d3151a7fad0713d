//! The limit on open connections. At the limit, a new connection displaces an idle one. So
//! connections that send nothing, or send slowly, keep no caller out.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::caller::KeyFile;
use crate::limits::Slot;
use crate::sync::lock;

/// Time after which a server at its connection limit looks again for an idle connection that it can
/// close to make room for a new one.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The open connections, except those that carry an event stream.
#[derive(Debug)]
pub(crate) struct Connections {
    max: usize,
    room: Arc<Semaphore>,
    idle: Mutex<Idle>,
}

/// The idle connections, which wait for input from their caller. They are numbered in the order in
/// which they became idle.
#[derive(Debug, Default)]
struct Idle {
    /// The idle connections, grouped by the credential (key file) of their last accepted request.
    /// Connections that have had no accepted request form one group. Each group maps a number,
    /// which gives the order in which connections became idle, to the signal that closes the
    /// connection.
    by_owner: BTreeMap<Owner, BTreeMap<u64, Arc<Notify>>>,
    newest: u64,
    displaced: u64,
}

/// The party to which an idle connection is attributed when the server chooses a connection to
/// close.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Owner {
    /// The server has admitted no request on the connection yet.
    Stranger,
    /// The connection is attributed to the credential (key file) of the last request that the
    /// server has admitted on it.
    Key(KeyFile),
}

/// A permit for one open HTTP connection, which counts towards the server's connection limit.
/// Dropping it makes room for another connection.
#[derive(Debug)]
pub(crate) struct Connection {
    of: Arc<Connections>,
    displaced: Arc<Notify>,
    place: Mutex<Place>,
}

#[derive(Debug)]
enum Place {
    /// An HTTP connection that is not an event stream, and so counts towards the general connection
    /// limit. `owner` is the caller to which the connection is attributed. `owner` and `number`
    /// together are the key of the connection's latest entry in the list of [`Idle`] connections.
    Ordinary {
        _room: OwnedSemaphorePermit,
        owner: Owner,
        number: u64,
    },
    Stream {
        _slot: Arc<Slot>,
    },
}

/// Guard that keeps the server from closing a connection to make room for a new one, until it is
/// dropped.
#[derive(Debug)]
pub(crate) struct Busy<'a>(&'a Connection, KeyFile);

impl Connections {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            max,
            room: Arc::new(Semaphore::new(max)),
            idle: Mutex::default(),
        })
    }

    /// Waits until a new connection fits into the limit, and displaces an idle connection if
    /// necessary.
    pub(crate) async fn admit(self: &Arc<Self>) -> Connection {
        let room = loop {
            if self.room.available_permits() == 0 {
                self.displace_one();
            }
            if let Ok(Ok(room)) =
                tokio::time::timeout(RETRY_AFTER, Arc::clone(&self.room).acquire_owned()).await
            {
                break room;
            }
        };
        let place = Mutex::new(Place::Ordinary {
            _room: room,
            owner: Owner::Stranger,
            number: 0,
        });
        let connection = Connection {
            of: Arc::clone(self),
            displaced: Arc::default(),
            place,
        };
        connection.set_idle(Some(Owner::Stranger));
        connection
    }

    /// Closes one idle connection to make room for a new one. It picks the credential with the most
    /// idle connections, and among those closes the one that has been idle longest.
    ///
    /// Connections with no accepted request yet are closed first, but only while they take up more
    /// than a quarter of the connection limit. Without that threshold, new connections would evict
    /// each other before sending their first request.
    fn displace_one(&self) {
        let mut idle = lock(&self.idle);
        let oldest = idle.by_owner.iter().filter_map(|(owner, own)| {
            let weight = match owner {
                Owner::Stranger if own.len() > self.max / 4 => usize::MAX,
                Owner::Stranger => 0,
                Owner::Key(_) => own.len(),
            };
            Some((weight, Reverse(*own.first_key_value()?.0), owner))
        });
        let oldest = oldest
            .max()
            .map(|(_, Reverse(number), owner)| (owner.clone(), number));
        if let Some(displaced) = oldest.and_then(|(owner, number)| idle.remove(&owner, number)) {
            displaced.notify_one();
            idle.displaced += 1;
        }
    }

    pub(crate) fn report(&self) -> Value {
        let used = self.max - self.room.available_permits();
        json!({ "used": used, "max": self.max, "displaced": lock(&self.idle).displaced })
    }
}

impl Idle {
    /// Removes a connection from the idle ones, and returns the signal that closes it.
    fn remove(&mut self, owner: &Owner, number: u64) -> Option<Arc<Notify>> {
        let own = self.by_owner.get_mut(owner)?;
        let removed = own.remove(&number);
        if own.is_empty() {
            self.by_owner.remove(owner);
        }
        removed
    }
}

impl Connection {
    /// Completes when the server has chosen to close this idle connection to make room for a new
    /// one.
    pub(crate) async fn displaced(&self) {
        self.displaced.notified().await;
    }

    /// Attributes the connection to the caller with the key file `key`, after the server has
    /// accepted the headers of an HTTP request on it. The connection counts as idle, because the
    /// body may still be missing.
    pub(crate) fn prove(&self, key: &KeyFile) {
        self.set_idle(Some(Owner::Key(key.clone())));
    }

    /// Marks the connection as busy while the server works on a fully received request. Until the
    /// returned guard is dropped, the server does not close this connection to make room for a new
    /// one.
    pub(crate) fn busy(&self, key: &KeyFile) -> Busy<'_> {
        self.set_idle(None);
        Busy(self, key.clone())
    }

    /// Counts this HTTP connection as an event stream until it closes, so it is never closed for
    /// being idle. It holds `slot`, its reservation under the limit on streams.
    pub(crate) fn become_stream(&self, slot: Arc<Slot>) {
        self.set_idle(None);
        *lock(&self.place) = Place::Stream { _slot: slot };
    }

    /// Marks the connection as idle from now on, and attributes it to the party `new`. With `None`,
    /// marks it as busy. The server uses this attribution when it chooses an idle connection to
    /// close.
    fn set_idle(&self, new: Option<Owner>) {
        let Place::Ordinary { owner, number, .. } = &mut *lock(&self.place) else {
            return;
        };
        let mut idle = lock(&self.of.idle);
        idle.remove(owner, *number);
        if let Some(new) = new {
            idle.newest += 1;
            (*owner, *number) = (new.clone(), idle.newest);
            idle.by_owner
                .entry(new)
                .or_default()
                .insert(*number, Arc::clone(&self.displaced));
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.set_idle(None);
    }
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.0.prove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[tokio::test]
    async fn strangers_are_displaced_first_and_calls_in_flight_never() {
        let all = full().await;
        let _call = all[0].busy(&None);
        all[1].prove(&None);
        assert_eq!(
            [(); 4].map(|()| displace(&all)),
            [Some(2), Some(1), Some(3), None]
        );
    }

    #[tokio::test]
    async fn the_key_with_the_most_idle_connections_loses_one() {
        let all = full().await;
        all.iter()
            .zip(["a", "b", "b", "b"])
            .for_each(|(one, name)| one.prove(&Some(Path::new(name).into())));
        assert_eq!([(); 4].map(|()| displace(&all)), [1, 2, 0, 3].map(Some));
    }

    async fn full() -> [Connection; 4] {
        let room = Connections::new(4);
        [
            room.admit().await,
            room.admit().await,
            room.admit().await,
            room.admit().await,
        ]
    }

    /// Displaces a connection, and returns its position.
    fn displace(all: &[Connection]) -> Option<usize> {
        all[0].of.displace_one();
        all.iter().position(|one| {
            pin!(one.displaced())
                .poll(&mut Context::from_waker(Waker::noop()))
                .is_ready()
        })
    }
}
