//! Nodes and messages for the tests.

use std::collections::VecDeque;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use raft::prelude::*;
use raft::storage::MemStorage;
use raft::{INVALID_ID, NO_LIMIT, StateRole};

pub(crate) type Node = RawNode<MemStorage>;

/// Our production settings where relevant, but without size limits.
pub(crate) fn config(id: u64) -> Config {
    Config {
        id,
        election_tick: 10,
        heartbeat_tick: 1,
        max_size_per_msg: NO_LIMIT,
        check_quorum: true,
        pre_vote: true,
        skip_bcast_commit: true,
        ..Config::default()
    }
}

/// An uncommitted log with one entry per item of `log_terms`.
pub(crate) fn store(voters: &[u64], learners: &[u64], log_terms: &[u64]) -> MemStorage {
    let store = MemStorage::new_with_conf_state((voters.to_vec(), learners.to_vec()));
    store.wl().append(&entries(1, log_terms)).unwrap();
    store.wl().mut_hard_state().term = log_terms.last().copied().unwrap_or(0);
    store
}

pub(crate) fn node_from(config: Config, store: MemStorage) -> Node {
    RawNode::new(
        &config,
        store,
        &slog::Logger::root(slog::Discard, slog::o!()),
    )
    .unwrap()
}

pub(crate) fn node_of(id: u64, voters: &[u64]) -> Node {
    node_with_log(id, voters, &[])
}

pub(crate) fn node_with_log(id: u64, voters: &[u64], log_terms: &[u64]) -> Node {
    node_from(config(id), store(voters, &[], log_terms))
}

/// An empty member of {1, 2, 3} that has had a heartbeat from node 1 (or 3, if it is node 1).
pub(crate) fn follower_in(id: u64, term: u64) -> Node {
    let mut node = node_of(id, &[1, 2, 3]);
    let leader = if id == 1 { 3 } else { 1 };
    node.step(message(MessageType::MsgHeartbeat, leader, term))
        .unwrap();
    settle(&mut node);
    node
}

/// Node 1, just elected in term 1, with its empty entry neither persisted nor sent.
pub(crate) fn leader_of(voters: &[u64]) -> Node {
    leader_with(config(1), voters)
}

pub(crate) fn leader_with(config: Config, voters: &[u64]) -> Node {
    let mut node = node_from(config, store(voters, &[], &[]));
    win_election(&mut node);
    node
}

/// Node 1, elected in the term after `log_terms`, with its empty entry persisted and sent.
pub(crate) fn leader_with_log(voters: &[u64], log_terms: &[u64]) -> Node {
    let mut node = node_with_log(1, voters, log_terms);
    win_election(&mut node);
    settle(&mut node);
    node
}

/// Node 1 in term 1, with followers 2 and 3 in step at cap 0 and its empty entry applied.
pub(crate) fn leader_in_step() -> Node {
    let mut leader = leader_of(&[1, 2, 3]);
    silence(&mut leader);
    acknowledge_all(&mut leader);
    leader
}

/// Grants the node's vote requests until it is the leader.
pub(crate) fn win_election(node: &mut Node) {
    let own = node.raft.id;
    node.campaign().unwrap();
    while node.raft.state != StateRole::Leader {
        for request in settle(node) {
            let reply = match request.get_msg_type() {
                MessageType::MsgRequestPreVote => MessageType::MsgRequestPreVoteResponse,
                MessageType::MsgRequestVote => MessageType::MsgRequestVoteResponse,
                other => panic!("unexpected {other:?}"),
            };
            assert_ne!(request.to, own);
            node.step(granted(reply, request.to, request.term)).unwrap();
        }
    }
}

/// Sets every peer's in-flight cap to 0.
pub(crate) fn silence(node: &mut Node) {
    for id in peers(node) {
        node.raft.adjust_max_inflight_msgs(id, 0);
    }
}

/// Persists, acknowledges and applies the whole log, discarding any messages.
pub(crate) fn acknowledge_all(leader: &mut Node) {
    settle(leader);
    let term = leader.raft.term;
    let last = leader.raft.raft_log.last_index();
    for id in peers(leader) {
        leader.step(ack(id, term, last)).unwrap();
    }
    settle(leader);
    assert_eq!(leader.raft.raft_log.committed, last);
}

