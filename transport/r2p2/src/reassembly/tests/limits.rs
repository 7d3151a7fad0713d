use super::super::slot::OUT_OF_ORDER_COST;
use super::*;

#[test]
fn message_length_at_the_limit_and_one_past_it() {
    let limits = ReassemblyLimits {
        message_max: 100,
        ..ReassemblyLimits::default()
    };
    for packet_max in [PACKET_MAX, 1000] {
        for reversed in [false, true] {
            let mut world = World::new(limits);
            let mut packets = cut(&plain(1), &numbered(100), packet_max);
            let mut too_many = cut(&plain(2), &numbered(101), packet_max);
            if reversed {
                packets.reverse();
                too_many.reverse();
            }

            world.complete_all(&plain(1), &numbered(100), &packets);
            let rejects: Vec<_> = too_many
                .iter()
                .filter_map(|packet| world.accept(packet).err())
                .collect();
            assert_eq!(
                rejects[0],
                Reject::MessageTooLong {
                    len: 101,
                    limit: 100
                }
            );
            assert!(
                rejects[1..]
                    .iter()
                    .all(|reject| *reject == Reject::RestOfTooLong),
                "the length is reported once: {rejects:?}"
            );
        }
    }
}

#[test]
fn a_request_for_a_session_at_its_own_limit_and_one_past_it() {
    let limits = ReassemblyLimits {
        message_max: 10,
        opening_max: 100,
        ..ReassemblyLimits::default()
    };
    for packet_max in [74, 1000] {
        let is_accepted = |(client, len)| {
            let mut world = World::new(limits);
            let mut head = plain(1);
            head.extensions.session = Some(Session {
                client,
                seq: 1,
                first_unacked: 0,
            });
            cut(&head, &numbered(len), packet_max)
                .iter()
                .any(|packet| matches!(world.accept(packet), Ok(Some(_))))
        };
        assert_eq!(
            [(0, 100), (0, 101), (1, 11)].map(is_accepted),
            [true, false, false]
        );
    }
}

#[test]
fn a_message_is_refused_as_soon_as_its_length_is_known() {
    let limits = ReassemblyLimits {
        message_max: 1000,
        ..ReassemblyLimits::default()
    };
    let mut world = World::new(limits);
    let packets = cut(&session(1, 1), &numbered(10_000), 74);

    world.accept(&packets[0]).unwrap();
    assert!(
        matches!(world.accept(&packets[1]), Err(Reject::MessageTooLong { len, .. }) if len > 9900)
    );
    assert_eq!(
        world.0.held_bytes(),
        SLOT_COST,
        "a refused message holds no data"
    );

    for packet in &packets {
        assert_eq!(world.accept(packet), Err(Reject::RestOfTooLong));
    }
    assert_eq!(world.0.expire(NOW + limits.age_max), 1);
    world.assert_empty();
}

#[test]
fn slots_per_peer_at_the_limit_and_one_past_it() {
    let mut world = World::new(ReassemblyLimits {
        slots_per_peer: 3,
        ..ReassemblyLimits::default()
    });
    let other = Address::v4(Ipv4Addr::LOCALHOST, 2);
    world.0.accept(NOW, other, &start(0)).unwrap();

    for rid in 1..=3 {
        world.accept(&start(rid)).unwrap();
    }
    assert_eq!(
        (
            world.0.held_messages(),
            world.0.counters().evicted_slots_per_peer
        ),
        (4, 0)
    );

    world.accept(&start(4)).unwrap();
    assert_eq!(
        (
            world.0.held_messages(),
            world.0.counters().evicted_slots_per_peer
        ),
        (4, 1)
    );

    // The oldest message of the same peer was dropped.
    assert_eq!(world.accept(&finish(1)), Ok(None));
    for rid in [3, 4] {
        assert!(world.accept(&finish(rid)).unwrap().is_some());
    }
    assert!(world.0.accept(NOW, other, &finish(0)).unwrap().is_some());
}

#[test]
fn slots_at_the_limit_and_one_past_it() {
    let mut world = World::new(ReassemblyLimits {
        slots_max: 3,
        ..ReassemblyLimits::default()
    });
    let peer = |port| Address::v4(Ipv4Addr::LOCALHOST, port);

    for port in 1..=3 {
        world.0.accept(NOW, peer(port), &start(1)).unwrap();
    }
    assert_eq!(
        (world.0.held_messages(), world.0.counters().evicted_slots),
        (3, 0)
    );

    world.0.accept(NOW, peer(4), &start(1)).unwrap();
    assert_eq!(
        (world.0.held_messages(), world.0.counters().evicted_slots),
        (3, 1)
    );

    assert_eq!(
        world.0.accept(NOW, peer(1), &finish(1)),
        Ok(None),
        "the oldest message was dropped"
    );
    for port in [3, 4] {
        assert!(
            world
                .0
                .accept(NOW, peer(port), &finish(1))
                .unwrap()
                .is_some()
        );
    }
}

