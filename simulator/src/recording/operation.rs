//! A recorded operation.

use bytes::Bytes;
use r2p2::Instant;
use r2p2::client::{Class, Completion, NotExecuted, Outcome, Ticket};

/// Request and outcome of one operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// Number of the client.
    pub client: usize,
    /// The client's handle for the operation.
    pub ticket: Ticket,
    /// Whether the client considers the operation a read or a write.
    pub class: Class,
    /// Request body.
    pub body: Bytes,
    /// Time of the invocation.
    pub call: Instant,
    /// Time and kind of the outcome. `None` if the operation was pending when the recording ended.
    pub end: Option<(Instant, Completion)>,
}

/// Returns the name of an outcome: `ok`, `not executed`, `unknown`, `expired`, `cluster replaced`,
/// `too large`, `reply gone`, `service error`.
pub fn outcome_name(outcome: &Outcome) -> &'static str {
    match outcome {
        Outcome::Ok(_) => "ok",
        Outcome::NotExecuted(_) => "not executed",
        Outcome::Unknown => "unknown",
        Outcome::Expired => "expired",
        Outcome::ClusterReplaced => "cluster replaced",
        Outcome::TooLarge { .. } => "too large",
        Outcome::ReplyGone => "reply gone",
        Outcome::ServiceError(_) => "service error",
    }
}

/// Describes an outcome in a few words.
pub(super) fn outcome(outcome: &Outcome, reply: fn(&[u8]) -> String) -> String {
    match outcome {
        Outcome::Ok(body) => reply(body),
        Outcome::NotExecuted(NotExecuted::Overloaded) => "not executed: overloaded".to_owned(),
        Outcome::NotExecuted(NotExecuted::Dropped) => "not executed: dropped".to_owned(),
        Outcome::NotExecuted(NotExecuted::NeverSent) => "not executed: never sent".to_owned(),
        Outcome::NotExecuted(NotExecuted::Key(_)) => "not executed: key refused".to_owned(),
        Outcome::NotExecuted(NotExecuted::Refused(reason)) => format!("not executed: {reason}"),
        Outcome::Unknown => "unknown".to_owned(),
        Outcome::Expired => "session expired".to_owned(),
        Outcome::ClusterReplaced => "another cluster has replaced this one".to_owned(),
        Outcome::TooLarge { limit } => format!("too large: the limit is {limit} B"),
        Outcome::ReplyGone => "executed, but the reply is no longer cached".to_owned(),
        Outcome::ServiceError(text) => format!("service error: {}", String::from_utf8_lossy(text)),
    }
}
