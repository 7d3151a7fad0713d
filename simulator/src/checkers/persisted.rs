//! A node persists its state before other nodes rely on it
//! (docs/internals/protocol/invariants.md#rafts-guarantees,
//! docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body). It persists term and
//! vote before it sends a vote or a request for votes, and entries before it acknowledges or counts
//! them.

use hovercraft_core::message::{Installed, Message};
use hovercraft_core::storage::{HardState, Terms};
use hovercraft_core::{LogIndex, MemberId, NodeId, Term};

use super::violation::{Result, Violation};

/// Checks that a vote or vote request is persisted before a node sends it in `term` to `to`
/// (`None`: the whole group). `safe` is the term and vote on the node's disk.
///
/// # Errors
/// The message promises a vote that the node would forget in a crash.
pub fn voted(
    me: MemberId,
    safe: HardState,
    term: Term,
    to: Option<NodeId>,
    message: &Message,
) -> Result {
    let vote = match message {
        Message::Vote(vote) if !vote.pre => Some(me.node()),
        Message::VoteReply(reply) if !reply.pre && !reply.reject => to,
        _ => return Ok(()),
    };
    if safe.term > term || safe.term == term && safe.vote.map(MemberId::node) == vote {
        Ok(())
    } else {
        Err(Violation::VoteNotPersisted {
            node: me.node(),
            term,
            vote,
            safe_term: safe.term,
            safe_vote: safe.vote,
        })
    }
}

/// Checks that a node may acknowledge everything up to `matched` to the leader of `term`. Its disk
/// holds the term `safe`.
///
/// # Errors
/// After a crash the node would follow leaders of earlier terms again.
pub fn acknowledged(node: NodeId, term: Term, matched: LogIndex, safe: Term) -> Result {
    if matched == 0 || safe >= term {
        Ok(())
    } else {
        Err(Violation::TermNotPersisted { node, term, safe })
    }
}

/// Checks that a node has persisted the entry at `index` before it counts or acknowledges it.
/// `term` is the entry's term in memory, and `safe` its term on disk (`None` if it is missing
/// there).
///
/// # Errors
/// A crash would lose an entry that other nodes rely on.
pub fn counted(node: NodeId, index: LogIndex, term: Option<Term>, safe: Option<Term>) -> Result {
    // Entries that are no longer in memory were compared when they were first counted.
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

/// Checks that a node may report a snapshot as installed. `safe` has the terms of the entries that
/// are durable in its journal.
///
/// # Errors
/// After a crash the journal would not show that the node has acknowledged the entries in the
/// snapshot. If the snapshot is damaged then, the node votes without them
/// (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins).
pub fn installed(node: NodeId, Installed { index, term }: Installed, safe: &Terms) -> Result {
    if index < safe.base().0 {
        Ok(())
    } else {
        counted(node, index, Some(term), safe.term_at(index))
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
        assert_eq!(voted(N1, safe, 3, Some(N2.node()), &GRANTED), Ok(()));
        assert_eq!(
            voted(N1, safe, 2, Some(N1.node()), &GRANTED),
            Ok(()),
            "a vote of an earlier term"
        );
        assert_eq!(
            voted(N1, safe, 9, None, &request(true)),
            Ok(()),
            "a pre-vote promises nothing"
        );
        assert_eq!(voted(N2, safe, 3, Some(N1.node()), &request(false)), Ok(()));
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
                voted(N1, safe, 3, Some(N2.node()), &GRANTED),
                Err(Violation::VoteNotPersisted { .. })
            ));
            assert!(matches!(
                voted(N2, safe, 3, Some(N1.node()), &request(false)),
                Err(Violation::VoteNotPersisted { .. })
            ));
        }
        let other = HardState {
            term: 3,
            vote: Some(N1),
        };
        assert!(matches!(
            voted(N1, other, 3, Some(N2.node()), &GRANTED),
            Err(Violation::VoteNotPersisted { .. })
        ));
    }

    #[test]
    fn an_acknowledgement_in_a_term_that_is_not_persisted_is_found() {
        assert_eq!(acknowledged(NodeId(1), 3, 7, 3), Ok(()));
        assert_eq!(
            acknowledged(NodeId(1), 3, 7, 4),
            Ok(()),
            "an acknowledgement of an earlier term"
        );
        assert_eq!(
            acknowledged(NodeId(1), 3, 0, 2),
            Ok(()),
            "acknowledging nothing promises nothing"
        );
        let forgotten = Violation::TermNotPersisted {
            node: NodeId(1),
            term: 3,
            safe: 2,
        };
        assert_eq!(acknowledged(NodeId(1), 3, 7, 2), Err(forgotten));
    }

    #[test]
    fn an_entry_that_is_not_persisted_is_found() {
        assert_eq!(counted(NodeId(1), 7, Some(2), Some(2)), Ok(()));
        assert_eq!(counted(NodeId(1), 0, Some(0), None), Ok(()));
        for safe in [None, Some(1)] {
            let lost = Violation::EntryNotPersisted {
                node: NodeId(1),
                index: 7,
                term: Some(2),
                safe,
            };
            assert_eq!(counted(NodeId(1), 7, Some(2), safe), Err(lost));
        }
    }
}
