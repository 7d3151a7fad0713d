//! Elections, leases and their randomness.

use bytes::Bytes;
use raft::prelude::*;
use raft::{INVALID_ID, ReadOnlyOption, StateRole};

use crate::helpers::*;

/// By then the pre-vote's term equals the node's own, so the node can bump its term without real
/// support. We drop such pre-votes.
#[test]
fn a_late_pre_vote_counts_in_the_next_round() {
    let mut node = node_of(1, &[1, 2, 3, 4, 5]);
    let pre_vote = |from| granted(MessageType::MsgRequestPreVoteResponse, from, 1);
    node.campaign().unwrap();
    settle(&mut node);
    node.step(pre_vote(2)).unwrap();
    node.step(pre_vote(3)).unwrap();
    settle(&mut node);
    assert_eq!((node.raft.state, node.raft.term), (StateRole::Candidate, 1));

    node.campaign().unwrap();
    settle(&mut node);
    assert_eq!(
        (node.raft.state, node.raft.term),
        (StateRole::PreCandidate, 1)
    );

    node.step(pre_vote(4)).unwrap();
    node.step(pre_vote(5)).unwrap();
    assert_eq!((node.raft.state, node.raft.term), (StateRole::Candidate, 2));
}

/// With check-quorum, a follower ignores votes and pre-votes until its election timeout, which
/// delays replacing a failed leader. Forgetting the leader lifts that, so *every* node that
/// suspects its leader must forget it. The leader itself always ignores them.
#[test]
fn a_follower_with_a_leader_ignores_vote_requests() {
    for kind in [MessageType::MsgRequestVote, MessageType::MsgRequestPreVote] {
        let mut request = vote_request(3, 2, (0, 0));
        request.set_msg_type(kind);

        let mut suspicious = follower_in(2, 1);
        suspicious.step(request.clone()).unwrap();
        assert!(emitted(&mut suspicious).is_empty());
        assert_eq!(suspicious.raft.term, 1);
        suspicious.raft.leader_id = INVALID_ID;
        suspicious.step(request.clone()).unwrap();
        assert!(!emitted(&mut suspicious)[0].reject);

        let mut long_timeout = follower_in(2, 1);
        long_timeout
            .raft
            .set_randomized_election_timeout(2 * long_timeout.raft.election_timeout() - 1);
        for _ in 0..long_timeout.raft.election_timeout() {
            long_timeout.tick();
        }
        long_timeout.step(request.clone()).unwrap();
        assert!(!emitted(&mut long_timeout)[0].reject);

        let mut forced = follower_in(2, 1);
        let mut transfer = request.clone();
        transfer.context = Bytes::from_static(b"CampaignTransfer");
        forced.step(transfer).unwrap();
        assert!(!emitted(&mut forced)[0].reject);

        let mut leader = leader_with_log(&[1, 2, 3], &[]);
        emitted(&mut leader);
        request.term = 9;
        for _ in 0..10 * leader.raft.election_timeout() {
            leader.step(request.clone()).unwrap();
            leader.step(ack(2, 1, 1)).unwrap();
            leader.tick();
        }
        assert_eq!(
            (leader.raft.state, leader.raft.term),
            (StateRole::Leader, 1)
        );
    }
}

/// A partitioned leader keeps serving lease reads for nearly two election timeouts, long after a
/// new leader may have accepted writes, so we must never use them.
#[test]
fn lease_based_reads_check_only_the_role() {
    let lease = Config {
        read_only_option: ReadOnlyOption::LeaseBased,
        ..config(1)
    };
    let mut leader = leader_with(lease, &[1, 2, 3]);
    settle(&mut leader);
    leader.read_index(b"early".to_vec());
    assert!(
        leader.raft.read_states.is_empty(),
        "nothing is committed in this term, so the read is dropped silently"
    );

    acknowledge_all(&mut leader);
    for _ in 0..2 * leader.raft.election_timeout() - 1 {
        leader.tick();
    }
    settle(&mut leader);
    leader.read_index(b"stale".to_vec());
    assert_eq!(leader.raft.read_states.len(), 1);
    assert!(emitted(&mut leader).is_empty());

    let mut safe = leader_of(&[1, 2, 3]);
    acknowledge_all(&mut safe);
    safe.read_index(b"safe".to_vec());
    assert!(safe.raft.read_states.is_empty());
    safe.step(heartbeat_response(2, 1, b"safe")).unwrap();
    assert_eq!(safe.raft.read_states.len(), 1);
}

/// Every role or term change, though not a pre-vote, picks a new timeout from the thread RNG. To
/// keep runs reproducible, we must set ours again after each step and tick, within [min, max).
#[test]
fn a_reset_replaces_the_election_timeout_that_was_set() {
    let wide = Config {
        min_election_tick: 10,
        max_election_tick: usize::MAX,
        ..config(1)
    };
    let mut node = node_from(wide, store(&[1, 2, 3], &[], &[]));
    node.raft.set_randomized_election_timeout(10);
    node.campaign().unwrap();
    assert_eq!(
        (node.raft.state, node.raft.randomized_election_timeout()),
        (StateRole::PreCandidate, 10)
    );
    node.raft.become_follower(1, INVALID_ID);
    assert_ne!(node.raft.randomized_election_timeout(), 10);

    let mut node = node_of(1, &[1, 2, 3]);
    let min = node.raft.election_timeout();
    node.raft.set_randomized_election_timeout(min);
    node.raft.set_randomized_election_timeout(2 * min - 1);
    for outside in [min - 1, 2 * min] {
        assert!(
            panic_of(|| node.raft.set_randomized_election_timeout(outside))
                .contains("assertion failed")
        );
    }
}

/// Nodes would then time out together, so we must randomize only once per role or term.
#[test]
fn a_new_random_timeout_per_tick_bunches_nodes_at_the_minimum() {
    const MIN: usize = 100;
    const MAX: usize = 1100;
    let mut random = random(1);
    let mut draw = || MIN + random(MAX - MIN);
    let mut early = |per_tick: bool| {
        let early = |_: &u32| {
            let spread = Config {
                election_tick: MIN,
                max_election_tick: MAX,
                ..config(1)
            };
            let mut node = node_from(spread, store(&[1, 2, 3], &[], &[]));
            node.raft.set_randomized_election_timeout(draw());
            let mut ticks = 0;
            while node.raft.state == StateRole::Follower {
                if per_tick {
                    node.raft.set_randomized_election_timeout(draw());
                }
                node.tick();
                ticks += 1;
            }
            ticks < MIN + (MAX - MIN) / 10
        };
        (0..100).filter(early).count()
    };
    let bunched = early(true);
    let spread = early(false);
    assert!(
        bunched > 90,
        "{bunched} % within the first tenth of the range"
    );
    assert!(
        spread < 30,
        "{spread} % within the first tenth of the range"
    );
}

/// Apart from the election timeout, the crate is deterministic, so a seed can reproduce a run.
#[test]
fn equal_histories_give_equal_messages_in_equal_order() {
    let run = || {
        let mut leader = leader_of(&[1, 2, 3, 4, 5, 6, 7]);
        let mut sent = settle(&mut leader);
        acknowledge_all(&mut leader);
        for _ in 0..20 {
            leader.step(proposal(&[b"x", b"y"])).unwrap();
            leader.tick();
            sent.extend(settle(&mut leader));
        }
        sent
    };
    assert_eq!(run(), run());
}
