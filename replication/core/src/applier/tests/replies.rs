use super::*;
use crate::log::settings::REPLY_OVERHEAD;

#[test]
fn a_session_id_is_the_index_of_its_entry() {
    let mut group = Group::new();
    group.term_start();
    let (effects, packets) = group.apply(group.open_entry(1, 77));
    assert_eq!(effects, [Effect::SessionOpened; 2]);

    let reply = only(packets);
    assert_eq!(
        (reply.to, reply.rid, reply.kind),
        (client(), 5, MessageType::Response)
    );
    let session = reply.extensions.session.unwrap();
    assert_eq!(
        (session.client, session.seq),
        (2, 77),
        "the session id, and the request's nonce"
    );
    assert_eq!(
        (reply.extensions.entry_index, reply.extensions.status),
        (Some(2), None)
    );
    assert_eq!(reply.body, b"");
}

#[test]
fn the_first_entry_of_a_term_does_nothing() {
    let mut group = Group::new();
    let before = group.nodes[0].sessions().hash();
    assert_eq!(
        group.apply((Entry::term_start(), Bytes::new())),
        (vec![Effect::TermStart; 2], vec![])
    );
    assert_eq!(group.nodes[0].sessions().hash(), before);
    assert_eq!(group.nodes[0].applied(), 1);
}

#[test]
fn a_write_runs_everywhere_and_is_answered_once() {
    let mut group = Group::new();
    let session = group.open();
    for replier in [1, 2] {
        let entry = group.request(replier, Some((session, u64::from(replier), 1)), "append x");
        let (effects, packets) = group.apply(entry);
        assert_eq!(effects, [Effect::Wrote; 2]);
        let reply = only(packets);
        assert_eq!(
            (reply.from, reply.body.as_slice()),
            (replier, &b"xx"[..usize::from(replier)])
        );
        let expected = Extensions {
            session: Some(Session {
                client: session,
                seq: u64::from(replier),
                first_unacked: 1,
            }),
            timing: Some(r2p2::wire::Timing::of_response(
                Instant::ZERO,
                r2p2::wire::Mark::NONE,
            )),
            entry_index: Some(group.index),
            epoch: Some(1),
            ..Extensions::default()
        };
        assert_eq!((reply.extensions, reply.policy), (expected, Policy::Fixed));
    }
}

#[test]
fn a_read_runs_on_its_replier_only() {
    let mut group = Group::new();
    let session = group.open();
    group.execute(1, Some((session, 1, 1)), "append x");
    let (effects, packets) = group.execute(2, Some((session, 2, 1)), "read");
    assert_eq!(effects, [Effect::ReadElsewhere, Effect::Queried]);
    let reply = only(packets);
    assert_eq!((reply.from, reply.body.as_slice()), (2, &b"x"[..]));
    assert_eq!(group.nodes[0].counters().reads_executed, 0);
    assert_eq!(group.nodes[1].counters().reads_executed, 1);
}

/// No leader writes such an entry, but a damaged Append can carry one. Its refusal would be cached
/// under a seq that the session hasn't recorded.
#[test]
fn a_read_that_is_marked_as_refused_runs_as_a_read() {
    let mut group = Group::new();
    let session = group.open();
    let (mut read, body) = group.request(2, Some((session, 1, 1)), "read");
    read.request.is_refused = true;
    let (effects, _) = group.apply((read, body));
    assert_eq!(effects, [Effect::ReadElsewhere, Effect::Queried]);
}

#[test]
fn a_read_ordered_again_is_answered_with_the_later_state() {
    let mut group = Group::new();
    let session = group.open();
    let read = group.request(1, Some((session, 1, 1)), "read");
    assert_eq!(only(group.apply(read.clone()).1).body, b"");
    group.execute(1, Some((session, 2, 1)), "append x");
    let again = only(group.apply(group.for_replier(read, 2)).1);
    assert_eq!((again.from, again.body.as_slice()), (2, &b"x"[..]));
    assert_eq!(again.extensions.entry_index, Some(group.index));
}

