//! Agrees on the calls that have failed (docs/internals/protocol/panics.md).

use super::commands::try_change;
use crate::id::{LogIndex, MemberId};
use crate::log::settings::Settings;
use crate::message::{Execution, ExecutionReport, Message};
use crate::node::context::context;
use crate::node::parts::Parts;

/// Tells the leader about a halt, a divergence or our build. Repeated on every tick.
pub(crate) fn report(parts: &mut Parts) {
    let raft = parts.replica.raft();
    if !raft.settings().has_format_2() || parts.out.is_stopped() {
        return;
    }
    let report = parts.execution.report(raft);
    if let Some(leader) = &mut parts.leader {
        let is_halted = parts.execution.halt().is_some();
        // Without a quorum we must stay silent, so that the others elect a successor.
        if leader.verdicts_mut().is_blocked(parts.now, is_halted, raft)
            && leader.has_quorum(parts.now, raft)
        {
            tell_followers(parts, report);
        }
        handle_report(parts, parts.config.me, report);
    } else if let Some(leader) = raft.leader()
        && parts.execution.should_send(parts.now, report, raft)
    {
        context!(parts).send(leader.node(), &Message::ExecutionReport(report));
    }
}

/// Our verdict may be stuck behind requests that followers with full logs refuse.
fn tell_followers(parts: &mut Parts, report: ExecutionReport) {
    let me = parts.config.me;
    let members = Vec::from_iter(parts.raft().membership().members.keys().copied());
    for member in members.into_iter().filter(|member| *member != me) {
        context!(parts).send(member.node(), &Message::ExecutionReport(report));
    }
}

pub(super) fn handle_leader_report(parts: &mut Parts, from: MemberId) {
    if parts.raft().leader() == Some(from) {
        parts.follower.handle_leader_halted(parts.now);
    }
}

/// Handles a report that is meant for us as the leader of this term.
pub(super) fn handle_report(parts: &mut Parts, from: MemberId, report: ExecutionReport) {
    let now = parts.now;
    let raft = parts.replica.raft();
    let Some(leader) = &mut parts.leader else {
        return;
    };
    if !raft.settings().has_format_2() {
        return;
    }
    // Our own report may be a tick old, and we may have resumed since.
    let own = parts.execution.report(raft);
    leader.verdicts_mut().record(now, parts.config.me, own);
    leader.verdicts_mut().record(now, from, report);

    if let Execution::Halted(failed) = report.execution
        && leader.stands(
            from,
            &failed,
            parts.execution.applied_as_decided(raft.log()),
            raft,
        )
    {
        if from == parts.config.me {
            handle_stands(parts, failed.index);
        } else {
            context!(parts).send(from.node(), &Message::Stands(failed.index));
        }
    } else if let Some((index, calls)) = leader.verdict(now, raft) {
        try_change(parts, |changes| changes.propose_verdict(index, calls));
    }
    log_builds(parts);
}

/// Gives up our state, because another member has executed the entry on which we have halted.
pub(super) fn handle_stands(parts: &mut Parts, index: LogIndex) {
    let newest_snapshot = parts.snapshots.newest_started_index();
    if parts
        .execution
        .handle_stands(index, newest_snapshot, context!(parts))
    {
        parts.leave_fast_path();
    }
}

fn log_builds(parts: &mut Parts) {
    let settings = parts.replica.raft().settings();
    if let Some(leader) = &mut parts.leader
        && let Some(builds) = leader
            .verdicts_mut()
            .builds_to_log(parts.now, &settings.builds)
    {
        let next = Settings {
            builds,
            ..settings.clone()
        };
        try_change(parts, |changes| changes.propose_settings(&next));
    }
}

/// Slows down the caller whose operation has held up execution until now.
pub(crate) fn throttle_culprit(parts: &mut Parts) {
    if let Some(leader) = &mut parts.leader
        && let Some(halt) = parts.execution.halt()
        && let Some(culprit) = halt.failure.and_then(|failure| failure.culprit)
    {
        let began = parts.replica.raft().log().time_at(halt.index);
        let now = leader.time(parts.now);
        leader.orderer_mut().punish(culprit, began, now);
    }
}
