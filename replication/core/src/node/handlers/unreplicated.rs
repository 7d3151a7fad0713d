//! A node in mode `unreplicated`. It has no log, and executes requests in the order of their
//! arrival.

use super::timeouts;
use crate::node::output::deadline::Deadline;
use crate::node::parts::Parts;
use crate::node::requests::intake::{ClientRequest, Incoming, count_received};

/// Handles a client's message. Passes requests and session updates (such as keep-alives) on for
/// execution, and acknowledges handshakes.
pub(crate) fn handle_incoming(parts: &mut Parts, incoming: &mut Incoming) {
    match incoming {
        Incoming::Request(_, request) | Incoming::DirectRead(request) => execute(parts, request),
        Incoming::SessionUpdate { head, body, .. } => {
            parts
                .time
                .update_alone(parts.now, head, body, &mut parts.execution, &mut parts.out);
        }
        Incoming::Handshake {
            from,
            rid,
            extensions,
        } => parts.intake.acknowledge(*from, *rid, extensions),
    }
}

/// Hands a client request over for execution. Does not do so if it duplicates a queued read, if it
/// would probably miss its deadline, or if the execution queue is full.
fn execute(parts: &mut Parts, request: &mut ClientRequest) {
    let Parts {
        now,
        config,
        intake,
        bodies,
        execution,
        time,
        out,
        ..
    } = parts;
    let body = request.take_body();
    let ClientRequest { arrival, head, .. } = &*request;
    if *now >= arrival.deadline {
        out.counters_mut().requests_refused_given_up += 1;
        intake.forwarders_mut().finished(head);
        return;
    }

    let mut entry = intake.entry_for(head, &body, config.me.node(), *now);
    // The session detects copies of a write, so only a read is worth the hash.
    if entry.read_only && head.session.is_some() {
        entry.request.identity = bodies.identity_of(head, &body);
        if execution.has_read(&entry.request) {
            out.counters_mut().requests_duplicate += 1;
            return;
        }
    }
    if execution.is_window_full() || !execution.is_in_time(*now, arrival.deadline) {
        out.counters_mut().requests_refused_full += 1;
        intake.refuse(head, out);
        return;
    }

    time.set_time_alone(*now, execution, out);
    count_received(head, out);
    out.counters_mut().replies_assigned += u64::from(head.operations());
    execution.dispatch_alone(*now, *arrival, entry, body, out);
}

/// Accepts a jump of the machine's clock, which an operator has confirmed.
pub(crate) fn accept_time(parts: &mut Parts) {
    parts.time.accept_time(parts.now);
    parts
        .time
        .set_time_alone(parts.now, &mut parts.execution, &mut parts.out);
    parts.unsettle();
}

/// Does the work that results from all inputs since the last call. Returns whether the node has
/// just entered a steady state, in which later calls need to handle only ordinary client
/// operations.
pub(crate) fn settle(parts: &mut Parts) -> bool {
    let is_checked = parts.steady.is_none();
    if is_checked {
        parts
            .time
            .keep_up_alone(parts.now, &mut parts.execution, &mut parts.out);
    }
    parts.observe_load(Some(0));
    is_checked && parts.time.is_steady()
}

/// Returns the earliest timer of an unreplicated node. Client operations never set one.
pub(crate) fn next_timeout(parts: &Parts) -> Deadline {
    Deadline::NEVER
        .or(
            parts.intake.forwarders().next_announcement(),
            "report to gateways or routers",
        )
        .or(parts.time.wake_at(), "fire timers, or keep sessions alive")
}

/// Handles all timers that are due.
pub(crate) fn handle_timeout(parts: &mut Parts) {
    timeouts::announce(parts);
    parts
        .time
        .keep_up_alone(parts.now, &mut parts.execution, &mut parts.out);
}
