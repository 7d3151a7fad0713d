use bytes::Bytes;
use r2p2::wire::ReplyStatus;

use crate::id::LogIndex;

/// What to do with the request in a log entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Admission {
    /// Execute it. A write now counts as executed, and its reply can be
    /// [recorded](super::SessionTable::record).
    Execute,
    /// The client is incompatible. Even an apparent read is recorded as a write, with the refusal
    /// as its reply.
    Refuse,
    /// The write was already executed; reply with its remembered result.
    Duplicate(Remembered),
    /// The client has the reply or stopped waiting; ignore the request.
    BelowWindow,
    /// The seq is beyond the session's window; drop the request.
    AboveWindow,
    /// The write that this one must follow hasn't been executed; drop the request.
    Early,
    /// The session is unknown or has expired; reply EXPIRED.
    Expired,
}

/// What is known about an earlier write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Remembered {
    /// The reply is still cached.
    Reply(CachedReply),
    /// The reply was evicted, so the client gets REPLY GONE.
    Gone,
    /// The write was refused, and the reason has been evicted.
    Refused,
}

/// The original reply to a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CachedReply {
    /// Index of the entry that executed the write.
    pub index: LogIndex,
    /// `None` on success.
    pub status: Option<ReplyStatus>,
    /// The body as it is sent, so the text of an error that is cached as a code.
    pub body: Bytes,
}

/// The state of an operation in its session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Lookup {
    /// A write that has been executed.
    Executed(Remembered),
    /// A read, or a write that hasn't been executed.
    NotExecuted,
    /// The client has the reply or stopped waiting.
    BelowWindow,
    /// The session is unknown or has expired.
    NoSession,
}
