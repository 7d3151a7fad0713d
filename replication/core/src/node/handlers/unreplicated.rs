//! Handlers for an unreplicated node, which executes requests in arrival order.

use super::{slow_reads, timeouts};
use crate::node::output::deadline::Deadline;
use crate::node::parts::Parts;
use crate::node::requests::intake::{ClientRequest, Incoming, count_received};

pub(crate) fn handle_incoming(parts: &mut Parts, incoming: &mut Incoming) {
    match incoming {
        Incoming::Request(_, request) | Incoming::DirectRead(request) => {
            let is_direct = false;
            if !slow_reads::absorb_retry(parts, request, is_direct) {
                dispatch_request(parts, request);
            }
        }
        Incoming::WaitingRead(read) => parts.intake.refuse(&read.0.head, &mut parts.out),
        Incoming::Poll { head, number } => slow_reads::handle_poll(parts, head, *number),
        Incoming::Pull(head) => slow_reads::handle_pull(parts, head),
        Incoming::SessionUpdate { head, body, .. } => {
            parts.time.handle_update_unreplicated(
                parts.now,
                head,
                body,
                &mut parts.execution,
                &mut parts.out,
            );
        }
        Incoming::Handshake {
            from,
            rid,
            extensions,
        } => parts.intake.acknowledge(*from, *rid, extensions),
    }
}

/// Dispatches a request unless it duplicates a queued read, would likely miss its deadline, has to
/// yield to a backlog of timers, or the window is full.
fn dispatch_request(parts: &mut Parts, request: &mut ClientRequest) {
    let Parts {
        now,
        config,
        intake,
        execution,
        time,
        out,
        ..
    } = parts;

    let body = request.take_body();
    let ClientRequest { arrival, head, .. } = &*request;
    if *now >= arrival.deadline {
        out.counters_mut().requests_refused_abandoned += 1;
        intake.forwarders_mut().finished(head);
        return;
    }

    let entry = intake.entry_for(head, &body, config.me.node(), *now);
    // Sessions already deduplicate writes.
    if entry.read_only && execution.has_queued_read(&entry.request) {
        out.counters_mut().requests_duplicate += 1;
        return;
    }

    if !time.admit_unreplicated(*now, execution, out)
        || execution.is_window_full()
        || !execution.can_meet_deadline(*now, arrival.deadline)
    {
        out.counters_mut().requests_refused_full += 1;
        intake.refuse(head, out);
        return;
    }

    time.sync_time_unreplicated(*now, execution, out);
    count_received(head, out);
    out.counters_mut().replies_assigned += u64::from(head.operations());
    execution.dispatch_unreplicated(*now, *arrival, entry, body, out);
}

pub(crate) fn accept_time(parts: &mut Parts) {
    parts.time.accept_time(parts.now);
    parts
        .time
        .sync_time_unreplicated(parts.now, &mut parts.execution, &mut parts.out);
    parts.leave_fast_path();
}

/// Processes all inputs since the last call.
///
/// Returns whether the node has just become steady.
pub(crate) fn process_batch(parts: &mut Parts) -> bool {
    let is_slow_path = parts.steady_deadline.is_none();
    if is_slow_path {
        parts
            .time
            .poll_unreplicated(parts.now, &mut parts.execution, &mut parts.out);
    }
    parts.observe_load(Some(0));
    is_slow_path && parts.time.is_steady()
}

pub(crate) fn next_timeout(parts: &Parts) -> Deadline {
    Deadline::NEVER
        .or_earlier(
            parts.intake.forwarders().next_announcement(),
            "report to gateways or routers",
        )
        .or_earlier(parts.time.wake_at(), "fire timers, or keep sessions alive")
}

pub(crate) fn handle_timeout(parts: &mut Parts) {
    timeouts::announce_membership(parts);
    parts
        .time
        .poll_unreplicated(parts.now, &mut parts.execution, &mut parts.out);
}
