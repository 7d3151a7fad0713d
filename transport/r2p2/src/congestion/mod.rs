//! Congestion control, for every flow of messages that gets acknowledgements
//! (docs/internals/protocol/flow-control.md).
//!
//! | part | decides |
//! |---|---|
//! | [`Window`] | how much a sender may have in flight, and how long it pauses |
//! | [`StandingQueue`] | whether waiting times show a queue that does not drain |
//! | [`PathDelay`] | which part of a round trip is such a queue, and not distance |
//! | [`Turns`] | whether a short message passes a long one |
//!
//! A sender asks its window before each message. With each acknowledgement it passes on what the
//! path says about a queue. All parts are deterministic, and take the time as an argument.
//!
//! ```
//! use std::time::Duration;
//!
//! use r2p2::Instant;
//! use r2p2::congestion::{InFlight, PathDelay, Window, WindowLimits};
//!
//! let mut window = Window::new(WindowLimits { unit: 1000, initial: 2000, min: 1000, max: 1 << 20 });
//! let (mut path, sent) = (PathDelay::default(), Instant::ZERO);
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

/// Time that messages may wait in a queue without slowing their senders down.
///
/// It is long enough for full batches, and shorter than the shortest retransmission timeout.
pub const TARGET_DELAY: Duration = Duration::from_millis(2);
