//! What an operator needs from its driver: [`Transport`].

use std::io;
use std::time::Duration;

use hovercraft_core::client::Endpoint;
use r2p2::Instant;
use r2p2::client::Completion;

use crate::BoxFuture;

/// The network access and the clock with which administrative commands run. An implementation
/// connects a client endpoint to the network.
pub trait Transport {
    /// Returns the time by which the operator measures its pauses and time limits.
    fn now(&self) -> Instant;

    /// Runs `call` once with the client endpoint and the current time. Packets that the endpoint
    /// queues are sent during the next call of [`completions`](Self::completions).
    fn lend_endpoint(&mut self, call: &mut dyn FnMut(&mut Endpoint, Instant));

    /// Sends and receives until a request has ended, for at most `timeout`. Returns all requests
    /// that have ended since the last call.
    fn completions(&mut self, timeout: Duration) -> BoxFuture<'_, io::Result<Vec<Completion>>>;
}

impl dyn Transport + '_ {
    /// Like [`lend_endpoint`](Transport::lend_endpoint), but returns the result of `call`.
    pub(super) fn with_endpoint<R>(&mut self, call: impl FnOnce(&mut Endpoint, Instant) -> R) -> R {
        let mut call = Some(call);
        let mut result = None;
        self.lend_endpoint(&mut |endpoint, now| {
            result = call.take().map(|call| call(endpoint, now))
        });
        result.expect("a transport lends its endpoint exactly once")
    }
}
