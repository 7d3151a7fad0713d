//! Reads the state of a node after each step, and passes the new facts to the checkers.

use hovercraft_core::consensus::Role;
use hovercraft_core::entry::EntryKind;
use hovercraft_core::{LogIndex, MemberId, Mode, Node, Term};

use super::{Checkers, Result, Violation, bodies, changes, from, memory, possible, read_only, window};

/// Scanned part of a node's log.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Seen {
    pub(super) last: LogIndex,
    last_term: Term,
    persisted: LogIndex,
    /// Last term in which the node was seen as leader.
    led: Term,
    /// Index of the last membership that the node has proposed, and of the last that it has
    /// committed.
    proposed: LogIndex,
    committed: LogIndex,
    /// Commit index at the last check, with the term of its entry.
    commit: (LogIndex, Option<Term>),
    /// The state at the last check. Most steps do not change it.
    summary: Option<Summary>,
}

/// Everything on which [`Checkers::acted`] depends: the role, the vote, and terms and indices.
type Summary = (Role, Option<MemberId>, [u64; 8]);

fn summary(node: &Node) -> Summary {
    let (consensus, log) = (node.consensus(), node.consensus().log());
    let (term, commit, persisted) = (consensus.term(), consensus.commit(), consensus.persisted());
    let (last, last_term) = (log.last(), log.term_at(log.last()).unwrap_or(0));
    let numbers = [term, commit, persisted, node.applied(), log.first(), last, last_term, log.membership_since()];
    (consensus.role(), consensus.hard_state().vote, numbers)
}

impl Checkers {
    /// Checks a node that has finished its current work, or has crashed in the middle of it.
    pub fn acted(&mut self, node: &Node) -> Result {
        if self.mode == Mode::Unreplicated {
            return Ok(());
        }
        let (me, consensus) = (node.me(), node.consensus());
        let id = me.node();
        let summary = summary(node);
        if self.seen.entry(id).or_default().summary.replace(summary) == Some(summary) {
            return Ok(());
        }
        let leads = consensus.role() == Role::Leader;
        self.votes.enters_term(me, consensus.term())?;
        if leads {
            self.one_leader.leads(me, consensus.term())?;
        }
        if consensus.role() == Role::Candidate && consensus.hard_state().vote == Some(me) {
            self.pre_vote.becomes_candidate(id, consensus.term(), possible(node));
        }
        let began_to_lead = {
            let seen = self.seen.entry(id).or_default();
            leads && std::mem::replace(&mut seen.led, consensus.term()) != consensus.term()
        };
        self.scan_log(node)?;
        let (commit, log) = (consensus.commit(), consensus.log());
        self.commit_index.check(id, commit, node.applied(), log.last())?;
        let committed = (commit, log.term_at(commit));
        if std::mem::replace(&mut self.seen.entry(id).or_default().commit, committed) != committed {
            self.verified.commits(id, consensus.term(), commit, from(log, commit), |index| log.term_at(index))?;
        }
        self.scan_memberships(node)?;
        if began_to_lead {
            let entries = (log.first() - 1..=log.last()).filter_map(|index| Some((index, log.term_at(index)?)));
            self.matched.leads(consensus.term(), entries);
            self.elected.leads(me, consensus.term(), possible(node))?;
            self.leader_completeness.leads(id, consensus.term(), log.first(), |index| log.term_at(index))?;
        }
        if leads {
            self.check_queues(node)?;
        }
        Ok(())
    }

    /// Checks that the queues of a node are within their limits after it has finished its current
    /// work.
    pub fn settled(&mut self, node: &Node) -> Result {
        if self.mode == Mode::Unreplicated { Ok(()) } else { self.check_memory(node) }
    }

    /// Checks the new part of a node's log.
    pub(super) fn scan_log(&mut self, node: &Node) -> Result {
        let (id, consensus) = (node.me().node(), node.consensus());
        let (log, persisted) = (consensus.log(), consensus.persisted());
        let seen = self.seen.entry(id).or_default();
        let unchanged = log.last() >= seen.last && log.term_at(seen.last).is_none_or(|term| term == seen.last_term);
        let after = |index: LogIndex| if unchanged { (index + 1).max(log.first()) } else { log.first() };
        let (from, persisted_from) = (after(seen.last), after(seen.persisted));
        *seen = Seen { last: log.last(), last_term: log.term_at(log.last()).unwrap_or(0), persisted, ..*seen };
        for index in from..=log.last() {
            let Some(record) = log.get(index) else { continue };
            self.log_matching.holds(id, index, record.term, log.term_at(index - 1), &record.entry)?;
            bodies::holds(&self.digest_key, id, index, &record.entry, &record.body)?;
            read_only::marked(id, index, &record.entry, (self.classify)(&record.body))?;
            if record.entry.kind == EntryKind::Membership && log.membership_at(index).was_removed(node.me()) {
                return Err(Violation::OwnRemovalStored { node: id, index });
            }
        }
        for index in persisted_from..=persisted {
            if let Some(term) = log.term_at(index) {
                self.verified.persisted(node.me(), index, term);
            }
        }
        Ok(())
    }

