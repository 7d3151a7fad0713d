//! Fault-tolerant services through Raft-based state machine replication.
//!
//! You write a deterministic service as if it ran on a single server, and HovercRaft replicates it.
//! Clients get linearizable reads and writes as long as a majority of the nodes are up.
//!
//! # Writing a service
//!
//! A service is a struct that holds the state. With [`#[service]`](macro@service), clients can call
//! its `pub` methods: those with `&self` are reads, and those with `&mut self` are writes.
//!
//! ```
//! #[derive(Default, serde::Serialize, serde::Deserialize)]
//! struct Counter {
//!     count: u64,
//! }
//!
//! #[hovercraft::service]
//! impl Counter {
//!     pub fn get(&self) -> u64 {
//!         self.count
//!     }
//!
//!     pub fn add(&mut self, amount: u64) -> u64 {
//!         self.count = self.count.saturating_add(amount);
//!         self.count
//!     }
//! }
//! ```
//!
//! Every node executes the same writes in the same order. To keep their states identical, a write
//! must depend only on the state and its arguments, never on the system clock or a random number
//! generator. It can get the time from a [`Context`], as its last parameter.
//!
//! A method that returns `Err` or panics changes nothing, and the cluster serves on.
//!
//! The attribute implements the [`Service`] trait. Partitioned and byte-level services implement
//! [the traits](mod@service) themselves.
//!
//! # Running a cluster
//!
//! Nodes and clients all [load](ClusterConfig::load) the same [configuration](config). In
//! production each [`Node`] has its own machine, but you can try three nodes and the
//! [generated client](methods) in one process:
//!
//! ```no_run
//! # use hovercraft::{ClusterConfig, Node, NodeId};
//! # #[derive(Default, serde::Serialize, serde::Deserialize)]
//! # struct Counter { count: u64 }
//! # #[hovercraft::service]
//! # impl Counter { pub fn add(&mut self, n: u64) -> u64 { self.count += n; self.count } }
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let config = ClusterConfig::parse("data_dir = 'counter-data'")?;
//! let spawn = |id| Node::spawn(&config, NodeId(id), "counter", Counter::default);
//! let nodes = [spawn(1)?, spawn(2)?, spawn(3)?];
//!
//! // Only the first run initializes the cluster. Later runs continue with its data.
//! if std::env::args().any(|argument| argument == "--init") {
//!     hovercraft::init(&config, std::time::Duration::from_secs(10))?;
//! }
//!
//! let mut counter = CounterClient::connect(&config.client_options())?;
//! let count = counter.add(1)?;
//! println!("the counter is {count}");
//! # drop(nodes); Ok(()) }
//! ```
//!
//! The client handles retries and failover, and a retried write is executed only once. If a call
//! fails, its [`CallError`] tells you whether the request was [executed](Executed).
//!
//! # Testing
//!
//! A [`Harness`](testing::Harness) runs a service inside a unit test, with a clock that you
//! control. The `simulator` feature adds simulated clusters that lose packets and crash nodes.
//!
//! # Guide
//!
//! The guide is in the source repository:
//!
//! | Topic | Page | API |
//! |---|---|---|
//! | Your first service | `docs/guide/tutorial.md` | [`#[service]`](macro@service) |
//! | Methods and errors | `docs/guide/services.md` | [`Context`] |
//! | Clients | `docs/guide/clients.md` | [`client`], [`methods`] |
//! | Timers, alarms, events and sessions | `docs/guide/timers.md` | [`Context`], [`Alarms`] |
//! | Embedding a node in your application | `docs/guide/embedding.md` | [`node`] |
//! | State on disk | `docs/guide/tables.md` | [`Table`], [`MigratingTable`] |
//! | Side effects and projections | `docs/guide/feeds.md` | [`feed`] |
//! | Watching reads and following feeds | `docs/guide/subscriptions.md` | [`methods`] |
//! | Expensive requests | `docs/guide/parallel.md` | [`Table::read_view`] |
//! | Upgrading a service | `docs/guide/upgrading.md` | [`Service::VERSION`], [`Migration`] |
//! | Testing | `docs/guide/test-your-service.md` | [`testing`] |
//!
//! Two modules are their own guide: [`service`](mod@service) for hand-written and byte-level
//! services, and [`datapath`] for custom network I/O.
//!
//! Citations of the protocol specification, such as docs/internals/protocol/clusters.md#timelines,
//! are optional background. Run `deploy/release/book` in a checkout to build these pages as a book.
//!
//! # Stability
//!
//! Everything documented here follows semantic versioning. Hidden items and the crates that this
//! one depends on are internal (`docs/reference/compatibility.md`).
//!
//! # Features
//!
//! | Feature | Enables |
//! |---|---|
//! | `program` | `main`, `App`, `Program`, `Command` and `check_versions`. These give your binary a command line with `node`, `up`, `demo`, `call`, `data`, `status`, `cluster`, `key`, `doctor` and `record`. |
//! | `sim` (default) | The `sim` command. Implies `simulator`. |
//! | `bench` (default) | The `bench` command. |
//! | `http` (default) | The `http` command. |
//! | `top` (default) | The `top` command. |
//! | `simulator` | The `simulator` module, for testing a service. |
//! | `tokio` | `AsyncClient` and `feed::AsyncConsumer`. |
//! | `conformance` | `datapath::Suite`, for testing a datapath. |
//! | `xdp` | Kernel bypass on Linux, through `datapath = "xdp"` and `datapath::register_xdp`. |
//! | `unified` | The features that axum and tokio need in our dependencies, so that adding them doesn't rebuild this crate. |
//! | `opentelemetry` | Exporting spans to a collector. |
//!
//! Every feature that adds a command implies `program`. Nodes and blocking clients work without any
//! features.

