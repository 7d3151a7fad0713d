//! Polls the membership and leader in a background thread.

use std::io;
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hovercraft_config::ClientOptions;
use hovercraft_control::admin::Operator;
use hovercraft_core::admin::MembersReport;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Watch {
    known: Arc<Mutex<Option<MembersReport>>>,
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Watch {
    pub(super) fn new(options: &ClientOptions) -> io::Result<Self> {
        let mut operator = Operator::connect(options).map_err(io::Error::other)?;
        let known = Arc::new(Mutex::new(None));
        let (stop, stopped) = mpsc::channel::<()>();
        let shared = Arc::clone(&known);
        let thread = thread::spawn(move || {
            while stopped.recv_timeout(POLL_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
                let report = operator.members(Duration::from_millis(500)).ok();
                *shared.lock().unwrap_or_else(PoisonError::into_inner) = report;
            }
        });
        Ok(Self {
            known,
            stop: Some(stop),
            thread: Some(thread),
        })
    }

    pub(super) fn known(&self) -> Option<MembersReport> {
        self.known
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        // Dropping the sender stops the thread.
        self.stop = None;
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
    }
}
