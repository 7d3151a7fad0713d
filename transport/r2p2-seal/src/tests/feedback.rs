//! FEEDBACK replayed to a gateway or router.

use r2p2::wire::{Answered, write_answered, write_nodes};

use super::*;

/// A stale member list or deregistration would misroute requests.
#[test]
fn a_restarted_gateway_ignores_recorded_announcements() {
    for announcement in [write_nodes(9, 1, 0, std::iter::empty()), answered(true)] {
        let mut node = protector(1, START);
        let mut gateway = protector(2, NOW);
        let recorded = node
            .seal(at(NOW), 0, GATEWAY, &announcement, false)
            .unwrap();
        assert_eq!(open(&mut gateway, NOW, 0, CLIENT, &recorded), None);
        assert_eq!(
            round_trip(&mut node, (&mut gateway, GATEWAY), NOW),
            [announcement],
            "the node proves itself"
        );
        for now in [NOW, NOW + 60 * SECOND] {
            assert_eq!(open(&mut gateway, now, 0, CLIENT, &recorded), None);
        }
    }
}

#[test]
fn a_challenge_from_another_address_gets_no_announcement() {
    let mut node = protector(1, START);
    let mut gateway = protector(2, NOW);
    open(
        &mut gateway,
        NOW,
        0,
        CLIENT,
        &node
            .seal(at(NOW), 0, GATEWAY, &answered(true), false)
            .unwrap(),
    );
    open(
        &mut node,
        NOW,
        0,
        VICTIM,
        &gateway.poll_control(at(NOW)).unwrap().2,
    );
    assert!(!node.has_control());
}

#[test]
fn recorded_feedback_returns_no_credit() {
    let mut node = protector(1, START);
    let mut gateway = protector(2, START);
    let recorded = node
        .seal(at(NOW), 0, GATEWAY, &answered(false), false)
        .unwrap();
    let passes = (0..100)
        .filter(|age| open(&mut gateway, NOW + age * SECOND, 0, CLIENT, &recorded).is_some());
    assert_eq!(passes.collect::<Vec<_>>(), [0]);
}

#[test]
fn a_node_with_a_wrong_clock_returns_credits() {
    for wrong in [NOW - 3600 * SECOND, NOW + 3600 * SECOND] {
        let mut node = protector(1, wrong);
        let mut gateway = protector(2, START);
        for _ in 0..3 {
            let sealed = node
                .seal(at(wrong), 0, GATEWAY, &answered(true), false)
                .unwrap();
            open(&mut gateway, NOW, 0, CLIENT, &sealed);
            while let Some((.., challenge)) = gateway.poll_control(at(NOW)) {
                open(&mut node, wrong, 0, GATEWAY, &challenge);
            }
            while let Some((.., packet)) = node.poll_control(at(wrong)) {
                open(&mut gateway, NOW, 0, CLIENT, &packet);
            }
        }
        let sealed = node
            .seal(at(wrong), 0, GATEWAY, &answered(false), false)
            .unwrap();
        assert!(open(&mut gateway, NOW, 0, CLIENT, &sealed).is_some());
    }
}

#[test]
fn credits_return_after_a_step_of_a_clock_that_no_announcement_shows() {
    for (of_node, of_gateway) in [
        (NOW + 5 * SECOND, NOW),
        (NOW, NOW - 5 * SECOND),
        (NOW, NOW + 38 * SECOND),
    ] {
        let mut node = protector(1, START);
        let mut gateway = protector(2, START);
        let announcement = node
            .seal(at(NOW), 0, GATEWAY, &answered(true), false)
            .unwrap();
        assert!(open(&mut gateway, NOW, 0, CLIENT, &announcement).is_some());
        let sealed = node
            .seal(at(of_node), 0, GATEWAY, &answered(false), false)
            .unwrap();
        assert!(
            open(&mut gateway, of_gateway, 0, CLIENT, &sealed).is_some(),
            "{of_node}, {of_gateway}"
        );
    }
}

fn protector(thread: u64, started: WallTime) -> PacketProtector {
    let source = Source::new(&secret("feedback"));
    let purposes = [Purpose::Feedback, Purpose::Announcement];
    let [feedback, announcements] =
        purposes.map(|purpose| Some(source.key(KeyName::shared(purpose, 1))));
    let accepted = purposes
        .map(|purpose| Accepted::Of(purpose, 1, source.clone()))
        .to_vec();
    PacketProtector::new(ProtectorConfig {
        accepted,
        feedback,
        announcements,
        ..ProtectorConfig::new(seed(thread), started)
    })
}

fn answered(leaves: bool) -> Bytes {
    write_answered(
        &Answered {
            epoch: 1,
            count: 0,
            registers: false,
            leaves,
        },
        [].iter(),
    )
}