#[cfg(feature = "program")]
mod app;
pub mod client;
mod client_key;
#[cfg(feature = "program")]
pub mod command;
pub mod config;
#[cfg(feature = "program")]
mod contents;
pub mod datapath;
pub mod feed;
#[cfg(feature = "program")]
#[doc(hidden)]
pub mod internal;
pub mod methods;
pub mod node;
mod pause;
#[cfg(feature = "program")]
mod program;
pub mod service;
#[cfg(feature = "simulator")]
pub mod simulator;
#[cfg(feature = "program")]
mod subcommand;
pub mod testing;
#[cfg(feature = "program")]
mod versions;
#[cfg(feature = "bench")]
pub mod workload;

/// The version of `clap` that [`Command`] and [`Program::command`] use.
#[cfg(feature = "program")]
pub use clap;

/// The version of `rand` that request generators use. Here, `Rng` is the trait that has `random` and
/// `random_range`.
#[cfg(any(feature = "program", feature = "simulator"))]
pub mod rand {
    #[doc(no_inline)]
    pub use ::rand::{RngExt as Rng, *};
}

#[cfg(feature = "program")]
pub use self::{
    app::App, program::Program, program::main, subcommand::Command, versions::check_versions,
};
#[cfg(feature = "tokio")]
#[doc(inline)]
pub use client::AsyncClient;
#[doc(inline)]
pub use client::{CallError, Client, Executed, Position};
pub use client_key::{CLUSTER_KEY, client_key_of};
#[doc(inline)]
pub use config::ClusterConfig;
#[doc(inline)]
pub use feed::Feed;
#[cfg(feature = "program")]
#[doc(inline)]
pub use hovercraft_commands::Runnable;
#[doc(inline)]
pub use hovercraft_control::log_output::LogWriter;
#[doc(inline)]
pub use hovercraft_core::service::table::{MigratingTable, Table};
#[doc(inline)]
pub use hovercraft_core::service::{Alarms, Metrics, Migration, Since};
#[doc(inline)]
pub use hovercraft_core::{
    Class, ClientId, Context, Instant, NodeId, QueryContext, Service, SessionEnd, UnixTime,
};
#[doc = include_str!("service.md")]
#[doc(inline)]
pub use hovercraft_macros::service;
#[doc(inline)]
pub use node::{Node, NodeError, init};
