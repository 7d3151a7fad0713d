use super::*;
use crate::session::{REPLY_OVERHEAD, SessionLimits};

#[test]
fn every_node_answers_a_duplicate_with_the_first_reply() {
    let mut group = Group::new();
    let session = group.open();
    let write = group.request(1, Some((session, 1, 1)), "append x");
    let first = only(group.apply(write.clone()).1);
    group.execute(1, Some((session, 2, 1)), "append y");

    let (effects, packets) = group.apply(group.for_replier(write.clone(), 2));
    assert_eq!(effects, [Effect::Duplicate; 2]);
    let second = only(packets);
    assert_eq!((second.from, second.body.as_slice()), (2, &b"x"[..]));
    assert_eq!(
        second.extensions, first.extensions,
        "the reply names the entry that executed the write"
    );

    // These retransmissions have no log entry.
    for node in [1, 2] {
        let (effect, packets) = group.resend_reply(node, &write.0.request);
        assert_eq!(
            (effect, only(packets).contents()),
            (Effect::ReplyRetransmitted, first.contents())
        );
    }
    assert_eq!(group.service(0).text, "xy");
}

#[test]
fn a_retransmission_is_answered_at_its_present_address() {
    let mut group = Group::new();
    let session = group.open();
    let write = group.request(1, Some((session, 1, 1)), "append x");
    group.apply(write.clone());
    let moved = Address::v4(Ipv4Addr::LOCALHOST, 9);
    let retransmission = RequestHead {
        client: moved,
        rid: 6,
        ..write.0.request
    };
    let reply = only(group.resend_reply(1, &retransmission).1);
    assert_eq!((reply.to, reply.rid), (moved, 6));
}

#[test]
fn an_evicted_reply_is_answered_with_reply_gone() {
    let mut group =
        Group::with(|config| config.settings.sessions.cache_bytes_max = REPLY_OVERHEAD + 2);
    let session = group.open();
    let write = group.request(1, Some((session, 1, 1)), "append x");
    group.apply(write.clone());
    group.execute(1, Some((session, 2, 1)), "append y");

    let gone = |reply: Received| {
        assert_eq!(
            (reply.extensions.status, reply.body.as_slice()),
            (Some(ReplyStatus::ReplyGone), &b""[..])
        );
        assert_eq!(reply.extensions.session, write.0.request.session);
        // The write directly follows the entry that opened the session.
        assert!(
            reply.extensions.entry_index > Some(session),
            "the client's position must cover the write"
        );
    };

    gone(only(group.resend_reply(2, &write.0.request).1));
    let (effects, packets) = group.apply(group.for_replier(write.clone(), 2));
    assert_eq!(effects, [Effect::Duplicate; 2]);
    gone(only(packets));
    assert_eq!(group.service(0).text, "xy");
    assert_eq!(group.nodes[1].counters().replies_gone, 2);
}

#[test]
fn retransmissions_without_a_reply() {
    let mut group = Group::new();
    let session = group.open();
    let before = group.nodes[0].snapshot();
    for (what, key) in [
        ("not executed yet", Some((session, 1, 1))),
        ("far above the window", Some((session, u64::MAX, 1))),
        ("a session that is not open yet", Some((session + 1, 1, 1))),
        ("no session", None),
        ("a session to open", Some((0, 7, 0))),
    ] {
        let (entry, _) = group.request(1, key, "append x");
        assert_eq!(
            group.resend_reply(1, &entry.request),
            (Effect::NoCachedReply, vec![]),
            "{what}"
        );
    }
    assert_eq!(
        group.nodes[0].snapshot(),
        before,
        "a retransmission changes nothing"
    );

    group.execute(1, Some((session, 2, 2)), "read");
    let (entry, _) = group.request(1, Some((session, 1, 1)), "append x");
    assert_eq!(
        group.resend_reply(1, &entry.request),
        (Effect::NoCachedReply, vec![]),
        "the client has abandoned it"
    );
}

#[test]
fn a_write_of_an_expired_session_is_not_executed() {
    let mut group = Group::new();
    let session = group.open();
    let write = group.request(1, Some((session, 1, 1)), "append x");
    group.apply(write.clone());

    group.time += SessionLimits::default().session_expiry;
    let (effects, packets) = group.apply(group.for_replier(write.clone(), 2));
    assert_eq!(effects, [Effect::Expired; 2]);
    let reply = only(packets);
    assert_eq!(
        (reply.from, reply.extensions.status),
        (2, Some(ReplyStatus::Expired))
    );
    assert_eq!(reply.extensions.session, write.0.request.session);
    assert_eq!(group.service(0).text, "x");

    let (effect, packets) = group.resend_reply(1, &write.0.request);
    assert_eq!(effect, Effect::ReplyRetransmitted);
    assert_eq!(only(packets).extensions.status, Some(ReplyStatus::Expired));
}

#[test]
fn any_entry_expires_old_sessions() {
    let mut group = Group::new();
    group.open();
    group.time += SessionLimits::default().session_expiry - 2 * TICK;
    group.execute(1, None, "append x");
    assert_eq!(group.nodes[0].sessions().len(), 1);
    group.execute(1, None, "append x");
    assert_eq!(
        group.nodes[0].sessions().len(),
        0,
        "an entry without a session expires others too"
    );
}

#[test]
fn a_late_copy_of_an_abandoned_write_is_not_executed() {
    let mut group = Group::new();
    let session = group.open();
    let set_1 = group.request(1, Some((session, 1, 1)), "set 1");
    group.execute(1, Some((session, 2, 2)), "set 2");
    assert_eq!(
        group.apply(group.for_replier(set_1, 1)),
        (vec![Effect::BelowWindow; 2], vec![])
    );
    assert_eq!(group.service(0).text, "2");
}

#[test]
fn seqs_may_be_executed_in_any_order() {
    let mut group = Group::new();
    let session = group.open();
    for (seq, text) in [(7, "7"), (6, "76")] {
        let (effects, packets) =
            group.execute(1, Some((session, seq, 6)), &format!("append {seq}"));
        assert_eq!(
            (effects, only(packets).body),
            (vec![Effect::Wrote; 2], text.into())
        );
    }
}

#[test]
fn a_seq_above_the_window_is_dropped() {
    let mut group = Group::new();
    let session = group.open();
    let window = SessionLimits::default().seq_window;
    let (effects, _) = group.execute(1, Some((session, window, 1)), "append x");
    assert_eq!(effects, [Effect::Wrote; 2]);

    let (effects, packets) = group.execute(2, Some((session, window + 1, 1)), "append y");
    assert_eq!(effects, [Effect::AboveWindow; 2]);
    let reply = only(packets);
    assert_eq!(
        (reply.from, reply.kind, reply.rid),
        (2, MessageType::Drop, 5)
    );
    assert_eq!(group.service(0).text, "x");
}
