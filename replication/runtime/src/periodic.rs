//! A thread for periodic network checks.

use std::io;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};

/// A thread that calls a function periodically. Dropping the handle joins the thread, so that its
/// sockets are closed.
#[derive(Debug)]
pub struct Periodic {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Periodic {
    pub(crate) const INTERVAL: Duration = Duration::from_millis(250);

    /// Starts a thread that calls `task` immediately, and then four times a second.
    pub fn spawn(name: String, mut task: impl FnMut() + Send + 'static) -> io::Result<Self> {
        let (stop, stopped) = bounded(0);
        let thread = thread::Builder::new().name(name).spawn(move || {
            task();
            while stopped.recv_timeout(Self::INTERVAL) == Err(RecvTimeoutError::Timeout) {
                task();
            }
        })?;
        Ok(Self {
            stop: Some(stop),
            thread: Some(thread),
        })
    }

    /// Makes drop return without joining the thread, which DNS can block for seconds.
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
