//! Clients of a scenario.

use std::time::Duration;

use bytes::Bytes;
use r2p2::client::{Class, Completion, Outcome, Ticket};

use super::{TIMEOUT, give_up};
use simulator::World;
use simulator::registers::{Request, decode_reply};

/// An operation that a client of a scenario can submit: a request to the test service `Registers`,
/// or arbitrary bytes with their class.
pub trait Operation {
    /// Returns whether the client treats this operation as a read or as a write. The service
    /// classifies the request independently.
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

/// Handle for a client of a scenario.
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

    /// Submits the same operation several times at once.
    pub fn begin_many(&mut self, count: usize, operation: impl Operation) -> Vec<Ticket> {
        (0..count)
            .map(|_| {
                self.world
                    .client_mut(self.number)
                    .submit(operation.class(), operation.body())
            })
            .collect()
    }

    /// Submits several operations at once, so that the client may bundle them into one request.
    pub fn begin_together(
        &mut self,
        operations: impl IntoIterator<Item = impl Operation>,
    ) -> Vec<Ticket> {
        self.world
            .client_mut(self.number)
            .submit_together(operations.into_iter().map(|one| (one.class(), one.body())))
    }

    /// Returns the number of operations that have not ended.
    pub fn outstanding(&self) -> usize {
        self.world.client(self.number).outstanding()
    }

    /// Gives up an operation.
    pub fn cancel(&mut self, ticket: Ticket) {
        self.world.client_mut(self.number).cancel(ticket);
    }

    /// Waits until `count` more operations have ended. Returns their completions in the order in
    /// which they ended. Completions that an earlier call has returned do not count.
    ///
    /// # Panics
    /// If the operations do not end within [`TIMEOUT`].
    #[track_caller]
    pub fn end(&mut self, count: usize) -> Vec<Completion> {
        self.end_within(TIMEOUT, count)
    }

    /// Waits like [`end`](Self::end), but with a different time limit.
    ///
    /// # Panics
    /// If the operations do not end within `limit`.
    #[track_caller]
    pub fn end_within(&mut self, limit: Duration, count: usize) -> Vec<Completion> {
        let mut done = Vec::new();
        let number = self.number;
        let all = self.world.run_until(limit, |world| {
            done.extend(
                world
                    .client_mut(number)
                    .take_completions()
                    .into_iter()
                    .map(|(_, completion)| completion),
            );
            done.len() >= count
        });
        if !all {
            give_up(
                self.world,
                &format!(
                    "{count} operations of c{number} have ended ({} have)",
                    done.len()
                ),
            );
        }
        done
    }

    /// Submits an operation, and returns the outcome of the client's next completion. So the client
    /// should have no other operation outstanding.
    #[track_caller]
    pub fn call(&mut self, operation: impl Operation) -> Outcome {
        self.begin(operation);
        self.end(1).remove(0).outcome
    }

    /// Submits an operation on the registers and returns the number in its reply.
    ///
    /// # Panics
    /// If the operation is not answered.
    #[track_caller]
    pub fn value(&mut self, request: Request) -> u64 {
        match self.call(request) {
            Outcome::Ok(reply) => decode_reply(&reply).expect("registers answer with numbers"),
            other => panic!("{request:?} ended as {other:?}"),
        }
    }

    /// Waits for the reply to the client's only outstanding operation, and returns the number in
    /// that reply.
    ///
    /// # Panics
    /// If the operation is not answered within `limit`.
    #[track_caller]
    pub fn answer_within(&mut self, limit: Duration) -> u64 {
        match self.end_within(limit, 1).remove(0).outcome {
            Outcome::Ok(reply) => decode_reply(&reply).expect("registers answer with numbers"),
            other => panic!("an operation ended as {other:?}"),
        }
    }

    /// Submits an operation like [`value`](Self::value), but with a different time limit.
    #[track_caller]
    pub fn value_within(&mut self, limit: Duration, request: Request) -> u64 {
        self.begin(request);
        self.answer_within(limit)
    }

    /// Waits until `count` operations are answered, and returns the numbers in their replies, in
    /// ascending order.
    ///
    /// # Panics
    /// If an operation is not answered.
    #[track_caller]
    pub fn values(&mut self, count: usize) -> Vec<u64> {
        let mut values: Vec<u64> = Vec::new();
        for completion in self.end(count) {
            match completion.outcome {
                Outcome::Ok(reply) => {
                    values.push(decode_reply(&reply).expect("registers answer with numbers"))
                }
                other => panic!("an operation ended as {other:?}"),
            }
        }
        values.sort_unstable();
        values
    }
}
