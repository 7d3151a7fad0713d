//! FEEDBACK that tolerates lost and duplicated packets (docs/internals/protocol/flow-control.md).
//! With it a server tells a gateway or router which requests it has answered, which frees room for
//! others.
//!
//! A FEEDBACK of the C implementation names one request and has no number. If it is lost, the
//! gateway or router counts the request as unanswered until a deadline. If a late copy arrives
//! after the client has reused the rid, the new request is mistaken for answered.
//!
//! The FEEDBACK of this crate numbers the answered requests.
//!
//! - [`Outbox`] sends all requests answered since its last packet in one packet, and resends the
//!   [`REPEATED`] requests before them. An item gets lost only if several packets in a row are
//!   lost.
//!
//! - [`Inbox`] passes on every number at most once.
//!
//! The body contains [`Feedback`](crate::wire::Feedback) items, oldest first. The extension
//! *answered* states the number of the last item.
//!
//! Both types are sans-IO and bounded.

mod inbox;
mod outbox;

#[cfg(test)]
mod tests;

pub use inbox::{Inbox, InboxCounters, STREAMS_PER_SENDER, WINDOW};
pub use outbox::{FRESH_MAX, ITEMS_MAX, Outbox, REPEATED};
