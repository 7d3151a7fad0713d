//! The smallest useful service: a replicated counter.

use hovercraft::{Class, Context, QueryContext, Service};
use serde::{Deserialize, Serialize};

/// A counter.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Counter(u64);

/// A request to the counter, which replies with its current value.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Reads the value.
    Get,
    /// Adds to the value, saturating at `u64::MAX`.
    Add(u64),
}

impl Service for Counter {
    type Request = Request;
    type Reply = u64;
    type Event = ();

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Get) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: Request, _: &mut Context<'_>) -> u64 {
        if let Request::Add(amount) = request {
            self.0 = self.0.saturating_add(amount);
        }
        self.0
    }

    fn query(&self, _: Request, _: &QueryContext) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use hovercraft::testing::Harness;

    use super::*;

    #[test]
    fn writes_change_the_counter_and_reads_do_not() {
        let mut counter = Harness::new(Counter::default);
        assert_eq!(counter.call(&Request::Add(5)), Ok(5));
        assert_eq!(counter.call(&Request::Get), Ok(5));
        assert_eq!(Counter::classify(&Request::Get), Class::Read);
        assert_eq!(Counter::classify(&Request::Add(0)), Class::Write);
        assert_eq!(counter.call(&Request::Add(u64::MAX)), Ok(u64::MAX));
    }
}
