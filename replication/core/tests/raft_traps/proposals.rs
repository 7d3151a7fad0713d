//! Proposals: batches, limits and refusals.

use raft::Error;
use raft::prelude::*;

use crate::helpers::*;

/// Each call sends one message per peer regardless of the backlog, and the rest follow
/// acknowledgements. We fill each message up to a datagram ourselves.
#[test]
fn max_size_zero_means_one_entry_per_message() {
    let config = Config {
        max_size_per_msg: 0,
        ..config(1)
    };
    let mut leader = leader_with(config, &[1, 2, 3]);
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

/// A batch that exceeds `max_uncommitted_size` leaves the log unchanged, so the caller must release
/// its replier queue slots and keep the bodies. Only entry data counts, and any batch is accepted
/// if nothing is uncommitted. Proposals are also dropped during a transfer, or without a leader.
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

/// It forwards the whole body rather than refusing, so we must check the role before proposing.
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

/// Separate proposals each cost an append and a message per peer, so we batch all pending entries.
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
