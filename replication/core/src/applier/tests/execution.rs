use r2p2::wire::ClientKey;

use super::*;

#[test]
fn a_panic_in_apply_names_index_and_request() {
    let mut group = Group::new();
    let session = group.open();
    let (entry, body) = group.request(1, Some((session, 1, 1)), "panic \"now\"\n");
    let index = group.index + 1;
    let mut sent = 0;
    let work = Work::Apply(Committed {
        index,
        entry,
        body,
        received: Instant::ZERO,
        replayed: false,
        part: Part::WHOLE,
    });

    let failure = group.nodes[0]
        .handle(work, &mut |_, _| sent += 1)
        .unwrap_err();
    assert_eq!(sent, 0);
    assert_eq!(
        (failure.index, failure.identity),
        (index, entry.request.identity)
    );
    assert_eq!(&*failure.message, "asked for: panic \"now\"\n");
    assert_eq!(group.nodes[0].applied(), index - 1);

    let text = failure.to_string();
    let identity = entry.request.identity.to_string();
    for part in [
        &format!("on entry {index}, request {identity} of client 127.0.0.1:4000"),
        "skip",
        "(method `request`, key none)",
    ] {
        assert!(text.contains(part), "{part} in {text}");
    }
}

#[test]
fn after_a_panic_in_apply_the_applier_ignores_work_until_it_is_reset() {
    let mut group = Group::new();
    let before = group.nodes[0].state_hash();
    let session = group.open();
    let (entry, body) = group.request(1, Some((session, 1, 1)), "panic");
    let work = Work::Apply(Committed {
        index: 2,
        entry,
        body,
        received: Instant::ZERO,
        replayed: false,
        part: Part::WHOLE,
    });

    let node = &mut group.nodes[0];
    assert!(node.handle(work.clone(), &mut |_, _| ()).is_err());
    assert_eq!(
        (node.handle(work, &mut |_, _| ()), node.halted()),
        (Ok(Effect::Halted), Some(2))
    );

    assert_eq!(
        node.handle(Work::Reset, &mut |_, _| ()),
        Ok(Effect::Settings)
    );
    assert_eq!(
        (node.halted(), node.applied(), node.state_hash()),
        (None, 0, before)
    );
}

#[test]
fn a_panic_in_query_is_an_error_reply() {
    let mut group = Group::new();
    let session = group.open();
    let (effects, packets) = group.execute(2, Some((session, 1, 1)), "read panic");
    assert_eq!(effects, [Effect::ReadElsewhere, Effect::Queried]);
    let reply = only(packets);
    assert_eq!(reply.extensions.status, Some(ReplyStatus::ServiceError));
    assert_eq!(
        reply.body,
        b"the service panicked in a query: the node's log has the details"
    );

    let (_, packets) = group.execute(2, None, "read panic");
    assert!(
        packets.is_empty(),
        "the format of the C implementation has no status"
    );

    // The node keeps running.
    assert_eq!(only(group.execute(2, None, "read").1).body, b"");
    assert_eq!(group.nodes[1].counters().reads_panicked, 2);
}

#[test]
fn an_entry_can_be_skipped() {
    let mut group = Group::new();
    group.skipped = vec![2, 5];
    let session = group.open();
    let write = group.request(1, Some((session, 1, 1)), "panic");
    let (effects, packets) = group.apply(write.clone());
    assert_eq!(effects, [Effect::Skipped; 2]);
    let reply = only(packets);
    assert_eq!(reply.extensions.status, Some(ReplyStatus::Refused));
    assert_eq!(
        reply.body,
        b"the request was skipped by decision of the operator"
    );

    // The write isn't executed at a later index either.
    let (effects, packets) = group.apply(group.for_replier(write, 2));
    assert_eq!(effects, [Effect::Duplicate; 2]);
    assert_eq!(only(packets).raw, reply.raw);
    assert_eq!(group.service(0).text, "");

    group.execute(1, Some((session, 2, 2)), "append x");
    let (effects, packets) = group.execute(1, None, "append y");
    assert_eq!(effects, [Effect::Skipped; 2]);
    assert!(
        packets.is_empty(),
        "the format of the C implementation has no status"
    );
    assert_eq!(group.service(0).text, "x");
}

#[test]
#[should_panic(expected = "in the order of the log")]
fn a_gap_in_the_log_panics() {
    let mut group = Group::new();
    group.index = 1;
    group.term_start();
}

#[test]
#[should_panic(expected = "without its body")]
fn an_entry_without_its_body_panics() {
    let mut group = Group::new();
    let (entry, _) = group.request(1, None, "append x");
    group.apply((entry, Bytes::new()));
}

#[test]
fn the_context_is_the_same_on_all_nodes() {
    let mut group = Group::new();
    group.time = Instant::from_nanos(123);
    group.execute(1, None, "context");
    group.execute(2, None, "context");
    let [first, second] = group.service(0).contexts[..] else {
        panic!()
    };

    assert_eq!(
        group.service(1).contexts,
        [first, second],
        "the same on all nodes"
    );
    assert_eq!(
        (first.index(), first.now()),
        (1, Instant::from_nanos(123) + TICK)
    );
    assert_eq!(
        (second.index(), second.now()),
        (2, Instant::from_nanos(123) + TICK + TICK)
    );
    assert_ne!(first.seed(), second.seed());

    let mut other = Group::with(|config| config.settings.seed = 8);
    other.execute(1, None, "context");
    assert_ne!(
        other.service(0).contexts[0].seed(),
        first.seed(),
        "another group has other seeds"
    );
}

#[test]
fn only_the_reader_of_a_backup_is_an_operator() {
    let mut applier = Applier::new(Text::default(), config(1));
    let request = Bytes::from_static(b"read operator");
    assert_eq!(
        applier.read_as(None, &request),
        Ok(Bytes::from_static(&[1]))
    );

    let work = Work::LocalRead {
        id: LocalReadId(0),
        query: LocalQuery::Request(request),
    };
    applier.handle(work, &mut |_, _| {}).unwrap();
    let reply = applier.take_local_replies().next().unwrap();
    assert_eq!(
        reply.result,
        Ok(LocalAnswer::Reply(Bytes::from_static(&[0])))
    );
}

#[test]
fn the_reader_of_a_backup_has_the_permissions_of_its_key() {
    let mut applier = Applier::new(Text::default(), config(1));
    let request = Bytes::from_static(b"read operator");
    for (rights, is_operator) in [(ClientKey::WRITE, 0_u8), (ClientKey::OPERATE, 1)] {
        let key = ClientKey {
            number: 7,
            rights,
            epoch: 0,
        };
        assert_eq!(
            applier.read_as(Some(key), &request),
            Ok(Bytes::from(vec![is_operator]))
        );
    }
}

#[test]
fn a_direct_read_waits_for_a_session_expiry_that_is_due() {
    let mut group = Group::new();
    group.open();
    let (entry, body) = group.request(1, None, "read");
    let node = &mut group.nodes[0];
    let expiry = node.apply_report().next_expiry;

    for (time, expected) in [
        (expiry - TICK, Effect::Queried),
        (expiry, Effect::ReadPostponed),
    ] {
        let read = DirectRead {
            wait: None,
            request: entry.request,
            body: body.clone(),
            received: Instant::ZERO,
            mark: Default::default(),
            number: 1,
            leader_time: Some(time),
        };
        assert_eq!(node.handle(Work::Query(read), &mut |_, _| ()), Ok(expected));
    }
}
