//! State of one arming (a leader's use of the aggregator for one term and membership): its members,
//! their acknowledgements, and the resulting commit index.

use r2p2::{Address, Instant};

use super::{AggregatorConfig, Counters};
use crate::To;
use crate::id::{ClusterId, LogIndex, MemberId, Term};
use crate::message::{AggCommit, AppendAck, AppendHead, Arm, ArmMember, Envelope, Figures};

/// The aggregator's state for one leader, term and membership: the members and the acknowledgements
/// received from them.
#[derive(Debug)]
pub(super) struct Arming {
    pub(super) id: u64,
    pub(super) cluster: ClusterId,
    pub(super) term: Term,
    pub(super) leader: MemberId,
    pub(super) request: u64,
    /// Where the aggregator sends messages for the whole group: the group's multicast address, or
    /// without multicast the address of each member.
    pub(super) to: To,
    /// Members to which Appends are forwarded if there is no multicast.
    pub(super) others: Option<To>,
    epoch: u64,
    /// Index of the first log entry in the leader's current term.
    first: LogIndex,
    members: Vec<Member>,
    /// Last index of the leader's log, as far as its messages show.
    last: LogIndex,
    /// Highest index that a majority of the voters has acknowledged. 0 until it covers an entry of
    /// this term.
    commit: LogIndex,
    /// The commit index has increased and was not announced yet.
    risen: bool,
    /// Time at which the leader is told of acknowledgements that have not advanced the commit
    /// index. `None` if none are pending.
    forward_at: Option<Instant>,
}

#[derive(Debug)]
struct Member {
    id: MemberId,
    voter: bool,
    boot_id: u64,
    address: Address,
    matched: LogIndex,
    applied: LogIndex,
    /// Authentication tag from the member's acknowledgement of the log index `matched`. The
    /// aggregator forwards it to the nodes, as proof that the member has really acknowledged that
    /// index.
    tag: u64,
    /// Acknowledgement of entries beyond the known end of the leader's log, and its arrival time.
    early: Option<(AppendAck, Instant)>,
}

/// Reason why the aggregator does not count a member's acknowledgement of log entries towards the
/// commit index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Refused {
    NotArmed,
    OtherArm,
    OtherTerm,
    OtherEpoch,
    Stranger,
    OtherProcess,
    /// The acknowledgement arrived before its Append and is kept for a short time.
    Early,
}

impl Arming {
    /// Creates the state for a leader's `arm` request, with no acknowledgements yet. `multicast` is
    /// the group's multicast address, if it has one.
    pub(super) fn new(id: u64, envelope: &Envelope, arm: &Arm, multicast: Option<Address>) -> Self {
        let each = |members: &mut dyn Iterator<Item = &ArmMember>| {
            To::Each(members.map(|of| of.address).collect())
        };
        let (to, others) = match multicast.filter(|_| !arm.unicast) {
            Some(address) => (To::One(address), None),
            None => {
                let others = each(
                    &mut arm
                        .members
                        .iter()
                        .filter(|member| member.id != envelope.from),
                );
                (each(&mut arm.members.iter()), Some(others))
            }
        };
        let members = arm.members.iter().map(|member| Member {
            id: member.id,
            voter: member.voter,
            boot_id: member.boot_id,
            address: member.address,
            matched: 0,
            applied: 0,
            tag: 0,
            early: None,
        });
        Self {
            id,
            cluster: envelope.cluster,
            term: envelope.term,
            leader: envelope.from,
            request: arm.request,
            to,
            others,
            epoch: arm.epoch,
            first: arm.first,
            members: members.collect(),
            last: 0,
            commit: 0,
            risen: false,
            forward_at: None,
        }
    }

    /// Returns whether a message comes from the leader that has armed (activated) the aggregator,
    /// in the same term.
    pub(super) fn is_leader(&self, from: Address, envelope: &Envelope) -> bool {
        let is_it = |member: &Member| member.id == self.leader && member.is(from, envelope);
        envelope.term == self.term && self.members.iter().any(is_it)
    }

