//! An aggregator reports only what it received under its arm id
//! (docs/internals/protocol/invariants.md#the-aggregator-only-repeats).
//!
//! - For a follower, it reports at most what that member acknowledged under this id, in this term
//!   and with this epoch. Only the process that the leader has named counts.
//! - For the leader, it reports at most what the leader says that it has persisted.
//! - It announces only what a majority of the voters holds, and no index before the first of the
//!   term.
//! - No arm id names two armings, even of different processes.
//! - It states the term and epoch of the arming, and passes on only Appends that have its id.
//!
//! A leader does not arm the aggregator for a joint membership, or for one that may still be
//! replaced.
//!
//! The checker uses only the datagrams that reach and leave an aggregator, and nothing of the
//! aggregator's own state.

use std::collections::BTreeMap;

use bytes::Bytes;
use hovercraft_core::message::{Arm, Envelope, Message};
use hovercraft_core::{LogIndex, MemberId, Membership, NodeId, Term};

use super::recent::{HISTORY_MAX, Recent, bound};
use super::violation::{Result, Violation};
use crate::flight::message;

/// Checks what aggregators send against the messages that they have received.
#[derive(Debug, Default)]
pub struct Aggregated {
    /// Requests of leaders to arm (activate) an aggregator, by term, leader and request number.
    asked: BTreeMap<(Term, MemberId, u64), Arm>,
    /// Term and request of each arming (activation by a leader), by aggregator number and arm id.
    armed: BTreeMap<(u16, u64), (Term, Arm)>,
    /// The highest index that each member has acknowledged, and the highest that it has applied.
    /// Keyed by aggregator number, arm id and member.
    said: BTreeMap<(u16, u64, MemberId), (LogIndex, LogIndex)>,
    /// For each arm id that any aggregator process has issued: the term and number of the arming
    /// request.
    given: Recent<u64, (Term, u64), HISTORY_MAX>,
}

impl Aggregated {
    /// Records that aggregator `number` starts as a new process, and forgets what its previous
    /// process received.
    pub fn started(&mut self, number: u16) {
        self.armed.retain(|(of, _), _| *of != number);
        self.said.retain(|(of, ..), _| *of != number);
    }

    /// Checks a leader's request to arm (activate) the aggregator. `membership` is the latest in
    /// the leader's log; `committed` says whether the leader knows that it is committed.
    ///
    /// # Errors
    /// The membership is joint, is not committed, or has a different epoch than the request.
    pub fn requests_arming(
        &self,
        node: NodeId,
        arm: &Arm,
        membership: &Membership,
        committed: bool,
    ) -> Result {
        let fits = arm.epoch == membership.epoch && !membership.is_joint() && committed;
        if fits {
            Ok(())
        } else {
            Err(Violation::ArmedDuringMembershipChange {
                node,
                epoch: arm.epoch,
            })
        }
    }

    /// Records a datagram that reaches an aggregator.
    pub fn received(&mut self, number: u16, packet: &Bytes) {
        let Some((envelope, message)) = message(packet) else {
            return;
        };
        let from = envelope.from;
        match message {
            Message::Arm(arm) => {
                self.asked.insert((envelope.term, from, arm.request), arm);
                bound(&mut self.asked);
            }
            Message::Append(append) if self.is_armed(number, append.arm, envelope.term) => {
                self.acknowledge(number, append.arm, &envelope, (append.persisted, 0));
            }
            Message::AppendAck(ack) if self.is_armed(number, ack.arm, envelope.term) => {
                let fits = self
                    .armed
                    .get(&(number, ack.arm))
                    .is_some_and(|(_, arm)| arm.epoch == ack.epoch);
                if fits {
                    self.acknowledge(number, ack.arm, &envelope, (ack.matched, ack.applied));
                }
            }
            _ => {}
        }
    }

