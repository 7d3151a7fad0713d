//! The services of the `hovercraft` binary, with their simulations and workloads.
//!
//! Generic code is compiled in the crate that instantiates it, and the `release` profile does not
//! optimize the command line (`hovercraft-cli`). So [`add_to`] instantiates nodes, simulations and
//! workloads for each service here, and must be neither generic nor `#[inline]`.

#![forbid(unsafe_code)]

pub mod counter;
#[cfg(feature = "sim")]
mod simulations;
pub mod synthetic;
#[cfg(feature = "bench")]
pub mod workloads;

use bytes::Bytes;
use hovercraft::internal::AppExt;
use hovercraft::{App, Program};
use hovercraft_commands::any_app::CounterRequests;
use hovercraft_kv::{Kv, Request, Response};
use hovercraft_locks::Locks;

use self::counter::Counter;
use self::synthetic::Synthetic;

/// Name of the key-value store, for `--app` and for its clients.
pub const KV: &str = "kv";
/// Name of the lock service, for `--app` and for its clients.
pub const LOCKS: &str = "locks";
/// Name of the Redis service, for `--app` and for its clients.
pub const REDIS: &str = "redis";

/// Adds all services to `program`. The key-value store comes first, so it is the default.
pub fn add_to(program: Program) -> Program {
    [add_kv, add_locks, add_counter, add_synthetic, add_redis]
        .iter()
        .fold(program, |program, add| add(program))
}

fn add_kv(program: Program) -> Program {
    let app = App::new(KV, Kv::default)
        .about("An ordered key-value store: get, set, del, cas, incr, scan, watch")
        .suggest("kv set greeting hello")
        .checked(hovercraft_kv::checked::Load::new)
        .json::<hovercraft_kv::json::Json>()
        .counter(counter_in_kv);
    #[cfg(feature = "sim")]
    let app = app.simulation(simulations::kv::simulation());
    #[cfg(feature = "bench")]
    let app = workloads::kv::KvLoad::all()
        .into_iter()
        .fold(app, App::workload);
    program.app(app)
}

fn add_locks(program: Program) -> Program {
    let app = App::new(LOCKS, Locks::default)
        .about("A lock service, for the command `lock`")
        .suggest("lock backup -- echo locked");
    #[cfg(feature = "sim")]
    let app = app.simulation(simulations::locks::simulation());
    program.app(app)
}

fn add_counter(program: Program) -> Program {
    let app =
        App::new("counter", Counter::default).about("A single counter: the example in the README");
    #[cfg(feature = "sim")]
    let app = app.simulation(simulations::counter::simulation());
    program.app(app)
}

fn add_synthetic(program: Program) -> Program {
    let app = App::new("synthetic", Synthetic::default)
        .about("A service for benchmarks, in which each request sets its own CPU time");
    #[cfg(feature = "bench")]
    let app = app.workload(workloads::synthetic::SyntheticLoad);
    // `bench` uses it without `--workload`.
    #[cfg(feature = "bench")]
    let program = program.workload("synthetic");
    program.app(app)
}

/// Adds the Redis service. On systems where it cannot run, adds a stub that reports the reason.
fn add_redis(program: Program) -> Program {
    #[cfg(target_os = "linux")]
    if hovercraft_platform::has_linux() {
        let app = App::new(REDIS, hovercraft_redis::Redis::default)
            .about("Your own redis-server or valkey-server, for Redis clients")
            .configure(hovercraft_redis::configure)
            .prepare(|redis, config| Ok(redis.start(config)?))
            .json::<hovercraft_redis::Json>()
            .examine(redis_sandbox)
            .front_end("redis", |port| format!("redis-cli -p {port}"));
        return program.app(app);
    }

    let stub = App::new(REDIS, Counter::default)
        .about("Your own redis-server; only on Linux")
        .prepare(|_, _| Err(why_no_redis().into()));
    program.app(stub)
}

/// Returns the error message for a system on which the Redis service cannot run.
pub fn why_no_redis() -> String {
    hovercraft_platform::needs_linux("the service `redis`").to_string()
}

/// The parts of the Redis server's sandbox that this kernel enforces, and those that it does not.
#[cfg(target_os = "linux")]
fn redis_sandbox() -> Vec<hovercraft_commands::health::Finding> {
    use hovercraft_commands::health::Severity;

    let finding = |part| match part {
        Ok(enforced) => Severity::Ok.of("sandbox", enforced),
        Err(missing) => Severity::Warning.of("sandbox", missing),
    };
    hovercraft_redis::sandbox().map(finding).into()
}

/// Returns the requests that increment and read a counter stored at the key `name` of the key-value
/// store.
fn counter_in_kv(name: &str) -> CounterRequests {
    let key = Bytes::copy_from_slice(name.as_bytes());
    let value = |reply: &Bytes| match Response::decode(reply).ok()? {
        Response::Number(value) => Some(value.into()),
        Response::Value(None) => Some(0),
        Response::Value(Some(value)) => std::str::from_utf8(&value).ok()?.parse().ok(),
        _ => None,
    };
    CounterRequests {
        increment: Request::Incr {
            key: key.clone(),
            delta: 1,
        }
        .encode(),
        read: Request::Get { key }.encode(),
        value,
    }
}