#[test]
fn bytes_at_the_limit_and_one_past_it() {
    let two = 2 * (SLOT_COST + 10);
    for (bytes_max, evicted) in [(two, 0), (two - 1, 1)] {
        let mut world = World::new(ReassemblyLimits {
            bytes_max,
            ..ReassemblyLimits::default()
        });
        world.accept(&start(1)).unwrap();
        world.accept(&start(2)).unwrap();
        assert_eq!(world.0.counters().evicted_bytes, evicted);
        assert!(world.0.held_bytes() <= bytes_max);
        assert_eq!(world.0.held_messages(), if evicted == 0 { 2 } else { 1 });
        assert!(world.accept(&finish(2)).unwrap().is_some());
    }
}

#[test]
fn bytes_of_waiting_packets_are_counted() {
    let mut world = World::default();
    let packets = cut(&plain(1), &numbered(50), PACKET_MAX);
    for at in [4, 2, 3] {
        world.accept(&packets[at]).unwrap();
    }
    assert_eq!(world.0.held_bytes(), SLOT_COST + 30 + 3 * OUT_OF_ORDER_COST);
}

#[test]
fn bytes_of_one_message_at_the_limit_and_one_past_it() {
    // The second of two 10-byte packets needs a capacity of 20 bytes.
    let limit = SLOT_COST + 20;
    for (bytes_max, fits) in [(limit, true), (limit - 1, false)] {
        let mut world = World::new(ReassemblyLimits {
            bytes_max,
            ..ReassemblyLimits::default()
        });
        world.accept(&start(7)).unwrap();
        let packets = cut(&plain(1), &numbered(20), PACKET_MAX);
        assert_eq!(world.accept(&packets[0]), Ok(None));
        let last = world.accept(&packets[1]);
        if fits {
            assert!(last.unwrap().is_some());
        } else {
            assert_eq!(
                last,
                Err(Reject::BytesFull {
                    needed: limit,
                    limit: bytes_max
                })
            );
            assert_eq!(world.accept(&packets[1]), Err(Reject::RestOfTooLong));
        }
    }
}

#[test]
fn age_at_the_limit_and_just_before_it() {
    let age_max = Duration::from_millis(100);
    let mut world = World::new(ReassemblyLimits {
        age_max,
        ..ReassemblyLimits::default()
    });
    let later = NOW + Duration::from_millis(40);

    world.accept(&start(1)).unwrap();
    world.0.accept(later, PEER, &start(2)).unwrap();
    assert_eq!(world.0.next_expiry(), Some(NOW + age_max));
    assert_eq!(world.0.expire(NOW + age_max - Duration::from_nanos(1)), 0);
    assert_eq!(world.0.expire(NOW + age_max), 1);
    assert_eq!(world.0.next_expiry(), Some(later + age_max));

    assert_eq!(world.0.expire(later + age_max), 1);
    assert_eq!(world.0.counters().expired, 2);
    world.assert_empty();
}

#[test]
fn limits_of_zero_still_accept_single_packets() {
    let mut world = World::new(ReassemblyLimits {
        opening_max: 0,
        message_max: 0,
        slots_per_peer: 0,
        slots_max: 0,
        bytes_max: 0,
        age_max: Duration::ZERO,
    });
    assert!(
        world
            .accept(&cut(&plain(1), b"", PACKET_MAX)[0])
            .unwrap()
            .is_some()
    );
    assert!(world.accept(&cut(&plain(1), b"x", PACKET_MAX)[0]).is_err());
    for rid in 0..9 {
        assert!(world.accept(&start(rid)).is_err());
        assert!(world.0.held_messages() <= 1);
        assert!(world.0.held_bytes() <= SLOT_COST);
    }
}

#[test]
fn counter_names_are_unique() {
    let names: BTreeSet<_> = ReassemblyCounters::default()
        .iter()
        .map(|(name, _)| name)
        .collect();
    assert_eq!(names.len(), ReassemblyCounters::default().iter().count());
}

#[test]
fn few_long_messages_evict_no_short_ones_of_another_key() {
    let limits = ReassemblyLimits {
        message_max: 20_000,
        bytes_max: 100_000,
        ..ReassemblyLimits::default()
    };
    let mut world = World::new(limits);
    let mut begin = |key, seq, len| {
        let mut head = session(1, seq);
        head.extensions.key = crate::wire::ClientKey::of_reply(key, 1);
        let mut packets = cut(&head, &numbered(len), 300);
        let last = packets.pop().unwrap();
        for packet in &packets {
            assert_eq!(world.accept(packet), Ok(None));
        }
        last
    };

    let short: Vec<_> = (0..10).map(|seq| begin(1, seq, 300)).collect();
    for seq in 0..10 {
        begin(2, seq, 19_000);
    }

    assert!(world.0.counters().evicted_bytes > 0);
    assert!(
        short
            .iter()
            .all(|last| world.accept(last).unwrap().is_some())
    );
}
