//! How the codec affects messages and entries.

use bytes::Bytes;
use protobuf::Message as _;
use raft::prelude::*;
use raft::{Error, StateRole};

use crate::helpers::*;

/// The crate only looks at terms and indexes, so we can keep entry contents elsewhere.
#[test]
fn entries_need_no_data() {
    let mut leader = leader_of(&[1, 2, 3]);
    acknowledge_all(&mut leader);
    leader.step(proposal(&[b"", b""])).unwrap();
    let messages = settle(&mut leader);
    assert_eq!(spans(&messages), [(2, 1, 2), (3, 1, 2)]);

    let mut follower = follower_in(2, 1);
    follower.step(append(1, 1, (0, 0), &[1], 1)).unwrap();
    settle(&mut follower);
    let message = messages.into_iter().find(|m| m.to == 2).unwrap();
    follower.step(message).unwrap();
    let log = &follower.raft.raft_log;
    assert_eq!(
        (
            log.last_index(),
            log.last_term(),
            log.unstable_entries().len()
        ),
        (3, 1, 2)
    );
}

/// Cloning an entry only bumps a reference count, so it's cheap to do for each peer.
#[test]
fn entry_data_is_shared_not_copied() {
    let mut leader = leader_of(&[1, 2, 3]);
    acknowledge_all(&mut leader);
    let data = Bytes::from(vec![7u8; 1 << 16]);
    let mut propose = message(MessageType::MsgPropose, 1, 0);
    propose.set_entries(
        vec![Entry {
            data: data.clone(),
            ..Entry::default()
        }]
        .into(),
    );
    leader.step(propose).unwrap();

    let mut ready = leader.ready();
    let messages = ready.take_messages();
    assert_eq!(messages.len(), 2);
    for message in &messages {
        assert_eq!(message.entries[0].data.as_ptr(), data.as_ptr());
    }
    assert_eq!(ready.entries()[0].data.as_ptr(), data.as_ptr());
    assert_eq!(ready.entries()[0].clone().data.as_ptr(), data.as_ptr());

    let mut follower = follower_in(2, 1);
    follower.step(append(1, 1, (0, 0), &[1], 0)).unwrap();
    follower.step(messages[0].clone()).unwrap();
    assert_eq!(follower.ready().entries()[1].data.as_ptr(), data.as_ptr());
}

/// With `prost-codec` it would decode, and the getter would panic. We still don't put the crate's
/// protobuf on the wire, because a `Message` has far more fields than a peer should control.
#[test]
fn an_unknown_message_type_does_not_decode() {
    let known = [0x08, MessageType::MsgAppend as u8];
    let mut decoded = Message::default();
    decoded.merge_from_bytes(&known).unwrap();
    assert_eq!(decoded.get_msg_type(), MessageType::MsgAppend);
    assert!(Message::default().merge_from_bytes(&[0x08, 99]).is_err());
}

/// The default message is `MsgHup`, which makes `Raft::step` start an election.
#[test]
fn local_message_types_are_refused_by_raw_node_only() {
    let mut node = node_of(1, &[1, 2, 3]);
    assert_eq!(node.step(Message::default()), Err(Error::StepLocalMsg));
    assert_eq!(node.raft.state, StateRole::Follower);
    node.raft.step(Message::default()).unwrap();
    assert_eq!(node.raft.state, StateRole::PreCandidate);
}

/// Our vote messages must carry `context`, which lets a transfer override a live leader, and
/// `commit` and `commit_term`, which let a lagging node learn the commit index during an election.
#[test]
fn vote_messages_carry_context_and_commit() {
    let mut candidate = node_with_log(1, &[1, 2, 3], &[1, 1, 1]);
    candidate.raft.raft_log.commit_to(2);
    candidate.campaign().unwrap();
    for request in emitted(&mut candidate) {
        assert_eq!(request.get_msg_type(), MessageType::MsgRequestPreVote);
        assert_eq!((request.index, request.log_term), (3, 1));
        assert_eq!((request.commit, request.commit_term), (2, 1));
        assert!(request.context.is_empty());
    }

    let mut transferee = node_with_log(1, &[1, 2, 3], &[1]);
    transferee
        .step(message(MessageType::MsgTimeoutNow, 2, 1))
        .unwrap();
    for request in emitted(&mut transferee) {
        assert_eq!(request.get_msg_type(), MessageType::MsgRequestVote);
        assert_eq!(&request.context[..], b"CampaignTransfer");
    }

    // A rejection carries the voter's commit index in the same fields.
    let mut voter = node_with_log(1, &[1, 2, 3], &[1, 1, 1]);
    voter.raft.raft_log.commit_to(3);
    voter.step(vote_request(2, 2, (1, 1))).unwrap();
    let refusal = emitted(&mut voter).pop().unwrap();
    assert!(refusal.reject);
    assert_eq!((refusal.commit, refusal.commit_term), (3, 1));
}

/// The crate adopts the commit index if the term there matches, so an unchecked vote can commit
/// entries. We must only pass it votes from members.
#[test]
fn a_vote_message_raises_the_receivers_commit_index() {
    let mut voter = node_with_log(1, &[1, 2, 3], &[1, 1, 1]);
    let mut request = vote_request(2, 2, (1, 1));
    request.commit = 2;
    request.commit_term = 1;
    voter.step(request).unwrap();
    assert_eq!(voter.raft.raft_log.committed, 2);
}
