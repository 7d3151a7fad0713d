//! Serves the callers of clients whose runtime is alive, but doesn't run their driver task.
//!
//! A current-thread runtime runs its tasks only inside `block_on`, and any runtime can be blocked.
//! Its timers then stand still too, and callers may have no runtime of their own, so only a thread
//! can keep a call within its timeout. One serves the whole process, and sleeps while nobody waits.

use std::io;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Mutex, PoisonError, Weak};
use std::time::Duration;

use hovercraft_runtime::client::Origin;

use crate::Shared;

const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A handle to the watchdog thread.
#[derive(Clone, Debug)]
pub(crate) struct Watchdog {
    clients: Sender<Weak<Shared>>,
    origin: Origin,
}

impl Watchdog {
    /// Returns this process's watchdog, starting it if necessary.
    pub(crate) fn get() -> io::Result<Self> {
        static RUNNING: Mutex<Option<Watchdog>> = Mutex::new(None);

        let mut running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
        // A fork doesn't copy the thread, which may have been holding the channel's lock.
        std::mem::forget(running.take_if(|watchdog| watchdog.origin.is_inherited()));
        if let Some(watchdog) = &*running {
            return Ok(watchdog.clone());
        }

        let (clients, new_clients) = mpsc::channel();
        std::thread::Builder::new()
            .name("client-watchdog".to_owned())
            .spawn(move || run(&new_clients))?;
        let origin = Origin::here();
        Ok(running.insert(Self { clients, origin }).clone())
    }

    /// Calls [`Shared::stand_in_for_driver`] regularly, until that returns `false`.
    pub(crate) fn watch(&self, client: Weak<Shared>) {
        _ = self.clients.send(client);
    }
}

fn run(new_clients: &Receiver<Weak<Shared>>) {
    while let Ok(first) = new_clients.recv() {
        let mut clients = vec![first];
        while !clients.is_empty() {
            #[expect(clippy::disallowed_methods, reason = "a stalled task causes no event")]
            std::thread::sleep(CHECK_INTERVAL);
            clients.extend(new_clients.try_iter());
            clients.retain(|client| client.upgrade().is_some_and(|it| it.stand_in_for_driver()));
        }
    }
}
