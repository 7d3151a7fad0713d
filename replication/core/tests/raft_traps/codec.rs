//! Effects of the codec on messages and entries.

use bytes::Bytes;
use protobuf::Message as _;
use raft::prelude::*;
use raft::{Error, StateRole};

use crate::helpers::*;

/// The crate decides by terms and indices alone, and reads both from its storage. So entries may
/// come without data, and our code can keep their contents elsewhere.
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
    follower
        .step(
            messages
                .into_iter()
                .find(|message| message.to == 2)
                .unwrap(),
        )
        .unwrap();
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

/// Entry data is never copied between proposal, log, Ready and messages. Cloning an entry costs a
/// reference count, so an entry may be cloned for each peer.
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

/// With this codec an unknown message type cannot be decoded. (With `prost-codec` it can, and the
/// getter panics.) Our nodes still exchange no protobuf messages of the crate, because a whole
/// `Message` contains far more than a peer should be able to set.
#[test]
fn an_unknown_message_type_does_not_decode() {
    let known = [0x08, MessageType::MsgAppend as u8];
    let mut decoded = Message::default();
    decoded.merge_from_bytes(&known).unwrap();
    assert_eq!(decoded.get_msg_type(), MessageType::MsgAppend);
    assert!(Message::default().merge_from_bytes(&[0x08, 99]).is_err());
}

/// The default message is `MsgHup`, an instruction to start an election, which `Raft::step`
/// follows. `RawNode::step` refuses the message types that are meant to be local.
#[test]
fn local_message_types_are_refused_by_raw_node_only() {
    let mut node = node_of(1, &[1, 2, 3]);
    assert_eq!(node.step(Message::default()), Err(Error::StepLocalMsg));
    assert_eq!(node.raft.state, StateRole::Follower);
    node.raft.step(Message::default()).unwrap();
    assert_eq!(node.raft.state, StateRole::PreCandidate);
}

/// Our vote messages must contain `context`, `commit` and `commit_term`. The first lets a leader
/// transfer succeed although voters still know a leader. The others let a lagging node learn the
/// commit index during an election.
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

    // A refusal contains the voter's commit index in the same two fields.
    let mut voter = node_with_log(1, &[1, 2, 3], &[1, 1, 1]);
    voter.raft.raft_log.commit_to(3);
    voter.step(vote_request(2, 2, (1, 1))).unwrap();
    let refusal = emitted(&mut voter).pop().unwrap();
    assert!(refusal.reject);
    assert_eq!((refusal.commit, refusal.commit_term), (3, 1));
}

/// The crate accepts the commit index in a vote message if the term at that index matches. So a
/// vote from a non-member, or with unchecked fields, can commit entries. Only members' votes may
/// reach the crate.
#[test]
fn a_vote_message_raises_the_receivers_commit_index() {
    let mut voter = node_with_log(1, &[1, 2, 3], &[1, 1, 1]);
    let mut request = vote_request(2, 2, (1, 1));
    (request.commit, request.commit_term) = (2, 1);
    voter.step(request).unwrap();
    assert_eq!(voter.raft.raft_log.committed, 2);
}
