//! Checks of a finished run: the replies that clients have received, against the log that the nodes
//! have executed.
//!
//! | check | finds |
//! |---|---|
//! | every response is that of an execution | mixed up, damaged or invented replies |
//! | exactly the requests that the version lacks are refused | misread or rejected requests |
//! | operations do not take effect more often than clients have submitted them | lost deduplication |
//! | the log agrees with real time | stale reads |
//! | new copies of the service give the same replies and states | wrong execution, non-determinism |
//! | the history agrees with the model, if there is one | mistakes of the service itself |
//!
//! The first five together prove that the history is linearizable, where the service itself defines
//! what is right.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, MutexGuard};

use bytes::Bytes;
use history::linearizability::BUDGET_DEFAULT;
use hovercraft_core::reasons::{OVER_QUOTA, REASON_EVICTED};
use hovercraft_core::{LogIndex, Mode};
use r2p2::client::{NotExecuted, Outcome};

use super::age::Age;
use super::executed::{Executed, Logs, lock};
use super::explain::{explain, last_calls};
use super::operation::Operation;
use super::plan::Plan;
use super::replay::replay;
use crate::checkers::Violation;
use crate::probe::{Action, Call, CallResult};
use crate::streams::stream;
use crate::swarm::operators::quota::QuotaOperator;
use crate::swarm::options::Options;
use crate::swarm::verdict::Verdict;

/// Returns the first bug of the service that has been recorded in one of the logs, with its
/// explanation.
pub(crate) fn found_in_logs(plan: &Arc<Plan>, logs: &Logs) -> Option<Violation> {
    logs.all().iter().find_map(|log| {
        let log = lock(log);
        log.finding
            .as_ref()
            .map(|finding| explain(plan, &log, finding))
    })
}

/// Length in bytes up to which a reply certainly fits into one packet, and so cannot be a mix of
/// two replies.
const UNMIXED_MAX: usize = 1024;

/// Returns the last calls in the log that shows a mistake, or else in the first log.
pub(crate) fn evidence(plan: &Arc<Plan>, logs: &Logs) -> Vec<String> {
    let all = logs.all();
    let log = all
        .iter()
        .find(|log| lock(log).finding.is_some())
        .or(all.first());
    log.map(|log| last_calls(plan, &lock(log)))
        .unwrap_or_default()
}

/// Checks the operations of a finished run. Returns `Clean` if nothing is wrong. It also returns
/// `Clean` for a bug of the service, which is recorded as the `finding` of the log instead.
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
    // A worker without a log executes copies that the network has made, and every node executes
    // copies of sessionless reads. The parts of two long replies may then be mixed, unless the
    // client has a key and therefore gets a digest.
    let executes_copies =
        options.cluster.mode == Mode::Unreplicated && options.network.links.duplicate > 0.0;
    let is_long = |operation: &Operation| matches!(&operation.end, Some((_, Outcome::Ok(reply))) if reply.len() > UNMIXED_MAX);
    let may_mix = |operation: &Operation| {
        !options.security.seals && (executes_copies || operation.is_read) && is_long(operation)
    };
    let mut checked = operations
        .iter()
        .filter(|operation| operation.has_session || !may_mix(operation));
    if let Some(what) = checked.find_map(|operation| wrong_reply(plan, &logs, operation)) {
        return Verdict::Safety(Violation::InvalidReply { what });
    }
    if let Some(what) = wrong_refusal(options, plan, &logs, operations) {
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
    // The workers of a router are independent, so there is no common log.
    let (None, [log]) = (options.router(), &logs[..]) else {
        return Verdict::Clean;
    };
    if let Some(what) = executed_too_often(plan, log, operations) {
        return Verdict::Safety(Violation::InvalidReply { what });
    }
    if let Some(what) = against_real_time(plan, operations) {
        return Verdict::Safety(Violation::StaleReply { what });
    }
    let indices = indices(log, operations);
    let mut undecided = Verdict::Clean;
    // A model knows only the requests of the new program.
    for model in plan.models.iter().filter(|_| !plan.changes_interface()) {
        match model(operations, &indices, BUDGET_DEFAULT) {
            Verdict::Clean => {}
            verdict @ Verdict::Undecided(_) => undecided = verdict,
            failure => return failure,
        }
    }
    undecided
}