#[test]
fn a_sessionless_request_is_answered_in_the_format_of_the_c_implementation() {
    let mut group = Group::new();
    let (_, packets) = group.execute(1, None, "append x");
    assert_eq!(only(packets).raw, b"\xcc\x08\x11\xc0\x00\x05\x00\x01x");
    let (_, packets) = group.execute(2, None, "read");
    assert_eq!(only(packets).raw, b"\xcc\x08\x11\xc0\x00\x05\x00\x01x");

    // The applier doesn't deduplicate sessionless requests.
    group.execute(1, None, "append x");
    assert_eq!(group.service(0).text, "xx");
}

#[test]
fn a_long_reply_is_several_packets() {
    let mut group = Group::new();
    let session = group.open();
    let (_, packets) = group.execute(1, Some((session, 1, 1)), "long 1000");
    let body: Vec<u8> = packets
        .iter()
        .flat_map(|packet| packet.body.clone())
        .collect();
    assert_eq!(body, vec![b'L'; 1000]);
    assert!(packets.len() > 1 && packets.iter().all(|packet| packet.raw.len() <= PACKET_MAX));
    assert!(
        packets
            .iter()
            .all(|packet| packet.extensions.entry_index == Some(group.index))
    );
    assert_eq!(
        group.nodes[0].counters().replies_sent,
        2,
        "one for the session and one for this request"
    );
}

#[test]
fn answers_name_the_epoch_of_the_membership() {
    let mut group = Group::new();
    let session = group.open();
    let write = group.request(1, Some((session, 1, 1)), "append x");
    assert_eq!(only(group.apply(write.clone()).1).extensions.epoch, Some(1));

    let before = group.nodes[0].state_hash();
    group.nodes[0]
        .handle(Work::Epoch(3), &mut |_, _| ())
        .unwrap();
    group.nodes[0]
        .handle(Work::Epoch(2), &mut |_, _| ())
        .unwrap();
    assert_eq!(
        group.nodes[0].state_hash(),
        before,
        "the epoch is not part of the state"
    );

    let again = only(group.resend_reply(1, &write.0.request).1);
    assert_eq!(
        again.extensions.epoch,
        Some(3),
        "the current epoch, not the one at execution"
    );

    let expired = only(group.execute(1, Some((session + 90, 1, 1)), "append x").1);
    assert_eq!(
        (expired.extensions.status, expired.extensions.epoch),
        (Some(ReplyStatus::Expired), Some(3))
    );

    let long = group.execute(1, Some((session, 2, 1)), "long 1000").1;
    let epochs: Vec<_> = long.iter().map(|packet| packet.extensions.epoch).collect();
    assert_eq!(
        epochs,
        [Some(3), None, None],
        "only the first packet contains the epoch"
    );
}

#[test]
fn reply_length_at_the_limit_and_one_past_it() {
    let mut group = Group::with(|config| config.settings.reply_max = 100);
    let session = group.open();
    let (_, packets) = group.execute(1, Some((session, 1, 1)), "long 100");
    assert_eq!(only(packets).body, vec![b'L'; 100]);

    let write = group.request(1, Some((session, 2, 1)), "long 101");
    let (effects, packets) = group.apply(write.clone());
    assert_eq!(effects, [Effect::Wrote; 2], "the write was executed");
    let reply = only(packets);
    assert_eq!(reply.extensions.status, Some(ReplyStatus::ServiceError));
    assert_eq!(
        reply.body,
        b"executed, but the reply is longer than the limit of 100 bytes"
    );
    assert_eq!(
        only(group.resend_reply(2, &write.0.request).1).contents(),
        reply.contents()
    );

    let (_, packets) = group.execute(1, Some((session, 3, 1)), "read long 101");
    assert_eq!(
        only(packets).extensions.status,
        Some(ReplyStatus::ServiceError)
    );

    let (_, packets) = group.execute(1, None, "long 101");
    assert!(
        packets.is_empty(),
        "a DROP would mean that the write was not executed"
    );
    assert_eq!(group.nodes[0].counters().replies_too_long, 3);
    assert_eq!(group.nodes[0].counters().replies_withheld, 1);
}