    /// Returns whether a member has this address.
    pub(super) fn is_member_at(&self, address: Address) -> bool {
        self.members.iter().any(|member| member.address == address)
    }

    /// Records the leader's last log index and persisted index, taken from the header of an Append.
    /// Then recomputes the commit index. The Append must come from the leader that has set up the
    /// aggregator for this term and membership.
    pub(super) fn see_append(
        &mut self,
        now: Instant,
        head: &AppendHead,
        config: &AggregatorConfig,
    ) {
        // The leader has all entries that it has persisted. This Append may not contain the last of
        // them.
        self.last = self.last.max(head.last()).max(head.persisted);
        let leader = self.leader;
        let persisted = head.persisted;
        if let Some(member) = self.members.iter_mut().find(|member| member.id == leader)
            && persisted > member.matched
        {
            (member.matched, member.tag) = (persisted, 0);
            // This needs no message by itself, because only the leader would learn something, and
            // it knows its own log.
        }
        self.take_early(now, config);
        self.recount();
    }

    /// Processes an acknowledgement of a member.
    pub(super) fn acknowledge(
        &mut self,
        now: Instant,
        from: Address,
        envelope: &Envelope,
        ack: AppendAck,
        config: &AggregatorConfig,
    ) -> Result<(), Refused> {
        if guard!("aggregator-ack-of-other-arming", ack.arm != self.id) {
            return Err(Refused::OtherArm);
        }
        if guard!("aggregator-ack-of-other-term", envelope.term != self.term) {
            return Err(Refused::OtherTerm);
        }
        let Some(member) = self
            .members
            .iter_mut()
            .find(|member| member.id == envelope.from)
        else {
            return Err(Refused::Stranger);
        };
        if guard!("aggregator-ack-from-other-address", member.address != from)
            && !mutated!(AggregatorCountsStrangers)
        {
            return Err(Refused::Stranger);
        }
        if guard!(
            "aggregator-ack-of-other-process",
            member.boot_id != envelope.boot_id
        ) && !mutated!(AggregatorCountsAnyProcess)
        {
            return Err(Refused::OtherProcess);
        }
        if guard!("aggregator-ack-of-other-epoch", ack.epoch != self.epoch) {
            return Err(Refused::OtherEpoch);
        }
        if member.id == self.leader {
            // The leader's acknowledgement also shows the end of its log.
            self.last = self.last.max(ack.matched);
        }
        if guard!(
            "aggregator-ack-beyond-log",
            ack.matched.max(ack.applied) > self.last
        ) {
            member.early = Some((ack, now));
            return Err(Refused::Early);
        }
        if member.take(&ack) {
            self.forward_at.get_or_insert(now + config.forward_after);
        }
        self.recount();
        Ok(())
    }

    /// Returns the AggCommit that is due now, if any, and its receivers. This message announces the
    /// commit index and the members' progress. It goes to all members if the commit index has
    /// risen, and otherwise only to the leader.
    pub(super) fn take_due(
        &mut self,
        now: Instant,
        counters: &mut Counters,
    ) -> Option<(To, AggCommit)> {
        let to = if self.risen {
            counters.commits_announced += 1;
            self.to.clone()
        } else if self.forward_at.is_some_and(|at| now >= at) {
            counters.changes_forwarded += 1;
            let leader = self.members.iter().find(|member| member.id == self.leader);
            leader.map_or_else(|| self.to.clone(), |leader| To::One(leader.address))
        } else {
            return None;
        };
        self.risen = false;
        self.forward_at = None;
        let figures = |member: &Member| Figures {
            id: member.id,
            matched: member.matched,
            applied: member.applied,
            tag: member.tag,
        };
        let members = self.members.iter().map(figures).collect();
        Some((
            to,
            AggCommit {
                arm: self.id,
                epoch: self.epoch,
                commit: self.commit,
                members,
            },
        ))
    }