/// Returns an error message if the client received a reply that no execution of its request
/// produced.
fn wrong_reply(
    plan: &Plan,
    logs: &[MutexGuard<'_, Executed>],
    operation: &Operation,
) -> Option<String> {
    let received = match &operation.end.as_ref()?.1 {
        Outcome::Ok(reply) => CallResult::Reply(reply.clone()),
        Outcome::ServiceError(message) => CallResult::Error(message.clone()),
        _ => return None,
    };
    // If a reply is too long, the node explains the limit to the client.
    let is_equal = |answer: &CallResult| {
        *answer == received
            || matches!(
                (answer, &received),
                (CallResult::TooLong, CallResult::Error(_))
            )
    };
    // A write that `query` has answered is lost.
    let is_right = |(call, answer): (&Call, &CallResult)| {
        is_equal(answer) && (operation.is_read || matches!(call.action, Action::Write(_)))
    };
    let is_known = |log: &Executed| match operation.index {
        Some(index) => log.answers(index, &operation.request).any(is_right),
        None => log
            .indices(&operation.request)
            .any(|index| log.answers(index, &operation.request).any(is_right)),
    };
    if logs
        .iter()
        .any(|log| is_known(log) || log.has_repeated(&operation.request, &received))
    {
        return None;
    }
    let received = plan.build(operation.age).texts.answer(&received);
    Some(format!(
        "client {} sent `{}` and received `{received}` for index {:?}, but no node has replied so \
         there",
        operation.client,
        text(plan, operation),
        operation.index
    ))
}

/// Describes the request of an operation.
fn text(plan: &Plan, operation: &Operation) -> String {
    plan.build(operation.age).request_text(&operation.request)
}

/// Returns an error message if an operation was refused without a valid reason, or was executed by
/// a service version whose interface differs from the client's.
fn wrong_refusal(
    options: &Options,
    plan: &Plan,
    logs: &[MutexGuard<'_, Executed>],
    operations: &[Operation],
) -> Option<String> {
    let changes_interface = plan.changes_interface();
    let new = plan.new.version();
    let may_be_foreign = |operation: &Operation| {
        // The operations of a client wait for the same opening of a session, and share its refusal.
        let mut early = operations
            .iter()
            .filter(|other| other.client == operation.client && other.version < new);
        operation.age == Age::Old
            || early.any(|other| {
                other
                    .end
                    .as_ref()
                    .is_none_or(|(at, _)| *at >= operation.call)
            })
    };
    operations.iter().find_map(|operation| {
        let client = operation.client;
        let request = &operation.request;
        if let Some((_, Outcome::NotExecuted(NotExecuted::Refused(reason)))) = &operation.end {
            // `checkers::quota` has checked the refusals for the quota.
            let is_right = reason.starts_with(OVER_QUOTA)
                || reason.starts_with(REASON_EVICTED) && QuotaOperator::start(options).is_some()
                || logs.iter().any(|log| log.has_refused(request))
                || changes_interface && may_be_foreign(operation);
            return (!is_right).then(|| {
                let request = text(plan, operation);
                format!(
                    "client {client} sent `{request}`, which the service knows, but it was \
                     refused: {reason}"
                )
            });
        }
        let index = operation.index.filter(|_| changes_interface)?;
        let mut versions = logs
            .iter()
            .flat_map(|log| log.answers(index, request))
            .map(|(call, _)| call.context.version());
        let version = versions.find(|version| *version != plan.build(operation.age).version())?;
        let request = text(plan, operation);
        Some(format!(
            "version {version} has executed `{request}` of client {client}, which has another \
             interface"
        ))
    })
}

/// Returns an error message if a write took effect more often than clients with sessions submitted
/// it. A submission does not count if its client was told that it was not executed.
fn executed_too_often(plan: &Plan, log: &Executed, operations: &[Operation]) -> Option<String> {
    // If the interface changes, equal bytes are another request in each version.
    let changes_interface = plan.changes_interface();
    let meaning = |version: u32| {
        if changes_interface {
            version
        } else {
            plan.new.version()
        }
    };
    let mut submitted: BTreeMap<(&Bytes, u32), Option<usize>> = BTreeMap::new();
    for operation in operations.iter().filter(|operation| !operation.is_read) {
        let count = submitted
            .entry((
                &operation.request,
                meaning(plan.build(operation.age).version()),
            ))
            .or_insert(Some(0));
        // A write without a session may take effect more than once.
        *count = count
            .filter(|_| operation.has_session)
            .map(|count| count + usize::from(!operation.is_refused()));
    }
    for ((index, _), (call, done, _)) in &log.calls {
        if let Action::Write(request) = &call.action
            && !submitted.contains_key(&(request, meaning(call.context.version())))
            && !matches!(done.answer, CallResult::Refused(_))
        {
            let request = plan.build_of(call.context.version()).request_text(request);
            return Some(format!(
                "no client has submitted `{request}`, which was executed at index {index}"
            ));
        }
    }
    submitted
        .into_iter()
        .find_map(|((request, version), submitted)| {
            // A late copy of a former version's read changes nothing either.
            let differs = |call: &Call| {
                meaning(call.context.version()) != version || matches!(call.action, Action::Read(_))
            };
            let is_other = |index| {
                changes_interface && log.answers(index, request).all(|(call, _)| differs(call))
            };
            let submitted = submitted?;
            let indices = log
                .indices(request)
                .filter(|index| !is_other(*index))
                .collect::<Vec<_>>();
            (indices.len() > submitted).then(|| {
                let request = plan.build_of(version).request_text(request);
                format!(
                    "clients have submitted `{request}` {submitted} times, but it was executed at \
                     indices {indices:?}"
                )
            })
        })
}

/// Returns an error message if the order of two operations in the log contradicts their order in
/// real time.
fn against_real_time(plan: &Plan, operations: &[Operation]) -> Option<String> {
    // A read sees the write at its own index.
    let place = |operation: &Operation| Some((operation.index?, operation.is_read));
    let is_answered = |operation: &&Operation| matches!(operation.end, Some((_, Outcome::Ok(_))));
    let mut ended: Vec<_> = operations.iter().filter(is_answered).collect();
    ended.sort_by_key(|operation| operation.end.as_ref().map(|(at, _)| *at));
    let mut ended = ended.into_iter().peekable();
    let mut latest: Option<&Operation> = None;
    // Operations are in the order of their submission.
    operations.iter().filter(is_answered).find_map(|operation| {
        let has_ended = |other: &&Operation| {
            other
                .end
                .as_ref()
                .is_some_and(|(at, _)| *at < operation.call)
        };
        while let Some(other) = ended.next_if(has_ended) {
            if latest.is_none_or(|latest| place(other) > place(latest)) {
                latest = Some(other);
            }
        }
        let before = latest
            .filter(|latest| place(latest) > place(operation) && operation.index.is_some())?;
        let text = |operation: &Operation| {
            let request = text(plan, operation);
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

/// Returns for each operation the index at which it was executed, if any. Identical writes without
/// a reply get, in the order of their submission, the indices of their request that no reply has
/// named. A read has an index only if its reply names one, because identical reads are executed at
/// many indices.
pub(crate) fn indices(log: &Executed, operations: &[Operation]) -> Vec<Option<LogIndex>> {
    let mut left: BTreeMap<&Bytes, VecDeque<LogIndex>> = BTreeMap::new();
    for operation in operations.iter().filter(|operation| !operation.is_read) {
        let left = left
            .entry(&operation.request)
            .or_insert_with(|| log.indices(&operation.request).collect());
        left.retain(|index| Some(*index) != operation.index);
    }
    let place = |operation: &Operation| {
        if operation.index.is_some() || operation.is_read || operation.is_refused() {
            return operation.index;
        }
        left.get_mut(&operation.request)?.pop_front()
    };
    operations.iter().map(place).collect()
}
