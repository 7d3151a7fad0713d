//! A thread that checks the network of a process at regular intervals.

use std::io;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};

/// Handle of a thread that calls a function at regular intervals. Dropping it ends the thread and
/// waits for that, so that the thread's sockets are closed.
#[derive(Debug)]
pub struct Periodic {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Periodic {
    /// Time between two calls of the thread's function.
    pub(crate) const INTERVAL: Duration = Duration::from_millis(250);

    /// Starts a thread that calls `look` immediately, and then four times a second.
    pub fn spawn(name: String, mut look: impl FnMut() + Send + 'static) -> io::Result<Self> {
        let (stop, is_stopped) = bounded(0);
        let thread = thread::Builder::new().name(name).spawn(move || {
            look();
            while is_stopped.recv_timeout(Self::INTERVAL) == Err(RecvTimeoutError::Timeout) {
                look();
            }
        })?;
        Ok(Self {
            stop: Some(stop),
            thread: Some(thread),
        })
    }

    /// Makes dropping this handle return without waiting for the thread, which a name server can
    /// block for seconds.
    pub fn detached(mut self) -> Self {
        self.thread = None;
        self
    }
}

impl Drop for Periodic {
    fn drop(&mut self) {
        self.stop = None;
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
    }
}
