//! Errors of the applier.

use std::fmt;

use r2p2::{Address, Digest};
use thiserror::Error;

use super::Committed;
use crate::id::LogIndex;
use crate::log::settings::Skip;
use crate::service::LOCAL_FAILURE;
use crate::table::UNREADABLE;

/// The service panicked while it applied an entry. It would do so on every replica, unless it has
/// called `stop_node` or a disk read has failed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub struct ApplyPanic {
    /// Index of the log entry on which the service panicked.
    pub index: LogIndex,
    /// Digest that identifies the request, or 0 if it has none, as in mode `unreplicated`.
    pub identity: Digest,
    /// Address of the client that sent the request.
    pub client: Address,
    /// The first bytes of the request; empty if a timer, a session callback or an upgrade has
    /// failed.
    pub body_start: Box<[u8]>,
    /// Message of the panic.
    pub message: Box<str>,
    /// Whether the failure happened while the service migrated its state to a new version. An
    /// operator cannot skip the log entry of such an upgrade.
    pub is_upgrade: bool,
}

impl fmt::Display for ApplyPanic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            index,
            identity,
            client,
            body_start,
            message,
            is_upgrade,
        } = self;
        if self.is_local() {
            return f.write_str(message);
        }
        if *is_upgrade {
            return write!(
                f,
                "the service failed on entry {index}: {message}. Every node would fail on this \
                 entry, and it cannot be skipped. The cluster executes nothing more until an \
                 operator restarts the nodes, one by one, with a corrected program of the same \
                 version"
            );
        }
        let request = if identity.0 == 0 {
            "a request".to_owned()
        } else {
            format!("request {identity}")
        };
        write!(
            f,
            "the service panicked on entry {index}, {request} of client {client}: {message}. The \
             request begins with \"{}\". Every node would panic on this entry. The cluster \
             executes nothing more until an operator skips the request with `hovercraft cluster \
             skip {index}`, or starts all nodes with a corrected service",
            body_start.escape_ascii()
        )
    }
}

/// The position in the log at which the service has panicked, which has halted the applier.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Halt {
    /// Index of the entry.
    pub index: LogIndex,
    /// Position of the operation in the entry. It is 0 unless the entry is a bundle of several
    /// operations.
    pub position: u8,
    /// Whether the panic occurred in a timer that fired with this entry.
    pub is_in_timer: bool,
}

impl Halt {
    /// Returns the parts of the log entry that a replica must skip to get past this panic of the
    /// service (docs/internals/protocol/divergence.md#panics).
    ///
    /// Normally that is the operation that panicked. For the entry's first operation it includes
    /// the timers and callbacks, which run together with that operation.
    ///
    /// `has_partitions` says that the service's state is split for parallel execution. If a timer
    /// of such a service panicked, only timers and callbacks are skipped, because the operations
    /// may already have been answered.
    pub fn skip(self, has_partitions: bool) -> Skip {
        match self.position {
            0 if self.is_in_timer && has_partitions => Skip::CALLBACKS,
            0 => Skip::FIRST,
            position => Skip::operation(position),
        }
    }
}

/// Maximum number of bytes of the request in an error message.
const BODY_START_MAX: usize = 64;

impl ApplyPanic {
    /// Whether the panic was caused by a failed disk read of a table, and not by the service. The
    /// node then stops with the error of [`Store::check`](crate::table::Store::check).
    pub fn is_failed_read(&self) -> bool {
        self.message.starts_with(UNREADABLE)
    }

    /// Whether the service has called [`stop_node`](crate::service::stop_node), so that the other
    /// replicas are not affected.
    pub fn is_local(&self) -> bool {
        self.message.starts_with(LOCAL_FAILURE)
    }

    pub(super) fn new(
        Committed {
            index, entry, body, ..
        }: &Committed,
        Panic { cause, message }: Panic,
    ) -> Self {
        let (body, message) = match cause {
            Cause::Write => (&body[..body.len().min(BODY_START_MAX)], message),
            Cause::Timer => (&[][..], message + " (when it handled a timer)"),
            Cause::SessionStart => (&[][..], message + " (when it handled a new session)"),
            Cause::SessionEnd => (&[][..], message + " (when it handled the end of a session)"),
            Cause::Upgrade => (
                &[][..],
                message + " (when it changed its state for the new version)",
            ),
        };
        let identity = entry.request.identity;
        let client = entry.request.client;
        Self {
            index: *index,
            identity,
            client,
            body_start: body.into(),
            message: message.into(),
            is_upgrade: cause == Cause::Upgrade,
        }
    }
}

/// A panic of the service in a call that may have changed its state.
#[derive(Debug)]
pub(super) struct Panic {
    pub(super) cause: Cause,
    pub(super) message: String,
}

/// The kind of call in which the service has panicked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cause {
    Write,
    Timer,
    SessionStart,
    SessionEnd,
    Upgrade,
}