    /// Checks a datagram that an aggregator sends.
    ///
    /// # Errors
    /// The aggregator reports more than it received, or announces what no majority holds.
    pub fn sends(&mut self, number: u16, packet: &Bytes) -> Result {
        let Some((envelope, message)) = message(packet) else {
            return Ok(());
        };
        let invents = |what| Err(Violation::AggregatorInvents { number, what });
        match message {
            Message::Append(append) if !self.is_armed(number, append.arm, envelope.term) => {
                invents("passes on an Append of another arming")
            }
            Message::Armed(armed) => {
                let arming = (envelope.term, armed.request);
                if armed.arm != 0 && *self.given.get_or_insert_with(armed.arm, || arming) != arming
                {
                    return Err(Violation::ArmIdReused {
                        number,
                        arm: armed.arm,
                    });
                }
                let mut of_term = self.asked.iter().filter(|((term, _, request), _)| {
                    *term == envelope.term && *request == armed.request
                });
                if let Some((_, arm)) = of_term.next_back() {
                    self.armed
                        .entry((number, armed.arm))
                        .or_insert((envelope.term, arm.clone()));
                    bound(&mut self.armed);
                }
                Ok(())
            }
            Message::AggCommit(said) => {
                let Some((term, arm)) = self.armed.get(&(number, said.arm)) else {
                    return Err(Violation::AggregatorNotArmed {
                        number,
                        arm: said.arm,
                    });
                };
                if (envelope.term, said.epoch) != (*term, arm.epoch) {
                    return invents("states another term or epoch than its arming");
                }
                let figures = |id| {
                    self.said
                        .get(&(number, said.arm, id))
                        .copied()
                        .unwrap_or_default()
                };
                if said.members.iter().any(|of| of.applied > figures(of.id).1) {
                    return invents("overstates what a member has applied");
                }
                let told = |id| figures(id).0;
                for of in &said.members {
                    if of.matched > told(of.id) {
                        let member = of.id;
                        let told = told(of.id);
                        return Err(Violation::AggregatorOverstatesMember {
                            number,
                            member,
                            said: of.matched,
                            told,
                        });
                    }
                }
                let voters = arm.members.iter().filter(|member| member.voter);
                let mut have: Vec<LogIndex> = voters.map(|member| told(member.id)).collect();
                have.sort_unstable_by(|a, b| b.cmp(a));
                let majority = have.get(have.len() / 2).copied().unwrap_or(0);
                if said.commit > 0 && (said.commit > majority || said.commit < arm.first) {
                    let commit = said.commit;
                    let first = arm.first;
                    return Err(Violation::AggregatorCommitWithoutMajority {
                        number,
                        commit,
                        majority,
                        first,
                    });
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn is_armed(&self, number: u16, arm: u64, term: Term) -> bool {
        self.armed
            .get(&(number, arm))
            .is_some_and(|(of, _)| *of == term)
    }

    fn acknowledge(
        &mut self,
        number: u16,
        arm: u64,
        envelope: &Envelope,
        (matched, applied): (LogIndex, LogIndex),
    ) {
        let mut members = self
            .armed
            .get(&(number, arm))
            .into_iter()
            .flat_map(|(_, arm)| &arm.members);
        if !members.any(|member| (member.id, member.boot_id) == (envelope.from, envelope.boot_id)) {
            return;
        }
        let known = self.said.entry((number, arm, envelope.from)).or_default();
        *known = (matched.max(known.0), applied.max(known.1));
        bound(&mut self.said);
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_core::message::{AggCommit, AppendAck, ArmMember, Armed, Figures, Message};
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

    /// Returns a checker with an armed aggregator. Nodes 1 and 2 vote, node 3 does not.
    fn armed() -> Aggregated {
        let mut checker = Aggregated::default();
        checker.received(0, &datagram(M1, TERM, &Message::Arm(arm())));
        let armed = Message::Armed(Armed {
            request: 1,
            arm: ARM,
        });
        assert_eq!(checker.sends(0, &aggregator(&armed)), Ok(()));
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
        checker.received(0, &datagram(from, TERM, &Message::AppendAck(ack)));
    }

    fn announces(
        checker: &mut Aggregated,
        commit: LogIndex,
        of: &[(MemberId, LogIndex)],
    ) -> Result {
        let figures = |&(id, matched): &(MemberId, LogIndex)| Figures {
            id,
            matched,
            applied: 0,
            tag: 0,
        };
        let members = of.iter().map(figures).collect();
        checker.sends(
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
        checker.received(0, &datagram(M2, TERM - 1, &Message::AppendAck(other_term)));
        let invents = Violation::AggregatorOverstatesMember {
            number: 0,
            member: M2,
            said: 11,
            told: 0,
        };
        assert_eq!(announces(&mut checker, 0, &[(M2, 11)]), Err(invents));
        checker.started(0);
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
        assert_eq!(checker.requests_arming(N1, &arm(), &group(3), true), Ok(()));
        let during = Err(Violation::ArmedDuringMembershipChange { node: N1, epoch: 1 });
        assert_eq!(
            checker.requests_arming(N1, &arm(), &with_joining(2, 3), true),
            during,
            "joint"
        );
        assert_eq!(
            checker.requests_arming(N1, &arm(), &group(3), false),
            during,
            "not committed"
        );
    }
}
