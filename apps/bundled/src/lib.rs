//! The services built into the `hovercraft` binary, with their simulations and workloads.
//!
//! Generic code is compiled in the crate that instantiates it, and the `release` profile doesn't
//! optimize `hovercraft-cli`. [`add_to`] therefore instantiates each service here, and must not
//! become generic or `#[inline]`.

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

/// Service name of the key-value store.
pub const KV: &str = "kv";
/// Service name of the lock service.
pub const LOCKS: &str = "locks";
/// Service name of the Redis service.
pub const REDIS: &str = "redis";

/// Registers all bundled services. The key-value store comes first, which makes it the default.
pub fn add_to(program: Program) -> Program {
    let program = add_kv(program);
    let program = add_locks(program);
    let program = add_counter(program);
    let program = add_synthetic(program);
    add_redis(program)
}

fn add_kv(program: Program) -> Program {
    let app = App::new(KV, Kv::default)
        .about("An ordered key-value store: get, set, del, cas, incr, scan, watch")
        .suggest("kv set greeting hello")
        .checked(hovercraft_kv::checked::Load::new)
        .json::<hovercraft_kv::json::Json>()
        .counter(counter_in_kv);
    #[cfg(feature = "sim")]
    let app = app.simulation(simulations::kv::simulation().with_bounds());
    #[cfg(feature = "bench")]
    let app = workloads::kv::KvLoad::all()
        .into_iter()
        .fold(app, App::workload);
    program.app(app)
}

fn add_locks(program: Program) -> Program {
    let app = App::new(LOCKS, Locks::default)
        .about("A lock service, used by the `lock` command")
        .suggest("lock backup -- echo locked");
    #[cfg(feature = "sim")]
    let app = app.simulation(simulations::locks::simulation().with_bounds());
    program.app(app)
}

fn add_counter(program: Program) -> Program {
    let app =
        App::new("counter", Counter::default).about("A single counter: the example in the README");
    #[cfg(feature = "sim")]
    let app = app.simulation(simulations::counter::simulation().with_bounds());
    program.app(app)
}

fn add_synthetic(program: Program) -> Program {
    let app = App::new("synthetic", Synthetic::default)
        .about("A service for benchmarks, in which each request sets its own CPU time");
    #[cfg(feature = "bench")]
    let app = app.workload(workloads::synthetic::SyntheticLoad);
    // The default workload of `bench`.
    #[cfg(feature = "bench")]
    let program = program.workload("synthetic");
    program.app(app)
}

/// Adds the Redis service or, on unsupported systems, a stub that explains why it can't run.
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

/// Explains why the Redis service can't run on this system.
pub fn why_no_redis() -> String {
    hovercraft_platform::needs_linux("the service `redis`").to_string()
}

#[cfg(target_os = "linux")]
fn redis_sandbox() -> Vec<hovercraft_commands::health::Finding> {
    use hovercraft_commands::health::Severity;

    let to_finding = |protection| match protection {
        Ok(enforced) => Severity::Ok.of("sandbox", enforced),
        Err(missing) => Severity::Warning.of("sandbox", missing),
    };
    hovercraft_redis::sandbox().map(to_finding).into()
}

/// Builds the requests that use the key `name` as a counter.
fn counter_in_kv(name: &str) -> CounterRequests {
    let key = Bytes::copy_from_slice(name.as_bytes());
    let decode_value = |reply: &Bytes| match Response::decode(reply).ok()? {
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
        value: decode_value,
    }
}
