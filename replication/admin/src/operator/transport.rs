//! The interface between an operator and its driver.

use std::io;
use std::time::Duration;

use hovercraft_core::client::Endpoint;
use r2p2::Instant;
use r2p2::client::Completion;

use crate::BoxFuture;

/// Connects an operator's client endpoint to a network and a clock.
pub trait Transport {
    /// Returns the time used for pauses and timeouts.
    fn now(&self) -> Instant;

    /// Runs `call` once with the endpoint and the current time.
    ///
    /// Any packets that it queues are sent by the next call to [`completions`](Self::completions).
    fn lend_endpoint(&mut self, call: &mut dyn FnMut(&mut Endpoint, Instant));

    /// Drives I/O until a request completes or `timeout` expires, and returns all completions since
    /// the last call.
    fn completions(&mut self, timeout: Duration) -> BoxFuture<'_, io::Result<Vec<Completion>>>;
}

impl dyn Transport + '_ {
    pub(super) fn with_endpoint<R>(&mut self, call: impl FnOnce(&mut Endpoint, Instant) -> R) -> R {
        let mut call = Some(call);
        let mut result = None;
        self.lend_endpoint(&mut |endpoint, now| {
            result = call.take().map(|call| call(endpoint, now))
        });
        result.expect("a transport lends its endpoint exactly once")
    }
}
