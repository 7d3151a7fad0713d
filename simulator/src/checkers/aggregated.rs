//! Checks, from its datagrams alone, that an aggregator reports only what it has received.
//!
//! An aggregator merges the followers' acknowledgements for the leader. The leader activates, or
//! *arms*, it for one term and membership epoch, with a new *arm id* each time. The rules are:
//!
//! - The progress reported for a follower never exceeds what the follower acknowledged under this
//!   arm id, term and epoch. Only the process that the leader named counts as that follower.
//! - The progress reported for the leader never exceeds what the leader claims to have persisted.
//! - A majority of voters holds each reported commit index, and the index isn't from an earlier
//!   term.
//! - Arm ids are unique, even across processes.
//! - The aggregator uses the term and epoch it was armed with, and forwards only Appends with its
//!   arm id.
//!
//! See docs/internals/protocol/invariants.md#the-aggregator-only-repeats.

use std::collections::BTreeMap;

use bytes::Bytes;
use hovercraft_core::message::{AggCommit, Arm, Armed, Envelope, Message};
use hovercraft_core::{LogIndex, MemberId, Membership, NodeId, Term};

use super::recent::{HISTORY_MAX, Recent, trim_history};
use super::violation::{Result, Violation};
use crate::flight::message;

/// Checks what aggregators send against what they have received.
#[derive(Debug, Default)]
pub struct Aggregated {
    /// Keyed by term, leader and request number.
    requests: BTreeMap<(Term, MemberId, u64), Arm>,
    /// Keyed by aggregator number and arm id.
    armed: BTreeMap<(u16, u64), Arming>,
    /// Keyed by aggregator number, arm id and member.
    progress: BTreeMap<(u16, u64, MemberId), MemberIndexes>,
    /// The term and request number for which each arm id was issued, by any process.
    issued: Recent<u64, ArmOrigin, HISTORY_MAX>,
}

/// The request that an arm id was issued for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ArmOrigin {
    term: Term,
    request: u64,
}

#[derive(Debug)]
struct Arming {
    term: Term,
    request: Arm,
}

#[derive(Clone, Copy, Debug, Default)]
struct MemberIndexes {
    matched: LogIndex,
    applied: LogIndex,
}

impl Aggregated {
    /// Forgets what aggregator `number` has received, because it restarted.
    pub fn on_start(&mut self, number: u16) {
        self.armed
            .retain(|(aggregator, _), _| *aggregator != number);
        self.progress
            .retain(|(aggregator, ..), _| *aggregator != number);
    }

    /// Checks that a leader arms the aggregator only for its latest `membership`, and only if that
    /// is committed and not joint.
    pub fn check_arm_request(
        &self,
        node: NodeId,
        arm: &Arm,
        membership: &Membership,
        is_committed: bool,
    ) -> Result {
        if arm.epoch == membership.epoch && !membership.is_joint() && is_committed {
            Ok(())
        } else {
            Err(Violation::ArmedDuringMembershipChange {
                node,
                epoch: arm.epoch,
            })
        }
    }

    /// Records the arm requests and acknowledgements that reach aggregator `number`.
    pub fn on_receive(&mut self, number: u16, packet: &Bytes) {
        let Some((envelope, message)) = message(packet) else {
            return;
        };

        match message {
            Message::Arm(arm) => {
                self.requests
                    .insert((envelope.term, envelope.from, arm.request), arm);
                trim_history(&mut self.requests);
            }
            Message::Append(append) if self.is_armed(number, append.arm, envelope.term) => {
                let progress = MemberIndexes {
                    matched: append.persisted,
                    applied: 0,
                };
                self.record_progress(number, append.arm, &envelope, progress);
            }
            Message::AppendAck(ack) if self.is_armed(number, ack.arm, envelope.term) => {
                if let Some(arming) = self.armed.get(&(number, ack.arm))
                    && arming.request.epoch == ack.epoch
                {
                    let progress = MemberIndexes {
                        matched: ack.matched,
                        applied: ack.applied,
                    };
                    self.record_progress(number, ack.arm, &envelope, progress);
                }
            }
            _ => {}
        }
    }

    /// Checks a datagram that aggregator `number` sends against what it has received.
    pub fn check_sent(&mut self, number: u16, packet: &Bytes) -> Result {
        let Some((envelope, message)) = message(packet) else {
            return Ok(());
        };

        match message {
            Message::Append(append) if !self.is_armed(number, append.arm, envelope.term) => {
                Err(Violation::AggregatorInvents {
                    number,
                    what: "forwarded an Append with another arm id or term",
                })
            }
            Message::Armed(armed) => self.check_armed(number, envelope.term, &armed),
            Message::AggCommit(commit) => self.check_commit(number, envelope.term, &commit),
            _ => Ok(()),
        }
    }

