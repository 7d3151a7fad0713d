//! Appends of the leader: how a range of the log is cut into datagrams, and which nodes receive
//! them.

use bytes::Bytes;
use r2p2::Digest;
use r2p2::wire::Extensions;

use crate::config::{Mode, NodeConfig};
use crate::entry::ENTRY_LEN;
use crate::id::{LogIndex, MemberId, NodeId};
use crate::message::{APPEND_LEN, Append, AppendEntries, AppendEntry, ENVELOPE_LEN, Message};
use crate::node::Node;

/// Length in bytes up to which bodies travel with the entries for a follower that is far behind. A
/// burst of these fits into a small socket buffer.
const SHORT_BODY_MAX: usize = 128;

impl Node {
    /// Sends entries to several nodes: by one shared Append, or in mode `raft`, the baseline
    /// without multicast, by one copy each. `arm` is the arm id of the aggregator, or 0.
    pub(super) fn send_entries(&mut self, nodes: &[NodeId], from: LogIndex, to: LogIndex, arm: u64) {
        match self.config.mode {
            Mode::Raft | Mode::Unreplicated => {
                for node in nodes {
                    self.send_entries_to(*node, from, to);
                }
            }
            Mode::Hovercraft | Mode::HovercraftPlusPlus => {
                // Without multicast an armed aggregator makes the copies.
                let through_aggregator =
                    arm != 0 && self.leading.as_ref().is_some_and(|leading| leading.aggregation.unicast);
                for append in self.appends(from, to, usize::MAX, None) {
                    self.counters.appends_shared += 1;
                    let message = Message::Append(Append { arm, ..append });
                    if through_aggregator {
                        self.send_to_aggregator(&message);
                    } else {
                        self.send_to_group(&message);
                    }
                }
            }
        }
    }

    /// Sends entries to one node.
    pub(super) fn send_entries_to(&mut self, node: NodeId, from: LogIndex, to: LogIndex) {
        // Entries that are kept only for a follower with a snapshot travel with their bodies: other
        // nodes may have dropped them already, so the follower could not fetch them.
        let is_held = self.leading.as_ref().is_some_and(|leading| leading.is_held_for(node));
        // A follower that is far behind has probably missed the requests too. Fetching them takes a
        // round trip per Append, and the log may grow faster than that.
        let is_far_behind = from + self.config.limits.burst_entries_max <= self.consensus.log().last();
        let body_max = if is_held { Some(usize::MAX) } else { is_far_behind.then_some(SHORT_BODY_MAX) };
        for append in self.appends(from, to, usize::MAX, body_max) {
            self.send_append_to(node, append);
        }
    }

    /// Sends an Append without entries, which tells a follower that its log matches up to
    /// `matched`.
    pub(super) fn send_empty_append(&mut self, node: NodeId, matched: LogIndex) {
        self.send_append_to(node, self.append_after(matched));
    }

    /// Asks a follower whether its log matches at `prev`, as Raft wants to know: by an Append that
    /// begins there, with as many entries as fit one datagram.
    pub(super) fn probe(&mut self, to: MemberId, prev: LogIndex) {
        let last = self.consensus.log().last();
        let appends = self.appends(prev + 1, last, 1, None);
        let append = appends.into_iter().next().unwrap_or_else(|| self.append_after(prev));
        if let Some(leading) = &mut self.leading
            && let Some(follower) = leading.follower_mut(to)
        {
            follower.timed = None;
            follower.sent = append.last();
        }
        self.send_append_to(to.node(), append);
    }

    fn send_append_to(&mut self, node: NodeId, append: Append) {
        self.counters.appends_unicast += 1;
        self.send(node, self.consensus.term(), &Message::Append(append));
    }

    /// Cuts a range of the log into at most `count` Appends that fit one datagram each. Bodies
    /// of up to `body_max` bytes travel with their entries, and all of them in mode `raft`.
    fn appends(&self, from: LogIndex, to: LogIndex, count: usize, body_max: Option<usize>) -> Vec<Append> {
        let body_max = if self.config.mode == Mode::Raft { Some(usize::MAX) } else { body_max };
        let budget = entries_budget(&self.config);
        let log = self.consensus.log();
        let mut appends: Vec<Append> = Vec::new();
        let mut len = 0;
        for index in from.max(log.first())..=to {
            let Some(record) = log.get(index) else { break };
            let is_short = body_max.is_some_and(|max| record.body.len() <= max);
            let brings_body = is_short && record.entry.needs_body() || record.entry.brings_body();
            let body = brings_body.then(|| record.body.clone());
            let item_len = ENTRY_LEN + 1 + body.as_ref().map_or(0, Bytes::len);
            let fits =
                appends.last().is_some_and(|append| append.entries_term == record.term) && len + item_len <= budget;
            if !fits {
                if appends.len() == count {
                    break;
                }
                let mut append = self.append_after(index - 1);
                append.entries_term = record.term;
                appends.push(append);
                len = 0;
            }
            len += item_len;
            if let Some(append) = appends.last_mut() {
                append.entries.0.push(AppendEntry { entry: record.entry, body });
            }
        }
        appends
    }

    /// An Append without entries that begins after `prev`.
    fn append_after(&self, prev: LogIndex) -> Append {
        let prev_term = self.consensus.log().term_at(prev).unwrap_or(0);
        Append {
            prev,
            prev_term,
            commit: self.consensus.commit(),
            persisted: self.consensus.persisted(),
            arm: 0,
            entries_term: prev_term,
            entries: AppendEntries::default(),
        }
    }
}

/// Number of bytes of entries that fit one datagram between nodes.
fn entries_budget(config: &NodeConfig) -> usize {
    let digest = (config.mode == Mode::HovercraftPlusPlus && config.has_keys()).then_some(Digest(0));
    let header_len = Extensions { digest, ..Extensions::default() }.header_len();
    config.limits.packet_max.saturating_sub(header_len + ENVELOPE_LEN + APPEND_LEN)
}
