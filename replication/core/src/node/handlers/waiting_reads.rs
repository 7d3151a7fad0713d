//! The handlers for [waiting reads](crate::node::requests::waiting_reads). See
//! docs/internals/protocol/waiting-reads.md.

use r2p2::wire::{Notice, Wait};

use super::{direct_reads, slow_reads};
use crate::applier::{ReadName, WAITS_FOR_VIEWS_MAX};
use crate::node::parts::Parts;
use crate::node::requests::intake::ClientRequest;

#[inline(never)]
pub(super) fn admit(parts: &mut Parts, request: &mut ClientRequest, wait: Wait) {
    parts.replica.note_key(request.head.key);
    if parts.waiting_reads.contains(ReadName::of(&request.head)) {
        parts.out.counters_mut().requests_duplicate += 1;
        // Silence sends the client to another node.
        if request.arrival.retry.is_some() && parts.waiting_reads.is_moving(parts.now) {
            (parts.out).send_in_progress(&request.head, Notice::Retransmission);
        }
        return;
    }

    let is_direct = true;
    if slow_reads::absorb_retry(parts, request, is_direct) {
        return;
    }
    if parts.waiting_reads.admit(parts.now, request, wait) {
        parts.out.counters_mut().waiting_reads_received += 1;
    } else {
        parts.out.counters_mut().waiting_reads_not_held += 1;
        direct_reads::admit(parts, request);
    }
}

#[inline(never)]
pub(super) fn request_index(parts: &mut Parts) {
    // Such a node never asks the leader.
    if parts.peers.stale_store().is_some() {
        parts.waiting_reads.drop_unindexed();
    }
    (parts.waiting_reads).request_index(parts.now, &mut parts.reads);
}

/// Returns how many reads were dispatched.
#[inline(never)]
pub(super) fn dispatch(parts: &mut Parts) -> u64 {
    // A slow read leaves its round at once, and too many would crowd out those that don't wait.
    let are_views_busy = parts.retried_reads.running().count_on_views() >= WAITS_FOR_VIEWS_MAX / 2;
    if are_views_busy || parts.out.is_withholding() {
        return 0;
    }
    let last_entry = parts.execution.dispatched();
    let waiting = &mut parts.waiting_reads;
    let wanted_query = waiting.wants_query();
    let count = waiting.dispatch(parts.now, last_entry, &mut parts.reads, &mut parts.out);
    // This batch has sent its queries already.
    parts.has_work |= waiting.wants_query() && !wanted_query;
    count
}
