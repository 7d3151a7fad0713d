use proptest::prelude::*;

use super::*;
use crate::wire::SEAL_LEN;
use crate::wire::tests::{any_extensions, plausible_packet};

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(prerequisites::sample_size(256, 32))
    })]

    #[test]
    fn shuffled_and_repeated_packets_give_the_same_message(
        (head, body, packet_max, order) in any_message()
            .prop_flat_map(|(head, body, packet_max)| {
                let packets = cut(&head, &body, packet_max).len();
                let all: Vec<_> = (0..packets).chain(0..packets).collect();
                (Just(head), Just(body), Just(packet_max), Just(all).prop_shuffle())
            })
    ) {
        let packets = cut(&head, &body, packet_max);
        let mut world = World::default();
        let mut seen = BTreeSet::new();
        for at in order {
            let message = world.accept(&packets[at]).unwrap();
            seen.insert(at);
            prop_assert_eq!(message.is_some(), seen.len() == packets.len());
            if let Some(message) = message {
                prop_assert_eq!(message, whole(&head, &body));
                break;
            }
        }
        world.assert_empty();
    }

    /// Several peers, lost and reordered packets, and limits that are too tight.
    #[test]
    fn exceeded_limits_never_corrupt_messages(
        messages in prop::collection::vec((0..3u16, 0..4u64, 11..200usize), 1..12),
        picks in prop::collection::vec(
            (any::<prop::sample::Index>(), any::<prop::sample::Index>(), 0..40_000_000u64),
            0..300,
        ),
    ) {
        let limits = ReassemblyLimits {
            opening_max: 0,
            message_max: 190,
            slots_per_peer: 2,
            slots_max: 4,
            bytes_max: 5 * SLOT_COST,
            age_max: Duration::from_millis(500),
        };
        let mut world = World::new(limits);

        let messages: Vec<_> = messages
            .into_iter()
            .enumerate()
            .map(|(at, (port, seq, len))| {
                // All messages with the same seq are equal, as in a real session.
                let len = if seq == 0 { len } else { 60 };
                let body = vec![if seq == 0 { at as u8 } else { 100 + seq as u8 }; len];
                let mut head = if seq == 0 { plain(at as u16) } else { session(1, seq) };
                head.extensions.digest = Some(digest(
                    &DigestKey::default(),
                    head.extensions.session.map(|session| (session.client, session.seq)),
                    &body,
                ));
                let from = Address::v4(Ipv4Addr::LOCALHOST, port + 1);
                (from, head, cut(&head, &body, head.extensions.header_len() + 10), body)
            })
            .collect();

        let mut now = NOW;
        for (message, packet, wait) in picks {
            let (from, head, packets, body) = message.get(&messages);
            now += Duration::from_nanos(wait);
            if now.as_nanos().is_multiple_of(3) {
                world.0.expire(now);
            }
            let packet = &packets[packet.index(packets.len())];
            if let Ok(Some(message)) = world.0.accept(now, *from, packet) {
                prop_assert_eq!(message, whole(head, body));
            }
            world.check();
        }

        world.0.expire(now + limits.age_max);
        world.assert_empty();
    }

    #[test]
    fn arbitrary_packets_keep_memory_bounded(
        packets in prop::collection::vec((1..4u16, plausible_packet(), 0..10_000_000u64), 0..200)
    ) {
        let limits = ReassemblyLimits {
            opening_max: 0,
            message_max: 150,
            slots_per_peer: 4,
            slots_max: 6,
            bytes_max: 5 * SLOT_COST,
            age_max: Duration::from_millis(100),
        };
        let mut world = World::new(limits);

        let mut now = NOW;
        for (port, packet, wait) in packets {
            now += Duration::from_nanos(wait);
            let message = world.0.accept(now, Address::v4(Ipv4Addr::LOCALHOST, port), &packet);
            if let Ok(Some(message)) = message {
                prop_assert!(message.body.len() <= limits.message_max);
            }
            world.check();
        }
    }
}

fn any_message() -> impl Strategy<Value = (MessageHead, Vec<u8>, usize)> {
    let kind = prop::sample::select(vec![
        MessageType::Request,
        MessageType::Response,
        MessageType::RaftRequest,
    ]);
    let body = prop::collection::vec(any::<u8>(), 0..300);
    (kind, any_extensions(), any::<u16>(), body, 10..60usize).prop_map(
        |(kind, extensions, rid, body, room)| {
            let mut head = MessageHead {
                kind,
                policy: Policy::Fixed,
                rid,
                extensions,
            };
            let session = extensions
                .session
                .map(|session| (session.client, session.seq));
            head.extensions.digest = extensions
                .digest
                .map(|_| digest(&DigestKey::default(), session, &body));
            (head, body, head.extensions.header_len() + SEAL_LEN + room)
        },
    )
}
