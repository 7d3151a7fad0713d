//! Unit testing a service, without threads, sockets or a real clock.
//!
//! A [`Harness`] runs one instance of your service, using the same code that executes the log on a
//! node. Your test makes the calls and controls the passage of time:
//!
//! ```
//! use std::collections::BTreeSet;
//! use std::time::Duration;
//!
//! use hovercraft::testing::Harness;
//! use hovercraft::{Class, Context, QueryContext, Service};
//!
//! /// Seats on hold. A hold expires after ten minutes.
//! #[derive(Default, serde::Serialize, serde::Deserialize)]
//! struct Holds(BTreeSet<u64>);
//!
//! impl Service for Holds {
//!     type Request = u64;
//!     type Reply = bool;
//!     type Event = ();
//!
//!     fn classify(_: &u64) -> Class {
//!         Class::Write
//!     }
//!     fn apply(&mut self, seat: u64, context: &mut Context) -> bool {
//!         let deadline = context.now() + Duration::from_secs(600);
//!         let is_free = self.0.insert(seat) || context.is_timer_overdue(seat);
//!         is_free && context.set_timer(seat, deadline).is_ok()
//!     }
//!     fn query(&self, seat: u64, _: &QueryContext) -> bool {
//!         self.0.contains(&seat)
//!     }
//!     fn timer(&mut self, seat: u64, _: &mut Context) {
//!         self.0.remove(&seat);
//!     }
//! }
//!
//! let mut holds = Harness::new(Holds::default);
//! assert_eq!(holds.call(&7), Ok(true));
//!
//! holds.restart();
//! assert_eq!(holds.call(&7), Ok(false));
//!
//! // This call overtakes the timer, as it can on a busy node.
//! holds.advance(Duration::from_secs(600));
//! assert_eq!(holds.call(&7), Ok(true));
//!
//! holds.advance(Duration::from_secs(600));
//! assert!(holds.state().0.is_empty());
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
