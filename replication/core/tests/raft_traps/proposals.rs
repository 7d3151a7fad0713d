//! Proposals: batches, limits and refusals.

use raft::Error;
use raft::prelude::*;

use crate::helpers::*;

/// A size limit of 0 means one entry per message. One call sends one message to each peer, whatever
/// the backlog. The rest follows with the acknowledgements. Our code fills each message up to the
/// size of a datagram.
#[test]
fn max_size_zero_means_one_entry_per_message() {
    let mut leader = leader_with(
        Config {
            max_size_per_msg: 0,
            ..config(1)
        },
        &[1, 2, 3],
    );
    acknowledge_all(&mut leader);
    leader.step(proposal(&[b"2", b"3", b"4"])).unwrap();
    let sent = settle(&mut leader);
    assert_eq!(
        sent.iter().map(|m| m.entries.len()).collect::<Vec<_>>(),
        [1, 1]
    );
    leader.step(ack(2, 1, 2)).unwrap();
    assert_eq!(spans(&emitted(&mut leader)), [(2, 2, 1), (2, 3, 1)]);
}

/// If a batch exceeds `max_uncommitted_size`, it is dropped as a whole and the log is unchanged.
/// The caller must then free the places in the repliers' queues and keep the bodies. Only entry
/// data counts for the limit, and a batch of any size is accepted if nothing is uncommitted. During
/// a leader transfer and without a leader every proposal is dropped.
#[test]
fn proposals_are_dropped_whole() {
    let limited = Config {
        max_size_per_msg: 0,
        max_uncommitted_size: 10,
        ..config(1)
    };
    let mut leader = leader_with(limited, &[1, 2, 3]);
    acknowledge_all(&mut leader);
    leader.step(proposal(&[&[0; 100]])).unwrap();
    assert_eq!(
        leader.step(proposal(&[b"a", b"b"])),
        Err(Error::ProposalDropped)
    );
    assert_eq!(leader.raft.raft_log.last_index(), 2);
    leader.step(proposal(&[b""])).unwrap();
    acknowledge_all(&mut leader);
    assert_eq!(leader.raft.uncommitted_size(), 0);
    leader.step(proposal(&[b"12345", b"67890"])).unwrap();
    assert_eq!(leader.step(proposal(&[b"1"])), Err(Error::ProposalDropped));

    let mut transferring = leader_of(&[1, 2, 3]);
    acknowledge_all(&mut transferring);
    transferring.transfer_leader(2);
    assert_eq!(
        transferring.step(proposal(&[b"x"])),
        Err(Error::ProposalDropped)
    );

    let mut leaderless = node_of(1, &[1, 2, 3]);
    assert_eq!(
        leaderless.step(proposal(&[b"x"])),
        Err(Error::ProposalDropped)
    );
    leaderless.campaign().unwrap();
    assert_eq!(
        leaderless.step(proposal(&[b"x"])),
        Err(Error::ProposalDropped)
    );
}

/// A follower does not refuse a proposal. It forwards it, with the whole body, to the node that it
/// considers the leader. So the role must be checked before proposing.
#[test]
fn a_follower_forwards_proposals() {
    let mut follower = follower_in(2, 1);
    follower.step(proposal(&[b"x"])).unwrap();
    let sent = emitted(&mut follower);
    assert_eq!(
        (sent[0].get_msg_type(), sent[0].to, sent[0].term),
        (MessageType::MsgPropose, 1, 0)
    );
    assert_eq!(follower.raft.raft_log.last_index(), 0);
}

/// One `MsgPropose` with k entries causes one append and one message to each peer. k proposals
/// cause k of each. So all pending entries must go into one proposal.
#[test]
fn one_proposal_with_k_entries_is_one_append() {
    let mut batched = leader_of(&[1, 2, 3]);
    acknowledge_all(&mut batched);
    batched.step(proposal(&[b"2", b"3", b"4"])).unwrap();
    assert_eq!(
        settle(&mut batched)
            .iter()
            .map(|m| m.entries.len())
            .collect::<Vec<_>>(),
        [3, 3]
    );

    let mut single = leader_of(&[1, 2, 3]);
    acknowledge_all(&mut single);
    for data in [b"2", b"3", b"4"] {
        single.step(proposal(&[data])).unwrap();
    }
    assert_eq!(
        settle(&mut single)
            .iter()
            .map(|m| m.entries.len())
            .collect::<Vec<_>>(),
        [1; 6]
    );
}
