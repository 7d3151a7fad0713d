//! Forgers that change fields in genuine messages, and send them from the address of their sender
//! (docs/internals/protocol/keys.md, docs/internals/protocol/aggregator.md). Each does harm in a
//! cluster without keys, and none in one with keys.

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

/// Sender, receiver and bytes of packets.
type Heard = Rc<RefCell<Vec<(Party, Party, Bytes)>>>;

/// Records the messages of this kind.
fn listen(s: &mut Scenario, what: &'static str) -> Heard {
    let all = Heard::default();
    let heard = Rc::clone(&all);
    s.network_mut().lose_when(move |flight| {
        let fits = flight.what == what && flight.from != Party::Raw;
        heard
            .borrow_mut()
            .extend(fits.then(|| (flight.from, flight.to, flight.packet.clone())));
        false
    });
    all
}

/// The same packet with a changed message.
fn forge(packet: &Bytes, change: impl FnOnce(&mut Envelope, &mut Message)) -> Bytes {
    let header_len = usize::from(packet[1]);
    let (mut envelope, mut message) =
        Message::parse(&packet.slice(header_len..)).expect("the message is genuine");
    change(&mut envelope, &mut message);
    [&packet[..header_len], &message.emit(&envelope)[..]]
        .concat()
        .into()
}

/// Returns what a packet protector passes on if a forger flips those bits of the ciphertext in
/// which `forged` differs. With a stream cipher alone, that would be `forged`.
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
    sealed[body..]
        .iter_mut()
        .zip(differences)
        .for_each(|(byte, (old, new))| *byte ^= old ^ new);
    receiver
        .open(batch.now, 0, at, &mut sealed)
        .map(|range| Bytes::copy_from_slice(&sealed[range]))
}

/// Whether a forger of such messages breaks an invariant or deposes a leader.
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
                (envelope.term, vote.pre, vote.transfer) = (term + 5, false, true)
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
        if let Some(packet) = arriving.filter(|_| what != "append" || to == reached) {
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

/// A group of five with keys, whose aggregator is at work.
fn aggregated(unicast: bool) -> Scenario {
    let with_keys = |config: &mut simulator::WorldConfig| {
        (config.node.mode, config.aggregators) = (Mode::HovercraftPlusPlus, 1);
        read_pairs_at_once(config);
        (config.node.digest_key, config.unicast) = (DigestKey::new([7; 16]), unicast);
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

/// The leader sends no notice after an AggCommit, so a replier would wait for the next heartbeat.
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

/// Two of five nodes have two entries. The aggregator invents the third acknowledgement from all
/// that it has seen, and changes the Append that it passes on.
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
            .expect("the aggregator is at work")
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
                said.members.iter_mut().for_each(|figures| match lie {
                    0 => {}
                    1 => figures.matched = last,
                    2 => (figures.matched, figures.tag) = (last, genuine.tag),
                    _ => *figures = genuine,
                });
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

    // The packet protector of a node refuses these under the aggregator's key.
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
        (envelope.term, said.arm) = (term, arm);
    });
    s.network_mut()
        .send_raw(aggregator_address(), peer_address(leader), forged);
    s.run_for(MS);
    assert!(s.counters(leader).agg_commit_indexes_ignored_unproved >= 2);
}