    /// Checks that a newly issued arm id is unique, and associates it with the request that it
    /// answers.
    fn check_armed(&mut self, number: u16, term: Term, armed: &Armed) -> Result {
        let origin = ArmOrigin {
            term,
            request: armed.request,
        };
        let is_reused =
            armed.arm != 0 && *self.issued.get_or_insert_with(armed.arm, || origin) != origin;
        if is_reused {
            return Err(Violation::ArmIdReused {
                number,
                arm: armed.arm,
            });
        }

        let request = self
            .requests
            .iter()
            .rfind(|((term, _, request), _)| *term == origin.term && *request == origin.request);
        if let Some((_, request)) = request {
            let arming = Arming {
                term,
                request: request.clone(),
            };
            self.armed.entry((number, armed.arm)).or_insert(arming);
            trim_history(&mut self.armed);
        }
        Ok(())
    }

    /// Checks that an AggCommit claims no more than the members have acknowledged.
    fn check_commit(&self, number: u16, term: Term, report: &AggCommit) -> Result {
        let invents = |what| Err(Violation::AggregatorInvents { number, what });
        let Some(arming) = self.armed.get(&(number, report.arm)) else {
            return Err(Violation::AggregatorNotArmed {
                number,
                arm: report.arm,
            });
        };
        let arm = &arming.request;
        if term != arming.term || report.epoch != arm.epoch {
            return invents("used a different term or epoch than it was armed with");
        }

        let progress = |id| {
            let key = (number, report.arm, id);
            self.progress.get(&key).copied().unwrap_or_default()
        };
        for member in &report.members {
            if member.applied > progress(member.id).applied {
                return invents("overstated a member's applied index");
            }
        }
        for member in &report.members {
            let acknowledged = progress(member.id).matched;
            if member.matched > acknowledged {
                return Err(Violation::AggregatorOverstatesMember {
                    number,
                    member: member.id,
                    said: member.matched,
                    told: acknowledged,
                });
            }
        }

        let voters = arm.members.iter().filter(|member| member.voter);
        let mut matched: Vec<LogIndex> = voters.map(|voter| progress(voter.id).matched).collect();
        matched.sort_unstable_by(|a, b| b.cmp(a));
        let majority = matched.get(matched.len() / 2).copied().unwrap_or(0);
        if report.commit > 0 && (report.commit > majority || report.commit < arm.first) {
            return Err(Violation::AggregatorCommitWithoutMajority {
                number,
                commit: report.commit,
                majority,
                first: arm.first,
            });
        }
        Ok(())
    }

    fn is_armed(&self, number: u16, arm: u64, term: Term) -> bool {
        self.armed
            .get(&(number, arm))
            .is_some_and(|arming| arming.term == term)
    }

