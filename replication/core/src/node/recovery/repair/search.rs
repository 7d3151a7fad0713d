use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use r2p2::Instant;

use crate::config::NodeConfig;
use crate::id::{LogIndex, MemberId, NodeId, Term};
use crate::membership::Membership;
use crate::message::{Message, RepairFetch, RepairOffer, RepairReply};
use crate::node::output::Outbox;
use crate::node::recovery::restore::Needed;
use crate::storage::StoredRecord;

/// Retransmission interval. Slower replies are still accepted.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Attempts without progress before the first warning (3 s), and between later ones (1 min).
const ATTEMPTS_BEFORE_WARNING: u64 = 30;
const ATTEMPTS_BETWEEN_WARNINGS: u64 = 600;

/// Consecutive polls in which every member must deny having an entry before it counts as lost.
///
/// One poll isn't enough, because a leader could send the entry to a member that has already
/// answered, then lose its own copy before answering.
const DENIED_POLLS_REQUIRED: u32 = 2;

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Pending,
    Found {
        /// Complete records, starting with the requested one.
        records: Vec<StoredRecord>,
        /// The first bytes of the next record.
        rest: Vec<u8>,
    },
    /// No member has the entry, and none can still receive it.
    NotFound,
}

pub(super) struct LastSource {
    pub(super) member: MemberId,
    pub(super) partial_record: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct Search {
    me: MemberId,
    needed: Needed,
    fetch_template: RepairFetch,
    partial_record: Vec<u8>,
    /// The member that just sent part of the record. The next request goes only to it.
    source: Option<MemberId>,
    next_request_at: Instant,
    /// Attempts since the last progress.
    attempts: u64,
    /// Each member's last reply, unless it carried records.
    last_replies: BTreeMap<NodeId, RepairOffer>,
    /// Members that reported neither the entry nor a leader in the current poll.
    denied_by: BTreeSet<MemberId>,
    denied_polls: u32,
}

impl Search {
    pub(super) fn new(
        now: Instant,
        config: &NodeConfig,
        needed: Needed,
        last_source: Option<LastSource>,
    ) -> Self {
        let (Needed::Snapshot(index, term) | Needed::Entry(index, term)) = needed;
        // Include the process id, so that replies to polls from before a restart don't match.
        let poll = u64::from(config.process()) << 32;
        let ends_snapshot = matches!(needed, Needed::Snapshot(..));
        let source = last_source.as_ref().map(|last| last.member);

        // Reuse the bytes left over from the previous reply only if their record has the right
        // term.
        let partial = last_source
            .map(|last| last.partial_record)
            .filter(|bytes| bytes.starts_with(&term.to_be_bytes()))
            .unwrap_or_default();

        Self {
            me: config.me,
            needed,
            fetch_template: RepairFetch {
                poll,
                index,
                term,
                offset: 0,
                ends_snapshot,
            },
            partial_record: partial,
            source,
            next_request_at: now,
            attempts: 0,
            last_replies: BTreeMap::new(),
            denied_by: BTreeSet::new(),
            denied_polls: 0,
        }
    }

    pub(super) fn index(&self) -> LogIndex {
        self.fetch_template.index
    }

    pub(super) fn next_due(&self) -> Instant {
        self.next_request_at
    }

    /// Sends the request if it is due. Returns whether to fetch a snapshot, because one was lost or
    /// a member has compacted the entry.
    pub(super) fn send_request_if_due(
        &mut self,
        now: Instant,
        members: &[MemberId],
        term: Term,
        out: &mut Outbox,
    ) -> bool {
        if now < self.next_request_at {
            return false;
        }
        self.next_request_at = now + RETRY_INTERVAL;

        let source = self.source.take();
        let fetch = Message::RepairFetch(self.next_fetch());
        for member in members {
            if source.is_none_or(|source| source == *member) {
                out.counters_mut().repair_fetches += 1;
                out.send(member.node(), term, &fetch);
            }
        }

        let is_compacted = self
            .last_replies
            .values()
            .any(|holding| *holding == RepairOffer::Compacted);

        self.attempts += 1;
        // Warn after the first few attempts, and periodically from then on.
        if self.attempts % ATTEMPTS_BETWEEN_WARNINGS == ATTEMPTS_BEFORE_WARNING {
            self.log_stalled_search(members);
        }

        source.is_none() && (is_compacted || self.fetch_template.ends_snapshot)
    }

    fn next_fetch(&self) -> RepairFetch {
        RepairFetch {
            offset: self.partial_record.len() as u32,
            ..self.fetch_template
        }
    }

