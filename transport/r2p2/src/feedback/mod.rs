//! Servers send FEEDBACK messages to tell a gateway or router which requests they have answered, so
//! that it can admit more. This module makes those reports tolerate loss and duplication.
//!
//! The C implementation of R2P2 sends one unnumbered FEEDBACK per request. If that message is lost,
//! the request counts as in flight until its deadline. If it's duplicated, the copy can be mistaken
//! for a report about a later request.
//!
//! We number the reports instead. The server's [`Outbox`] sends new reports in batches, along with
//! the previous [`REPEATED`] reports in case those were lost. The receiver's [`Inbox`] drops the
//! duplicates. See docs/internals/protocol/flow-control.md.

mod inbox;
mod outbox;

#[cfg(test)]
mod tests;

pub use inbox::{Inbox, InboxCounters, STREAMS_PER_SENDER, WINDOW};
pub use outbox::{FRESH_MAX, ITEMS_MAX, Outbox, REPEATED};