pub(crate) fn peers(node: &Node) -> Vec<u64> {
    let mut ids: Vec<u64> = node
        .raft
        .prs()
        .iter()
        .map(|(&id, _)| id)
        .filter(|&id| id != node.raft.id)
        .collect();
    ids.sort_unstable();
    ids
}

/// Processes all Readys synchronously, and returns their messages.
pub(crate) fn settle(node: &mut Node) -> Vec<Message> {
    let mut sent = Vec::new();
    while node.has_ready() {
        let mut ready = node.ready();
        sent.extend(ready.take_messages());
        sent.extend(ready.take_persisted_messages());
        if !ready.snapshot().is_empty() {
            node.store()
                .wl()
                .apply_snapshot(ready.snapshot().clone())
                .unwrap();
        }
        node.store().wl().append(&ready.take_entries()).unwrap();
        if let Some(state) = ready.hs() {
            node.store().wl().set_hardstate(state.clone());
        }
        let mut light = node.advance(ready);
        if let Some(commit) = light.commit_index() {
            node.store().wl().mut_hard_state().commit = commit;
        }
        sent.extend(light.take_messages());
        node.advance_apply();
    }
    sent
}

/// Stores one Ready without reporting it as persisted. Returns its number and immediate messages.
pub(crate) fn store_ready(node: &mut Node) -> (u64, Vec<Message>) {
    let mut ready = node.ready();
    let number = ready.number();
    let messages = ready.take_messages();
    node.store().wl().append(&ready.take_entries()).unwrap();
    node.advance_append_async(ready);
    (number, messages)
}

/// A node with an asynchronous disk.
pub(crate) struct Member {
    pub(crate) node: Node,
    pub(crate) promised: (u64, u64),
    pub(crate) disk: VecDeque<(u64, Vec<Message>)>,
    pub(crate) applied: Vec<Bytes>,
}

impl Member {
    pub(crate) fn new(id: u64) -> Self {
        let restless = Config {
            check_quorum: false,
            pre_vote: false,
            skip_bcast_commit: false,
            ..config(id)
        };
        let node = node_from(restless, store(&[1, 2, 3], &[], &[]));
        Self {
            node,
            promised: (0, INVALID_ID),
            disk: VecDeque::new(),
            applied: Vec::new(),
        }
    }

    pub(crate) fn handle_readys(&mut self, wire: &mut VecDeque<Message>) {
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            let number = ready.number();
            let mut at_once = ready.take_messages();
            let mut held = ready.take_persisted_messages();
            if let Some(state) = ready.hs() {
                self.node.store().wl().set_hardstate(state.clone());
                if self.promised != (state.term, state.vote) {
                    self.promised = (state.term, state.vote);
                    held.append(&mut at_once);
                }
            }
            self.node
                .store()
                .wl()
                .append(&ready.take_entries())
                .unwrap();
            let committed = ready.take_committed_entries();
            self.node.advance_append_async(ready);

            wire.extend(at_once);
            self.disk.push_back((number, held));
            if let Some(last) = committed.last() {
                self.node.advance_apply_to(last.index);
            }
            self.applied.extend(
                committed
                    .into_iter()
                    .map(|entry| entry.data)
                    .filter(|data| !data.is_empty()),
            );
        }
    }

    pub(crate) fn disk_report(&mut self, wire: &mut VecDeque<Message>) {
        if let Some((number, held)) = self.disk.pop_front() {
            self.node.on_persist_ready(number);
            wire.extend(held);
        }
    }
}

pub(crate) fn deliver(members: &mut [Member], wire: &mut VecDeque<Message>) {
    if let Some(message) = wire.pop_front() {
        members[message.to as usize - 1].node.step(message).unwrap();
    }
}

/// A seeded generator of numbers below its argument.
pub(crate) fn random(seed: u64) -> impl FnMut(usize) -> usize {
    let mut state = seed;
    move |below| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % below
    }
}