    /// Checks the memberships in the new part of a node's log.
    fn scan_memberships(&mut self, node: &Node) -> Result {
        let (id, consensus) = (node.me().node(), node.consensus());
        let (log, commit, term) = (consensus.log(), consensus.commit(), consensus.term());
        let seen = self.seen.entry(id).or_default();
        let since = log.membership_since();
        let is_one = |index| log.get(index).is_some_and(|record| record.entry.kind == EntryKind::Membership);
        changes::check_in_force(id, since, (log.first(), log.last()), is_one)?;
        let leads = consensus.role() == Role::Leader;
        if since <= seen.committed && (!leads || since <= seen.proposed) {
            return Ok(());
        }
        let mut before = None;
        for (at, membership) in log.memberships_from(seen.committed.min(seen.proposed)) {
            if at <= commit && at >= seen.committed {
                seen.committed = at;
                self.epochs.committed(id, membership)?;
            }
            if let Some(before) = before
                && leads
                && at > seen.proposed
                && log.term_at(at) == Some(term)
            {
                changes::check_proposal(id, term, before, (at, membership), (commit, log.term_at(commit)))?;
            }
            before = Some((at, membership));
        }
        if leads {
            seen.proposed = since;
        }
        Ok(())
    }

    fn check_queues(&mut self, node: &Node) -> Result {
        let (id, consensus) = (node.me().node(), node.consensus());
        let (term, log) = (consensus.term(), consensus.log());
        self.replier_queue.reported(id, id, node.applied());
        self.replier_queue.leads(id, term);
        let mut from = self.replier_queue.looked_at(id);
        if from == 0 {
            from = log.last();
            while from > 0 && log.get(from).is_some_and(|record| record.term == term) {
                from -= 1;
            }
        }
        for index in from + 1..=log.last() {
            let Some(record) = log.get(index) else { continue };
            let announced = record.entry.is_request();
            self.replier_queue.announced(id, index, announced.then_some(record.entry.replier));
        }
        let members = log.membership();
        self.replier_queue.retain_repliers(id, |node| members.incoming().any(|member| member.node() == node));
        if self.mode.is_spread() {
            self.replier_queue.check(id, self.limits.replier_queue_max)?;
        }
        let first = self.replier_queue.first(id);
        let is_request = |index| log.get(index).is_some_and(|record| record.entry.is_request());
        window::check(id, term, first, node.applied(), log.last(), is_request, self.limits.window_entries_max)
    }

    fn check_memory(&mut self, node: &Node) -> Result {
        let (id, log) = (node.me().node(), node.consensus().log());
        let limits = &self.limits;
        // A leader keeps more entries for nodes that receive a snapshot, and still has them after
        // it becomes a follower.
        let entries_max = limits.retention.entries_max.max(limits.snapshots.hold_entries_max);
        let ahead = log.last() - node.applied().min(log.last());
        memory::within(id, "log entries", log.len(), entries_max + ahead as usize)?;
        // Two things may exceed the bound. Bodies return from a replaced part of the log, by as
        // many as that part held. Fetched bodies that entries wait for are kept, by as many as may
        // be held back.
        let counters = node.counters();
        let returned = (counters.entries_replaced + counters.bodies_fetched) as usize;
        let unordered_max = limits.unordered.count_max + returned;
        memory::within(id, "unordered bodies", node.unordered().len(), unordered_max)?;
        memory::within(id, "requests to order", node.pending(), unordered_max)?;
        if returned == 0 {
            memory::within(id, "bytes of unordered bodies", node.unordered().bytes(), limits.unordered.bytes_max)?;
        }
        node.queues().try_for_each(|queue| memory::within(id, queue.what, queue.len, queue.max))
    }
}
