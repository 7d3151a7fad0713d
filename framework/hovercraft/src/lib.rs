//! Replicates a deterministic service over several machines. Clients use it like a single server,
//! and it survives the failure of any minority of its nodes.
//!
//! **Write a service.** Every node applies the same writes in the same order to its own copy. So
//! `apply` may depend only on its arguments and the state, and not on a clock or random numbers.
//!
//! ```
//! use hovercraft::{Class, Context, QueryContext, Service};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Default, Serialize, Deserialize)]
//! struct Counter(u64);
//!
//! #[derive(Serialize, Deserialize)]
//! enum Request {
//!     Get,
//!     Add(u64),
//! }
//!
//! impl Service for Counter {
//!     type Request = Request;
//!     type Reply = u64;
//!     type Event = ();
//!
//!     fn classify(request: &Request) -> Class {
//!         if matches!(request, Request::Get) { Class::Read } else { Class::Write }
//!     }
//!     fn apply(&mut self, request: Request, _: &mut Context) -> u64 {
//!         if let Request::Add(amount) = request {
//!             self.0 += amount;
//!         }
//!         self.0
//!     }
//!     fn query(&self, _: Request, _: &QueryContext) -> u64 {
//!         self.0
//!     }
//! }
//! ```
//!
//! **Run it and send requests.** Each node usually has its own machine, and all nodes and clients
//! [load](ClusterConfig::load) the same [configuration](config). Here, three nodes run in one
//! process:
//!
//! ```no_run
//! # use hovercraft::{Class, Client, ClusterConfig, Context, Node, NodeId, QueryContext, Service};
//! # #[derive(Default, serde::Serialize, serde::Deserialize)]
//! # struct Counter(u64);
//! # #[derive(serde::Serialize, serde::Deserialize)]
//! # enum Request { Add(u64) }
//! # impl Service for Counter {
//! #     type Request = Request;
//! #     type Reply = u64;
//! #     type Event = ();
//! #     fn classify(_: &Request) -> Class { Class::Write }
//! #     fn apply(&mut self, _: Request, _: &mut Context) -> u64 { 0 }
//! #     fn query(&self, _: Request, _: &QueryContext) -> u64 { 0 }
//! # }
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let config = ClusterConfig::default();
//! let spawn = |id| Node::spawn(&config, NodeId(id), "counter", Counter::default);
//! let nodes = [spawn(1)?, spawn(2)?, spawn(3)?];
//!
//! // Only for a new cluster.
//! hovercraft::init(&config, std::time::Duration::from_secs(10))?;
//!
//! let mut client = Client::<Counter>::connect(&config.client_options())?;
//! let count = client.call(&Request::Add(1))?;
//! println!("the counter is {count}");
//! # drop(nodes); Ok(()) }
//! ```
//!
//! A call without a reply returns a [`CallError`], which says whether the request was executed.
//!
//! **Test it.** A [`Harness`](testing::Harness) runs the service in a unit test, where you decide
//! when time passes.
//!
//! # Guide
//! This reference describes each item. The guide explains how they work together, and is part of
//! the source repository. That has no public address yet, so the pages are named here instead of
//! linked:
//!
//! | Subject | Page | Items |
//! |---|---|---|
//! | A first service | `docs/guide/tutorial.md` | [`Service`] |
//! | Determinism, timers, sessions | `docs/guide/services.md` | [`Context`] |
//! | A node inside your application | `docs/guide/embedding.md` | [`node`], [`client`] |
//! | State on disk | `docs/guide/tables.md` | [`Table`], [`MigratingTable`] |
//! | Side effects and projections | `docs/guide/feeds.md` | [`feed`] |
//! | Long requests | `docs/guide/parallel.md` | [`service::ParallelService`] |
//! | New versions of a service | `docs/guide/upgrading.md` | [`Service::VERSION`], [`Migration`] |
//! | Tests | `docs/guide/test-your-service.md` | [`testing`] |
//! | Your own network I/O | `docs/guide/datapaths.md` | [`datapath`] |
//!
//! A citation such as "docs/internals/protocol/clusters.md#timelines" refers to
//! `docs/internals/protocol.md`. You do not need it to use an item. In a checkout,
//! `deploy/release/book` builds all pages as a searchable book.
//!
//! # Stability
//! The items in this documentation follow semantic versioning. Hidden items are internal, and so
//! are the crates on which this one depends. `docs/reference/compatibility.md` in the
//! [repository](#guide) has the whole promise.
//!
//! # Features
//! | feature | brings |
//! |---|---|
//! | `program` | `main`, `App`, `Program` and `Command`: a command line with `node`, `up`, `demo`, `call`, `status`, `cluster`, `key`, `doctor` and `record`; and `check_versions` |
//! | `sim` (default) | the `sim` command, and `simulator` |
//! | `bench` (default) | the `bench` command |
//! | `http` (default) | the `http` command |
//! | `top` (default) | the `top` command |
//! | `simulator` | the `simulator` module, for tests of a service |
//! | `tokio` | `AsyncClient` and `feed::AsyncConsumer` |
//! | `conformance` | `datapath::Suite`, for tests of a datapath |
//! | `xdp` | kernel bypass on Linux: `datapath = "xdp"`, and `datapath::register_xdp` |
//! | `opentelemetry` | the export of spans to a collector |
//!
//! Each feature that brings a command includes `program`. Nodes and blocking clients need none.

#[cfg(feature = "program")]
mod app;
pub mod client;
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
pub mod node;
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

/// The version of clap with which [`Command`] and [`Program::command`] work.
#[cfg(feature = "program")]
pub use clap;
/// The crate whose random numbers [`App::requests`] uses.
#[cfg(feature = "program")]
pub use rand;

#[cfg(feature = "program")]
pub use self::{
    app::App, program::Program, program::main, subcommand::Command, versions::check_versions,
};
#[cfg(feature = "tokio")]
#[doc(inline)]
pub use client::AsyncClient;
#[doc(inline)]
pub use client::{CallError, Client, Executed, Position};
#[doc(inline)]
pub use config::ClusterConfig;
#[doc(inline)]
pub use feed::Feed;
#[cfg(feature = "program")]
#[doc(inline)]
pub use hovercraft_commands::Runnable;
#[doc(inline)]
pub use hovercraft_core::service::{Metrics, Migration};
#[doc(inline)]
pub use hovercraft_core::table::{MigratingTable, Table};
#[doc(inline)]
pub use hovercraft_core::{
    Class, ClientId, Context, Instant, NodeId, QueryContext, Service, SessionEnd, UnixTime,
};
#[doc(inline)]
pub use node::{Node, NodeError, init};
