use r2p2::{Address, Instant};

use super::{AggregatorConfig, Counters};
use crate::To;
use crate::id::{ClusterId, LogIndex, MemberId, Term};
use crate::message::{
    AggCommit, AppendAck, AppendHead, Arm, Envelope, MEMBERS_MAX, MemberProgress,
};

/// The acknowledgements collected for one leader, term and membership.
#[derive(Debug)]
pub(super) struct Arming {
    pub(super) id: u64,
    pub(super) cluster: ClusterId,
    pub(super) term: Term,
    pub(super) leader: MemberId,
    pub(super) request: u64,
    pub(super) all_members: To,
    /// Where to relay Appends if there is no multicast.
    pub(super) relay_to: Option<To>,
    epoch: u64,
    term_first_index: LogIndex,
    members: Vec<Member>,
    leader_last_index: LogIndex,
    /// Stays 0 until a majority has an entry from this term.
    commit: LogIndex,
    commit_advanced: bool,
    /// When to report pending progress that hasn't advanced `commit`.
    report_due_at: Option<Instant>,
}

#[derive(Debug)]
struct Member {
    id: MemberId,
    voter: bool,
    boot_id: u64,
    address: Address,
    matched: LogIndex,
    applied: LogIndex,
    /// Proves to the other nodes that this member really acknowledged `matched`.
    tag: u64,
    early_ack: Option<EarlyAck>,
}

/// An acknowledgement beyond the known end of the leader's log.
#[derive(Clone, Copy, Debug)]
struct EarlyAck {
    ack: AppendAck,
    received_at: Instant,
}

pub(super) struct PendingCommit {
    pub(super) to: To,
    pub(super) message: AggCommit,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AckRejection {
    NotArmed,
    OtherArm,
    OtherTerm,
    OtherEpoch,
    UnknownSender,
    OtherProcess,
    /// Held briefly, in case its Append follows.
    Early,
}

impl Arming {
    pub(super) fn new(id: u64, envelope: &Envelope, arm: &Arm, multicast: Option<Address>) -> Self {
        let (to, others) = match multicast {
            Some(address) if !arm.unicast => (To::One(address), None),
            _ => {
                let followers = arm
                    .members
                    .iter()
                    .filter(|member| member.id != envelope.from);
                let followers = followers.map(|member| member.address).collect();
                let everyone = arm.members.iter().map(|member| member.address).collect();
                (To::Each(everyone), Some(To::Each(followers)))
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
            early_ack: None,
        });

        Self {
            id,
            cluster: envelope.cluster,
            term: envelope.term,
            leader: envelope.from,
            request: arm.request,
            all_members: to,
            relay_to: others,
            epoch: arm.epoch,
            term_first_index: arm.first,
            members: members.collect(),
            leader_last_index: 0,
            commit: 0,
            commit_advanced: false,
            report_due_at: None,
        }
    }

    pub(super) fn is_from_leader(&self, from: Address, envelope: &Envelope) -> bool {
        let is_sending_leader =
            |member: &Member| member.id == self.leader && member.is_sender(from, envelope);
        envelope.term == self.term && self.members.iter().any(is_sending_leader)
    }

    pub(super) fn has_member_at(&self, address: Address) -> bool {
        self.members.iter().any(|member| member.address == address)
    }

    /// Records how far the leader's log reaches, and counts the acknowledgements that were waiting
    /// for it. The caller must have checked `is_from_leader`.
    pub(super) fn handle_append(
        &mut self,
        now: Instant,
        head: &AppendHead,
        config: &AggregatorConfig,
    ) {
        // The leader may have persisted entries beyond this Append.
        self.leader_last_index = self.leader_last_index.max(head.last()).max(head.persisted);

        // No report is scheduled for this, because the leader already knows its own progress.
        let leader = self
            .members
            .iter_mut()
            .find(|member| member.id == self.leader);
        if let Some(leader) = leader
            && head.persisted > leader.matched
        {
            leader.matched = head.persisted;
            leader.tag = 0;
        }

        self.apply_early_acks(now, config);
        self.update_commit();
    }

    /// Counts a member's acknowledgement towards the commit index, or returns why it doesn't count.
    pub(super) fn handle_ack(
        &mut self,
        now: Instant,
        from: Address,
        envelope: &Envelope,
        ack: AppendAck,
        config: &AggregatorConfig,
    ) -> Result<(), AckRejection> {
        if guard!("aggregator-ack-of-other-arming", ack.arm != self.id) {
            return Err(AckRejection::OtherArm);
        }
        if guard!("aggregator-ack-of-other-term", envelope.term != self.term) {
            return Err(AckRejection::OtherTerm);
        }

        let Some(member) = self
            .members
            .iter_mut()
            .find(|member| member.id == envelope.from)
        else {
            return Err(AckRejection::UnknownSender);
        };
        if guard!("aggregator-ack-from-other-address", member.address != from)
            && !mutated!(AggregatorCountsNonMembers)
        {
            return Err(AckRejection::UnknownSender);
        }
        if guard!(
            "aggregator-ack-of-other-process",
            member.boot_id != envelope.boot_id
        ) && !mutated!(AggregatorCountsAnyProcess)
        {
            return Err(AckRejection::OtherProcess);
        }
        if guard!("aggregator-ack-of-other-epoch", ack.epoch != self.epoch) {
            return Err(AckRejection::OtherEpoch);
        }

        if member.id == self.leader {
            // The leader's own acknowledgement proves that its log reaches this far.
            self.leader_last_index = self.leader_last_index.max(ack.matched);
        }
        if guard!(
            "aggregator-ack-beyond-log",
            ack.matched.max(ack.applied) > self.leader_last_index
        ) {
            member.early_ack = Some(EarlyAck {
                ack,
                received_at: now,
            });
            return Err(AckRejection::Early);
        }

        let has_advanced = member.record_ack(&ack);
        if has_advanced {
            self.report_due_at.get_or_insert(now + config.forward_after);
        }
        self.update_commit();
        Ok(())
    }

