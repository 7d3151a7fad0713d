//! A scenario's clients.

use std::time::Duration;

use bytes::Bytes;
use r2p2::client::{Class, Completion, Outcome, Ticket};

use super::{TIMEOUT, time_out};
use simulator::World;
use simulator::registers::{Request, decode_reply};

/// Something a client can submit: a request to the `Registers` service, or raw bytes with a class.
pub trait Operation {
    /// Whether the client treats this as a read or a write. The service classifies it
    /// independently.
    fn class(&self) -> Class;

    /// Returns the request's bytes.
    fn body(&self) -> Bytes;
}

impl Operation for Request {
    fn class(&self) -> Class {
        if matches!(self, Self::Get(_)) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn body(&self) -> Bytes {
        self.encode()
    }
}

impl<B: Clone + Into<Bytes>> Operation for (Class, B) {
    fn class(&self) -> Class {
        self.0
    }

    fn body(&self) -> Bytes {
        self.1.clone().into()
    }
}

/// A handle for one of a scenario's clients.
#[derive(Debug)]
pub struct ClientHandle<'a> {
    world: &'a mut World,
    number: usize,
}

impl<'a> ClientHandle<'a> {
    pub(super) fn new(world: &'a mut World, number: usize) -> Self {
        Self { world, number }
    }

    /// Submits an operation without waiting for its result.
    pub fn begin(&mut self, operation: impl Operation) -> Ticket {
        self.world
            .client_mut(self.number)
            .submit(operation.class(), operation.body())
    }

    /// Submits the same operation `count` times.
    pub fn begin_many(&mut self, count: usize, operation: impl Operation) -> Vec<Ticket> {
        (0..count)
            .map(|_| {
                self.world
                    .client_mut(self.number)
                    .submit(operation.class(), operation.body())
            })
            .collect()
    }

    /// Submits several operations together, so that the client may bundle them.
    pub fn begin_together(
        &mut self,
        operations: impl IntoIterator<Item = impl Operation>,
    ) -> Vec<Ticket> {
        self.world.client_mut(self.number).submit_together(
            operations
                .into_iter()
                .map(|operation| (operation.class(), operation.body())),
        )
    }

    /// Returns the number of pending operations.
    pub fn outstanding(&self) -> usize {
        self.world.client(self.number).outstanding()
    }

    /// Cancels an operation.
    pub fn cancel(&mut self, ticket: Ticket) {
        self.world.client_mut(self.number).cancel(ticket);
    }

    /// Waits for `count` more completions, and returns them in order.
    ///
    /// # Panics
    /// Panics after [`TIMEOUT`].
    #[track_caller]
    pub fn end(&mut self, count: usize) -> Vec<Completion> {
        self.end_within(TIMEOUT, count)
    }

    /// Like [`end`](Self::end), with a custom time limit.
    ///
    /// # Panics
    /// Panics after `limit`.
    #[track_caller]
    pub fn end_within(&mut self, limit: Duration, count: usize) -> Vec<Completion> {
        let mut done = Vec::new();
        let number = self.number;
        let completed = self.world.run_until(limit, |world| {
            for (_, completion) in world.client_mut(number).take_completions() {
                done.push(completion);
            }
            done.len() >= count
        });

        if !completed {
            let what = format!("c{number} has {count} completions (it has {})", done.len());
            time_out(self.world, &what);
        }
        done
    }

    /// Submits an operation and waits for its outcome. The client should have no other operation
    /// pending, because this returns the next completion.
    #[track_caller]
    pub fn call(&mut self, operation: impl Operation) -> Outcome {
        self.begin(operation);
        self.end(1).remove(0).outcome
    }

    /// Calls the `Registers` service, and returns the number in the reply.
    ///
    /// # Panics
    /// Panics if the operation fails or times out.
    #[track_caller]
    pub fn value(&mut self, request: Request) -> u64 {
        match self.call(request) {
            Outcome::Ok(reply) => decode_reply(&reply).expect("registers answer with numbers"),
            other => panic!("{request:?} ended as {other:?}"),
        }
    }

    /// Waits for the client's only pending operation, and returns the number in the reply.
    ///
    /// # Panics
    /// Panics if the operation fails or takes longer than `limit`.
    #[track_caller]
    pub fn answer_within(&mut self, limit: Duration) -> u64 {
        expect_value(self.end_within(limit, 1).remove(0).outcome)
    }

    /// Like [`value`](Self::value), with a custom time limit.
    #[track_caller]
    pub fn value_within(&mut self, limit: Duration, request: Request) -> u64 {
        self.begin(request);
        self.answer_within(limit)
    }

    /// Waits for `count` replies, and returns their numbers in ascending order.
    ///
    /// # Panics
    /// Panics if an operation fails or times out.
    #[track_caller]
    pub fn values(&mut self, count: usize) -> Vec<u64> {
        let mut values: Vec<u64> = Vec::new();
        for completion in self.end(count) {
            values.push(expect_value(completion.outcome));
        }
        values.sort_unstable();
        values
    }
}

#[track_caller]
fn expect_value(outcome: Outcome) -> u64 {
    match outcome {
        Outcome::Ok(reply) => decode_reply(&reply).expect("registers answer with numbers"),
        other => panic!("an operation ended as {other:?}"),
    }
}
