//! The handlers that keep a slow read from being executed again when its client times out. See
//! docs/internals/protocol/slow-reads.md.

use r2p2::wire::{Notice, Retry};

use super::direct_reads;
use crate::applier::ReadName;
use crate::config::Mode;
use crate::log::entry::RequestHead;
use crate::node::parts::Parts;
use crate::node::requests::intake::ClientRequest;

/// Sends a notice and returns `true` if the read is in progress here.
#[cold]
pub(super) fn report_progress(parts: &mut Parts, read: &RequestHead, notice: Notice) -> bool {
    let name = ReadName::of(read);
    let is_in_progress = parts.retried_reads.running().contains(name)
        || parts
            .reads
            .awaits_commit(parts.now, name, parts.raft().commit());
    if is_in_progress {
        parts.out.send_in_progress(read, notice);
    }
    is_in_progress
}

/// Returns `true` if `request` is a retransmitted read that needs no further handling.
#[inline]
pub(super) fn absorb_retry(
    parts: &mut Parts,
    request: &mut ClientRequest,
    is_direct: bool,
) -> bool {
    request.arrival.retry.is_some() && absorb(parts, request, is_direct)
}

#[cold]
fn absorb(parts: &mut Parts, request: &mut ClientRequest, is_direct: bool) -> bool {
    let head = request.head;
    if head.session.is_none() || !parts.intake.is_read(&head, &request.body) {
        return false;
    }

    let mut is_in_progress = false;
    head.for_each_operation(request.body.clone(), |read, _| {
        is_in_progress |= report_progress(parts, &read, Notice::Retransmission);
    });
    // The copies of a read that blocked this thread have waited in the socket until its reply left.
    let is_outdated = parts.retried_reads.was_blocked_at(request.arrival.began_at);
    let is_replicated = parts.config.mode != Mode::Unreplicated;
    if is_replicated {
        parts.retried_reads.record(parts.now, &head, &mut parts.out);
    }

    let is_absorbed = match request.arrival.retry {
        _ if is_in_progress || is_outdated => true,
        _ if is_direct => parts.reads.contains(ReadName::of(&head)),
        // In the other modes, the node that would order the read is the one that executes it.
        _ if !parts.config.mode.is_spread() => false,
        Some(Retry::NoNode) => true,
        Some(Retry::SameNode) => leave_to_replier(parts, request),
        Some(Retry::AnyNode) | None => false,
    };
    if is_absorbed {
        parts.out.counters_mut().requests_duplicate += 1;
    }
    is_absorbed
}

/// Handles the first retransmission of a logged read. Only its replier knows whether the read is
/// still running or the reply was lost, so only that node may repeat it.
fn leave_to_replier(parts: &mut Parts, request: &mut ClientRequest) -> bool {
    let raft = parts.raft();
    let log = raft.log();
    let Some(index) = log.find(&request.head.identity) else {
        return false;
    };
    // The replier of an earlier term may be the node whose failure ended that term.
    if log.term_at(index) != Some(raft.term()) {
        return false;
    }
    let is_replier = log
        .get(index)
        .is_some_and(|record| record.entry.replier == parts.config.me.node());
    if is_replier && raft.is_leader() {
        return false;
    }

    if is_replier
        && index <= parts.execution.applied()
        && parts.now < request.arrival.deadline
        && !parts.reads.contains(ReadName::of(&request.head))
    {
        parts.out.counters_mut().reads_ordered_again += 1;
        direct_reads::admit(parts, request);
    }
    true
}
