//! The place of a direct read is an entry that the leader proposes after the question has arrived
//! (protocol.md §5.8). An earlier place gives a stale answer only if the leader is deposed just
//! then, so the history of the clients hardly ever shows this mistake.

use hovercraft_core::message::{ReadIndex, ReadPlace};
use hovercraft_core::{LogIndex, NodeId, Term};

use super::recent::Recent;
use super::{HISTORY_MAX, Result, Violation};

/// The end of the leader's log when each question first arrived, by leader, term, process and
/// number.
#[derive(Debug, Default)]
pub struct ReadPlaces(Recent<(NodeId, Term, u64, u64), LogIndex, HISTORY_MAX>);

impl ReadPlaces {
    /// Records a question to a node whose log ends at `last`.
    pub fn asked(&mut self, leader: NodeId, term: Term, question: &ReadIndex, last: LogIndex) {
        self.0.get_or_insert_with((leader, term, question.process, question.number), || last);
    }

    /// Checks a place that a leader gives.
    ///
    /// # Errors
    /// The entry is older than the question.
    pub fn answers(&mut self, leader: NodeId, term: Term, place: &ReadPlace) -> Result {
        let last = *self.0.get_or_insert_with((leader, term, place.process, place.number), || 0);
        if place.index > last { Ok(()) } else { Err(Violation::OldReadPlace { leader, index: place.index, last }) }
    }
}
