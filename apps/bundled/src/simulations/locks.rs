//! Checks that a lock never reverts to a former holder.
//!
//! These clients send random requests. The tests in `hovercraft-locks` simulate clients that follow
//! the protocol, and check mutual exclusion.

use hovercraft::simulator::{Model, SimulatedClient, Simulation, check};
use hovercraft_locks::{LEASE_MIN, Locks, Reply, Request};
use rand::RngExt;
use rand::rngs::SmallRng;

const LOCK_COUNT: u32 = 2;

pub(crate) fn simulation() -> Simulation {
    check(Locks::default)
        .optional_keys()
        .requests(random_request)
        .invariant(Locks::is_consistent)
        .model_by_part::<Fencing, String>(
            |request| Some((lock_name(request)?, ())),
            |reply| Some(fencing_token(&reply)),
        )
        .into()
}

fn random_request(rng: &mut SmallRng, client: &SimulatedClient) -> Request {
    let name = format!("lock-{}", rng.random_range(0..LOCK_COUNT));
    match rng.random_range(0..100) {
        0..40 => Request::Claim {
            name,
            owner: format!("client {}", client.number()),
            // Short enough to expire within a run.
            lease: rng.random_range(LEASE_MIN..2 * LEASE_MIN),
            wait: rng.random_ratio(3, 4),
        },
        40..55 => Request::Renew { name },
        55..80 => Request::Release { name },
        80..82 => Request::EndWait {
            name: rng.random_ratio(3, 4).then_some(name),
        },
        82..90 => Request::List { after: None },
        _ => Request::List { after: Some(name) },
    }
}

fn lock_name(request: Request) -> Option<String> {
    match request {
        Request::Claim { name, .. } | Request::Renew { name } | Request::Release { name } => {
            Some(name)
        }
        Request::List { .. } | Request::EndWait { .. } => None,
    }
}

fn fencing_token(reply: &Reply) -> Option<u64> {
    match reply {
        Reply::Held { token } => Some(*token),
        _ => None,
    }
}

/// Models a resource that tracks the highest fencing token and rejects any lower one.
enum Fencing {}

impl Model for Fencing {
    type Op = ();
    /// The client's token, if it holds the lock.
    type Ret = Option<u64>;
    type State = u64;

    fn init() -> u64 {
        0
    }

    fn step(highest: &u64, (): &(), reply: Option<&Option<u64>>) -> Option<u64> {
        match reply {
            Some(Some(token)) if token < highest => None,
            Some(Some(token)) => Some(*token),
            Some(None) | None => Some(*highest),
        }
    }

    fn observes_only((): &(), reply: Option<&Option<u64>>) -> bool {
        !matches!(reply, Some(Some(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_model_rejects_only_a_former_holder() {
        let step = |token| Fencing::step(&5, &(), Some(&token));
        assert_eq!(
            [Some(4), Some(5), Some(6), None].map(step),
            [None, Some(5), Some(6), Some(5)]
        );
    }
}
