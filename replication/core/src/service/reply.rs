//! The buffer into which a state machine writes its reply.

use crate::reasons::QUERY_PANICKED;

/// Buffer for the reply to a request, with a maximum length.
///
/// The maximum is `limits.reply_max` of the configuration (64 KiB by default). If a service writes
/// more, the client gets an error and no part of the reply. A write has been executed nevertheless.
#[derive(Clone, Debug)]
pub struct Reply {
    bytes: Vec<u8>,
    limit: usize,
    overflowed: bool,
    kind: Kind,
}

/// Meaning of the bytes of a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Success,
    /// The stored reply to an earlier write with the same idempotency key.
    RepeatedSuccess,
    /// The stored error of an earlier write with the same idempotency key.
    RepeatedError,
    Error,
    /// An error reply: the request was marked as a read, but this node's version of the service
    /// classifies it as a write.
    NoRead,
    Refusal,
}

impl Reply {
    /// Creates an empty reply of at most `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self {
            bytes: Vec::new(),
            limit,
            overflowed: false,
            kind: Kind::Success,
        }
    }

    /// Appends bytes to the reply.
    ///
    /// If they do not fit, the reply becomes empty, [`overflowed`](Self::overflowed) returns true,
    /// and later calls have no effect until [`clear`](Self::clear).
    #[inline]
    pub fn write(&mut self, bytes: &[u8]) {
        if self.overflowed || bytes.len() > self.remaining() {
            self.overflowed = true;
            self.bytes.clear();
        } else {
            self.bytes.extend_from_slice(bytes);
        }
    }

    /// Replaces the reply by an error message for the client, cut to the maximum length.
    ///
    /// The client gets a `CallError` of the kind `Service` with this reason. A write counts as
    /// executed, and every node must return the same error.
    pub fn fail(&mut self, message: &str) {
        // The message may quote a request, and a client takes this prefix for "not executed".
        if message.starts_with(QUERY_PANICKED) {
            self.replace(Kind::Error, &format!("error: {message}"));
        } else {
            self.replace(Kind::Error, message);
        }
    }

    /// Replaces the reply to a read by the `message` of the service's panic.
    pub(crate) fn fail_by_panic(&mut self, message: &str) {
        self.replace(Kind::Error, &format!("{QUERY_PANICKED}{message}"));
    }

    /// Returns whether the reply is an error message.
    #[inline]
    pub fn failed(&self) -> bool {
        matches!(self.kind, Kind::RepeatedError | Kind::Error | Kind::NoRead)
    }

    /// Marks the finished reply as that of an earlier write with the same idempotency key.
    pub(super) fn mark_repeated(&mut self) {
        self.kind = if self.failed() {
            Kind::RepeatedError
        } else {
            Kind::RepeatedSuccess
        };
    }

    /// Returns whether this is the stored reply to an earlier write with the same idempotency key,
    /// so that the service has not executed the request again.
    #[doc(hidden)]
    pub fn is_repeated(&self) -> bool {
        matches!(self.kind, Kind::RepeatedSuccess | Kind::RepeatedError)
    }

    /// Replaces the reply by the reason why the request is not executed, cut to the maximum length.
    ///
    /// The client gets a `CallError` of the kind `Refused`, and may send the request again. So the
    /// service must not have changed its state, and every node must refuse with the same reason.
    pub fn refuse(&mut self, reason: &str) {
        self.replace(Kind::Refusal, reason);
    }

    /// Returns whether the reply is the reason for a refusal.
    #[inline]
    pub fn refused(&self) -> bool {
        self.kind == Kind::Refusal
    }

    /// Replaces the reply with the error `message`. Used when a request was submitted for execution
    /// as a read, but this node's version of the service classifies it as a write.
    pub(super) fn fail_as_write(&mut self, message: &str) {
        self.replace(Kind::NoRead, message);
    }

    /// Returns whether this reply must not be sent for a direct read (a read without its own log
    /// entry). The request then has to go through the log.
    pub(crate) fn needs_entry(&self) -> bool {
        matches!(self.kind, Kind::Refusal | Kind::NoRead)
    }

    fn replace(&mut self, kind: Kind, text: &str) {
        self.clear();
        self.write(&text.as_bytes()[..self.limit.min(text.len())]);
        self.kind = kind;
    }

    /// Changes the maximum length. The reply must be empty.
    pub(crate) fn set_limit(&mut self, limit: usize) {
        verify!(
            self.bytes.is_empty(),
            "the limit changes only between two replies"
        );
        self.limit = limit;
    }

    /// Size of the buffer in bytes.
    pub(crate) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Returns how many more bytes fit. A service whose reply can have any length, such as a scan,
    /// stops when nothing more fits.
    #[inline]
    pub fn remaining(&self) -> usize {
        self.limit - self.bytes.len()
    }

    /// Removes all bytes, so that the reply can be written again.
    #[inline]
    pub fn clear(&mut self) {
        self.bytes.clear();
        (self.overflowed, self.kind) = (false, Kind::Success);
    }

    /// Returns whether the service has written more bytes than fit.
    #[inline]
    pub fn overflowed(&self) -> bool {
        self.overflowed
    }

    /// Returns the bytes written so far.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_cannot_make_an_executed_write_look_unexecuted() {
        use crate::reasons::{CallErrorKind, Executed, classify_failure};

        let mut reply = Reply::new(100);
        reply.fail(QUERY_PANICKED);
        let (kind, executed, _) = classify_failure(str::from_utf8(reply.as_bytes()).unwrap());
        assert_eq!((kind, executed), (CallErrorKind::Service, Executed::Yes));
    }

    #[test]
    fn reply_at_the_limit_and_one_past_it() {
        let mut reply = Reply::new(4);
        reply.write(b"abcd");
        assert!(!reply.overflowed());
        assert_eq!(reply.remaining(), 0);
        reply.write(b"e");
        assert!(reply.overflowed());
        assert_eq!(reply.as_bytes(), b"");
        reply.clear();
        reply.write(b"xy");
        assert_eq!(reply.as_bytes(), b"xy");
    }
}
