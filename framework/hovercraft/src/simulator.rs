//! Testing a service with random calls, on one replica and in simulated clusters with faults.
//!
//! Pass your service to [`check`], and describe the calls to make and the invariants that must
//! hold:
//!
//! ```
//! use hovercraft::simulator;
//! use hovercraft::simulator::rand::Rng;
//!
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
//!         self.count += amount;
//!         self.count
//!     }
//! }
//!
//! // Put this in a #[test]. More runs find more bugs.
//! simulator::check(Counter::default)
//!     .requests(|rng, _client| {
//!         if rng.random() {
//!             CounterRequest::get()
//!         } else {
//!             CounterRequest::add(rng.random_range(1..9))
//!         }
//!     })
//!     .invariant(|counter| counter.count < 1_000_000)
//!     .runs(3);
//! ```
//!
//! Without [`requests`](Check::requests), clients call all methods with random arguments, and with
//! the ids from earlier replies. Every client has a [named key](SimulatedClient), so the calls can
//! get past your access checks.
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

/// The version of `rand` that [`Check::requests`] uses.
pub use crate::rand;
#[doc(inline)]
pub use history::linearizability::{Leaves, Model};
#[doc(inline)]
pub use simulator::check::{Check, SimulatedClient, Simulation, Subject, check};
#[doc(inline)]
pub use simulator::shell::Failure;
