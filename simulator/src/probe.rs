//! Lets the world and its checkers observe the service under test.

use bytes::Bytes;
use hovercraft_core::applier::Applier;
use hovercraft_core::service::Machine;
use hovercraft_core::{ClientId, Context, QueryContext, Reply, SessionEnd};
use r2p2::Instant;

/// Accessors supplied by the [`Program`](crate::world::Program), because only it knows the
/// service's type.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probe {
    /// Drains the recorded calls, or returns `None` if the service doesn't record them.
    pub(crate) take_calls: fn(&Applier) -> Option<RecordedCalls>,
    pub(crate) is_damaged: fn(&Applier) -> bool,
}

impl Probe {
    pub(crate) const NONE: Self = Self {
        take_calls: |_| None,
        is_damaged: |_| false,
    };
}

/// The service calls since the last [`Probe::take_calls`].
#[derive(Default)]
pub(crate) struct RecordedCalls {
    pub(crate) completed: Vec<RecordedCall>,
    /// Whether a read started but never returned, because it panicked.
    pub(crate) has_unfinished_read: bool,
}

pub(crate) struct RecordedCall {
    pub(crate) call: Call,
    pub(crate) output: CallOutput,
    /// The deadline and id of the next timer after the call, or `None` for a read.
    pub(crate) next_timer: Option<(Instant, u64)>,
    /// The log time at which the reply to a time-dependent read expires.
    pub(crate) expiry: Option<Instant>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Call {
    pub(crate) action: Action,
    pub(crate) context: QueryContext,
    pub(crate) reply_max: usize,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    Write(Bytes),
    Read(Bytes),
    Timer(u64),
    SessionOpened(ClientId),
    SessionClosed(ClientId, SessionEnd),
    /// The switch to the context's version.
    Upgrade,
}

impl Action {
    /// Calls the service.
    pub(crate) fn execute(
        &self,
        machine: &mut dyn Machine,
        context: &mut Context<'_>,
        reply: &mut Reply,
    ) -> CallResult {
        match self {
            Self::Write(request) => machine.apply(request, context, reply),
            Self::Read(request) => machine.query(request, context, reply),
            Self::Timer(id) => machine.timer(*id, context),
            Self::SessionOpened(client) => machine.session_opened(*client, context),
            Self::SessionClosed(client, reason) => {
                machine.session_closed(*client, *reason, context)
            }
            // A replica must have switched before it executes any call of the new version.
            Self::Upgrade => {}
        }

        match self {
            Self::Write(_) | Self::Read(_) => CallResult::of(reply),
            _ => CallResult::None,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CallOutput {
    pub(crate) result: CallResult,
    /// Events sent to clients.
    pub(crate) messages: Vec<(ClientId, Bytes)>,
}

/// How the service responded to a call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CallResult {
    /// A successful reply.
    Reply(Bytes),
    /// A service error.
    Error(Bytes),
    /// The request was rejected without being executed, for this reason.
    Refused(Bytes),
    /// The reply was too large for the client.
    TooLong,
    /// Timers and other callbacks have no reply.
    None,
}

impl CallResult {
    pub(crate) fn of(reply: &Reply) -> Self {
        if reply.overflowed() {
            return Self::TooLong;
        }

        let bytes = Bytes::copy_from_slice(reply.as_bytes());
        if reply.refused() {
            Self::Refused(bytes)
        } else if reply.failed() {
            Self::Error(bytes)
        } else {
            Self::Reply(bytes)
        }
    }
}
