use hovercraft::simulator::{Model, Simulation, check};
use rand::RngExt;

use crate::counter::{Counter, Request};

pub(crate) fn simulation() -> Simulation {
    let amount = |request| match request {
        Request::Get => 0,
        Request::Add(amount) => amount,
    };

    check(Counter::default)
        .optional_keys()
        // Random amounts make it possible to tell which additions a sum includes.
        .requests(|rng, _| {
            if rng.random() {
                Request::Get
            } else {
                Request::Add(rng.random_range(1..1 << 32))
            }
        })
        .model_by_part::<Sum, ()>(move |request| Some(((), amount(request))), Some)
        .into()
}

/// Models the counter, treating a read as adding 0.
enum Sum {}

impl Model for Sum {
    type Op = u64;
    type Ret = u64;
    type State = u64;

    fn init() -> u64 {
        0
    }

    fn step(sum: &u64, amount: &u64, reply: Option<&u64>) -> Option<u64> {
        let next = sum + amount;
        match reply {
            Some(reply) if *reply != next => None,
            _ => Some(next),
        }
    }

    fn observes_only(amount: &u64, _: Option<&u64>) -> bool {
        *amount == 0
    }

    fn needs(amount: &u64, reply: &u64) -> Option<u64> {
        reply.checked_sub(*amount)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The run has sessionless reads, and about 30 concurrent additions whose replies are lost.
    #[test]
    fn the_log_order_proves_a_history_that_is_too_hard_for_the_search() {
        let simulation = simulation().without_search();
        let case = simulation.parse("--seed 18442243478810944446").unwrap();
        assert_eq!(simulation.run(&case).verdict.to_string(), "clean");
    }
}
