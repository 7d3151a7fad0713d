use super::error_code::ErrorCode;
use crate::Format;
use crate::reasons::QUERY_PANICKED;

/// A size-limited buffer into which a state machine writes its reply.
///
/// The limit is the configured `limits.reply_max` (64 KiB by default). If the service exceeds it,
/// the client gets an error instead of a partial reply, but a write still takes effect.
#[derive(Clone, Debug)]
pub struct Reply {
    bytes: Vec<u8>,
    limit: usize,
    overflowed: bool,
    kind: Kind,
    /// Whether rolling the call back took a rebuild, which only concerns this node.
    was_rebuilt: bool,
    /// The message of the last read that panicked, which is never sent.
    panic: Box<str>,
    /// The [cached form](ErrorCode::to_cached) of the last error, or empty if that was the service's.
    code: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Success,
    /// Cached from an earlier write with the same idempotency key.
    RepeatedSuccess,
    RepeatedError,
    Error,
    /// Submitted as a read, but this binary classifies it as a write.
    Misclassified,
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
            was_rebuilt: false,
            panic: Box::default(),
            code: Vec::new(),
        }
    }

    /// Appends bytes to the reply.
    ///
    /// On overflow, the reply is emptied, [`overflowed`](Self::overflowed) returns `true`, and
    /// further writes are ignored until [`clear`](Self::clear) is called.
    #[inline]
    pub fn write(&mut self, bytes: &[u8]) {
        if self.overflowed || bytes.len() > self.remaining() {
            self.overflowed = true;
            self.bytes.clear();
        } else {
            self.bytes.extend_from_slice(bytes);
        }
    }

    /// Like [`write`](Self::write), for the bytes that `append` adds to a buffer.
    #[inline]
    pub(super) fn write_with<R>(&mut self, append: impl FnOnce(&mut Vec<u8>) -> R) -> R {
        let result = append(&mut self.bytes);
        if self.overflowed || self.bytes.len() > self.limit {
            self.overflowed = true;
            // The buffer is reused, and may now be of any size.
            self.bytes = Vec::new();
        }
        result
    }

    /// Replaces the reply with an error message, truncated to the limit.
    ///
    /// The client gets a `CallError` of kind `Service` with this message. A write counts as
    /// executed, and every node must return the same error.
    pub fn fail(&mut self, message: &str) {
        // Clients take this prefix to mean "not executed", and the message may quote user input.
        if message.starts_with(QUERY_PANICKED) {
            self.replace(Kind::Error, &format!("error: {message}"));
        } else {
            self.replace(Kind::Error, message);
        }
    }

    /// The panic's message may quote data that the caller must not see.
    pub(crate) fn fail_read_with_panic(&mut self, message: &str) {
        self.panic = message.into();
        let text = format!("{QUERY_PANICKED}the node's log has the details");
        self.replace(Kind::Error, &text);
    }

    /// Returns the message of the last read that panicked.
    #[doc(hidden)]
    pub fn panic_message(&self) -> &str {
        &self.panic
    }

    /// Replaces the reply with one of the framework's own errors.
    #[cold]
    pub(crate) fn answer_with(&mut self, code: &ErrorCode) {
        let kind = if code.is_refusal() {
            Kind::Refusal
        } else {
            Kind::Error
        };
        self.replace(kind, &code.to_string());
        self.code = code.to_cached(self.limit);
    }

    /// Returns what replicas cache and hash for this reply.
    #[inline]
    pub(crate) fn cached(&self, format: Format) -> &[u8] {
        let is_error = self.failed() || self.refused();
        // The cache holds nothing above the limit. Only a tiny limit or a huge argument gets there,
        // and then the wording counts after all.
        if is_error && format != Format::FIRST && (1..=self.limit).contains(&self.code.len()) {
            &self.code
        } else {
            &self.bytes
        }
    }

    pub(super) fn mark_rebuilt(&mut self) {
        self.was_rebuilt = true;
    }

    #[inline]
    pub(crate) fn was_rebuilt(&self) -> bool {
        self.was_rebuilt
    }

    /// Returns whether the reply is an error message.
    #[inline]
    pub fn failed(&self) -> bool {
        matches!(
            self.kind,
            Kind::RepeatedError | Kind::Error | Kind::Misclassified
        )
    }

    pub(super) fn mark_repeated(&mut self) {
        self.kind = if self.failed() {
            Kind::RepeatedError
        } else {
            Kind::RepeatedSuccess
        };
    }

    /// Returns whether the reply came from the idempotency cache rather than from executing the
    /// request.
    #[doc(hidden)]
    pub fn is_repeated(&self) -> bool {
        matches!(self.kind, Kind::RepeatedSuccess | Kind::RepeatedError)
    }

    /// Refuses to execute the request, replacing the reply with `reason`, truncated to the limit.
    ///
    /// The client gets a `CallError` of kind `Refused` and may retry, so the state must be
    /// unchanged. Every node must refuse with the same reason.
    pub fn refuse(&mut self, reason: &str) {
        self.replace(Kind::Refusal, reason);
    }

    /// Returns whether the request was refused.
    #[inline]
    pub fn refused(&self) -> bool {
        self.kind == Kind::Refusal
    }

    pub(super) fn fail_misclassified(&mut self, message: &str) {
        self.replace(Kind::Misclassified, message);
    }

    /// Whether a direct read must discard this reply and go through the log instead.
    pub(crate) fn needs_log_entry(&self) -> bool {
        matches!(self.kind, Kind::Refusal | Kind::Misclassified)
    }

    fn replace(&mut self, kind: Kind, text: &str) {
        self.clear();
        self.write(&text.as_bytes()[..self.limit.min(text.len())]);
        self.kind = kind;
        self.code.clear();
    }

    pub(crate) fn set_limit(&mut self, limit: usize) {
        verify!(
            self.bytes.is_empty(),
            "the limit changes only between two replies"
        );
        self.limit = limit;
    }

    pub(crate) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Returns how many more bytes fit, so that a scan can stop before it overflows.
    #[inline]
    pub fn remaining(&self) -> usize {
        self.limit - self.bytes.len()
    }

    /// Resets the reply, so that it can be written again.
    #[inline]
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.overflowed = false;
        self.was_rebuilt = false;
        self.kind = Kind::Success;
    }

    /// Returns whether the service has exceeded the limit.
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
