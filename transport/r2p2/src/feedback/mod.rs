//! Loss-tolerant FEEDBACK, with which servers report answered requests so that a gateway or router
//! can admit more.
//!
//! The C implementation sends one unnumbered FEEDBACK per request. If it's lost, the request counts
//! as in flight until a deadline. If a duplicate arrives after the client has reused the rid, the
//! new request is mistaken for answered.
//!
//! We number the reports instead. [`Outbox`] batches new ones and repeats the previous
//! [`REPEATED`], so it takes several consecutive packet losses to lose one. [`Inbox`] drops the
//! duplicates.
//!
//! The body lists [`Feedback`](crate::wire::Feedback) items, oldest first, and the *answered*
//! extension carries the number of the last. See docs/internals/protocol/flow-control.md.

mod inbox;
mod outbox;

#[cfg(test)]
mod tests;

pub use inbox::{Inbox, InboxCounters, STREAMS_PER_SENDER, WINDOW};
pub use outbox::{FRESH_MAX, ITEMS_MAX, Outbox, REPEATED};
