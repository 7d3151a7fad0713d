//! Decides what becomes of a call that has failed on some members
//! (docs/internals/protocol/panics.md#the-verdict), and which builds the log must name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use r2p2::Instant;

use super::replicator::Followers;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId};
use crate::log::settings::{BUILDS_MAX, Skip};
use crate::message::{Execution, ExecutionReport, FailedCalls};

/// After this long, a member counts as silent, and its report as outdated.
const SILENCE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Verdicts {
    me: MemberId,
    elected_at: Instant,
    /// The latest report of each member in this term, including our own.
    reports: BTreeMap<MemberId, Received>,
    /// Members only report their build while the log names several, so they need time after that.
    builds_changed_at: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Received {
    report: ExecutionReport,
    at: Instant,
    /// When the member first sent this report.
    since: Instant,
}

impl Verdicts {
    pub(super) fn new(now: Instant, me: MemberId) -> Self {
        Self {
            me,
            elected_at: now,
            reports: BTreeMap::new(),
            builds_changed_at: now,
        }
    }

    pub(crate) fn record(&mut self, now: Instant, from: MemberId, report: ExecutionReport) {
        let earlier = self.reports.get(&from).filter(|it| it.report == report);
        let since = earlier.map_or(now, |it| it.since);
        let at = now;
        self.reports.insert(from, Received { report, at, since });
    }

    /// Forgets old reports. Returns the builds to log, unless those are the `logged` ones.
    pub(crate) fn builds_to_log(&mut self, now: Instant, logged: &[u64]) -> Option<Vec<u64>> {
        self.reports.retain(|_, it| now.since(it.at) < SILENCE);
        let running = self.reports.values().map(|it| it.report.build);
        let is_missing = running.clone().any(|build| !logged.contains(&build));
        // Dropping a build is always safe, because a member that still runs it then stops replying.
        let may_drop = now.since(self.builds_changed_at) >= SILENCE;
        if !is_missing && (!may_drop || logged.len() == 1) {
            return None;
        }

        let keeps_all = is_missing && logged.len() + self.reports.len() <= BUILDS_MAX;
        let kept = logged.iter().copied().filter(|_| keeps_all);
        let builds = Vec::from_iter(BTreeSet::from_iter(running.chain(kept)));
        (builds != logged).then(|| {
            self.builds_changed_at = now;
            builds
        })
    }

    /// Whether a member has executed the entry that `failed` is about, in a way that its reporter
    /// can't follow.
    pub(super) fn stands(
        &self,
        failed: &FailedCalls,
        applied: LogIndex,
        followers: &Followers,
        raft: &Consensus,
    ) -> bool {
        let applied_by = |member: MemberId| match followers.get(member) {
            Some(follower) => follower.reported().applied(),
            None if member == self.me => applied,
            None => 0,
        };
        // No node could fetch the state of a member that is about to replace it. That includes one
        // that may yet find that it has executed a dropped call.
        let has_executed = |member: &MemberId| {
            let applied = applied_by(*member);
            applied >= failed.index
                && self.execution_of(*member) != Execution::Diverged
                && !raft.log().has_later_decision(applied)
        };
        // The settings may still list a verdict that has been compacted.
        let listed = raft.settings().skipped.get(&failed.index).copied();
        let verdict = listed.unwrap_or_else(|| raft.log().skip_at(failed.index, LogIndex::MAX));
        // Until we've committed an entry, an earlier leader's verdict could still take effect.
        raft.has_committed_in_term()
            && failed.verdict == verdict
            && raft.membership().members.keys().any(has_executed)
    }

    fn execution_of(&self, member: MemberId) -> Execution {
        let received = self.reports.get(&member);
        received.map_or(Execution::Running, |it| it.report.execution)
    }

    /// Returns the calls to drop from the entry on which we have halted, once that is safe. A
    /// member may be `window` entries ahead of what it has reported.
    pub(super) fn decide(
        &self,
        now: Instant,
        window: u64,
        followers: &Followers,
        raft: &Consensus,
    ) -> Option<(LogIndex, Skip)> {
        let Received { report, since, .. } = *self.reports.get(&self.me)?;
        let Execution::Halted(own) = report.execution else {
            return None;
        };
        let (log, index) = (raft.log(), own.index);
        let earlier = log.skip_at(index, LogIndex::MAX);
        let replier = log.read(index)?.entry.replier;
        let membership = raft.membership();

        let mut failures = Vec::new();
        let mut failed_builds = Vec::new();
        let mut stateless_builds = Vec::new();
        let mut accounted_for = Vec::new();
        let has_waited = now.since(since) >= SILENCE;
        let (mut has_silent, mut has_lagging, mut has_stateless) = (false, false, false);
        // An operator may have removed a member that we were waiting for.
        let mut former = log.membership_at(index).members.keys();
        let mut is_presumed = earlier.contains(Skip::PRESUMED)
            || former.any(|member| !membership.members.contains_key(member));
        for &member in membership.members.keys() {
            let follower = followers.get(member);
            let applied = follower.map_or(0, |it| it.reported().applied());
            let build = self.reports.get(&member).map(|it| it.report.build);
            let is_left_behind = follower.is_some_and(|it| it.awaits_snapshot(now, SILENCE));
            match self.execution_of(member) {
                Execution::Halted(failed) if (failed.index, failed.verdict) == (index, earlier) => {
                    failures.push(failed);
                    failed_builds.extend(build);
                }
                // It may need a snapshot that no member can take before the verdict.
                execution if execution == Execution::Diverged || is_left_behind => {
                    has_stateless = true;
                    stateless_builds.extend(build);
                    is_presumed |= applied >= index || member.node() == replier;
                }
                _ if applied >= index && !mutated!(MajorityDropsCall) => return None,
                // It may have answered, or be about to.
                _ if member.node() == replier && !mutated!(MajorityDropsCall) => return None,
                _ => {
                    let heard = follower.and_then(|it| it.heard());
                    let is_behind = |by: u64| heard.is_some() && applied + by < index && has_waited;
                    if now.since(heard.unwrap_or(self.elected_at)) >= SILENCE {
                        has_silent = true;
                    } else if is_behind(window) {
                        // It hasn't begun the entry, and stops before it when it sees the verdict.
                        has_lagging = true;
                    } else if is_behind(1) {
                        // Something else holds it up, but its applier may already have the entry.
                        has_silent = true;
                    } else if !mutated!(MajorityDropsCall) {
                        return None;
                    }
                    continue;
                }
            }
            accounted_for.push(member);
        }

        // The member that got furthest may have answered the calls before its first failure.
        let calls = failures
            .iter()
            .map(|it| it.calls)
            .max_by_key(|it| it.progress())?;
        // Any build that the log names may have executed the entry and replied, even on a member
        // that runs another one by now. Only if all have failed at their first try is that ruled out.
        let is_first_try =
            failures.iter().filter(|it| !it.was_stored).count() == membership.members.len();
        let untried = log.builds_since(index);
        let untried = Vec::from_iter(untried.filter(|build| !failed_builds.contains(build)));
        let has_other_build = !is_first_try
            && untried
                .iter()
                .any(|build| !stateless_builds.contains(build));
        // Time and memory differ between nodes, so only a panic says anything about the others.
        let is_given_up = failures.iter().any(|it| it.is_given_up);
        let is_same_panic = log.settings_at(index).service.is_typed()
            && own.location != 0
            && failures.iter().all(|it| it.location == own.location);

        // A member that gets a state or restarts just now could execute the call and reply before
        // it has the verdict.
        let may_succeed = !untried.is_empty() || (is_given_up && has_stateless);

        let is_unsafe = !membership.is_quorum(|member| accounted_for.contains(&member))
            || !calls.contains(earlier.calls())
            || calls == earlier.calls()
            || (may_succeed && has_stateless && !has_waited)
            || (failures.iter().any(|it| it.may_have_finished) && !mutated!(FinishedCallDropped))
            || (guard!("verdict-despite-other-build", has_other_build)
                && !mutated!(BuildsNotLogged))
            || ((has_silent || has_lagging) && is_given_up && !mutated!(HangPresumed))
            || (has_silent && !is_same_panic && !mutated!(HangPresumed));
        if is_unsafe {
            return None;
        }

        let flags = if is_presumed || has_silent || may_succeed {
            Skip::PRESUMED
        } else {
            Skip::default()
        };
        Some((index, calls.union(flags)))
    }
}
