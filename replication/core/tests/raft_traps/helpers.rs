//! Nodes and messages for the tests.

use std::collections::VecDeque;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use raft::prelude::*;
use raft::storage::MemStorage;
use raft::{INVALID_ID, NO_LIMIT, StateRole};

pub(crate) type Node = RawNode<MemStorage>;

/// The settings of our nodes as far as they matter here, without size limits.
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

/// A log with one entry for each given term. Nothing is committed.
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

/// One of the nodes 1, 2 and 3 with an empty log, after a heartbeat of leader 1 (or 3 for node 1)
/// in this term.
pub(crate) fn follower_in(id: u64, term: u64) -> Node {
    let mut node = node_of(id, &[1, 2, 3]);
    let leader = if id == 1 { 3 } else { 1 };
    node.step(message(MessageType::MsgHeartbeat, leader, term))
        .unwrap();
    settle(&mut node);
    node
}

/// Node 1 immediately after its election in term 1. Its empty entry at index 1 is neither persisted
/// nor sent.
pub(crate) fn leader_of(voters: &[u64]) -> Node {
    leader_with(config(1), voters)
}

pub(crate) fn leader_with(config: Config, voters: &[u64]) -> Node {
    let mut node = node_from(config, store(voters, &[], &[]));
    win_election(&mut node);
    node
}

/// Node 1 as the leader of the term after the log's last one. Its empty entry is persisted and
/// sent.
pub(crate) fn leader_with_log(voters: &[u64], log_terms: &[u64]) -> Node {
    let mut node = node_with_log(1, voters, log_terms);
    win_election(&mut node);
    settle(&mut node);
    node
}

/// Node 1 as the leader of nodes 2 and 3 in term 1. Both are in step, with a cap of 0. The empty
/// entry at index 1 is committed and applied.
pub(crate) fn leader_in_step() -> Node {
    let mut leader = leader_of(&[1, 2, 3]);
    silence(&mut leader);
    acknowledge_all(&mut leader);
    leader
}

/// Lets every other voter grant the votes that this node requests, until it is the leader.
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

/// Sets the cap on messages in flight to 0 for every peer.
pub(crate) fn silence(node: &mut Node) {
    for id in peers(node) {
        node.raft.adjust_max_inflight_msgs(id, 0);
    }
}

/// Persists everything, lets every peer acknowledge the whole log, applies everything, and drops
/// the messages sent meanwhile.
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

/// Handles Readys synchronously until there is none. Returns all messages.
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

/// Stores the entries of one Ready without reporting them as persisted. Returns its number and the
/// messages that may be sent at once.
pub(crate) fn store_ready(node: &mut Node) -> (u64, Vec<Message>) {
    let mut ready = node.ready();
    let number = ready.number();
    let messages = ready.take_messages();
    node.store().wl().append(&ready.take_entries()).unwrap();
    node.advance_append_async(ready);
    (number, messages)
}

/// A node whose disk reports later. `applied` contains the data of the applied entries in order.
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

/// A generator of numbers below its argument. Equal seeds give equal numbers.
pub(crate) fn random(seed: u64) -> impl FnMut(usize) -> usize {
    let mut state = seed;
    move |below| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % below
    }
}

/// Takes the messages that the last calls have produced, without changing what is persisted.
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

/// Runs `f`, which must panic, and returns the text of the panic.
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
    (append.index, append.log_term, append.commit) = (index, log_term, commit);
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
    (metadata.index, metadata.term) = (index, log_term);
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
