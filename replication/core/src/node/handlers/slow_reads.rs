//! The handlers that keep a slow read from being executed again when its client times out. See
//! docs/internals/protocol/slow-reads.md.

use std::time::Duration;

use r2p2::wire::{Notice, Retry};

use super::direct_reads;
use crate::applier::{QueuedRead, ReadName};
use crate::config::Mode;
use crate::id::NodeId;
use crate::log::entry::RequestHead;
use crate::node::context::context;
use crate::node::parts::Parts;
use crate::node::requests::intake::ClientRequest;
use crate::node::requests::stuck_reads::ServiceProgress;

/// A queue that hasn't moved for this long is stuck behind slow work, rather than just long. It
/// must be less than a client's first timeout.
const STUCK_AFTER: Duration = Duration::from_millis(3);

#[cold]
pub(super) fn handle_poll(parts: &mut Parts, read: &RequestHead, number: u64) {
    let notice = Notice::Poll(number);
    let name = ReadName::of(read);
    let remembers_reads = parts.config.mode != Mode::Unreplicated;
    if notice.is_last_call()
        && remembers_reads
        && parts
            .retried_reads
            .handle_last_call(parts.now, name, &mut parts.out)
    {
        parts.out.send_in_progress(read, Notice::Withdrawn);
    } else if !report_running(parts, read, notice) {
        let queued = queued_copies(parts, std::slice::from_ref(read));
        report_queued(parts, read, &queued, notice);
    } else if remembers_reads {
        parts
            .retried_reads
            .record_poll(parts.now, name, &mut parts.out);
    }
}

/// Tells the client if its pull has to wait for a slow read, so that it doesn't give up the reply.
#[inline(never)]
pub(super) fn handle_pull(parts: &mut Parts, request: &RequestHead) {
    if parts.retried_reads.running().is_blocking() && is_stuck(parts) {
        parts.out.send_in_progress(request, Notice::Queued);
    }
}

/// Keeps reads that may never return from taking the last free member.
pub(super) fn watch_stuck_reads(parts: &mut Parts) {
    let service = ServiceProgress {
        is_healthy: parts.execution.is_healthy(),
        stalled_for: parts.load.stalled_for(parts.now),
        progress_at: parts.execution.progress_at(),
    };
    parts
        .stuck_reads
        .advance(parts.retried_reads.running(), service, context!(parts));
}

/// Returns `true` if `request` is a retransmitted read that needs no further handling.
#[inline]
pub(super) fn absorb_retry(
    parts: &mut Parts,
    request: &mut ClientRequest,
    is_direct: bool,
) -> bool {
    let retry = request.arrival.retry;
    retry.is_some_and(|retry| absorb(parts, request, retry, is_direct))
}

#[cold]
fn absorb(parts: &mut Parts, request: &mut ClientRequest, retry: Retry, is_direct: bool) -> bool {
    let head = request.head;
    if head.session.is_none() || !parts.intake.is_read(&head, &request.body) {
        return false;
    }

    let mut reads = Vec::new();
    head.for_each_operation(request.body.clone(), |read, _| reads.push(read));
    let queued = queued_copies(parts, &reads);
    let notice = Notice::Retransmission;
    let mut is_answered = false;
    for read in &reads {
        is_answered |= report_running(parts, read, notice)
            || (retry.is_question() && report_queued(parts, read, &queued, notice));
    }
    // A direct read that the service refuses gets no reply, and a notice would only keep it from
    // the log for longer.
    let has_ended =
        is_direct && !is_answered && parts.retried_reads.running().latest() == ReadName::of(&head);
    if parts.config.mode != Mode::Unreplicated && !has_ended {
        parts.retried_reads.record(parts.now, &head, &mut parts.out);
    }

    let has_copy = !queued.is_empty() || parts.reads.is_waiting(ReadName::of(&head));
    let is_absorbed = if is_answered {
        true
    } else if is_direct {
        has_copy
    } else if parts.config.mode.is_spread() {
        // The leader is about to give these reads to some node, so they must not start here too.
        if retry == Retry::LeadersChoice && has_copy {
            for read in &reads {
                parts.reads.discard(ReadName::of(read));
            }
        }
        absorb_logged(parts, request, retry, has_copy)
    } else {
        // In the other modes, the node that would order the read is the one that executes it.
        !queued.is_empty()
    };
    if is_absorbed {
        parts.out.counters_mut().requests_duplicate += 1;
    }
    is_absorbed
}

