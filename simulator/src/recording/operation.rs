use bytes::Bytes;
use r2p2::Instant;
use r2p2::client::{Class, Completion, NotExecuted, Outcome, Ticket};

/// An operation's request and outcome.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// The client's number.
    pub client: usize,
    /// The client's handle for the operation.
    pub ticket: Ticket,
    /// Read or write, according to the client.
    pub class: Class,
    /// Request body.
    pub body: Bytes,
    /// When it was invoked.
    pub invoked_at: Instant,
    /// When and how it completed, unless it was still pending.
    pub end: Option<(Instant, Completion)>,
}

/// A short name for an outcome, such as `ok` or `not executed`.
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

pub(super) fn describe_outcome(outcome: &Outcome, reply: fn(&[u8]) -> String) -> String {
    match outcome {
        Outcome::Ok(body) => reply(body),
        Outcome::NotExecuted(NotExecuted::Overloaded) => "not executed: overloaded".to_owned(),
        Outcome::NotExecuted(NotExecuted::Dropped) => "not executed: dropped".to_owned(),
        Outcome::NotExecuted(NotExecuted::NeverSent) => "not executed: never sent".to_owned(),
        Outcome::NotExecuted(NotExecuted::EarlierWriteFailed) => {
            "not executed: an earlier write failed".to_owned()
        }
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