    /// Handles a reply, or returns `None` if it is for an earlier request.
    ///
    /// `membership` is the one preceding the lost entry, and determines whose replies count.
    pub(super) fn handle_reply(
        &mut self,
        now: Instant,
        from: MemberId,
        reply: RepairReply,
        membership: &Membership,
    ) -> Option<Outcome> {
        let RepairReply {
            fetch,
            offer: holding,
        } = reply;
        if fetch != self.next_fetch() {
            guard!("repair-reply-to-earlier-fetch");
            return None;
        }
        if let RepairOffer::Records(bytes) = holding {
            return Some(self.handle_bytes(now, from, &bytes));
        }

        if let RepairOffer::Absent {
            has_leader: false, ..
        } = holding
        {
            self.denied_by.insert(from);
        } else {
            guard!(
                "damaged-entry-absent-under-leader",
                matches!(holding, RepairOffer::Absent { .. })
            );
            self.denied_by.remove(&from);
            self.denied_polls = 0;
        }
        self.last_replies.insert(from.node(), holding);

        // Learners must deny it too, because a lost entry may have promoted one. Members added
        // later can only commit together with an earlier voter, unless this node alone was a
        // quorum.
        let is_denied_by_all = membership
            .members
            .keys()
            .filter(|member| **member != self.me)
            .all(|member| self.denied_by.contains(member));
        if is_denied_by_all
            && !guard!(
                "damaged-entry-of-sole-voter",
                membership.is_quorum(|member| member == self.me)
            )
        {
            self.denied_by.clear();
            self.fetch_template.poll = self.fetch_template.poll.wrapping_add(1);
            self.denied_polls = self.denied_polls.saturating_add(1);
            if self.denied_polls < DENIED_POLLS_REQUIRED {
                guard!("damaged-entry-polled-once");
                self.next_request_at = now;
            }
        }

        if self.denied_polls >= DENIED_POLLS_REQUIRED {
            Some(Outcome::NotFound)
        } else {
            Some(Outcome::Pending)
        }
    }

    /// Buffers a piece of the lost record, and returns the records once at least one is complete.
    fn handle_bytes(&mut self, now: Instant, from: MemberId, bytes: &[u8]) -> Outcome {
        self.denied_by.remove(&from);
        self.denied_polls = 0;
        if self.fetch_template.ends_snapshot || bytes.is_empty() {
            return Outcome::Pending;
        }

        self.partial_record.extend_from_slice(bytes);
        let mut rest = &self.partial_record[..];
        let mut records = Vec::new();
        while let Some(record) = StoredRecord::parse(&mut rest) {
            records.push(record);
        }

        if !records.is_empty() || rest.len() >= StoredRecord::LEN_MAX {
            let rest = rest.to_vec();
            self.partial_record = Vec::new();
            return Outcome::Found { records, rest };
        }

        // The record is incomplete, so ask the same member for the rest immediately.
        self.source = Some(from);
        self.next_request_at = now;
        self.attempts = 0;
        Outcome::Pending
    }

    /// Logs why the search is stuck, and what the operator can do about it.
    fn log_stalled_search(&self, members: &[MemberId]) {
        let describe_reply = |member: &MemberId| {
            let reply = match self.last_replies.get(&member.node()) {
                None => "does not answer",
                Some(RepairOffer::Compacted | RepairOffer::Records(_)) => {
                    "has it in a snapshot, or can take one"
                }
                Some(RepairOffer::Unreadable) => "cannot read it either",
                Some(RepairOffer::Absent { .. }) => "does not have it",
            };
            format!("{} {reply}", member.node())
        };

        let node = self.me.node();
        let what = self.needed.describe();
        let replies = members
            .iter()
            .map(describe_reply)
            .collect::<Vec<_>>()
            .join(", ");
        let holdings = || {
            members
                .iter()
                .map(|member| self.last_replies.get(&member.node()))
        };

        if holdings().any(|holding| holding == Some(&RepairOffer::Compacted)) {
            tracing::info!(%node, replies, "{what} is damaged on this node; awaiting a snapshot");
        } else if members.is_empty() || holdings().any(|holding| holding.is_none()) {
            tracing::warn!(
                %node, replies,
                "{what} is damaged on this node, which cannot vote without it; start the members \
                 that do not answer"
            );
        } else if self.fetch_template.ends_snapshot {
            tracing::error!(
                %node, replies,
                "{what} is damaged on this node, and no other member has all of it. The node keeps \
                 its files and keeps asking, but cannot vote. If the cluster fails to elect a \
                 leader, restore a backup or run `hovercraft cluster recover` on a member with \
                 intact data. Either way, any writes missing from that copy are lost"
            );
        } else {
            tracing::error!(
                %node, replies,
                "{what} is damaged on this node, and no other member has it. It may have been \
                 committed, so the node cannot vote without it. If the cluster has no leader, \
                 restore a backup, or run `hovercraft cluster recover` for the node that \
                 `hovercraft status` names"
            );
        }
    }
}
