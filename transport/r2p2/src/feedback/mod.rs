//! Loss-tolerant FEEDBACK, with which servers report answered requests so that a gateway or router
//! can admit more.
//!
//! The C implementation sends one unnumbered FEEDBACK per request, so a lost one holds a credit
//! until its deadline, and a duplicate can be mistaken for a later request's.
//!
//! We number the reports instead. [`Outbox`] batches new ones and repeats the previous
//! [`REPEATED`], and [`Inbox`] drops the duplicates. See docs/internals/protocol/flow-control.md.

mod inbox;
mod outbox;

#[cfg(test)]
mod tests;

pub use inbox::{Inbox, InboxCounters, STREAMS_PER_SENDER, WINDOW};
pub use outbox::{FRESH_MAX, ITEMS_MAX, Outbox, REPEATED};
