//! Checks the replies that clients received against the log that the nodes executed.
//!
//! Every reply must match an execution, and no operation may take effect more often than it was
//! submitted. The order of the log must agree with the order of the operations in real time, and
//! replaying the log must give the same results.
//!
//! Together, these checks prove that the history is linearizable, with the service acting as its
//! own specification. They can't find bugs in the service's own logic, which takes a separate
//! model.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, MutexGuard};

use bytes::Bytes;
use history::linearizability::BUDGET_DEFAULT;
use hovercraft_core::reasons::{OVER_QUOTA, REASON_EVICTED};
use hovercraft_core::{LogIndex, Mode};
use r2p2::client::{NotExecuted, Outcome};

use super::age::Age;
use super::executed::{Executed, Logs, Record, lock};
use super::explain::{explain, last_calls};
use super::operation::Operation;
use super::plan::Plan;
use super::receipts::find_broken_promise;
use super::replay::replay;
use crate::checkers::Violation;
use crate::probe::{Action, Call, CallResult};
use crate::streams::stream;
use crate::swarm::operators::quota::QuotaOperator;
use crate::swarm::options::Options;
use crate::swarm::verdict::Verdict;

pub(crate) fn explain_first_finding(plan: &Arc<Plan>, logs: &Logs) -> Option<Violation> {
    logs.all().iter().find_map(|log| {
        let log = lock(log);
        log.finding
            .as_ref()
            .map(|finding| explain(plan, &log, finding))
    })
}

/// Replies up to this size fit in one packet, so they can't be a mix of two.
const SINGLE_PACKET_REPLY_MAX: usize = 1024;

pub(crate) fn evidence(plan: &Arc<Plan>, logs: &Logs) -> Vec<String> {
    let all = logs.all();
    let log = all
        .iter()
        .find(|log| lock(log).finding.is_some())
        .or(all.first());
    log.map(|log| last_calls(plan, &lock(log)))
        .unwrap_or_default()
}

/// Checks a finished run.
///
/// For a service bug, stores the log's `finding` and returns `Clean`, leaving the report to
/// [`explain_first_finding`].
pub(crate) fn judge(
    options: &Options,
    plan: &Arc<Plan>,
    logs: &Logs,
    operations: &[Operation],
) -> Verdict {
    let all = logs.all();
    let mut logs: Vec<_> = all.iter().map(|log| lock(log)).collect();
    if logs.iter().any(|log| log.finding.is_some()) {
        return Verdict::Clean;
    }

    // A client can mix up the fragments of two large replies to the same request, unless it has a
    // key and so gets a digest. Duplicate replies come from unreplicated workers, and from copies
    // of sessionless reads, which every node executes.
    let executes_copies =
        options.cluster.mode == Mode::Unreplicated && options.network.links.duplicate > 0.0;
    let is_long = |operation: &Operation| match &operation.end {
        Some((_, Outcome::Ok(reply))) => reply.len() > SINGLE_PACKET_REPLY_MAX,
        _ => false,
    };
    let may_mix = |operation: &Operation| {
        !options.security.seals && (executes_copies || operation.is_read) && is_long(operation)
    };
    let mut checked = operations
        .iter()
        .filter(|operation| operation.has_session || !may_mix(operation));
    if let Some(what) = checked.find_map(|operation| find_wrong_reply(plan, &logs, operation)) {
        return Verdict::Safety(Violation::InvalidReply { what });
    }
    if let Some(what) = find_wrong_refusal(options, plan, &logs, operations) {
        return Verdict::Safety(Violation::InvalidReply { what });
    }
    if let Some(what) = logs.iter().find_map(|log| (plan.audit)(log)) {
        return Verdict::Safety(Violation::InvalidReply { what });
    }

    for log in &mut logs {
        log.finding = replay(plan, log, &mut stream(options.seed, "restores", 0));
        if log.finding.is_some() {
            return Verdict::Clean;
        }
    }

    // A router's workers are independent, so there is no common log.
    if options.router().is_some() {
        return Verdict::Clean;
    }
    let [log] = &logs[..] else {
        return Verdict::Clean;
    };
    if let Some(what) = find_excess_execution(plan, log, operations) {
        return Verdict::Safety(Violation::InvalidReply { what });
    }
    if let Some(what) = find_broken_promise(options, plan, log, operations) {
        return Verdict::Safety(Violation::InvalidReply { what });
    }
    if let Some(what) = find_real_time_violation(plan, operations) {
        return Verdict::Safety(Violation::StaleReply { what });
    }

    // Models only know the new binary's requests.
    if plan.changes_interface() {
        return Verdict::Clean;
    }

    let indices = indices(log, operations);
    let mut undecided = Verdict::Clean;
    for model in &plan.models {
        match model(operations, &indices, BUDGET_DEFAULT) {
            Verdict::Clean => {}
            verdict @ Verdict::Undecided(_) => undecided = verdict,
            failure => return failure,
        }
    }
    undecided
}

