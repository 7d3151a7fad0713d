//! The program `hovercraft`: the commands that every program has, with five services, and the
//! commands `kv`, `lock`, `redis` and `new`.

mod kv;
mod lock;
mod new;
mod redis;
#[cfg(feature = "bench")]
mod workloads;

use std::process::ExitCode;

use bytes::Bytes;
use hovercraft::{App, CounterRequests, Finding, Program, Severity};
use hovercraft_redis::Redis;

use crate::counter::Counter;
use crate::kv::{Kv, Request, Response};
use crate::locks::Locks;
use crate::synthetic::Synthetic;

const ABOUT: &str = "\
Replicated, linearizable, fault-tolerant services over UDP

Start with `hovercraft demo`: it runs three nodes on this machine, kills the leader under load, and checks that nothing \
was lost.";

// Names of the services that have a command of their own, whose clients state them.
const KV: &str = "kv";
const LOCKS: &str = "locks";
const REDIS: &str = "redis";

/// Runs the command that the arguments of this process name.
pub fn main() -> ExitCode {
    let kv = App::new(KV, Kv::default)
        .about("An ordered key-value store: get, set, del, cas, incr, scan, watch")
        .suggest("kv set greeting hello")
        .checked(hovercraft_kv::checked::Load::new)
        .counter(counter);
    let synthetic = App::new("synthetic", Synthetic::default)
        .about("No function; each request defines its own computing time. For benchmarks");
    let program = Program::new("hovercraft");
    #[cfg(feature = "bench")]
    let (kv, synthetic, program) = (
        workloads::KvLoad::all().into_iter().fold(kv, App::workload),
        synthetic.workload(workloads::SyntheticLoad),
        program.workload("synthetic"),
    );
    #[cfg(feature = "sim")]
    let program = program.simulation(simulator::swarm::registers());
    program
        .about(ABOUT)
        .version(env!("CARGO_PKG_VERSION"))
        .example("demo", "kill the leader under load and check the results")
        .example("up", "run 3 nodes on this machine until Ctrl-C")
        .example("kv set greeting hello", "in a second terminal")
        .example("kv get greeting", "")
        .example("status", "")
        .app(kv)
        .app(
            App::new(LOCKS, Locks::default)
                .about("A lock service, for the command `lock`")
                .suggest("lock backup -- echo locked"),
        )
        .app(
            App::new(REDIS, Redis::default)
                .about("Your own redis-server or valkey-server, for Redis clients")
                .configure(hovercraft_redis::configure)
                .prepare(Redis::start)
                .examine(redis_sandbox)
                .front_end("redis", |port| format!("redis-cli -p {port}")),
        )
        .app(App::new("counter", Counter::default).about("A single counter: the example in the README"))
        .app(synthetic)
        .command("kv", kv::run)
        .command("new", new::run)
        .command("lock", lock::run)
        .command("redis", redis::run)
        .run()
}

/// The parts of the Redis server's sandbox that this kernel enforces, and those that it does not.
fn redis_sandbox() -> Vec<Finding> {
    let finding = |part| match part {
        Ok(enforced) => Severity::Ok.of("sandbox", enforced),
        Err(missing) => Severity::Warning.of("sandbox", missing),
    };
    hovercraft_redis::sandbox().map(finding).into()
}

/// A counter of the key-value store.
fn counter(name: &str) -> CounterRequests {
    let key = Bytes::copy_from_slice(name.as_bytes());
    let value = |reply: &Bytes| match Response::decode(reply).ok()? {
        Response::Number(value) => Some(value.into()),
        Response::Value(None) => Some(0),
        Response::Value(Some(value)) => std::str::from_utf8(&value).ok()?.parse().ok(),
        _ => None,
    };
    CounterRequests {
        increment: Request::Incr { key: key.clone(), delta: 1 }.encode(),
        read: Request::Get { key }.encode(),
        value,
    }
}
