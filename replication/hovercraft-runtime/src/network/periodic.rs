//! A thread that checks the network of a process at regular intervals.

use std::io;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};

/// Handle of the thread. Dropping it ends the thread and waits for that, so that its sockets are
/// closed.
#[derive(Debug)]
pub(crate) struct Periodic {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Periodic {
    /// Time between two looks.
    pub(crate) const INTERVAL: Duration = Duration::from_millis(250);

    pub(crate) fn spawn(name: String, mut look: impl FnMut() + Send + 'static) -> io::Result<Self> {
        let (stop, is_stopped) = bounded(0);
        let thread = thread::Builder::new().name(name).spawn(move || {
            look();
            while is_stopped.recv_timeout(Self::INTERVAL) == Err(RecvTimeoutError::Timeout) {
                look();
            }
        })?;
        Ok(Self { stop: Some(stop), thread: Some(thread) })
    }

    /// Never waits for the thread, because a name server can keep it for seconds.
    pub(crate) fn detached(mut self) -> Self {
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
