//! The search for one missing entry or snapshot among the members.
//!
//! All members are asked again and again. The first one that sends a part of the entry is asked for
//! the rest at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use r2p2::Instant;

use crate::config::NodeConfig;
use crate::id::{LogIndex, MemberId, NodeId, Term};
use crate::membership::Membership;
use crate::message::{Holding, Message, RepairFetch, RepairReply};
use crate::node::output::Outbox;
use crate::node::recovery::restore::Needed;
use crate::storage::StoredRecord;

/// Interval at which the request for a missing log entry or snapshot is resent to all members.
/// Replies that take longer than this are still accepted.
const ASK_EVERY: Duration = Duration::from_millis(100);

/// Number of times (3 s in total) that the node asks the members for lost data without progress
/// before it first logs the problem. It then logs it again after every `REPORT_EVERY` further
/// attempts (a minute).
const REPORT_AFTER: u64 = 30;
const REPORT_EVERY: u64 = 600;

/// Number of consecutive rounds of queries in which all other members must report that they lack an
/// entry, before it counts as lost everywhere. One round is not enough. A leader could send the
/// entry to a member that has already answered, and then lose its own copy before answering.
const POLLS: u32 = 2;

/// The state of the search for a lost entry, after a member's reply.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    /// The search continues.
    Open,
    /// A member has supplied the lost log entry. The first field has the complete journal records,
    /// starting with the requested one. The second has the first bytes of the next record.
    Found(Vec<StoredRecord>, Vec<u8>),
    /// No other member has the entry that this node's disk has lost, and none can still receive it.
    Nowhere,
}

/// The search among the members for one entry or snapshot that this node's disk has lost. See the
/// [module](self).
#[derive(Debug)]
pub(super) struct Search {
    me: MemberId,
    needed: Needed,
    /// The request that is sent to the members. Its `offset` is filled in for each transmission.
    fetch: RepairFetch,
    /// The bytes received so far of the log record that this node's disk has lost.
    partial: Vec<u8>,
    /// The member that has just sent a part of the lost entry. If set, the next request goes only
    /// to it instead of to all members.
    source: Option<MemberId>,
    ask_at: Instant,
    /// Number of times that this node has asked the other members for the lost data since the
    /// search last made progress.
    asked: u64,
    /// Each member's last reply about whether it has the lost entry or snapshot. Replies that carry
    /// log records are not kept here.
    answers: BTreeMap<NodeId, Holding>,
    /// The members that have replied in the current round of requests that they lack the entry and
    /// know no leader.
    lacking: BTreeSet<MemberId>,
    /// Number of successive rounds of asking in which all other members replied that they lack the
    /// log entry that this node's disk has lost.
    polls: u32,
}

impl Search {
    /// Begins to search the other members for a log entry or snapshot that this node needs to
    /// repair its storage. `last_source` is the member that sent the previous entry, with any bytes
    /// of the needed entry that it has already sent.
    pub(super) fn new(
        now: Instant,
        config: &NodeConfig,
        needed: Needed,
        last_source: Option<(MemberId, Vec<u8>)>,
    ) -> Self {
        let (Needed::Snapshot(index, term) | Needed::Entry(index, term)) = needed;
        let poll = u64::from(config.process()) << 32;
        let ends_snapshot = matches!(needed, Needed::Snapshot(..));
        let (source, partial) = last_source.unzip();
        Self {
            me: config.me,
            needed,
            fetch: RepairFetch {
                poll,
                index,
                term,
                offset: 0,
                ends_snapshot,
            },
            // The bytes may be those of another term's entry.
            partial: partial
                .filter(|bytes| bytes.starts_with(&term.to_be_bytes()))
                .unwrap_or_default(),
            source,
            ask_at: now,
            asked: 0,
            answers: BTreeMap::new(),
            lacking: BTreeSet::new(),
            polls: 0,
        }
    }

    /// Log index of the entry that this node searches for among the members. If it searches for a
    /// snapshot, the index of that snapshot's last entry.
    pub(super) fn index(&self) -> LogIndex {
        self.fetch.index
    }

    /// Time at which this node next asks other members for the entry or snapshot that its disk has
    /// lost.
    pub(super) fn next_due(&self) -> Instant {
        self.ask_at
    }

    /// Asks the other members again for the log entry or snapshot that this node has lost, if a
    /// request is due. Returns whether this node should fetch a snapshot: it has lost one, or a
    /// member has the entry only in a snapshot.
    pub(super) fn ask_if_due(
        &mut self,
        now: Instant,
        members: &[MemberId],
        term: Term,
        out: &mut Outbox,
    ) -> bool {
        if now < self.ask_at {
            return false;
        }
        self.ask_at = now + ASK_EVERY;
        let source = self.source.take();
        let fetch = Message::RepairFetch(self.next_fetch());
        for member in members
            .iter()
            .filter(|member| source.is_none_or(|source| source == **member))
        {
            out.counters_mut().repair_fetches += 1;
            out.send(member.node(), term, &fetch);
        }
        let is_compacted = self
            .answers
            .values()
            .any(|holding| *holding == Holding::Compacted);
        self.asked += 1;
        if self.asked % REPORT_EVERY == REPORT_AFTER {
            self.report(members);
        }
        source.is_none() && (is_compacted || self.fetch.ends_snapshot)
    }

