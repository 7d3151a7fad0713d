//! A client without I/O. [`Endpoint`] submits calls and tracks the group's members.

mod call_error;
mod directory;
mod endpoint;
mod key_change;
mod last_error;
mod search;
#[cfg(test)]
mod tests;

pub use crate::reasons::{CallErrorKind, Executed};
pub use call_error::CallError;
pub use directory::Receivers;
pub use endpoint::{Contacts, Endpoint, EndpointOutput, Recipient};
pub use key_change::KeyChange;
pub use last_error::LastError;
pub use r2p2::client::{
    Class, ClientCounters, Completion, KeyRefusal, NotExecuted, Notification, Outcome, SubmitError,
    Ticket,
};
pub use search::SearchCounters;

/// Number of unanswered timeouts, about a second in total, after which a client bypasses the
/// gateway.
pub const GATEWAY_BYPASS_TIMEOUTS: u32 = 4;
