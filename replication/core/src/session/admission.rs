//! The session table's decisions about an operation: execute, answer again or refuse.

use bytes::Bytes;
use r2p2::wire::ReplyStatus;

use crate::id::LogIndex;

/// The session table's decision on the request in a log entry: execute it, answer it again as a
/// duplicate, or refuse it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Admission {
    /// Execute the request. A write counts as executed from now on, and
    /// [`record`](super::SessionTable::record) may add its reply.
    Execute,
    /// Refuse the request, because the client is incompatible with the service version that the
    /// cluster runs. Even if the request looks like a read, the session records it as an executed
    /// write, with the refusal as its reply.
    Refuse,
    /// The write was executed before. Do not execute it, and answer with the remembered result.
    Duplicate(Remembered),
    /// The client has received the reply or has given up. Neither execute nor answer the request.
    BelowWindow,
    /// The request's sequence number is beyond the session's window. Do not execute the request,
    /// and refuse it.
    AboveWindow,
    /// The session is unknown or has expired. Do not execute the request, and answer EXPIRED.
    Expired,
}

/// Result of a write that was executed before.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Remembered {
    /// The write's original reply is still cached, and can be sent again.
    Reply(CachedReply),
    /// The reply has been evicted. The client gets the status REPLY GONE.
    Gone,
    /// The write was refused at its first attempt, and the reason has since been evicted from the
    /// reply cache.
    Refused,
}

/// The original reply to a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CachedReply {
    /// Index of the entry that executed the write.
    pub index: LogIndex,
    /// The error status of the reply; `None` for success.
    pub status: Option<ReplyStatus>,
    /// Body of the reply.
    pub body: Bytes,
}

/// State of an operation in its session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Lookup {
    /// The operation is a write and was executed.
    Executed(Remembered),
    /// The session has no record that the operation was executed: it is a write that has not run,
    /// or a read.
    NotExecuted,
    /// The operation's sequence number is below the first one that the client still waits for. The
    /// client has received the reply or has given up.
    BelowWindow,
    /// The session is unknown or has expired.
    NoSession,
}