/// Drains the outgoing messages without persisting anything.
pub(crate) fn emitted(node: &mut Node) -> Vec<Message> {
    mem::take(&mut node.raft.msgs)
}

/// Receiver, previous index and number of entries of each Append.
pub(crate) fn spans(messages: &[Message]) -> Vec<(u64, u64, usize)> {
    assert!(
        messages
            .iter()
            .all(|m| m.get_msg_type() == MessageType::MsgAppend),
        "{messages:?}"
    );
    messages
        .iter()
        .map(|m| (m.to, m.index, m.entries.len()))
        .collect()
}

pub(crate) fn progress(node: &Node, id: u64) -> &Progress {
    node.raft.prs().get(id).unwrap()
}

/// Returns the message that `f` panics with.
pub(crate) fn panic_of(f: impl FnOnce()) -> String {
    let payload = catch_unwind(AssertUnwindSafe(f)).expect_err("this call is expected to panic");
    match payload.downcast::<String>() {
        Ok(text) => *text,
        Err(payload) => (*payload.downcast::<&str>().expect("the panic has a text")).to_owned(),
    }
}

pub(crate) fn message(kind: MessageType, from: u64, term: u64) -> Message {
    let mut message = Message {
        from,
        term,
        ..Message::default()
    };
    message.set_msg_type(kind);
    message
}

pub(crate) fn append(
    from: u64,
    term: u64,
    (index, log_term): (u64, u64),
    entry_terms: &[u64],
    commit: u64,
) -> Message {
    let mut append = message(MessageType::MsgAppend, from, term);
    append.index = index;
    append.log_term = log_term;
    append.commit = commit;
    append.set_entries(entries(index + 1, entry_terms).into());
    append
}

pub(crate) fn entries(first: u64, terms: &[u64]) -> Vec<Entry> {
    (first..)
        .zip(terms)
        .map(|(index, &term)| Entry {
            index,
            term,
            ..Entry::default()
        })
        .collect()
}

pub(crate) fn ack(from: u64, term: u64, index: u64) -> Message {
    Message {
        index,
        ..message(MessageType::MsgAppendResponse, from, term)
    }
}

pub(crate) fn reject(from: u64, term: u64, index: u64, reject_hint: u64, log_term: u64) -> Message {
    Message {
        reject: true,
        index,
        reject_hint,
        log_term,
        ..message(MessageType::MsgAppendResponse, from, term)
    }
}

pub(crate) fn heartbeat_response(from: u64, term: u64, context: &[u8]) -> Message {
    Message {
        context: Bytes::copy_from_slice(context),
        ..message(MessageType::MsgHeartbeatResponse, from, term)
    }
}

pub(crate) fn vote_request(from: u64, term: u64, (index, log_term): (u64, u64)) -> Message {
    Message {
        index,
        log_term,
        ..message(MessageType::MsgRequestVote, from, term)
    }
}

pub(crate) fn granted(kind: MessageType, from: u64, term: u64) -> Message {
    message(kind, from, term)
}

pub(crate) fn proposal(bodies: &[&[u8]]) -> Message {
    let entry = |body: &&[u8]| Entry {
        data: Bytes::copy_from_slice(body),
        ..Entry::default()
    };
    let mut propose = message(MessageType::MsgPropose, 1, 0);
    propose.set_entries(bodies.iter().map(entry).collect::<Vec<_>>().into());
    propose
}

pub(crate) fn snapshot(
    from: u64,
    term: u64,
    (index, log_term): (u64, u64),
    voters: &[u64],
) -> Message {
    let mut snapshot = message(MessageType::MsgSnapshot, from, term);
    let metadata = snapshot.mut_snapshot().mut_metadata();
    metadata.index = index;
    metadata.term = log_term;
    metadata.mut_conf_state().set_voters(voters.to_vec());
    snapshot
}

pub(crate) fn conf_change(kind: ConfChangeType, node_id: u64) -> ConfChange {
    let mut change = ConfChange {
        node_id,
        ..ConfChange::default()
    };
    change.set_change_type(kind);
    change
}
