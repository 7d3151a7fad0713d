//! Attackers that modify fields of real messages, and resend them from the original address.
//!
//! Each attack does harm in a cluster without keys, and none in a cluster with keys. See
//! docs/internals/protocol/keys.md and docs/internals/protocol/aggregator.md.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use hovercraft_core::Mode;
use hovercraft_core::message::{Envelope, Message};
use hovercraft_multicast::message::{is_for_aggregator, may_come_from_aggregator};
use lab::Scenario;
use r2p2::DigestKey;
use r2p2_seal::{
    Accepted, Batch, KeyName, PacketProtector, ProtectorConfig, Purpose, Secret, Source,
};
use simulator::Party;
use simulator::registers::Request::Add;
use simulator::world::{aggregator_address, peer_address};

use crate::common::{MS, US, begin_pair, call_pair, read_pairs_at_once};

/// The sender, receiver and bytes of each captured packet.
type Heard = Rc<RefCell<Vec<(Party, Party, Bytes)>>>;

/// Captures the messages of kind `what`.
fn listen(s: &mut Scenario, what: &'static str) -> Heard {
    let all = Heard::default();
    let heard = Rc::clone(&all);
    s.network_mut().lose_when(move |flight| {
        if flight.what == what && flight.from != Party::Raw {
            heard
                .borrow_mut()
                .push((flight.from, flight.to, flight.packet.clone()));
        }
        false
    });
    all
}

/// Returns a copy of `packet` with its message modified by `change`.
fn forge(packet: &Bytes, change: impl FnOnce(&mut Envelope, &mut Message)) -> Bytes {
    let header_len = usize::from(packet[1]);
    let (mut envelope, mut message) =
        Message::parse(&packet.slice(header_len..)).expect("the message is genuine");
    change(&mut envelope, &mut message);
    [&packet[..header_len], &message.emit(&envelope)[..]]
        .concat()
        .into()
}

/// Seals `genuine`, flips the ciphertext bits in which `forged` differs, and returns what the
/// receiver accepts. With an unauthenticated stream cipher, that would be `forged`.
fn through_protectors(
    [sender, receiver]: &mut [PacketProtector; 2],
    genuine: &Bytes,
    forged: &[u8],
) -> Option<Bytes> {
    let batch = Batch {
        now: 1 << 50,
        random: 0,
    };
    let at = peer_address(1);
    let mut sealed = sender.seal(batch, 0, at, genuine, true)?.to_vec();

    let body = usize::from(sealed[1]);
    let differences = genuine.iter().zip(forged).skip(genuine[1].into());
    for (byte, (old, new)) in sealed[body..].iter_mut().zip(differences) {
        *byte ^= old ^ new;
    }
    receiver
        .open(batch.now, 0, at, &mut sealed)
        .map(|range| Bytes::copy_from_slice(&sealed[range]))
}

/// Whether forging messages of kind `what` breaks an invariant or deposes the leader.
fn does_harm(what: &'static str, has_keys: bool, seed: u64) -> bool {
    let source = Source::new(&Secret::new([7; 32]));
    let mut protectors = [1, 2].map(|thread| {
        PacketProtector::new(ProtectorConfig {
            messages: Some(source.key(KeyName::shared(Purpose::Members, 1))),
            accepted: vec![Accepted::Of(Purpose::Members, 1, source.clone())],
            ..ProtectorConfig::new(Secret::new([thread; 32]), 0)
        })
    });

    let mut s = Scenario::cluster(5)
        .seed(seed)
        .with(|config| config.collect = true)
        .registers();
    let heard = listen(&mut s, what);
    let [leader, reached, ..] = s.cast::<5>();
    s.add(1, 1);

    s.lose("append").from(leader).not_to(reached);
    s.client(0).begin(Add(1, 1));
    s.run_for(MS);
    let last = s.last(leader);
    let term = s.term(leader);

    for (from, to, genuine) in heard.take() {
        let (Party::Node(from), Party::Node(to)) = (from, to) else {
            continue;
        };
        let forged = forge(&genuine, |envelope, message| match message {
            Message::Append(append) => append.commit = last,
            Message::AppendAck(ack) => ack.matched = last,
            Message::Vote(vote) => {
                envelope.term = term + 5;
                vote.pre = false;
                vote.transfer = true;
            }
            _ => envelope.term = term + 5,
        });
        assert_eq!(
            through_protectors(&mut protectors, &genuine, &genuine).as_ref(),
            Some(&genuine)
        );

        let arriving = if has_keys {
            through_protectors(&mut protectors, &genuine, &forged)
        } else {
            Some(forged)
        };
        if let Some(packet) = arriving
            && (what != "append" || to == reached)
        {
            s.network_mut()
                .send_raw(peer_address(from), peer_address(to), packet);
        }
    }

    s.run_for(5 * MS);
    s.observer().violation().is_some()
        || (1..=5).any(|node| s.commit(node) >= last || s.term(node) != term)
}

#[test]
fn changed_fields_do_harm_only_without_keys() {
    for what in ["append", "append_ack", "vote", "vote_reply"] {
        for seed in 1..=3 {
            assert_eq!(
                [false, true].map(|has_keys| does_harm(what, has_keys, seed)),
                [true, false],
                "{what} {seed}"
            );
        }
    }
}

