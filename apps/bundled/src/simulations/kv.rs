//! The key-value store under faults, with requests of all kinds.
//!
//! Each plain value and each counter must be linearizable according to [`KeyModel`]. That model
//! knows neither time nor other keys, so expiries, scans and watches get only the checks that the
//! simulator applies to every service.

use std::time::Duration;

use bytes::Bytes;
use history::linearizability::kv::{KeyModel, KeyOp, Op};
use hovercraft::simulator::{SimulatedClient, Simulation, check};
use hovercraft_kv::{Kv, Request, Response, checked};
use rand::Rng;
use rand::rngs::SmallRng;

// The prefixes of the three kinds of keys.
const COUNTERS: &str = "counter/";
const EXPIRING: &str = "expiring/";
const VALUES: &str = "value/";

/// Number of keys of each kind. It is small, so that operations conflict.
const KEYS: u32 = 3;
/// Maximum lifetime of an expiring value. Most expire while faults still occur.
const TTL_MAX_MS: u64 = 200;

pub(crate) fn simulation() -> Simulation {
    check(Kv::default)
        .requests(|rng, client| request(rng, client).encode())
        .describe(describe_request, describe_response)
        .model_by_part::<KeyModel, Bytes>(modelled, |response| checked::reply(&response).ok())
        .into()
}

fn request(rng: &mut SmallRng, client: &SimulatedClient) -> Request {
    let any_kind = [COUNTERS, EXPIRING, VALUES][rng.random_range(0..3)];
    match rng.random_range(0..100) {
        0..30 => Request::Get {
            key: key(any_kind, rng),
        },
        30..45 => Request::Set {
            key: key(VALUES, rng),
            value: value(rng),
        },
        45..55 => Request::Cas {
            key: key(VALUES, rng),
            expect: last_seen(client),
            new: value(rng),
        },
        55..70 => Request::Incr {
            key: key(COUNTERS, rng),
            delta: rng.random_range(1..1 << 32),
        },
        70..80 => {
            let ttl = Duration::from_millis(rng.random_range(1..=TTL_MAX_MS));
            Request::SetFor {
                key: key(EXPIRING, rng),
                value: value(rng),
                ttl,
            }
        }
        80..85 => Request::Del {
            key: key(any_kind, rng),
        },
        85..95 => Request::Scan {
            start: key(any_kind, rng),
            end: None,
            limit: rng.random_range(1..=5),
        },
        95..98 => Request::Watch {
            prefix: any_kind.into(),
        },
        _ => Request::Quota { bytes: None },
    }
}

fn key(prefix: &str, rng: &mut SmallRng) -> Bytes {
    format!("{prefix}{}", rng.random_range(0..KEYS)).into()
}

/// Returns a value that is practically unique, so that a read shows which write it has seen.
fn value(rng: &mut SmallRng) -> Bytes {
    format!("{:08x}", rng.random::<u32>()).into()
}

/// Returns the value in the client's last reply. Expecting it lets some swaps succeed.
fn last_seen(client: &SimulatedClient) -> Option<Bytes> {
    match Response::decode(client.last_reply_bytes()?).ok()? {
        Response::Value(value) | Response::Mismatch(value) => value,
        _ => None,
    }
}

/// Returns the key and the operation of a request that the model can judge.
fn modelled(request: Bytes) -> Option<(Bytes, KeyOp)> {
    match checked::operation(&request).ok()? {
        Op::Key { key, op } if !key.starts_with(EXPIRING.as_bytes()) => Some((key, op)),
        _ => None,
    }
}

fn describe_request(bytes: &[u8]) -> String {
    let request = Request::decode(&Bytes::copy_from_slice(bytes));
    request.map_or_else(|error| error.to_string(), |request| format!("{request:?}"))
}

fn describe_response(bytes: &[u8]) -> String {
    let response = Response::decode(&Bytes::copy_from_slice(bytes));
    response.map_or_else(
        |error| error.to_string(),
        |response| format!("{response:?}"),
    )
}
