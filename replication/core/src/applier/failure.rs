use std::fmt;

use r2p2::{Address, Digest};
use thiserror::Error;

use super::{CallerKey, Committed};
use crate::id::LogIndex;
use crate::log::settings::Skip;
use crate::panics::take_location;
use crate::service::LOCAL_FAILURE;
use crate::service::table::UNREADABLE;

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
    /// Whether the cluster deals with it by itself, as it does in format 2.
    pub is_contained: bool,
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
            is_contained,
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
        if *is_contained {
            let culprit = match self.call {
                Some(_) => format!(", {request} of client {client}{call}"),
                None => String::new(),
            };
            return write!(
                f,
                "the service panicked on entry {index}{culprit}: {message}. The call is undone, \
                 unless another member has executed it. Fix the service"
            );
        }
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
    /// `None` if only an operator can help: in format 1, and in an upgrade.
    pub failure: Option<Failure>,
}

/// The evidence for a verdict on the failed calls of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Failure {
    /// All calls of the entry that have failed or were dropped.
    pub calls: Skip,
    /// The verdict that this attempt obeyed. It tells the halt from an equal one before the verdict.
    pub obeyed: Skip,
    /// Whether they were rolled back, and the rest of the entry executed. If not, the state must be
    /// reloaded.
    pub is_intact: bool,
    /// A hash of the first panic's place in the source code, or 0 if that is unknown.
    pub location: u64,
    /// Whether a call was [given up](super::GivenUp).
    pub is_given_up: bool,
    /// See [`GivenUp::may_have_finished`](super::GivenUp::may_have_finished).
    pub may_have_finished: bool,
    /// The key that sent the first failed operation, and the request's first byte if that names its
    /// method.
    pub culprit: Option<(u64, Option<u8>)>,
}

impl Halt {
    /// Whether the applier can [resume](super::Work::Resume) without reloading its state.
    pub fn is_intact(self) -> bool {
        self.failure.is_some_and(|failure| failure.is_intact)
    }

    /// Returns the parts of the entry to skip to get past this panic.
    pub fn skip(self) -> Skip {
        if let Some(failure) = self.failure {
            return failure.calls;
        }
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
    /// [`Store::check`](crate::checkpoint::Store::check).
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
        Panic {
            cause,
            message,
            is_contained,
            ..
        }: Panic,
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
            is_contained,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Panic {
    pub(super) cause: Cause,
    pub(super) message: String,
    pub(super) location: u64,
    /// False for a call that was given up.
    pub(super) has_run: bool,
    /// Whether the entry's [`Containment`](super::containment::Containment) has it.
    pub(super) is_contained: bool,
}

impl Panic {
    /// Must be called on the thread that has just panicked.
    #[cold]
    pub(super) fn caught(cause: Cause, message: String) -> Self {
        Self {
            cause,
            message,
            location: take_location(),
            has_run: true,
            is_contained: false,
        }
    }

    pub(super) fn given_up(cause: Cause) -> Self {
        Self {
            cause,
            message: "it did not finish before this node restarted, and is not run again".into(),
            location: 0,
            has_run: false,
            is_contained: true,
        }
    }

    /// Whether the cause lies with this node, so that it stops.
    pub(super) fn is_local(&self) -> bool {
        self.message.starts_with(UNREADABLE) || self.message.starts_with(LOCAL_FAILURE)
    }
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

impl Cause {
    /// A callback's position in [`CALLBACK_NAMES`](super::beacon::CALLBACK_NAMES).
    pub(super) fn name(self) -> usize {
        match self {
            Self::Timer(_) => 0,
            Self::SessionStart => 1,
            Self::SessionEnd => 2,
            Self::Upgrade | Self::Write => 3,
        }
    }
}
