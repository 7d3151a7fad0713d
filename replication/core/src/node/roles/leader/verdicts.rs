//! Decides what becomes of a call that has failed on some members
//! (docs/internals/protocol/panics.md#the-verdict), and which builds the log must name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use r2p2::Instant;

use super::replicator::{FollowerProgress, Followers};
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, NodeId};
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
    /// The commit index, and since when it has kept us from a verdict.
    blocked: Option<(LogIndex, Instant)>,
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
            blocked: None,
        }
    }

    pub(crate) fn record(&mut self, now: Instant, from: MemberId, report: ExecutionReport) {
        let earlier = self.reports.get(&from).filter(|it| it.report == report);
        let since = earlier.map_or(now, |it| it.since);
        let at = now;
        self.reports.insert(from, Received { report, at, since });
    }

    /// Whether we need a verdict, but have been unable to commit anything for [`SILENCE`]. After a
    /// restart, an uncommitted verdict stops us before the entry, so we need it without halting.
    pub(crate) fn is_blocked(&mut self, now: Instant, is_halted: bool, raft: &Consensus) -> bool {
        let (log, commit) = (raft.log(), raft.commit());
        let waits = commit < log.last() && (is_halted || log.has_later_decision(commit));
        let earlier = self.blocked.filter(|(index, _)| *index == commit);
        self.blocked = waits.then(|| earlier.unwrap_or((commit, now)));
        self.blocked.is_some_and(|(_, at)| now.since(at) >= SILENCE)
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

    /// Whether a member has executed the entry that `failed` is about, in a way that `reporter`
    /// can't follow. `applied` is our own index, unless a verdict rejects our state.
    pub(super) fn stands(
        &self,
        reporter: MemberId,
        failed: &FailedCalls,
        applied: Option<LogIndex>,
        followers: &Followers,
        raft: &Consensus,
    ) -> bool {
        // No node could fetch the state of a member that is about to replace it. That includes a
        // follower that may yet find that it has executed a dropped call. One that can't get that
        // far, because it has halted again, becomes the leader and then knows for itself.
        let applied_by = |member: MemberId| match followers.get(member) {
            Some(follower) => Some(follower.reported().applied())
                .filter(|applied| !raft.log().has_later_decision(*applied)),
            None => applied.filter(|_| member == self.me),
        };
        let has_executed = |member: &MemberId| {
            applied_by(*member) >= Some(failed.index)
                && self.execution_of(*member) != Execution::Diverged
        };
        // We forget a verdict when we compact it. A member that hasn't got that far gets a snapshot.
        let knows_compacted = followers
            .get(reporter)
            .is_none_or(|it| it.reported().commit() + 1 >= raft.log().oldest());
        // After a restart, only the settings may have a verdict whose entry is still in the WAL.
        let listed = raft.settings().skipped.get(&failed.index).copied();
        let known = listed.unwrap_or_else(|| raft.log().skip_at(failed.index, LogIndex::MAX));
        // Until we've committed an entry, an earlier leader's verdict could still take effect.
        raft.has_committed_in_term()
            && knows_compacted
            && [Skip::default(), failed.verdict].contains(&known)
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
        let log = raft.log();
        let question = Question {
            index: own.index,
            earlier: log.skip_at(own.index, LogIndex::MAX),
            replier: log.read(own.index)?.entry.replier,
            has_waited: now.since(since) >= SILENCE,
            window,
        };

        let mut stances = BTreeMap::new();
        for &member in raft.membership().members.keys() {
            let stance = self.stance_of(now, member, followers.get(member), &question);
            if stance != Stance::MayAnswer {
                stances.insert(member, stance);
            } else if !mutated!(MajorityDropsCall) {
                return None;
            }
        }
        let verdict = self.weigh(&question, own.location, &stances, raft)?;
        Some((own.index, verdict))
    }

    fn stance_of(
        &self,
        now: Instant,
        member: MemberId,
        follower: Option<&FollowerProgress>,
        question: &Question,
    ) -> Stance {
        let Question { index, earlier, .. } = *question;
        let applied = follower.map_or(0, |it| it.reported().applied());
        let heard = follower.and_then(FollowerProgress::heard);
        let is_replier = member.node() == question.replier;
        let is_behind = |by: u64| heard.is_some() && applied + by < index && question.has_waited;

        match self.execution_of(member) {
            Execution::Halted(failed) if (failed.index, failed.verdict) == (index, earlier) => {
                Stance::Failed(failed)
            }
            Execution::Diverged => Stance::Stateless {
                may_have_answered: is_replier || applied >= index,
            },
            _ if applied >= index => Stance::MayAnswer,
            // No member can take the snapshot before the verdict.
            _ if follower.is_some_and(|it| it.awaits_snapshot(now, SILENCE)) => Stance::Stateless {
                may_have_answered: is_replier,
            },
            _ if is_replier => Stance::MayAnswer,
            _ if now.since(heard.unwrap_or(self.elected_at)) >= SILENCE => Stance::Silent,
            _ if is_behind(question.window) => Stance::Lagging,
            // Something else holds it up, but its applier may already have the entry.
            _ if is_behind(1) => Stance::Silent,
            _ => Stance::MayAnswer,
        }
    }

    /// Returns the verdict that `stances` justify. Our own panic was at `location`.
    fn weigh(
        &self,
        &Question {
            index,
            earlier,
            has_waited,
            ..
        }: &Question,
        location: u64,
        stances: &BTreeMap<MemberId, Stance>,
        raft: &Consensus,
    ) -> Option<Skip> {
        let (log, membership) = (raft.log(), raft.membership());
        let any = |test: fn(&Stance) -> bool| stances.values().any(test);
        let is_run_by = |build: u64, test: fn(&Stance) -> bool| {
            let mut reports = self
                .reports
                .iter()
                .filter(|(_, it)| it.report.build == build);
            reports.any(|(member, _)| stances.get(member).is_some_and(test))
        };
        let failures = Vec::from_iter(stances.values().filter_map(Stance::failure));

        // The member that got furthest may have answered the calls before its first failure.
        let calls = failures.iter().map(|it| it.calls);
        let calls = calls.max_by_key(|it| it.progress())?;
        let is_news = calls.contains(earlier.calls()) && calls != earlier.calls();
        let is_certain = |it: &Stance| it.has_failed() || it.is_stateless();
        if !is_news
            || !membership.is_quorum(|member| stances.get(&member).is_some_and(is_certain))
            || (failures.iter().any(|it| it.may_have_finished) && !mutated!(FinishedCallDropped))
        {
            return None;
        }

        // Any build that the log names may have executed the entry and replied, even on a member
        // that runs another one by now. Only if all have failed at their first try is that ruled out.
        let is_first_try =
            failures.iter().filter(|it| !it.was_stored).count() == membership.members.len();
        let untried = log.builds_since(index);
        let untried = Vec::from_iter(untried.filter(|it| !is_run_by(*it, Stance::has_failed)));
        let has_other_build = !is_first_try
            && !untried
                .iter()
                .all(|build| is_run_by(*build, Stance::is_stateless));
        if guard!("verdict-despite-other-build", has_other_build) && !mutated!(BuildsNotLogged) {
            return None;
        }

        // Time and memory differ between nodes, so only a panic says anything about the others.
        let is_given_up = failures.iter().any(|it| it.is_given_up);
        let is_same_panic = log.settings_at(index).service.is_typed()
            && location != 0
            && failures.iter().all(|it| it.location == location);
        let has_silent = any(|it| *it == Stance::Silent);
        let has_lagging = any(|it| *it == Stance::Lagging);
        let is_guess =
            (is_given_up && (has_silent || has_lagging)) || (has_silent && !is_same_panic);
        if is_guess && !mutated!(HangPresumed) {
            return None;
        }

        // A member that gets a state or restarts just now could execute the call and reply before
        // it has the verdict.
        let has_stateless = any(Stance::is_stateless);
        let may_succeed = !untried.is_empty() || (is_given_up && has_stateless);
        if may_succeed && has_stateless && !has_waited {
            return None;
        }

        // An operator may have removed a member that we were waiting for.
        let mut former = log.membership_at(index).members.keys();
        let is_presumed = may_succeed
            || any(Stance::may_have_answered)
            || earlier.contains(Skip::PRESUMED)
            || former.any(|member| !membership.members.contains_key(member));
        Some(if is_presumed {
            calls.union(Skip::PRESUMED)
        } else {
            calls
        })
    }
}

/// The entry on which the leader has halted.
struct Question {
    index: LogIndex,
    /// The verdicts that it already has.
    earlier: Skip,
    replier: NodeId,
    /// Whether the leader has been halted for [`SILENCE`].
    has_waited: bool,
    window: u64,
}

/// A member's position on a [`Question`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stance {
    Failed(FailedCalls),
    /// It serves nothing until it has fetched a state.
    Stateless {
        may_have_answered: bool,
    },
    /// It hasn't begun the entry, and stops before it when it sees the verdict.
    Lagging,
    Silent,
    /// It has executed the entry or may be about to, so there is no verdict for now.
    MayAnswer,
}

impl Stance {
    fn failure(&self) -> Option<&FailedCalls> {
        match self {
            Self::Failed(failed) => Some(failed),
            _ => None,
        }
    }

    fn has_failed(&self) -> bool {
        self.failure().is_some()
    }

    fn is_stateless(&self) -> bool {
        matches!(self, Self::Stateless { .. })
    }

    fn may_have_answered(&self) -> bool {
        match *self {
            Self::Stateless { may_have_answered } => may_have_answered,
            Self::Silent | Self::MayAnswer => true,
            Self::Failed(_) | Self::Lagging => false,
        }
    }
}
