//! The program `hovercraft`: the commands that every program has, with five services, and the
//! commands `kv`, `lock`, `redis` and `new`.

mod kv;
mod lock;
mod new;
#[cfg(target_os = "linux")]
mod redis;
#[cfg(feature = "bench")]
mod workloads;

use std::process::ExitCode;

use bytes::Bytes;
use hovercraft::command::Failure;
use hovercraft::{App, Program};
use hovercraft_commands::any_app::CounterRequests;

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
        .json::<hovercraft_kv::json::Json>()
        .counter(counter);
    let synthetic = App::new("synthetic", Synthetic::default)
        .about("No function; each request defines its own computing time. For benchmarks");
    let program = Program::new("hovercraft");
    #[cfg(feature = "bench")]
    let (kv, synthetic, program) = (
        workloads::KvLoad::all().into_iter().fold(kv, App::workload),
        synthetic.workload(workloads::SyntheticLoad),
        program.workload("synthetic").bench_command(lab::bench::command),
    );
    #[cfg(feature = "sim")]
    let program = program.simulation(lab::swarm::registers());
    let program = program
        .about(ABOUT)
        .version(concat!(env!("CARGO_PKG_VERSION"), ", commit ", env!("HOVERCRAFT_COMMIT")))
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
        .app(App::new("counter", Counter::default).about("A single counter: the example in the README"))
        .app(synthetic)
        .command("kv", kv::run)
        .command("new", new::run)
        .command("lock", lock::run);
    #[cfg(feature = "bench")]
    let program =
        program.app(App::new("jobs", lab::bench::aging::Jobs::default).about("A job queue, for `bench aging`"));
    with_redis(program).run()
}

/// Adds the service and the command `redis`. On systems where they cannot run, adds stubs that
/// report the reason.
fn with_redis(program: Program) -> Program {
    #[cfg(target_os = "linux")]
    if hovercraft_platform::has_linux() {
        return redis::add(program);
    }
    /// Serve Redis clients; only on Linux.
    #[derive(clap::Args)]
    struct Ignored {
        #[arg(hide = true, allow_hyphen_values = true)]
        words: Vec<std::ffi::OsString>,
    }
    fn why() -> String {
        hovercraft_platform::needs_linux("the service `redis`").to_string()
    }
    let app = App::new(REDIS, Counter::default)
        .about("Your own redis-server; only on Linux")
        .prepare(|_, _| Err(why().into()));
    program.app(app).command("redis", |_: Ignored| Err(Failure::usage(why())))
}

/// Returns the requests that increment and read a counter stored at the key `name` of the key-value
/// store.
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
