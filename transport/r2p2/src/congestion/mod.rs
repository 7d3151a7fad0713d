//! Congestion control for any acknowledged flow of messages. See
//! docs/internals/protocol/flow-control.md.
//!
//! ```
//! use std::time::Duration;
//!
//! use r2p2::Instant;
//! use r2p2::congestion::{InFlight, PathDelay, Window, WindowLimits};
//!
//! let limits = WindowLimits { unit: 1000, initial: 2000, min: 1000, max: 1 << 20 };
//! let mut window = Window::new(limits);
//! let mut path = PathDelay::default();
//! let sent = Instant::ZERO;
//! assert!(window.admits(sent, 1000, 1000) && !window.admits(sent, 2000, 1000));
//!
//! let now = sent + Duration::from_millis(30);
//! let queue = path.observe(now, now.since(sent));
//! window.acknowledged(now, InFlight { sent, cost: 1000, total: 2000 }, queue);
//! assert_eq!(window.size(), 3000);
//! ```

mod path_delay;
mod standing_queue;
mod turns;
mod window;

use std::time::Duration;

pub use path_delay::PathDelay;
pub use standing_queue::StandingQueue;
pub use turns::Turns;
pub use window::{InFlight, PAUSE_MAX, Window, WindowLimits};

/// Queueing delay that is tolerated before senders slow down.
///
/// Long enough to fill batches, but below the minimum retransmission timeout.
pub const TARGET_DELAY: Duration = Duration::from_millis(2);