    /// Ignores senders that the arm request doesn't name.
    fn record_progress(
        &mut self,
        number: u16,
        arm: u64,
        envelope: &Envelope,
        progress: MemberIndexes,
    ) {
        let Some(arming) = self.armed.get(&(number, arm)) else {
            return;
        };
        let mut members = arming.request.members.iter();
        if !members.any(|member| member.id == envelope.from && member.boot_id == envelope.boot_id) {
            return;
        }

        let highest = self
            .progress
            .entry((number, arm, envelope.from))
            .or_default();
        highest.matched = highest.matched.max(progress.matched);
        highest.applied = highest.applied.max(progress.applied);
        trim_history(&mut self.progress);
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_core::message::{AppendAck, ArmMember, MemberProgress};
    use hovercraft_core::{GroupId, Incarnation};

    use super::super::samples::{M1, M2, M3, N1, group, with_joining};
    use super::*;
    use crate::addresses::peer_address;
    use crate::flight::internal_packets;

    const TERM: Term = 3;
    const ARM: u64 = 77;

    fn datagram(from: MemberId, term: Term, message: &Message) -> Bytes {
        let envelope = Envelope::new(GroupId(1), from, 1, term);
        internal_packets(&message.emit(&envelope)).remove(0)
    }

    fn aggregator(message: &Message) -> Bytes {
        datagram(MemberId::new(NodeId::NONE, Incarnation(0)), TERM, message)
    }

    fn arm() -> Arm {
        let member = |id: MemberId| ArmMember {
            id,
            voter: id != M3,
            boot_id: 1,
            address: peer_address(id.node().0),
        };
        Arm {
            request: 1,
            epoch: 1,
            first: 10,
            unicast: false,
            members: [M1, M2, M3].map(member).to_vec(),
        }
    }

    /// Returns a checker whose aggregator is armed with voters 1 and 2 and learner 3.
    fn armed() -> Aggregated {
        let mut checker = Aggregated::default();
        checker.on_receive(0, &datagram(M1, TERM, &Message::Arm(arm())));
        let armed = Message::Armed(Armed {
            request: 1,
            arm: ARM,
        });
        assert_eq!(checker.check_sent(0, &aggregator(&armed)), Ok(()));
        checker
    }

    fn ack(
        checker: &mut Aggregated,
        from: MemberId,
        matched: LogIndex,
        change: impl FnOnce(&mut AppendAck),
    ) {
        let mut ack = AppendAck {
            matched,
            arm: ARM,
            epoch: 1,
            ..AppendAck::default()
        };
        change(&mut ack);
        checker.on_receive(0, &datagram(from, TERM, &Message::AppendAck(ack)));
    }

    fn announces(
        checker: &mut Aggregated,
        commit: LogIndex,
        of: &[(MemberId, LogIndex)],
    ) -> Result {
        let figures = |&(id, matched): &(MemberId, LogIndex)| MemberProgress {
            id,
            matched,
            applied: 0,
            tag: 0,
        };
        let members = of.iter().map(figures).collect();
        checker.check_sent(
            0,
            &aggregator(&Message::AggCommit(AggCommit {
                arm: ARM,
                epoch: 1,
                commit,
                members,
            })),
        )
    }

    #[test]
    fn reporting_what_members_acknowledged_is_accepted() {
        let mut checker = armed();
        ack(&mut checker, M1, 12, |_| {});
        ack(&mut checker, M2, 11, |_| {});
        ack(&mut checker, M3, 12, |_| {});
        assert_eq!(
            announces(&mut checker, 11, &[(M1, 12), (M2, 11), (M3, 12)]),
            Ok(())
        );
        assert_eq!(
            announces(&mut checker, 0, &[(M2, 3)]),
            Ok(()),
            "reporting less is allowed"
        );
    }

    #[test]
    fn reporting_more_than_members_acknowledged_is_found() {
        let mut checker = armed();
        ack(&mut checker, M2, 11, |ack| ack.epoch = 2);
        ack(&mut checker, M2, 11, |ack| ack.arm = ARM + 1);
        let other_term = AppendAck {
            matched: 11,
            arm: ARM,
            epoch: 1,
            ..AppendAck::default()
        };
        checker.on_receive(0, &datagram(M2, TERM - 1, &Message::AppendAck(other_term)));

        let invents = Violation::AggregatorOverstatesMember {
            number: 0,
            member: M2,
            said: 11,
            told: 0,
        };
        assert_eq!(announces(&mut checker, 0, &[(M2, 11)]), Err(invents));

        checker.on_start(0);
        let unarmed = Violation::AggregatorNotArmed {
            number: 0,
            arm: ARM,
        };
        assert_eq!(
            announces(&mut checker, 0, &[]),
            Err(unarmed),
            "a new process has not been armed"
        );
    }

    #[test]
    fn announcing_without_a_majority_or_for_an_earlier_term_is_found() {
        let mut checker = armed();
        ack(&mut checker, M1, 12, |_| {});
        ack(&mut checker, M3, 12, |_| {});
        let learner = Violation::AggregatorCommitWithoutMajority {
            number: 0,
            commit: 12,
            majority: 0,
            first: 10,
        };
        assert_eq!(
            announces(&mut checker, 12, &[]),
            Err(learner),
            "one of two voters, and a learner"
        );

        ack(&mut checker, M2, 9, |_| {});
        let before = Violation::AggregatorCommitWithoutMajority {
            number: 0,
            commit: 9,
            majority: 9,
            first: 10,
        };
        assert_eq!(announces(&mut checker, 9, &[]), Err(before));
    }

    #[test]
    fn arming_during_a_membership_change_is_found() {
        let checker = Aggregated::default();
        assert_eq!(
            checker.check_arm_request(N1, &arm(), &group(3), true),
            Ok(())
        );
        let during = Err(Violation::ArmedDuringMembershipChange { node: N1, epoch: 1 });
        assert_eq!(
            checker.check_arm_request(N1, &arm(), &with_joining(2, 3), true),
            during,
            "joint"
        );
        assert_eq!(
            checker.check_arm_request(N1, &arm(), &group(3), false),
            during,
            "not committed"
        );
    }
}
