//! Tests of credit accounting.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use r2p2::feedback::Outbox;
use r2p2::wire::{Feedback, Packet, write_feedback};
use r2p2::{Address, Instant};

use super::*;

const DEADLINE: Duration = Duration::from_millis(100);
const WORKER: Address = Address::v4(Ipv4Addr::new(10, 0, 0, 9), 5);

fn rpc(number: u16) -> RpcId {
    RpcId {
        client: Address::v4(Ipv4Addr::new(10, 0, 1, 1), 7),
        rid: number,
    }
}

fn at(ms: u64) -> Instant {
    Instant::ZERO + Duration::from_millis(ms)
}

fn feed(credits: &mut Credits<()>, packet: &[u8], may: bool) -> usize {
    let packet = Packet::new_checked(packet).unwrap();
    let mut returned = 0;
    credits.handle_feedback(WORKER, &packet, |()| may, &mut |_, _| returned += 1);
    returned
}

#[test]
fn credit_count_at_the_limit_and_one_past_it() {
    let mut credits = Credits::new(DEADLINE, 3, 1);
    assert!((0..3).all(|number| credits.charge(at(0), rpc(number), ())));
    assert!(!credits.charge(at(0), rpc(3), ()));
    assert!(
        credits.charge(at(0), rpc(0), ()),
        "the new credit replaces the old one"
    );
    assert_eq!(credits.in_use(), 3);
    assert!(credits.release(&rpc(1)).is_some() && credits.release(&rpc(1)).is_none());
    assert!(credits.charge(at(0), rpc(3), ()));
}

#[test]
fn deadline_at_the_limit_and_just_before_it() {
    let mut credits = Credits::new(DEADLINE, 3, 1);
    credits.charge(at(0), rpc(0), ());
    credits.charge(at(1), rpc(1), ());
    assert_eq!(credits.next_expiry(), Some(at(100)));
    assert_eq!(credits.pop_expired(at(99)), None);
    assert_eq!(
        credits.pop_expired(at(100)).map(|(rpc, _)| rpc),
        Some(rpc(0))
    );
    assert_eq!(credits.pop_expired(at(100)), None);
    assert_eq!(
        (credits.counters().credits_expired, credits.in_use()),
        (1, 1)
    );
}

#[test]
fn feedback_of_both_formats_returns_each_credit_once() {
    let mut credits = Credits::new(DEADLINE, 9, 1);
    let feedback = |number| Feedback {
        rid: number,
        client: rpc(0).client,
    };
    for number in 0..3 {
        assert!(credits.charge(at(0), rpc(number), ()));
    }

    let plain = write_feedback(&feedback(0));
    assert_eq!(feed(&mut credits, &plain, false), 0);
    assert_eq!([1, 0].map(|_| feed(&mut credits, &plain, true)), [1, 0]);

    let mut outbox = Outbox::new(1);
    for number in [1, 2, 8] {
        outbox.answered(feedback(number));
    }
    let mut packets = Vec::new();
    outbox.flush(&mut |packet| packets.push(packet));
    assert_eq!(
        [0, 1].map(|_| feed(&mut credits, &packets[0], true)),
        [2, 0]
    );

    let counters = *credits.counters();
    assert_eq!(
        (
            counters.credits_returned,
            counters.feedback_ignored_without_credit,
            counters.feedback_ignored_wrong_sender
        ),
        (3, 2, 1)
    );

    // Once the rid is reused, a late copy of the old FEEDBACK must have no effect.
    credits.charge(at(1), rpc(1), ());
    assert_eq!(feed(&mut credits, &packets[0], true), 0);
    assert_eq!(credits.in_use(), 1);
}

