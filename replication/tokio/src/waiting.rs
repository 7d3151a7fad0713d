use std::future::poll_fn;
use std::pin::pin;

use bytes::Bytes;
use hovercraft_runtime::client::{Executed, Waiter};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::{CallResult, Driver, Operation};

/// A waiting read in flight.
#[derive(Debug)]
pub(crate) struct WaitingRead {
    pub(crate) waiter: Waiter,
    /// As for a subscription, only then is the watchdog needed. Otherwise it would wake every idle
    /// subscriber many times per wait.
    pub(crate) is_awaited_elsewhere: bool,
}

impl Driver {
    /// Like [`run`](Self::run), for a read that waits for news.
    pub(crate) async fn run_waiting(&self, request: Bytes, waiter: Waiter) -> CallResult {
        let shared = &self.shared;
        let (caller, answer) = oneshot::channel();
        let ticket = {
            let mut state = shared.running()?;
            let ticket = state.connection.submit_waiting(request, &waiter)?;
            let read = WaitingRead {
                waiter,
                is_awaited_elsewhere: false,
            };
            state.pending_calls.insert(ticket, caller);
            state.waiting_reads.insert(ticket, read);
            ticket
        };
        shared.wake_driver.notify_one();
        let mut operation = Operation {
            shared,
            ticket,
            is_complete: false,
        };

        let mut answer = pin!(shared.answer(answer));
        let answer = poll_fn(|context| {
            let is_elsewhere = !Handle::try_current().is_ok_and(|it| it.id() == self.runtime);
            if is_elsewhere
                && let Ok(mut state) = shared.running()
                && let Some(read) = state.waiting_reads.get_mut(&ticket)
            {
                read.is_awaited_elsewhere = true;
                shared.watch(&mut state);
            }
            answer.as_mut().poll(context)
        })
        .await;
        operation.is_complete = true;
        answer.unwrap_or_else(|| Err(shared.stopped(Executed::Maybe)))
    }
}