    fn next_fetch(&self) -> RepairFetch {
        RepairFetch {
            offset: self.partial.len() as u32,
            ..self.fetch
        }
    }

    /// Handles a member's reply about the entry or snapshot that this node has lost, and returns
    /// the state of the search. `None` if the reply does not answer the current request.
    /// `membership` is the membership in force before the lost entry; it determines whose replies
    /// count.
    pub(super) fn handle_reply(
        &mut self,
        now: Instant,
        from: MemberId,
        RepairReply { fetch, holding }: RepairReply,
        membership: &Membership,
    ) -> Option<Outcome> {
        if fetch != self.next_fetch() {
            guard!("repair-reply-to-earlier-fetch");
            return None;
        }
        if let Holding::Records(bytes) = holding {
            return Some(self.take_bytes(now, from, &bytes));
        }
        if matches!(
            holding,
            Holding::Absent {
                has_leader: false,
                ..
            }
        ) {
            self.lacking.insert(from);
        } else {
            guard!(
                "damaged-entry-absent-under-leader",
                matches!(holding, Holding::Absent { .. })
            );
            self.lacking.remove(&from);
            self.polls = 0;
        }
        self.answers.insert(from.node(), holding);
        // Learners count, because a lost entry may have made one of them a voter. All others commit
        // only together with a voter from before, unless this node was a quorum alone.
        let mut others = membership
            .members
            .keys()
            .filter(|member| **member != self.me);
        if others.all(|member| self.lacking.contains(member))
            && !guard!(
                "damaged-entry-of-sole-voter",
                membership.is_quorum(|member| member == self.me)
            )
        {
            self.lacking.clear();
            (self.fetch.poll, self.polls) = (
                self.fetch.poll.wrapping_add(1),
                self.polls.saturating_add(1),
            );
            if self.polls < POLLS {
                guard!("damaged-entry-polled-once");
                self.ask_at = now;
            }
        }
        Some(if self.polls >= POLLS {
            Outcome::Nowhere
        } else {
            Outcome::Open
        })
    }

    fn take_bytes(&mut self, now: Instant, from: MemberId, bytes: &[u8]) -> Outcome {
        self.lacking.remove(&from);
        self.polls = 0;
        if self.fetch.ends_snapshot || bytes.is_empty() {
            return Outcome::Open;
        }
        self.partial.extend_from_slice(bytes);
        let mut rest = &self.partial[..];
        let mut records = Vec::new();
        while let Some(record) = StoredRecord::parse(&mut rest) {
            records.push(record);
        }
        if !records.is_empty() || rest.len() >= StoredRecord::LEN_MAX {
            let rest = rest.to_vec();
            self.partial = Vec::new();
            return Outcome::Found(records, rest);
        }
        (self.source, self.ask_at, self.asked) = (Some(from), now, 0);
        Outcome::Open
    }

    fn report(&self, members: &[MemberId]) {
        let reply = |member: &MemberId| {
            let reply = match self.answers.get(&member.node()) {
                None => "does not answer",
                Some(Holding::Compacted | Holding::Records(_)) => {
                    "has it in a snapshot, or can take one"
                }
                Some(Holding::Unreadable) => "cannot read it either",
                Some(Holding::Absent { .. }) => "does not have it",
            };
            format!("{} {reply}", member.node())
        };
        let node = self.me.node();
        let what = self.needed.describe();
        let replies = members.iter().map(reply).collect::<Vec<_>>().join(", ");
        let holdings = || {
            members
                .iter()
                .map(|member| self.answers.get(&member.node()))
        };
        if holdings().any(|holding| holding == Some(&Holding::Compacted)) {
            tracing::info!(%node, replies, "{what} is damaged on this node, which waits for a snapshot");
        } else if members.is_empty() || holdings().any(|holding| holding.is_none()) {
            tracing::warn!(
                %node, replies,
                "{what} is damaged on this node, which does not vote without it. Start the members \
                 that do not answer"
            );
        } else if self.fetch.ends_snapshot {
            tracing::error!(
                %node, replies,
                "{what} is damaged on this node, and no other member has all of it. The node does \
                 not vote without it, keeps its files, and keeps asking. If the cluster gets no \
                 leader, a backup is needed, or `hovercraft cluster recover` on a member with \
                 intact data. Both lose the writes that they do not contain"
            );
        } else {
            tracing::error!(
                %node, replies,
                "{what} is damaged on this node, and no other member has it. It may have been \
                 committed, so the node does not vote without it. If the cluster has no leader, \
                 restore a backup, or let the node with the highest `last` in `hovercraft status` \
                 continue alone (`hovercraft cluster recover`)"
            );
        }
    }
}
