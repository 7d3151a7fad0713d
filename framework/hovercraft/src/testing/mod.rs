//! Unit testing a service, without threads, sockets or a real clock.
//!
//! A [`Harness`] runs one instance of your service, using the same code that executes the log on a
//! node. Your test calls it through the service's [generated client](crate::methods), and controls
//! the passage of time:
//!
//! ```
//! use std::collections::BTreeSet;
//! use std::time::Duration;
//!
//! use hovercraft::Context;
//! use hovercraft::testing::Harness;
//!
//! /// Seats on hold. A hold expires after ten minutes.
//! #[derive(Default, serde::Serialize, serde::Deserialize)]
//! struct Holds {
//!     seats: BTreeSet<u64>,
//! }
//!
//! #[hovercraft::service]
//! impl Holds {
//!     pub fn hold(&mut self, seat: u64, context: &mut Context<'_>) -> bool {
//!         let deadline = context.now() + Duration::from_secs(600);
//!         let is_free = self.seats.insert(seat) || context.is_timer_overdue(seat);
//!         is_free && context.set_timer(seat, deadline).is_ok()
//!     }
//!
//!     fn timer(&mut self, seat: u64, _: &mut Context<'_>) {
//!         self.seats.remove(&seat);
//!     }
//! }
//!
//! // The client dereferences to the harness.
//! let mut holds = HoldsClient::from(Harness::new(Holds::default));
//! assert_eq!(holds.hold(7), Ok(true));
//!
//! holds.restart();
//! assert_eq!(holds.hold(7), Ok(false));
//!
//! // This call overtakes the timer, as it can on a busy node.
//! holds.advance(Duration::from_secs(600));
//! assert_eq!(holds.hold(7), Ok(true));
//!
//! holds.advance(Duration::from_secs(600));
//! assert!(holds.state().seats.is_empty());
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