#[derive(Clone, Debug)]
enum Step {
    Charge(u16),
    Reply(u16),
    /// Delivers an earlier packet. `may` says whether its sender may release the credits.
    Deliver {
        index: usize,
        may: bool,
    },
    Pass(u64),
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..40u16).prop_map(Step::Charge),
        4 => (0..40u16).prop_map(Step::Reply),
        4 => (any::<usize>(), prop::bool::weighted(0.9))
            .prop_map(|(index, may)| Step::Deliver { index, may }),
        1 => (0..60u64).prop_map(Step::Pass),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(prerequisites::sample_size(256, 32)))]

    /// Credits balance even if packets are lost, duplicated, late or from the wrong address, and
    /// all of them come back within one deadline.
    #[test]
    fn credits_are_neither_lost_nor_returned_twice(
        steps in prop::collection::vec(any_step(), 0..300),
    ) {
        let mut credits: Credits<()> = Credits::new(DEADLINE, 20, 5);
        let mut outbox = Outbox::new(9);
        let mut sent: Vec<Bytes> = Vec::new();
        let mut model: BTreeMap<RpcId, Instant> = BTreeMap::new();
        let mut now = at(0);

        for step in steps {
            match step {
                Step::Charge(number) => {
                    let charged = credits.charge(now, rpc(number), ());
                    prop_assert_eq!(charged, model.len() < 20 || model.contains_key(&rpc(number)));
                    if charged {
                        model.insert(rpc(number), now);
                    }
                }
                Step::Reply(number) => {
                    outbox.answered(Feedback { rid: number, client: rpc(number).client });
                    outbox.flush(&mut |packet| sent.push(packet));
                }
                Step::Deliver { index, may } if !sent.is_empty() => {
                    let packet = Packet::new_checked(&sent[index % sent.len()][..]).unwrap();
                    let mut returned = Vec::new();
                    credits.handle_feedback(WORKER, &packet, |()| may, &mut |rpc, _| returned.push(rpc));
                    prop_assert!(may || returned.is_empty());
                    for rpc in returned {
                        prop_assert!(model.remove(&rpc).is_some(), "each credit returns once");
                    }
                }
                Step::Deliver { .. } => {}
                Step::Pass(ms) => {
                    now += Duration::from_millis(ms);
                    while let Some((rpc, _)) = credits.pop_expired(now) {
                        let since = model.remove(&rpc).expect("each credit returns once");
                        prop_assert!(since + DEADLINE <= now);
                    }
                }
            }
            prop_assert_eq!(credits.in_use(), model.len());
            prop_assert!(credits.in_use() <= 20);
        }

        while credits.pop_expired(now + DEADLINE).is_some() {}
        prop_assert_eq!(credits.in_use(), 0);
        let counters = credits.counters();
        let released = counters.credits_returned + counters.credits_expired;
        prop_assert_eq!(counters.credits_charged, released);
    }

    #[test]
    fn expiring_map_matches_a_simple_model(
        steps in prop::collection::vec((0..12u8, 0..4u8, 0..20u64), 0..300),
    ) {
        let mut map = ExpiringMap::new(Duration::from_millis(50), 8, 3);
        let mut model: Vec<(u8, u64, Instant)> = Vec::new();
        let mut now = at(0);
        for (value, (key, what, ms)) in (0u64..).zip(steps) {
            now += Duration::from_millis(ms);
            match what {
                0 => {
                    let position = model.iter().position(|entry| entry.0 == key);
                    let known = position.map(|at| model.remove(at));
                    let expected = if model.len() < 8 {
                        Ok(known.map(|entry| entry.1))
                    } else {
                        Err(value)
                    };
                    prop_assert_eq!(map.insert(now, key, value), expected);
                    if expected.is_ok() {
                        model.push((key, value, now + Duration::from_millis(50)));
                    }
                }
                1 => {
                    let position = model.iter().position(|entry| entry.0 == key);
                    let known = position.map(|at| model.remove(at).1);
                    prop_assert_eq!(map.remove(&key), known);
                }
                2 => {
                    let is_expired = model.first().is_some_and(|entry| entry.2 <= now);
                    let ended = if is_expired { Some(model.remove(0)) } else { None };
                    prop_assert_eq!(map.pop_expired(now), ended.map(|entry| (entry.0, entry.1)));
                }
                _ => {
                    let oldest = (!model.is_empty()).then(|| model.remove(0));
                    prop_assert_eq!(map.pop_oldest(), oldest.map(|entry| (entry.0, entry.1)));
                }
            }
            prop_assert_eq!(map.len(), model.len());
            prop_assert_eq!(map.next_expiry(), model.first().map(|entry| entry.2));
            let expected = model.iter().find(|entry| entry.0 == key).map(|entry| entry.1);
            prop_assert_eq!(map.get(&key).copied(), expected);
        }
    }
}
