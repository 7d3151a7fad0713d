//! Simulates the key-value store with every kind of request.
//!
//! [`KeyModel`] covers a single key and has no clock, so expiries, scans and watches only get the
//! simulator's generic checks.

use std::time::Duration;

use bytes::Bytes;
use history::linearizability::kv::{KeyModel, KeyOp, Op};
use hovercraft::simulator::{SimulatedClient, Simulation, check};
use hovercraft_kv::{Kv, PAGE_MAX, Request, Response, checked};
use rand::RngExt;
use rand::rngs::SmallRng;

const COUNTERS: &str = "counter/";
const EXPIRING: &str = "expiring/";
const VALUES: &str = "value/";

const KEYS_PER_PREFIX: u32 = 3;
/// Short enough that most values expire while faults are still being injected.
const TTL_MAX_MS: u64 = 200;

pub(crate) fn simulation() -> Simulation {
    check(Kv::default)
        .optional_keys()
        .requests(|rng, client| random_request(rng, client).encode())
        .describe(describe_request, describe_response)
        .model_by_part::<KeyModel, Bytes>(to_model_op, |response| {
            checked::decode_reply(&response).ok()
        })
        .into()
}

fn random_request(rng: &mut SmallRng, client: &SimulatedClient) -> Request {
    let any_prefix = [COUNTERS, EXPIRING, VALUES][rng.random_range(0..3)];
    match rng.random_range(0..100) {
        0..30 => Request::Get {
            key: random_key(any_prefix, rng),
        },
        30..45 => Request::Set {
            key: random_key(VALUES, rng),
            value: random_value(rng),
        },
        45..55 => Request::Cas {
            key: random_key(VALUES, rng),
            expect: last_seen_value(client),
            new: random_value(rng),
        },
        55..70 => Request::Incr {
            key: random_key(COUNTERS, rng),
            delta: rng.random_range(1..1 << 32),
        },
        70..80 => {
            let ttl = Duration::from_millis(rng.random_range(1..=TTL_MAX_MS));
            Request::SetFor {
                key: random_key(EXPIRING, rng),
                value: random_value(rng),
                ttl,
            }
        }
        80..85 => Request::Del {
            key: random_key(any_prefix, rng),
        },
        85..92 => Request::Scan {
            start: random_key(any_prefix, rng),
            end: None,
            limit: rng.random_range(1..=5),
        },
        // This limit is large enough for the scan to run on a view.
        92..95 => Request::Scan {
            start: random_key(any_prefix, rng),
            end: None,
            limit: PAGE_MAX,
        },
        95..98 => Request::Watch {
            prefix: any_prefix.into(),
        },
        _ => Request::Quota { bytes: None },
    }
}

fn random_key(prefix: &str, rng: &mut SmallRng) -> Bytes {
    format!("{prefix}{}", rng.random_range(0..KEYS_PER_PREFIX)).into()
}

/// Practically unique, so that a read identifies the write it observed.
fn random_value(rng: &mut SmallRng) -> Bytes {
    format!("{:08x}", rng.random::<u32>()).into()
}

/// Gives a swap a chance to succeed.
fn last_seen_value(client: &SimulatedClient) -> Option<Bytes> {
    match Response::decode(client.last_reply_bytes()?).ok()? {
        Response::Value(value) | Response::Mismatch(value) => value,
        _ => None,
    }
}

fn to_model_op(request: Bytes) -> Option<(Bytes, KeyOp)> {
    match checked::decode_operation(&request).ok()? {
        Op::Key { key, op } if !key.starts_with(EXPIRING.as_bytes()) => Some((key, op)),
        _ => None,
    }
}

fn describe_request(bytes: &[u8]) -> String {
    match Request::decode(&Bytes::copy_from_slice(bytes)) {
        Ok(request) => format!("{request:?}"),
        Err(error) => error.to_string(),
    }
}

fn describe_response(bytes: &[u8]) -> String {
    match Response::decode(&Bytes::copy_from_slice(bytes)) {
        Ok(response) => format!("{response:?}"),
        Err(error) => error.to_string(),
    }
}
