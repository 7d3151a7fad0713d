use std::fmt;

use r2p2::{Address, Digest};
use thiserror::Error;

use super::{CallerKey, Committed};
use crate::id::LogIndex;
use crate::log::settings::Skip;
use crate::service::LOCAL_FAILURE;
use crate::table::UNREADABLE;

/// The service panicked while applying an entry.
///
/// Every replica panics on the same entry, unless the cause is `stop_node` or a failed disk read.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub struct ApplyPanic {
    /// Index of the entry.
    pub index: LogIndex,
    /// The request's identity, or 0 if it has none, as in `unreplicated` mode.
    pub identity: Digest,
    /// The client's address.
    pub client: Address,
    /// The method and its caller. `None` if a timer, session callback or upgrade failed.
    pub call: Option<(Box<str>, CallerKey)>,
    /// The panic message.
    pub message: Box<str>,
    /// Whether the switch to a new version failed. Such an entry can't be skipped.
    pub is_upgrade: bool,
}

impl fmt::Display for ApplyPanic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            index,
            identity,
            client,
            call,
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
                 entry, and it cannot be skipped. The cluster is halted until an operator \
                 restarts the nodes, one by one, with a fixed build of the same version"
            );
        }

        let request = if identity.0 == 0 {
            "a request".to_owned()
        } else {
            format!("request {identity}")
        };
        let call = match call {
            Some((method, key)) => format!(" (method `{method}`, key {key})"),
            None => String::new(),
        };
        write!(
            f,
            "the service panicked on entry {index}, {request} of client {client}{call}: \
             {message}. Every node would panic on this entry. The cluster is halted until an \
             operator skips the request with `hovercraft cluster skip {index}`, or restarts the \
             nodes, one by one, with a fixed build. Without a `data_dir`, both work only if a node \
             still has the whole log or a snapshot"
        )
    }
}

/// Where in the log the service panicked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Halt {
    /// Index of the entry.
    pub index: LogIndex,
    /// Position of the operation within its bundle, or 0.
    pub position: u8,
    /// The call that panicked.
    pub cause: Cause,
}

impl Halt {
    /// Returns the parts of the entry to skip to get past this panic.
    pub fn skip(self) -> Skip {
        match self.cause {
            // The entry's callbacks have succeeded. Without them, a lease might never end.
            Cause::Write => Skip::operation(self.position),
            Cause::Timer(position) => Skip::timer(position),
            Cause::SessionStart | Cause::SessionEnd | Cause::Upgrade => Skip::FIRST,
        }
    }
}

impl ApplyPanic {
    /// Whether a table couldn't be read from disk. The node then stops with the error from
    /// [`Store::check`](crate::table::Store::check).
    pub fn is_failed_read(&self) -> bool {
        self.message.starts_with(UNREADABLE)
    }

    /// Whether the service called [`stop_node`](crate::service::stop_node), which only affects this
    /// replica.
    pub fn is_local(&self) -> bool {
        self.message.starts_with(LOCAL_FAILURE)
    }

    pub(super) fn new(
        operation: &Committed,
        method: &str,
        Panic { cause, message }: Panic,
    ) -> Self {
        let Committed { index, entry, .. } = operation;
        let context = match cause {
            Cause::Write => "",
            Cause::Timer(_) => " (while handling a timer)",
            Cause::SessionStart => " (while handling a new session)",
            Cause::SessionEnd => " (while handling the end of a session)",
            Cause::Upgrade => " (while upgrading its state)",
        };
        let message = message + context;

        Self {
            index: *index,
            identity: entry.request.identity,
            client: entry.request.client,
            call: (cause == Cause::Write).then(|| (method.into(), CallerKey(entry.request.key))),
            message: message.into(),
            is_upgrade: cause == Cause::Upgrade,
        }
    }
}

#[derive(Debug)]
pub(super) struct Panic {
    pub(super) cause: Cause,
    pub(super) message: String,
}

/// The kind of call in which the service panicked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    /// A client's operation.
    Write,
    /// A timer that a tick fired after this many others.
    Timer(u16),
    /// The callback for a new session.
    SessionStart,
    /// The callback for the end of a session.
    SessionEnd,
    /// The change to a new version.
    Upgrade,
}
