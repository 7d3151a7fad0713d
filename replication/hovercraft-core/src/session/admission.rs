//! The session table's decisions about an operation: execute, answer again or refuse.

use bytes::Bytes;
use r2p2::wire::ReplyStatus;

use crate::id::LogIndex;

/// Decision about the request of a log entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Admission {
    /// Execute the request. A write counts as executed from now on, and
    /// [`record`](super::SessionTable::record) may add its reply.
    Execute,
    /// The client does not fit the version in force. Refuse the request, also if it looks like a
    /// read. It counts as an executed write from now on, and the refusal is its reply.
    Refuse,
    /// The write was executed before. Do not execute it, and answer with the remembered result.
    Duplicate(Remembered),
    /// The client has received the reply or has given up. Neither execute nor answer the request.
    BelowWindow,
    /// The seq is above the window. Do not execute the request, and refuse it.
    AboveWindow,
    /// The session is unknown or has expired. Do not execute the request, and answer EXPIRED.
    Expired,
}

/// Result of a write that was executed before.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Remembered {
    /// The reply is cached.
    Reply(CachedReply),
    /// The reply has been evicted. The client gets the status REPLY GONE.
    Gone,
    /// The write was refused, and the reason has been evicted.
    Refused,
}

/// The original reply to a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CachedReply {
    /// Index of the entry that executed the write.
    pub index: LogIndex,
    /// `None` for success.
    pub status: Option<ReplyStatus>,
    /// Body of the reply.
    pub body: Bytes,
}

/// State of an operation in its session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Lookup {
    /// The operation is a write and was executed.
    Executed(Remembered),
    /// The operation is a write that was not executed, or a read.
    NotExecuted,
    /// The client has received the reply or has given up.
    BelowWindow,
    /// The session is unknown or has expired.
    NoSession,
}