#[test]
fn an_error_message_is_cut_to_the_reply_limit() {
    let mut group = Group::with(|config| config.settings.reply_max = 3);
    let session = group.open();
    let (_, packets) = group.execute(1, Some((session, 1, 1)), "long 4");
    assert_eq!(only(packets).body, b"exe");
}

#[test]
#[should_panic(expected = "reply_max exceeds")]
fn a_reply_must_fit_a_message() {
    let packet_max = Extensions::HEADER_LEN_MAX + r2p2::wire::SEAL_LEN + 1;
    let _ = Applier::new(
        Text::default(),
        ApplierConfig {
            packet_max,
            settings: with_reply_max(65_536),
            ..config(1)
        },
    );
}

#[test]
fn the_longest_reply_fits_a_message() {
    let packet_max = Extensions::HEADER_LEN_MAX + r2p2::wire::SEAL_LEN + 1;
    let config = ApplierConfig {
        packet_max,
        settings: with_reply_max(65_535),
        ..config(1)
    };
    let mut group = Group {
        nodes: vec![Applier::new(Text::default(), config)],
        ..Group::new()
    };
    let session = group.open();
    let (entry, body) = group.request(1, Some((session, 1, 1)), "long 65535");
    let (_, mut packets) = group.apply((entry, body));
    assert_eq!(packets.len(), 32);

    for first in (32..1000).step_by(64) {
        let pull = r2p2::wire::Pull::of(first..u16::MAX).unwrap();
        let work = Work::Pull {
            request: entry.request,
            index: group.index,
            pull,
        };
        group.nodes[0]
            .handle(work, &mut |to, packet| {
                packets.push(receive(1, to, &packet))
            })
            .unwrap();
    }
    assert_eq!(
        packets
            .iter()
            .map(|packet| packet.body.len())
            .sum::<usize>(),
        65_535
    );
}

fn with_reply_max(reply_max: usize) -> Settings {
    Settings {
        reply_max,
        ..Settings::default()
    }
}

#[test]
fn a_direct_read_cannot_borrow_the_session_of_another_key() {
    let mut group = Group::new();
    let (mut opening, body) = group.open_entry(1, 0);
    opening.request.key = 2;
    group.apply((opening, body));
    for (key, status, seen) in [(2, None, &[1][..]), (3, Some(ReplyStatus::Expired), &[])] {
        let (entry, body) = group.request(1, Some((1, 1, 1)), "read client");
        let work = Work::Query(DirectRead {
            wait: None,
            request: RequestHead {
                key,
                ..entry.request
            },
            body,
            received: Instant::ZERO,
            mark: Default::default(),
            number: 1,
            leader_time: None,
        });
        let mut packets = Vec::new();
        group.nodes[0]
            .handle(work, &mut |to, packet| {
                packets.push(receive(1, to, &packet))
            })
            .unwrap();
        let reply = only(packets);
        assert_eq!((reply.extensions.status, &reply.body[..]), (status, seen));
    }
}

#[test]
fn format_2_caches_an_errors_code_and_still_retransmits_its_text() {
    const TEXT: &[u8] = b"executed, but the reply is longer than the limit of 100 bytes";

    for (format, cached) in [
        (Format::FIRST, TEXT),
        (Format::NEWEST, &[0xff, 12, 100, 100]),
    ] {
        let mut group = Group::with(|config| {
            config.settings.service = Arc::new(config.settings.service.with_format(format));
            config.settings.reply_max = 100;
        });
        let session = group.open();
        let write = group.request(1, Some((session, 1, 1)), "long 101");
        let first = only(group.apply(write.clone()).1);
        assert_eq!(first.body, TEXT);

        let sessions = group.nodes[1].sessions();
        assert_eq!(sessions.cached_bytes(), REPLY_OVERHEAD + cached.len());

        let from_cache = only(group.resend_reply(2, &write.0.request).1);
        let duplicate = only(group.apply(write).1);
        assert_eq!(from_cache.contents(), first.contents());
        assert_eq!(duplicate.contents(), first.contents());
    }
}
