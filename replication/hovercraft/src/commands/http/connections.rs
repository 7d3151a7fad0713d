//! The limit on open connections. At the limit, a new connection displaces an idle one. So
//! connections that send nothing, or send slowly, keep no caller out.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::limits::Slot;
use super::lock;

/// Time after which the server looks again for a connection to displace.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The open connections, except those that carry an event stream.
#[derive(Debug)]
pub(super) struct Connections {
    max: usize,
    room: Arc<Semaphore>,
    idle: Mutex<Idle>,
}

/// The connections that wait for their caller, by the order in which they began to wait.
#[derive(Debug, Default)]
struct Idle {
    /// Connections on which the server has admitted no request yet.
    unproved: BTreeMap<u64, Arc<Notify>>,
    proved: BTreeMap<u64, Arc<Notify>>,
    newest: u64,
    displaced: u64,
}

/// An open connection's share of the limit. Dropping it makes room for another connection.
#[derive(Debug)]
pub(super) struct Connection {
    of: Arc<Connections>,
    displaced: Arc<Notify>,
    place: Mutex<Place>,
}

#[derive(Debug)]
enum Place {
    /// The connection counts towards the limit of connections, not towards that of streams. It
    /// remembers the last number that it had in [`Idle`].
    Ordinary {
        _room: OwnedSemaphorePermit,
        number: u64,
    },
    Stream {
        _slot: Arc<Slot>,
    },
}

/// Protects a connection from being displaced, until it is dropped.
#[derive(Debug)]
pub(super) struct Busy<'a>(&'a Connection);

impl Connections {
    pub(super) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max, room: Arc::new(Semaphore::new(max)), idle: Mutex::default() })
    }

    /// Waits until a new connection fits into the limit, and displaces an idle connection if
    /// necessary.
    pub(super) async fn admit(self: &Arc<Self>) -> Connection {
        let room = loop {
            if self.room.available_permits() == 0 {
                self.displace_one();
            }
            if let Ok(Ok(room)) = tokio::time::timeout(RETRY_AFTER, Arc::clone(&self.room).acquire_owned()).await {
                break room;
            }
        };
        let place = Mutex::new(Place::Ordinary { _room: room, number: 0 });
        let connection = Connection { of: Arc::clone(self), displaced: Arc::default(), place };
        connection.set_idle(Some(false));
        connection
    }

    /// Tells the connection that has been idle longest to close. Connections without an admitted
    /// request ("unproved") go first, but may keep a quarter of the limit. Otherwise new
    /// connections would displace each other before their first requests.
    fn displace_one(&self) {
        let mut idle = lock(&self.idle);
        let is_crowded = idle.unproved.len() > self.max / 4;
        let oldest = if is_crowded { idle.unproved.pop_first() } else { idle.proved.pop_first() };
        if let Some((_, displaced)) = oldest.or_else(|| idle.unproved.pop_first()) {
            displaced.notify_one();
            idle.displaced += 1;
        }
    }

    pub(super) fn report(&self) -> Value {
        let used = self.max - self.room.available_permits();
        json!({ "used": used, "max": self.max, "displaced": lock(&self.idle).displaced })
    }
}

impl Connection {
    /// Completes when the connection has to close.
    pub(super) async fn displaced(&self) {
        self.displaced.notified().await;
    }

    /// Notes that the server has admitted a request, whose body may still be missing.
    pub(super) fn prove(&self) {
        self.set_idle(Some(true));
    }

    /// Notes that a request is complete, and that the server works on it.
    pub(super) fn busy(&self) -> Busy<'_> {
        self.set_idle(None);
        Busy(self)
    }

    /// Counts the connection as a stream until it closes.
    pub(super) fn become_stream(&self, slot: Arc<Slot>) {
        self.set_idle(None);
        *lock(&self.place) = Place::Stream { _slot: slot };
    }

    /// Makes the connection the newest idle one. `is_proved` says whether the server has admitted
    /// one of its requests. With `None`, the connection stops being idle.
    fn set_idle(&self, is_proved: Option<bool>) {
        let Place::Ordinary { number, .. } = &mut *lock(&self.place) else { return };
        let Idle { unproved, proved, newest, .. } = &mut *lock(&self.of.idle);
        unproved.remove(number);
        proved.remove(number);
        if let Some(is_proved) = is_proved {
            *newest += 1;
            *number = *newest;
            if is_proved { proved } else { unproved }.insert(*number, Arc::clone(&self.displaced));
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
        self.0.prove();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[tokio::test]
    async fn strangers_are_displaced_first_and_calls_in_flight_never() {
        let (room, mut all) = (Connections::new(4), Vec::new());
        for _ in 0..4 {
            all.push(room.admit().await);
        }
        let _call = all[0].busy();
        all[1].prove();
        let next = || {
            room.displace_one();
            all.iter().position(|one| pin!(one.displaced()).poll(&mut Context::from_waker(Waker::noop())).is_ready())
        };
        assert_eq!([next(), next(), next(), next()], [Some(2), Some(1), Some(3), None]);
    }
}
