//! A node persists its state before others rely on it.
//!
//! Term and vote must be durable before it votes or campaigns, and entries before it acknowledges
//! or counts them. See docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body.

use hovercraft_core::message::{Installed, Message};
use hovercraft_core::storage::{HardState, Terms};
use hovercraft_core::{LogIndex, MemberId, NodeId, Term};

use super::violation::{Result, Violation};

/// Checks that a node has persisted the vote that it grants, or its own vote when it campaigns.
/// `to` is `None` for the whole group.
pub fn check_vote(
    me: MemberId,
    on_disk: HardState,
    term: Term,
    to: Option<NodeId>,
    message: &Message,
) -> Result {
    let vote = match message {
        Message::Vote(vote) if !vote.pre => Some(me.node()),
        Message::VoteReply(reply) if !reply.pre && !reply.reject => to,
        _ => return Ok(()),
    };

    if on_disk.term > term || on_disk.term == term && on_disk.vote.map(MemberId::node) == vote {
        Ok(())
    } else {
        Err(Violation::VoteNotPersisted {
            node: me.node(),
            term,
            vote,
            safe_term: on_disk.term,
            safe_vote: on_disk.vote,
        })
    }
}

/// Checks that a node acknowledges entries only after persisting `term`, so that it can't follow an
/// earlier leader after a crash. `safe` is the term on disk.
pub fn check_ack(node: NodeId, term: Term, matched: LogIndex, safe: Term) -> Result {
    if matched == 0 || safe >= term {
        Ok(())
    } else {
        Err(Violation::TermNotPersisted { node, term, safe })
    }
}

/// Checks that an entry that a node counts or acknowledges is on disk. `term` is the entry's term
/// in memory, and `safe` its term on disk.
pub fn check_entry(
    node: NodeId,
    index: LogIndex,
    term: Option<Term>,
    safe: Option<Term>,
) -> Result {
    // Entries that have left memory were checked when they were first counted.
    if index == 0 || term.is_none() || term == safe {
        Ok(())
    } else {
        Err(Violation::EntryNotPersisted {
            node,
            index,
            term,
            safe,
        })
    }
}

/// Checks that a node reports a snapshot as installed only once its WAL records the snapshot's last
/// entry.
///
/// Otherwise, after a crash that damages the snapshot, the node would vote without entries that it
/// has acknowledged (see docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins).
pub fn check_installed(
    node: NodeId,
    Installed { index, term }: Installed,
    wal_terms: &Terms,
) -> Result {
    if index < wal_terms.base().0 {
        Ok(())
    } else {
        check_entry(node, index, Some(term), wal_terms.term_at(index))
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_core::Incarnation;
    use hovercraft_core::message::{Vote, VoteReply};

    use super::*;

    const N1: MemberId = MemberId::new(NodeId(1), Incarnation(1));
    const N2: MemberId = MemberId::new(NodeId(2), Incarnation(1));
    const GRANTED: Message = Message::VoteReply(VoteReply {
        pre: false,
        reject: false,
        commit: 0,
        commit_term: 0,
        boot_id: 1,
        process: 1,
    });

    fn request(pre: bool) -> Message {
        Message::Vote(Vote {
            pre,
            transfer: false,
            last: 0,
            last_term: 0,
            commit: 0,
            commit_term: 0,
        })
    }

    #[test]
    fn a_persisted_vote_may_be_sent() {
        let safe = HardState {
            term: 3,
            vote: Some(N2),
        };
        assert_eq!(check_vote(N1, safe, 3, Some(N2.node()), &GRANTED), Ok(()));
        assert_eq!(
            check_vote(N1, safe, 2, Some(N1.node()), &GRANTED),
            Ok(()),
            "a vote of an earlier term"
        );
        assert_eq!(
            check_vote(N1, safe, 9, None, &request(true)),
            Ok(()),
            "a pre-vote promises nothing"
        );
        assert_eq!(
            check_vote(N2, safe, 3, Some(N1.node()), &request(false)),
            Ok(())
        );
    }

    #[test]
    fn a_vote_that_is_not_persisted_is_found() {
        for safe in [
            HardState {
                term: 2,
                vote: Some(N2),
            },
            HardState {
                term: 3,
                vote: None,
            },
        ] {
            assert!(matches!(
                check_vote(N1, safe, 3, Some(N2.node()), &GRANTED),
                Err(Violation::VoteNotPersisted { .. })
            ));
            assert!(matches!(
                check_vote(N2, safe, 3, Some(N1.node()), &request(false)),
                Err(Violation::VoteNotPersisted { .. })
            ));
        }
        let other = HardState {
            term: 3,
            vote: Some(N1),
        };
        assert!(matches!(
            check_vote(N1, other, 3, Some(N2.node()), &GRANTED),
            Err(Violation::VoteNotPersisted { .. })
        ));
    }

    #[test]
    fn an_acknowledgement_in_a_term_that_is_not_persisted_is_found() {
        assert_eq!(check_ack(NodeId(1), 3, 7, 3), Ok(()));
        assert_eq!(
            check_ack(NodeId(1), 3, 7, 4),
            Ok(()),
            "an acknowledgement of an earlier term"
        );
        assert_eq!(
            check_ack(NodeId(1), 3, 0, 2),
            Ok(()),
            "acknowledging nothing promises nothing"
        );
        let forgotten = Violation::TermNotPersisted {
            node: NodeId(1),
            term: 3,
            safe: 2,
        };
        assert_eq!(check_ack(NodeId(1), 3, 7, 2), Err(forgotten));
    }

    #[test]
    fn an_entry_that_is_not_persisted_is_found() {
        assert_eq!(check_entry(NodeId(1), 7, Some(2), Some(2)), Ok(()));
        assert_eq!(check_entry(NodeId(1), 0, Some(0), None), Ok(()));
        for safe in [None, Some(1)] {
            let lost = Violation::EntryNotPersisted {
                node: NodeId(1),
                index: 7,
                term: Some(2),
                safe,
            };
            assert_eq!(check_entry(NodeId(1), 7, Some(2), safe), Err(lost));
        }
    }
}
