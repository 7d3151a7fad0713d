//! Unit testing a service, without threads, sockets or a real clock.
//!
//! A [`Harness`] runs one instance of your service, using the same code that executes the log on a
//! node. Your test makes the calls and controls the passage of time:
//!
//! ```
//! use std::collections::BTreeSet;
//! use std::time::Duration;
//!
//! use hovercraft::Context;
//! use hovercraft::testing::Harness;
//!
//! #[derive(Default, serde::Serialize, serde::Deserialize)]
//! struct Seats {
//!     held: BTreeSet<u64>,
//! }
//!
//! #[hovercraft::service]
//! impl Seats {
//!     /// Holds a seat for ten minutes, if it's free.
//!     pub fn hold(&mut self, seat: u64, context: &mut Context<'_>) -> bool {
//!         let deadline = context.now() + Duration::from_secs(600);
//!         let is_free = self.held.insert(seat) || context.is_timer_overdue(seat);
//!         is_free && context.set_timer(seat, deadline).is_ok()
//!     }
//!
//!     fn timer(&mut self, seat: u64, _: &mut Context<'_>) {
//!         self.held.remove(&seat);
//!     }
//! }
//!
//! let mut seats = SeatsClient::from(Harness::new(Seats::default));
//! assert_eq!(seats.hold(7), Ok(true));
//!
//! seats.restart();
//! assert_eq!(seats.hold(7), Ok(false));
//!
//! // This call overtakes the timer, as it can on a busy node.
//! seats.advance(Duration::from_secs(600));
//! assert_eq!(seats.hold(7), Ok(true));
//!
//! seats.advance(Duration::from_secs(600));
//! assert!(seats.state().held.is_empty());
//! ```
//!
//! A single instance can't show that a service is deterministic or can be upgraded. Use the
//! `simulator` module to test those.

mod caller;
mod harness;
mod late_timers;
mod replica;

pub use caller::Caller;
pub use harness::{Harness, Testable};
pub use replica::{Backup, Session};