fn find_wrong_reply(
    plan: &Plan,
    logs: &[MutexGuard<'_, Executed>],
    operation: &Operation,
) -> Option<String> {
    let received = match &operation.end.as_ref()?.1 {
        Outcome::Ok(reply) => CallResult::Reply(reply.clone()),
        Outcome::ServiceError(message) => CallResult::Error(message.clone()),
        _ => return None,
    };

    // An oversized reply reaches the client as an error about the limit.
    let is_equal = |answer: &CallResult| {
        *answer == received
            || matches!(
                (answer, &received),
                (CallResult::TooLong, CallResult::Error(_))
            )
    };
    // A write answered by `query` is a lost write.
    let is_matching_call = |(call, answer): (&Call, &CallResult)| {
        is_equal(answer) && (operation.is_read || matches!(call.action, Action::Write(_)))
    };
    let was_produced_in = |log: &Executed| match operation.index {
        Some(index) => log.answers(index, &operation.request).any(is_matching_call),
        None => log
            .indices(&operation.request)
            .any(|index| log.answers(index, &operation.request).any(is_matching_call)),
    };
    if logs
        .iter()
        .any(|log| was_produced_in(log) || log.has_repeated(&operation.request, &received))
    {
        return None;
    }

    let received = plan.build(operation.age).formatters.answer(&received);
    Some(format!(
        "client {} sent `{}` and received `{received}` for index {:?}, but no node gave that \
         reply at that index",
        operation.client,
        request_text(plan, operation),
        operation.index
    ))
}

fn request_text(plan: &Plan, operation: &Operation) -> String {
    plan.build(operation.age).request_text(&operation.request)
}

/// Also reports an execution by a version with a different interface.
fn find_wrong_refusal(
    options: &Options,
    plan: &Plan,
    logs: &[MutexGuard<'_, Executed>],
    operations: &[Operation],
) -> Option<String> {
    let changes_interface = plan.changes_interface();
    let needs_format_2 = plan.new_clients_need_format_2();
    let new = plan.new.version();
    let may_meet_other_interface = |operation: &Operation| {
        // A client's operations all wait for the same session to open, and share its refusal.
        let mut before_upgrade = operations
            .iter()
            .filter(|other| other.client == operation.client && other.version < new);
        operation.age == Age::Old
            || before_upgrade.any(|other| {
                other
                    .end
                    .as_ref()
                    .is_none_or(|(at, _)| *at >= operation.submitted_at)
            })
    };

    operations.iter().find_map(|operation| {
        let client = operation.client;
        let request = &operation.request;
        if let Some((_, Outcome::NotExecuted(NotExecuted::Refused(reason)))) = &operation.end {
            // Quota refusals are covered by `checkers::quota`.
            let is_justified = reason.starts_with(OVER_QUOTA)
                || (reason.starts_with(REASON_EVICTED) && QuotaOperator::start(options).is_some())
                || logs.iter().any(|log| log.has_refused(request))
                || (changes_interface && may_meet_other_interface(operation))
                || (needs_format_2
                    && operation.age == Age::New
                    && may_meet_other_interface(operation));
            if is_justified {
                return None;
            }
            let request = request_text(plan, operation);
            return Some(format!(
                "client {client} sent `{request}`, which the service knows, but it was refused: \
                                 {reason}"
            ));
        }

        if !changes_interface {
            return None;
        }
        let index = operation.index?;
        let mut versions = logs
            .iter()
            .flat_map(|log| log.answers(index, request))
            .map(|(call, _)| call.context.version());
        let version = versions.find(|version| *version != plan.build(operation.age).version())?;
        let request = request_text(plan, operation);
        Some(format!(
            "version {version} executed `{request}` of client {client}, which uses a \
             different interface"
        ))
    })
}

/// Reports a write that took effect more often than it was submitted, not counting refused
/// submissions.
fn find_excess_execution(plan: &Plan, log: &Executed, operations: &[Operation]) -> Option<String> {
    // After an interface change, the same bytes are a different request in each version.
    let changes_interface = plan.changes_interface();
    let interface_version = |version: u32| {
        if changes_interface {
            version
        } else {
            plan.new.version()
        }
    };

    let mut submitted: BTreeMap<(&Bytes, u32), Option<usize>> = BTreeMap::new();
    for operation in operations.iter().filter(|operation| !operation.is_read) {
        let version = interface_version(plan.build(operation.age).version());
        let count = submitted
            .entry((&operation.request, version))
            .or_insert(Some(0));
        // A sessionless write may take effect any number of times.
        if !operation.has_session {
            *count = None;
        } else if !operation.is_refused()
            && let Some(count) = count
        {
            *count += 1;
        }
    }

    for (
        (index, _),
        Record {
            call, output: done, ..
        },
    ) in &log.calls
    {
        if let Action::Write(request) = &call.action
            && !submitted.contains_key(&(request, interface_version(call.context.version())))
            && !matches!(done.result, CallResult::Refused(_))
        {
            let request = plan.build_of(call.context.version()).request_text(request);
            return Some(format!(
                "no client submitted `{request}`, which was executed at index {index}"
            ));
        }
    }

    for ((request, version), submitted) in submitted {
        let Some(submitted) = submitted else { continue };
        // A late copy of an earlier version's read has no effect either.
        let differs = |call: &Call| {
            interface_version(call.context.version()) != version
                || matches!(call.action, Action::Read(_))
        };
        let is_other_request =
            |index| changes_interface && log.answers(index, request).all(|(call, _)| differs(call));

        let indices: Vec<_> = log
            .indices(request)
            .filter(|index| !is_other_request(*index))
            .collect();
        if indices.len() > submitted {
            let request = plan.build_of(version).request_text(request);
            return Some(format!(
                "clients submitted `{request}` {submitted} times, but it was executed at \
                     indices {indices:?}"
            ));
        }
    }
    None
}

/// Reports two operations whose log order contradicts their real-time order.
fn find_real_time_violation(plan: &Plan, operations: &[Operation]) -> Option<String> {
    // A read sees the write at its own index.
    let log_position = |operation: &Operation| Some((operation.index?, operation.is_read));
    let is_answered = |operation: &&Operation| matches!(operation.end, Some((_, Outcome::Ok(_))));
    let mut by_end_time: Vec<_> = operations.iter().filter(is_answered).collect();
    by_end_time.sort_by_key(|operation| operation.end.as_ref().map(|(at, _)| *at));
    let mut by_end_time = by_end_time.into_iter().peekable();
    let mut latest: Option<&Operation> = None;

    // `operations` is in submission order.
    operations.iter().filter(is_answered).find_map(|operation| {
        let has_ended = |other: &&Operation| {
            other
                .end
                .as_ref()
                .is_some_and(|(at, _)| *at < operation.submitted_at)
        };
        while let Some(other) = by_end_time.next_if(has_ended) {
            if latest.is_none_or(|latest| log_position(other) > log_position(latest)) {
                latest = Some(other);
            }
        }

        let before = latest.filter(|latest| {
            log_position(latest) > log_position(operation) && operation.index.is_some()
        })?;
        let text = |operation: &Operation| {
            let request = request_text(plan, operation);
            format!(
                "`{request}` of client {} at index {:?}",
                operation.client,
                operation.index.unwrap_or(0)
            )
        };
        Some(format!(
            "{} was answered before {} was submitted",
            text(before),
            text(operation)
        ))
    })
}

/// Returns the index at which each operation was executed, if any.
///
/// Identical unanswered writes get their request's unclaimed indices in submission order. A read
/// only has the index in its reply, because identical reads execute at many indices.
pub(crate) fn indices(log: &Executed, operations: &[Operation]) -> Vec<Option<LogIndex>> {
    let mut unclaimed: BTreeMap<&Bytes, VecDeque<LogIndex>> = BTreeMap::new();
    for operation in operations.iter().filter(|operation| !operation.is_read) {
        let unclaimed = unclaimed
            .entry(&operation.request)
            .or_insert_with(|| log.indices(&operation.request).collect());
        unclaimed.retain(|index| Some(*index) != operation.index);
    }

    let execution_index = |operation: &Operation| {
        if operation.index.is_some() || operation.is_read || operation.is_refused() {
            return operation.index;
        }
        unclaimed.get_mut(&operation.request)?.pop_front()
    };
    operations.iter().map(execution_index).collect()
}
