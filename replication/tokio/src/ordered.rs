use std::sync::Arc;

use bytes::Bytes;
use hovercraft_runtime::client::{CallError, CallErrorKind, Executed};
use r2p2::client::Ticket;
use tokio::sync::oneshot;

use crate::{CallResult, Driver};

/// A write of an ordered handle, cancelled if dropped before it completes.
pub(crate) struct OrderedWrite {
    driver: Arc<Driver>,
    ticket: Ticket,
    /// `None` once it is being awaited.
    answer: Option<oneshot::Receiver<CallResult>>,
    is_complete: bool,
}

impl OrderedWrite {
    /// Queues the write, unless more than `known_failures` ordered writes have failed.
    pub(crate) fn submit(
        driver: &Arc<Driver>,
        known_failures: u64,
        body: Bytes,
    ) -> Result<Self, CallError> {
        let (caller, answer) = oneshot::channel();
        let ticket = driver.shared.start(|state| {
            let reason = "an earlier ordered write has failed; take a new handle to continue";
            let refusal = (CallErrorKind::Cancelled, reason);
            let ticket = (state.connection).submit_ordered(body, known_failures, refusal)?;
            state.pending_calls.insert(ticket, caller);
            Ok::<_, CallError>(ticket)
        })??;
        Ok(Self {
            driver: Arc::clone(driver),
            ticket,
            answer: Some(answer),
            is_complete: false,
        })
    }

    pub(crate) async fn result(mut self) -> CallResult {
        let shared = &self.driver.shared;
        let answer = match self.answer.take() {
            Some(answer) => shared.answer(answer).await,
            None => None,
        };
        self.is_complete = true;
        answer.unwrap_or_else(|| Err(shared.stopped(Executed::Maybe)))
    }
}

impl Drop for OrderedWrite {
    fn drop(&mut self) {
        if !self.is_complete {
            self.driver.shared.cancel(self.ticket);
        }
    }
}
