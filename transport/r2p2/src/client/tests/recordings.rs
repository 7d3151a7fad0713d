//! A sealed client ignores replayed packets that don't identify its request.

use super::*;
use crate::wire::{ClientKey, write_ack_for, write_drop_for};

fn sealed(nonce_seed: u64) -> ClientConfig {
    ClientConfig {
        nonce_seed: Some(nonce_seed),
        ..config()
    }
}

/// The extensions of a request as a server sees them.
fn opened(request: &Sent) -> Extensions {
    Extensions {
        key: ClientKey::of_reply(5, 1),
        ..request.head.extensions
    }
}

/// Returns an earlier client's first packet, and a new client with the same seed along with its
/// first packet.
fn before_and_after_a_restart(sessions: bool, submit: impl Fn(&mut World)) -> (Sent, World, Sent) {
    let [(_, recorded), (world, request)] = [1 << 40, 2 << 40].map(|nonce_seed| {
        let mut world = World::new(ClientConfig {
            sessions,
            ..sealed(nonce_seed)
        });
        submit(&mut world);
        let request = world.only_sent();
        (world, request)
    });
    assert_eq!(recorded.head.rid, request.head.rid);
    (recorded, world, request)
}

#[test]
fn answers_to_an_earlier_client_with_the_same_seed_complete_nothing() {
    let plain: fn(&mut World) = |world| _ = world.submit("x");
    let admin: fn(&mut World) = |world| {
        _ = world
            .client
            .submit_admin(world.now, NODES[0], "status".into())
    };
    for submit in [plain, admin] {
        let (recorded, mut world, request) = before_and_after_a_restart(false, submit);
        let answer = |to: &Sent| MessageHead {
            extensions: opened(to).echo(),
            ..reply(to)
        };
        world.receive_message(NODES[0], &answer(&recorded), b"old");
        world.receive_message(NODES[0], &reply(&recorded), b"without a nonce");
        world.receive(
            NODES[0],
            &write_drop_for(recorded.head.rid, &opened(&recorded)),
        );
        assert!(world.done().is_empty());
        world.receive_message(NODES[0], &answer(&request), b"new");
        assert_eq!(world.only_done().outcome, Outcome::Ok("new".into()));
    }

    let (recorded, mut world, _) = before_and_after_a_restart(true, plain);
    world.receive_message(NODES[0], &open_reply(&recorded, SESSION), b"");
    assert_eq!(world.client.session(), None);
}

#[test]
fn a_recorded_ack_does_not_divert_a_long_request() {
    let long = |world: &mut World| {
        _ = world
            .client
            .submit(world.now, Class::Write, vec![7; 3000].into())
    };
    let (recorded, mut world, request) = before_and_after_a_restart(false, long);
    world.receive(
        NODES[1],
        &write_ack_for(recorded.head.rid, &opened(&recorded)),
    );
    assert!(world.sent().is_empty());

    world.receive(
        NODES[0],
        &write_ack_for(request.head.rid, &opened(&request)),
    );
    let names: Vec<_> = world
        .sent()
        .iter()
        .map(|sent| (sent.target, sent.head.extensions.entry_index))
        .collect();
    assert_eq!(
        names,
        [(
            Target::Address(NODES[0]),
            request.head.extensions.entry_index
        ); 3]
    );
}

#[test]
fn a_drop_of_another_operation_delays_nothing() {
    let mut world = World::open(sealed(1));
    let [first, second] = ["a", "b"].map(|body| {
        world.submit(body);
        world.only_sent()
    });
    for (about, drops) in [(&first, 0), (&second, 1)] {
        world.receive(NODES[0], &write_drop_for(second.head.rid, &opened(about)));
        assert_eq!(world.client.counters().drops, drops);
    }
}

#[test]
fn answers_and_events_must_name_the_cluster() {
    let mut world = World::open(sealed(1));
    world.client.set_cluster(world.now, 9);
    world.submit("x");
    let request = world.only_sent();
    for (cluster, counts) in [(None, false), (Some(8), false), (Some(9), true)] {
        let extensions = Extensions {
            session: Some(session(SESSION, 1, 1)),
            cluster,
            ..Extensions::default()
        };
        let event = MessageHead {
            kind: MessageType::Event,
            policy: Policy::Fixed,
            rid: 0,
            extensions,
        };
        world.receive_message(NODES[0], &event, b"event");

        let extensions = Extensions {
            cluster,
            ..reply(&request).extensions
        };
        world.receive_message(
            NODES[0],
            &MessageHead {
                extensions,
                ..reply(&request)
            },
            b"answer",
        );
        assert_eq!(
            (world.client.has_event(), !world.done().is_empty()),
            (counts, counts),
            "{cluster:?}"
        );
    }
}
