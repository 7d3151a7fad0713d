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
//! # use hovercraft::{Class, Client, ClusterConfig, Context, NodeId, Outcome, QueryContext, Service};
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
//! let start = |id| hovercraft::start(&config, NodeId(id), "counter", Counter::default());
//! let nodes = [start(1)?, start(2)?, start(3)?];
//!
//! let mut client = Client::<Counter>::connect(&config.client_options())?;
//! match client.write(&Request::Add(1)) {
//!     Outcome::Ok(count) => println!("the counter is {count}"),
//!     Outcome::Unknown => println!("no answer in time: the request may have been executed or not"),
//!     other => println!("{other:?}"),
//! }
//! # drop(nodes); Ok(()) }
//! ```

pub mod client;
pub mod config;
pub mod node;
pub mod service;
#[cfg(feature = "simulator")]
pub mod simulator;

#[doc(inline)]
pub use client::{Client, Outcome};
#[doc(inline)]
pub use config::ClusterConfig;
#[doc(inline)]
pub use hovercraft_core::{Class, ClientId, Context, Instant, NodeId, QueryContext, Service, SessionEnd, UnixTime};
#[cfg(feature = "program")]
#[doc(inline)]
pub use hovercraft_program::{App, Program, Runnable, main};
#[doc(inline)]
pub use node::start;