/// A group of five with keys and an armed aggregator.
fn aggregated(unicast: bool) -> Scenario {
    let with_keys = |config: &mut simulator::WorldConfig| {
        config.node.mode = Mode::HovercraftPlusPlus;
        config.aggregators = 1;
        read_pairs_at_once(config);
        config.node.digest_key = DigestKey::new([7; 16]);
        config.unicast = unicast;
    };
    let mut s = Scenario::cluster(5).with(with_keys).registers();
    s.elect();
    s.run_for(300 * MS);
    call_pair(&mut s, 0, Add(1, 1));
    s
}

#[test]
fn tags_prove_what_an_honest_aggregator_says() {
    for unicast in [false, true] {
        let mut s = aggregated(unicast);
        let leader = s.elect();

        s.lose("heartbeat");
        s.lose("commit_notice");
        s.client(0).begin_many(50, Add(1, 1));
        s.client(0).values(50);
        s.run_for(MS);

        assert!((1..=5).all(|node| s.commit(node) == s.last(leader)));
        let counters = s.counters(leader);
        assert_eq!(
            (
                counters.agg_commits_missed,
                counters.agg_commit_indexes_ignored_unproved
            ),
            (0, 0)
        );
    }
}

/// The leader sends no notice after an AggCommit, so a replier that discarded it would have to wait
/// for the next heartbeat.
#[test]
fn an_agg_commit_that_overtakes_its_append_counts_after_it() {
    let mut s = aggregated(false);
    let [leader, late, ..] = s.cast::<5>();

    let appends = listen(&mut s, "append");
    s.lose("append|heartbeat|commit_notice")
        .from(leader)
        .to(late);
    begin_pair(&mut s, 0, Add(1, 1));
    s.run_for(MS);
    assert!(s.commit(late) < s.commit(leader));

    s.lose("agg_commit");
    s.network_mut().send_raw(
        peer_address(leader),
        peer_address(late),
        appends.take().remove(0).2,
    );
    s.run_for(MS);
    assert_eq!(s.commit(late), s.commit(leader));
}

/// Only two of five nodes have the last two entries. A compromised aggregator forges a third
/// acknowledgement from what it has seen, and modifies the Append that it forwards.
#[test]
fn a_captured_aggregator_commits_nothing() {
    let mut s = aggregated(true);
    let [leader, reached, ..] = s.cast::<5>();
    let [commits, appends, acks] =
        ["agg_commit", "append", "append_ack"].map(|what| listen(&mut s, what));
    call_pair(&mut s, 0, Add(1, 1));
    s.run_for(MS);

    s.lose("append")
        .not_to(reached)
        .not_to(Party::Aggregator(0));
    begin_pair(&mut s, 0, Add(1, 1));
    s.run_for(700 * US);
    let last = s.last(leader);
    assert_eq!((s.last(reached), s.commit(leader)), (last, last - 2));

    let newest = |heard: &Heard| {
        heard
            .borrow()
            .last()
            .expect("the aggregator is in use")
            .2
            .clone()
    };
    let mut forged: Vec<_> = (0..4)
        .map(|lie| {
            forge(&newest(&commits), |_, message| {
                let Message::AggCommit(said) = message else {
                    unreachable!()
                };
                let genuine = *said
                    .members
                    .iter()
                    .find(|figures| figures.id.node().0 == reached)
                    .unwrap();
                said.commit = last;
                for figures in &mut said.members {
                    match lie {
                        0 => {}
                        1 => figures.matched = last,
                        2 => {
                            figures.matched = last;
                            figures.tag = genuine.tag;
                        }
                        _ => *figures = genuine,
                    }
                }
            })
        })
        .collect();

    let append = newest(&appends);
    let commit = |_: &mut Envelope, message: &mut Message| {
        if let Message::Append(append) = message {
            append.commit = last;
        }
    };
    forged.push(forge(&append, commit));

    for packet in forged {
        assert!(may_come_from_aggregator(&packet));
        for to in [leader, reached] {
            s.network_mut()
                .send_raw(aggregator_address(), peer_address(to), packet.clone());
        }
    }
    s.run_for(MS);
    assert_eq!([leader, reached].map(|node| s.commit(node)), [last - 2; 2]);
    assert!(
        [leader, reached]
            .iter()
            .all(|node| s.counters(*node).agg_commit_indexes_ignored_unproved >= 4)
    );

    // A node's packet protector rejects these if they're sealed with the aggregator's key.
    let without_digest = [
        &[append[0], 8],
        &append[2..8],
        &append[usize::from(append[1])..],
    ]
    .concat();
    assert!(is_for_aggregator(&without_digest) && !may_come_from_aggregator(&without_digest));
    assert!(!may_come_from_aggregator(&newest(&acks)));

    s.network_mut().heal();
    s.client(0).end(2);
    assert_eq!(s.get(1), 3);
}

#[test]
fn tags_of_an_earlier_term_count_for_nothing() {
    let mut s = aggregated(false);
    let commits = listen(&mut s, "agg_commit");
    call_pair(&mut s, 0, Add(1, 1));
    let old = s.elect();
    let recorded = commits.borrow().last().unwrap().2.clone();

    s.cluster_mut().request_transfer(None).unwrap();
    let leader = s.until_another_leads(old);
    s.run_for(50 * MS);

    let term = s.term(leader);
    let arm = s
        .aggregator(0)
        .unwrap()
        .arm_id(hovercraft_core::GroupId(1))
        .unwrap();
    let forged = forge(&recorded, |envelope, message| {
        let Message::AggCommit(said) = message else {
            unreachable!()
        };
        envelope.term = term;
        said.arm = arm;
    });

    s.network_mut()
        .send_raw(aggregator_address(), peer_address(leader), forged);
    s.run_for(MS);
    assert!(s.counters(leader).agg_commit_indexes_ignored_unproved >= 2);
}
