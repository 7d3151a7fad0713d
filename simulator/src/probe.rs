//! What the world and its checkers can see of a service under test: its calls, and whether a fault
//! has damaged its state.

use bytes::Bytes;
use hovercraft_core::applier::Applier;
use hovercraft_core::service::Machine;
use hovercraft_core::{ClientId, Context, QueryContext, Reply, SessionEnd};
use r2p2::Instant;

/// Looks into the service of an applier. Only the [program](crate::world::Program) knows the type
/// of its service, so it supplies these functions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probe {
    /// Takes the calls that the service has executed since the last time. Returns `None` if the
    /// service does not record its calls.
    pub(crate) take_calls: fn(&Applier) -> Option<Vec<Made>>,
    /// Returns whether a fault has damaged the state of the service.
    pub(crate) is_damaged: fn(&Applier) -> bool,
}

impl Probe {
    /// The probe for a service that records nothing, and that no fault damages.
    pub(crate) const NONE: Self = Self {
        take_calls: |_| None,
        is_damaged: |_| false,
    };
}

/// A call of the service that one replica has executed, with its result.
pub(crate) struct Made {
    pub(crate) call: Call,
    pub(crate) done: Done,
    /// Time and id of the timer that fires next after the call; `None` for a read.
    pub(crate) next_timer: Option<(Instant, u64)>,
    /// Whether the call has changed a parallel service.
    pub(crate) has_partitions: bool,
    /// For a read that depends on the time, the log time at which its reply expires.
    pub(crate) expiry: Option<Instant>,
}

/// One call of the service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Call {
    pub(crate) action: Action,
    pub(crate) context: QueryContext,
    /// Maximum length of the reply.
    pub(crate) reply_max: usize,
}

/// The reason for a call of the service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    Write(Bytes),
    Read(Bytes),
    Timer(u64),
    SessionOpened(ClientId),
    SessionClosed(ClientId, SessionEnd),
}

impl Action {
    /// Calls the service. Only requests write to `reply`.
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
        }
        if matches!(self, Self::Write(_) | Self::Read(_)) {
            CallResult::of(reply)
        } else {
            CallResult::None
        }
    }
}

/// Result of a [`Call`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Done {
    pub(crate) answer: CallResult,
    /// Messages to clients.
    pub(crate) messages: Vec<(ClientId, Bytes)>,
}

/// Reply to a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CallResult {
    /// The reply of the service.
    Reply(Bytes),
    /// An error of the service.
    Error(Bytes),
    /// The reason why the service has not executed the request.
    Refused(Bytes),
    /// The reply was too long for its client.
    TooLong,
    /// The call was a timer or a session callback, so it has no reply.
    None,
}

impl CallResult {
    pub(crate) fn of(reply: &Reply) -> Self {
        if reply.overflowed() {
            return Self::TooLong;
        }
        let bytes = Bytes::copy_from_slice(reply.as_bytes());
        if reply.refused() {
            return Self::Refused(bytes);
        }
        if reply.failed() {
            Self::Error(bytes)
        } else {
            Self::Reply(bytes)
        }
    }
}