/// Handles a copy that all nodes may have received, so that only those named by `retry` start it.
fn absorb_logged(
    parts: &mut Parts,
    request: &mut ClientRequest,
    retry: Retry,
    has_copy: bool,
) -> bool {
    if retry == Retry::NoNode {
        return true;
    }
    let raft = parts.raft();
    let Some(index) = raft.log().find(&request.head.identity) else {
        return false;
    };
    // The replier of an earlier term may be the node whose failure ended that term.
    let record = raft
        .log()
        .get(index)
        .filter(|record| record.term == raft.term());
    let replier = record.map(|record| record.entry.replier);

    if raft.is_leader() {
        return retry == Retry::SameNode
            && replier.is_some_and(|node| is_live_follower(parts, node));
    }
    if retry == Retry::AnyNode {
        return has_copy;
    }

    // Only the replier knows that the read isn't running, and so that its reply was lost.
    if retry == Retry::SameNode
        && replier == Some(parts.config.me.node())
        && index <= parts.execution.applied()
        && parts.now < request.arrival.deadline
        && !has_copy
    {
        parts.out.counters_mut().reads_ordered_again += 1;
        direct_reads::admit(parts, request);
    }
    true
}

/// Whether we lead, and `node` is a follower that isn't known to have exited.
fn is_live_follower(parts: &Parts, node: NodeId) -> bool {
    let member = parts
        .raft()
        .membership()
        .voters()
        .find(|voter| voter.node() == node);
    let follower = member.and_then(|member| parts.leader.as_ref()?.followers().get(member));
    follower.is_some_and(|follower| follower.heard().is_some())
}

/// Sends `notice` and returns `true` if the read is in progress here.
fn report_running(parts: &mut Parts, read: &RequestHead, notice: Notice) -> bool {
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

/// Withdraws a read that is stuck in the applier's queue, so that it can go elsewhere without being
/// executed here as well. Returns whether the client got an answer.
fn report_queued(
    parts: &mut Parts,
    read: &RequestHead,
    queued: &[(ReadName, QueuedRead)],
    notice: Notice,
) -> bool {
    let name = ReadName::of(read);
    let copies = queued.iter().filter(|(of, _)| *of == name);
    // In the other modes, a logged read belongs to the leader.
    let may_move = copies
        .clone()
        .any(|(_, copy)| matches!(copy, QueuedRead::Direct(_)) || parts.config.mode.is_spread());
    if !may_move {
        return false;
    }

    // A read that has just finished looks queued until the applier has replied and reported that.
    let has_run = parts.retried_reads.running().latest() == name;
    // A read that comes back has found no better node, and would starve if it kept moving.
    let has_come_back = parts.retried_reads.renew_if_withdrawn(parts.now, name);
    if has_run || (has_come_back && !(notice.is_last_call() && is_stuck(parts))) {
        parts.out.send_in_progress(read, notice);
        return true;
    }
    if !is_stuck(parts)
        || !parts
            .retried_reads
            .record_withdrawal(parts.now, name, &mut parts.out)
    {
        return false;
    }

    for (_, copy) in copies {
        parts.retried_reads.running().withdraw(*copy);
    }
    parts.out.counters_mut().reads_withdrawn += 1;
    parts.out.send_in_progress(read, Notice::Withdrawn);
    true
}

/// Finds the copies of a request's `reads` in the applier's queue, except for withdrawn ones.
fn queued_copies(parts: &Parts, reads: &[RequestHead]) -> Vec<(ReadName, QueuedRead)> {
    // A bundle's seqs increase, so these are sorted.
    let names: Vec<_> = reads.iter().map(ReadName::of).collect();
    let running = parts.retried_reads.running();
    let mut copies = Vec::new();
    let mut visit = |name: ReadName, copy: QueuedRead| {
        if names.binary_search(&name).is_ok() && !running.is_withdrawn(copy) {
            copies.push((name, copy));
        }
    };

    for (name, number) in parts.reads.dispatched() {
        visit(name, QueuedRead::Direct(number));
    }
    // Entries are expensive to search, and an overloaded node gets many retransmissions. While its
    // queue moves, the log alone recognizes their copies.
    if !is_stuck(parts) {
        return copies;
    }
    for index in parts.execution.owed_entries() {
        if let Some(record) = parts.raft().log().get(index)
            && record.entry.read_only
        {
            let request = &record.entry.request;
            request.for_each_operation(record.body.clone(), |read, _| {
                let name = ReadName::of(&read);
                visit(name, QueuedRead::Logged(index, name));
            });
        }
    }
    copies
}

fn is_stuck(parts: &Parts) -> bool {
    parts.now >= parts.execution.progress_at() + STUCK_AFTER
}
