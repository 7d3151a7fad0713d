//! Testing a service in simulated clusters, with injected faults.
//!
//! Pass your service to [`check`], and describe the requests to send and the invariants that must
//! hold:
//!
//! ```
//! # use hovercraft::{Class, Context, QueryContext, Service};
//! # use serde::{Deserialize, Serialize};
//! # #[derive(Default, Serialize, Deserialize)]
//! # struct Counter(u64);
//! # #[derive(Serialize, Deserialize)]
//! # enum Request { Get, Add(u64) }
//! # impl Service for Counter {
//! #     type Request = Request;
//! #     type Reply = u64;
//! #     type Event = ();
//! #     fn classify(request: &Request) -> Class {
//! #         if matches!(request, Request::Get) { Class::Read } else { Class::Write }
//! #     }
//! #     fn apply(&mut self, request: Request, _: &mut Context) -> u64 {
//! #         if let Request::Add(amount) = request { self.0 += amount; }
//! #         self.0
//! #     }
//! #     fn query(&self, _: Request, _: &QueryContext) -> u64 { self.0 }
//! # }
//! use hovercraft::simulator;
//! use hovercraft::simulator::rand::Rng;
//!
//! // Put this in a #[test]. More runs find more bugs; 200 take about a minute.
//! simulator::check(Counter::default)
//!     .requests(|rng, _client| {
//!         if rng.random() { Request::Get } else { Request::Add(rng.random_range(1..9)) }
//!     })
//!     .invariant(|counter| counter.0 < 1_000_000)
//!     .runs(3);
//! ```
//!
//! A [`Model`] is an independent, simpler specification of the service. With [`Check::model`],
//! every reply must be consistent with it:
//!
//! ```
//! use hovercraft::simulator::Model;
//!
//! struct Sum;
//!
//! impl Model for Sum {
//!     type Op = u64;
//!     type Ret = u64;
//!     type State = u64;
//!
//!     fn init() -> u64 {
//!         0
//!     }
//!     fn step(sum: &u64, amount: &u64, reply: Option<&u64>) -> Option<u64> {
//!         Some(sum + amount).filter(|next| reply.is_none_or(|reply| reply == next))
//!     }
//! }
//!
//! assert_eq!(Sum::step(&1, &2, Some(&4)), None);
//! ```

#[doc(inline)]
pub use history::linearizability::{Leaves, Model};
#[doc(inline)]
pub use simulator::check::{Check, SimulatedClient, Simulation, Subject, check};
/// The version of `rand` that [`Check::requests`] uses.
pub use simulator::rand;
#[doc(inline)]
pub use simulator::shell::Failure;