    /// Returns the earliest time at which the aggregator must forward a message, or drop an
    /// acknowledgement whose Append has not arrived.
    pub(super) fn next_due(&self, config: &AggregatorConfig) -> Option<Instant> {
        let early = self.members.iter().filter_map(|member| member.early);
        early
            .map(|(_, since)| since + config.early_max)
            .chain(self.forward_at)
            .min()
    }

    /// Drops the acknowledgements that reached the aggregator before the leader's Append that they
    /// acknowledge, if that Append has not followed in time.
    pub(super) fn forget_early(
        &mut self,
        now: Instant,
        config: &AggregatorConfig,
        counters: &mut Counters,
    ) {
        for member in &mut self.members {
            if member
                .early
                .take_if(|(_, since)| now.since(*since) >= config.early_max)
                .is_some()
            {
                counters.acks_ignored_without_append += 1;
            }
        }
    }

    /// Checks two invariants. No member has acknowledged or applied an index beyond the end of the
    /// leader's log. The commit index is the highest index of the leader's term that a majority of
    /// the voters has acknowledged, or else 0.
    pub(super) fn check(&self) -> Result<(), String> {
        let ahead = self
            .members
            .iter()
            .find(|member| member.matched.max(member.applied) > self.last);
        invariant!(
            ahead.is_none(),
            "{ahead:?} is beyond the leader's last index {}",
            self.last
        );
        let voters = || {
            self.members
                .iter()
                .filter(|member| member.voter)
                .map(|member| member.matched)
        };
        let has_majority =
            |index: &LogIndex| 2 * voters().filter(|has| has >= index).count() > voters().count();
        let commit = voters()
            .filter(|index| *index >= self.first && has_majority(index))
            .max()
            .unwrap_or(0);
        invariant!(
            commit == self.commit,
            "the commit index is {}, but a majority has {commit}",
            self.commit
        );
        Ok(())
    }

    fn take_early(&mut self, now: Instant, config: &AggregatorConfig) {
        let last = self.last;
        for member in &mut self.members {
            let in_time = |(ack, since): &mut (AppendAck, Instant)| {
                ack.matched.max(ack.applied) <= last && now.since(*since) < config.early_max
            };
            if let Some((ack, _)) = member.early.take_if(in_time)
                && member.take(&ack)
            {
                self.forward_at.get_or_insert(now + config.forward_after);
            }
        }
    }

    /// Updates the commit index from the voters' acknowledgements.
    fn recount(&mut self) {
        let counts = |member: &&Member| member.voter;
        // An array on the stack avoids an allocation.
        let mut matched = [0; crate::message::MEMBERS_MAX];
        let mut voters = 0;
        for member in self.members.iter().filter(counts) {
            matched[voters] = member.matched;
            voters += 1;
        }
        let matched = &mut matched[..voters];
        matched.sort_unstable_by(|a, b| b.cmp(a));
        let Some(&majority) = matched.get(voters / 2) else {
            return;
        };
        if majority > self.commit && !guard!("aggregator-commit-before-term", majority < self.first)
        {
            self.commit = majority;
            self.risen = true;
        }
    }
}

impl Member {
    /// Returns whether a message comes from this member.
    fn is(&self, from: Address, envelope: &Envelope) -> bool {
        self.id == envelope.from && self.address == from && self.boot_id == envelope.boot_id
    }

    /// Updates this member's match index and applied index from its acknowledgement. Returns
    /// whether either has advanced.
    fn take(&mut self, ack: &AppendAck) -> bool {
        let is_new = ack.matched > self.matched || ack.applied > self.applied;
        if ack.matched >= self.matched {
            (self.matched, self.tag) = (ack.matched, ack.tag);
        }
        self.applied = self.applied.max(ack.applied);
        is_new
    }
}