    /// Returns the next AggCommit to send. A new commit index goes to every member, other progress
    /// only to the leader.
    pub(super) fn poll_commit(
        &mut self,
        now: Instant,
        counters: &mut Counters,
    ) -> Option<PendingCommit> {
        let to = if self.commit_advanced {
            counters.commits_announced += 1;
            self.all_members.clone()
        } else if self.report_due_at.is_some_and(|at| now >= at) {
            counters.changes_forwarded += 1;
            match self.members.iter().find(|member| member.id == self.leader) {
                Some(leader) => To::One(leader.address),
                None => self.all_members.clone(),
            }
        } else {
            return None;
        };
        self.commit_advanced = false;
        self.report_due_at = None;

        let members = self.members.iter().map(|member| MemberProgress {
            id: member.id,
            matched: member.matched,
            applied: member.applied,
            tag: member.tag,
        });
        let message = AggCommit {
            arm: self.id,
            epoch: self.epoch,
            commit: self.commit,
            members: members.collect(),
        };
        Some(PendingCommit { to, message })
    }

    pub(super) fn next_timeout(&self, config: &AggregatorConfig) -> Option<Instant> {
        self.members
            .iter()
            .filter_map(|member| member.early_ack)
            .map(|early| early.received_at + config.early_max)
            .chain(self.report_due_at)
            .min()
    }

    pub(super) fn expire_early_acks(
        &mut self,
        now: Instant,
        config: &AggregatorConfig,
        counters: &mut Counters,
    ) {
        for member in &mut self.members {
            if let Some(early) = &member.early_ack
                && now.since(early.received_at) >= config.early_max
            {
                member.early_ack = None;
                counters.acks_ignored_without_append += 1;
            }
        }
    }

    /// Checks that no member is ahead of the leader's log, and recomputes the commit index naively.
    pub(super) fn check(&self) -> Result<(), String> {
        let ahead = self
            .members
            .iter()
            .find(|member| member.matched.max(member.applied) > self.leader_last_index);
        invariant!(
            ahead.is_none(),
            "{ahead:?} is beyond the leader's last index {}",
            self.leader_last_index
        );

        let voter_matches = || {
            self.members
                .iter()
                .filter(|member| member.voter)
                .map(|member| member.matched)
        };
        let has_majority = |index: &LogIndex| {
            2 * voter_matches().filter(|matched| matched >= index).count() > voter_matches().count()
        };
        let commit = voter_matches()
            .filter(|index| *index >= self.term_first_index && has_majority(index))
            .max()
            .unwrap_or(0);
        invariant!(
            commit == self.commit,
            "the commit index is {}, but a majority has {commit}",
            self.commit
        );
        Ok(())
    }

    /// Counts the early acknowledgements that the leader's log now covers.
    fn apply_early_acks(&mut self, now: Instant, config: &AggregatorConfig) {
        let last = self.leader_last_index;
        let is_ready = |EarlyAck {
                            ack,
                            received_at: received,
                        }: &mut EarlyAck| {
            ack.matched.max(ack.applied) <= last && now.since(*received) < config.early_max
        };

        for member in &mut self.members {
            let Some(early) = member.early_ack.take_if(is_ready) else {
                continue;
            };

            let has_advanced = member.record_ack(&early.ack);
            if has_advanced {
                self.report_due_at.get_or_insert(now + config.forward_after);
            }
        }
    }

    /// Advances the commit index to the highest entry of this term that a majority of voters has.
    fn update_commit(&mut self) {
        let mut matched = [0; MEMBERS_MAX];
        let mut voter_count = 0;
        for member in self.members.iter().filter(|member| member.voter) {
            matched[voter_count] = member.matched;
            voter_count += 1;
        }
        let matched = &mut matched[..voter_count];
        matched.sort_unstable_by(|a, b| b.cmp(a));

        let Some(&majority_index) = matched.get(voter_count / 2) else {
            return;
        };
        if majority_index > self.commit
            && !guard!(
                "aggregator-commit-before-term",
                majority_index < self.term_first_index
            )
        {
            self.commit = majority_index;
            self.commit_advanced = true;
        }
    }
}

impl Member {
    fn is_sender(&self, from: Address, envelope: &Envelope) -> bool {
        self.id == envelope.from && self.address == from && self.boot_id == envelope.boot_id
    }

    /// Returns whether `matched` or `applied` advanced.
    fn record_ack(&mut self, ack: &AppendAck) -> bool {
        let advanced = ack.matched > self.matched || ack.applied > self.applied;
        if ack.matched >= self.matched {
            self.matched = ack.matched;
            self.tag = ack.tag;
        }
        self.applied = self.applied.max(ack.applied);
        advanced
    }
}
