//! A member's report to its leader on failed calls
//! (docs/internals/protocol/panics.md).

use super::{MessageError, Reader, Writer};
use crate::id::LogIndex;
use crate::log::settings::Skip;

/// A member's build, and whether it executes the log. Only sent in format 2.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExecutionReport {
    /// See [`NodeConfig::build`](crate::NodeConfig::build).
    pub build: u64,
    /// How far the member gets.
    pub execution: Execution,
}

/// Whether a member executes the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Execution {
    /// It does, or it has stopped for a reason that no verdict resolves.
    Running,
    /// It executes nothing until it has fetched another member's state.
    Diverged,
    /// It waits for a verdict.
    Halted(FailedCalls),
}

/// The calls of one entry that have failed on a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FailedCalls {
    /// Index of the entry.
    pub index: LogIndex,
    /// The calls.
    pub calls: Skip,
    /// The entry's latest verdict that the member knows to be committed.
    pub verdict: Skip,
    /// A hash of the first panic's place in the source code, or 0 if that is unknown.
    pub location: u64,
    /// Whether a call has hung or killed the process, rather than panicked.
    pub is_given_up: bool,
    /// Whether an earlier process of the member had the entry, perhaps with another build.
    pub was_stored: bool,
    /// Whether such a process may have finished it with this build, or a quorum did.
    pub may_have_finished: bool,
}

const DIVERGED_FLAG: u8 = 0x01;
const HALTED_FLAG: u8 = 0x02;
const GIVEN_UP_FLAG: u8 = 0x04;
const FINISHED_FLAG: u8 = 0x08;
const STORED_FLAG: u8 = 0x10;

impl ExecutionReport {
    pub(super) fn emit(&self, to: &mut Writer) {
        to.u64(self.build);
        let failed = match self.execution {
            Execution::Running => return to.u8(0),
            Execution::Diverged => return to.u8(DIVERGED_FLAG),
            Execution::Halted(failed) => failed,
        };
        to.u8(HALTED_FLAG
            | (u8::from(failed.is_given_up) * GIVEN_UP_FLAG)
            | (u8::from(failed.was_stored) * STORED_FLAG)
            | (u8::from(failed.may_have_finished) * FINISHED_FLAG));
        to.u64(failed.index);
        to.u64(failed.calls.to_bits());
        to.u64(failed.verdict.to_bits());
        to.u64(failed.location);
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let build = from.u64()?;
        let flags = from.u8()?;
        let execution = if flags & HALTED_FLAG != 0 {
            Execution::Halted(FailedCalls {
                index: from.term_or_index()?,
                calls: Skip::from_bits(from.u64()?),
                verdict: Skip::from_bits(from.u64()?),
                location: from.u64()?,
                is_given_up: flags & GIVEN_UP_FLAG != 0,
                was_stored: flags & STORED_FLAG != 0,
                may_have_finished: flags & FINISHED_FLAG != 0,
            })
        } else if flags & DIVERGED_FLAG != 0 {
            Execution::Diverged
        } else {
            Execution::Running
        };
        Ok(Self { build, execution })
    }
}
