//! Checks that a follower acknowledges only entries that its current leader has.
//!
//! Clients would notice a wrong acknowledgement only in the rare case that a quorum depends on it,
//! so the checker examines every acknowledgement directly. See
//! docs/internals/protocol/normal-case.md#acknowledgement.

use std::collections::BTreeMap;

use hovercraft_core::{LogIndex, NodeId, Term};

use super::recent::trim_history;
use super::violation::{Result, Violation};

/// The log of each term's leader, compressed to the first known index of each term in it.
#[derive(Debug, Default)]
pub struct Matched(BTreeMap<Term, Vec<(LogIndex, Term)>>);

impl Matched {
    /// Records the log of a new leader, which ends with an entry of its own `term`.
    pub fn record_leader_log(
        &mut self,
        term: Term,
        entries: impl Iterator<Item = (LogIndex, Term)>,
    ) {
        let mut term_starts: Vec<_> = entries.collect();
        term_starts.dedup_by_key(|(_, term)| *term);
        term_starts.shrink_to_fit();
        self.0.insert(term, term_starts);
        trim_history(&mut self.0);
    }

    /// Checks an acknowledgement of `index`, where the node's entry has the term `found`.
    pub fn check_ack(
        &self,
        node: NodeId,
        term: Term,
        index: LogIndex,
        found: Option<Term>,
    ) -> Result {
        match (self.term_at(term, index), found) {
            (Some(known), Some(found)) if known != found => {
                Err(Violation::OtherEntryAcknowledged {
                    node,
                    term,
                    index,
                    found,
                    known,
                })
            }
            _ => Ok(()),
        }
    }

    /// Checks that a node doesn't truncate an entry that the leader of `term` has, since the leader
    /// may have counted it. `removed` is that entry's term.
    pub fn check_truncation(
        &self,
        node: NodeId,
        term: Term,
        (index, removed): (LogIndex, Term),
    ) -> Result {
        if self.term_at(term, index) != Some(removed) {
            return Ok(());
        }

        let rule = "a follower must keep the entries that its leader has \
        (docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body, \
                    docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins)";
        Err(Violation::RuleBroken {
            rule,
            node,
            what: format!("removed entry {index} of term {removed} while in term {term}"),
        })
    }

    /// Returns the term of the entry that the leader of `term` has or will have at `index`.
    pub fn term_at(&self, term: Term, index: LogIndex) -> Option<Term> {
        self.0
            .get(&term)?
            .iter()
            .rfind(|(first, _)| *first <= index)
            .map(|(_, term)| *term)
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::N2;
    use super::*;

    #[test]
    fn an_entry_that_the_leader_is_missing_must_not_be_acknowledged() {
        let mut matched = Matched::default();
        matched.record_leader_log(3, [(4, 1), (5, 1), (6, 3)].into_iter());
        for (index, found, is_right) in [
            (3, 1, true),
            (5, 1, true),
            (5, 2, false),
            (6, 1, false),
            (9, 3, true),
        ] {
            assert_eq!(
                matched.check_ack(N2, 3, index, Some(found)).is_ok(),
                is_right,
                "{index}"
            );
        }
    }
}
