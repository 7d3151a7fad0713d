use super::*;

#[test]
fn a_write_of_an_expired_session_is_refused() {
    let mut log = Log::new(limits());
    let client = log.open();
    assert_eq!(log.write(client, 1, 1), Admission::Execute);
    log.record(client, 1, b"1");

    // The reply is lost, and the session sits idle until it expires.
    log.pass(EXPIRY);
    assert_eq!(log.write(client, 1, 1), Admission::Expired);

    // Nothing revives the session: not time, later sessions or another seq.
    for _ in 0..10 {
        assert_ne!(log.open(), client);
        assert_eq!(log.write(client, 1, 1), Admission::Expired);
        assert_eq!(log.write(client, 2, 1), Admission::Expired);
    }
    assert_eq!(log.table.lookup(client, OWNER, 1), Lookup::NoSession);
}

#[test]
fn a_late_copy_of_an_abandoned_write_is_refused() {
    let mut log = Log::new(limits());
    let client = log.open();
    // The client abandons seq 1 and sends seq 2, which acknowledges it. A delayed copy of seq 1 is
    // ordered afterwards.
    assert_eq!(log.write(client, 2, 2), Admission::Execute);
    assert_eq!(log.write(client, 1, 1), Admission::BelowWindow);
    assert_eq!(log.table.lookup(client, OWNER, 1), Lookup::BelowWindow);

    // The seq stays refused, even for reads.
    assert_eq!(log.read(client, 1, 1), Admission::BelowWindow);
    log.pass(EXPIRY - 2 * TICK);
    assert_eq!(log.write(client, 1, 1), Admission::BelowWindow);
}

#[test]
fn a_read_acknowledges_earlier_seqs_like_a_write() {
    let mut log = Log::new(limits());
    let client = log.open();
    assert_eq!(log.read(client, 2, 2), Admission::Execute);
    assert_eq!(log.write(client, 1, 1), Admission::BelowWindow);
}

#[test]
fn a_request_can_be_below_its_own_first_unacknowledged_seq() {
    let mut log = Log::new(limits());
    let client = log.open();
    assert_eq!(log.write(client, 4, 5), Admission::BelowWindow);
    assert_eq!(log.write(client, 4, 1), Admission::BelowWindow);
    assert_eq!(log.write(client, 5, 1), Admission::Execute);
}

#[test]
fn seqs_may_be_executed_in_any_order() {
    let mut log = Log::new(limits());
    let client = log.open();
    assert_eq!(log.write(client, 7, 6), Admission::Execute);
    log.record(client, 7, b"seven");
    assert_eq!(log.write(client, 6, 6), Admission::Execute);
    log.record(client, 6, b"six");
    // Each write was executed once and has its own reply.
    assert_eq!(body(log.write(client, 6, 6)), b"six"[..]);
    assert_eq!(body(log.write(client, 7, 6)), b"seven"[..]);
}

#[test]
fn log_time_does_not_decrease_with_a_leader_whose_clock_is_behind() {
    let mut log = Log::new(limits());
    let client = log.open();
    log.pass(EXPIRY - 2 * TICK);
    let other = log.open();
    log.time = Instant::ZERO;
    assert_eq!(log.write(other, 1, 1), Admission::Execute);
    assert_eq!(log.table.time(), Instant::ZERO + EXPIRY);

    // `client` expires on schedule despite the leader change, and the last use of `other` counts at
    // log time rather than at the new leader's earlier time.
    log.time = Instant::ZERO + EXPIRY;
    assert_eq!(log.write(client, 1, 1), Admission::Expired);
    assert_eq!(log.write(other, 2, 1), Admission::Execute);
}

#[test]
fn a_duplicate_gets_the_first_reply_with_its_index() {
    let mut log = Log::new(limits());
    let client = log.open();
    assert_eq!(log.write(client, 1, 1), Admission::Execute);
    let first = log.index;
    log.table
        .record(client, 1, first, Some(ReplyStatus::ServiceError), b"no");
    let expected = Remembered::Reply(CachedReply {
        index: first,
        status: Some(ReplyStatus::ServiceError),
        body: "no".into(),
    });
    for _ in 0..3 {
        assert_eq!(
            log.write(client, 1, 1),
            Admission::Duplicate(expected.clone())
        );
        assert_eq!(
            log.table.lookup(client, OWNER, 1),
            Lookup::Executed(expected.clone())
        );
    }

    assert_eq!(log.write(client, 2, 2), Admission::Execute);
    assert_eq!(
        log.write(client, 1, 1),
        Admission::BelowWindow,
        "the client has acknowledged the reply"
    );
    assert_eq!(log.table.cached_replies(), 0);
}

#[test]
fn a_write_without_a_cached_reply_counts_as_executed() {
    let mut log = Log::new(limits());
    let client = log.open();
    assert_eq!(log.write(client, 1, 1), Admission::Execute);
    assert_eq!(
        log.write(client, 1, 1),
        Admission::Duplicate(Remembered::Gone)
    );
}

#[test]
fn a_read_may_be_executed_again_until_it_is_acknowledged() {
    let mut log = Log::new(limits());
    let client = log.open();
    assert_eq!(log.read(client, 1, 1), Admission::Execute);
    assert_eq!(log.read(client, 1, 1), Admission::Execute);
    assert_eq!(log.table.lookup(client, OWNER, 1), Lookup::NotExecuted);
    assert_eq!(log.read(client, 2, 2), Admission::Execute);
    assert_eq!(log.read(client, 1, 1), Admission::BelowWindow);
}

#[test]
fn sessions_are_independent() {
    let mut log = Log::new(limits());
    let a = log.open();
    let b = log.open();
    assert_eq!(log.write(a, 1, 1), Admission::Execute);
    assert_eq!(log.write(b, 1, 1), Admission::Execute);
    assert_eq!(log.write(a, 9, 9), Admission::Execute);
    assert_eq!(log.write(b, 1, 1), Admission::Duplicate(Remembered::Gone));
}

#[test]
fn lookup_changes_nothing() {
    let mut log = Log::new(limits());
    let client = log.open();
    assert_eq!(log.write(client, 1, 1), Admission::Execute);
    log.record(client, 1, b"x");
    let before = log.table.snapshot();
    for seq in [0, 1, 2, 4, 5, u64::MAX] {
        let _ = log.table.lookup(client, OWNER, seq);
        let _ = log.table.lookup(client + 1, OWNER, seq);
    }
    assert_eq!(log.table.snapshot(), before);
}

#[test]
#[should_panic(expected = "is recorded once")]
fn recording_a_reply_twice_panics() {
    let mut log = Log::new(limits());
    let client = log.open();
    assert_eq!(log.write(client, 1, 1), Admission::Execute);
    log.record(client, 1, b"");
    log.record(client, 1, b"");
}

#[test]
#[should_panic(expected = "has not been admitted")]
fn recording_a_reply_to_a_read_panics() {
    let mut log = Log::new(limits());
    let client = log.open();
    assert_eq!(log.read(client, 1, 1), Admission::Execute);
    log.record(client, 1, b"");
}

#[test]
#[should_panic(expected = "opened after session")]
fn opening_a_session_at_an_earlier_index_panics() {
    let mut table = SessionTable::new(limits());
    table.open(5, Instant::ZERO, Sender::new(CLIENT, OWNER, 1));
    table.open(5, Instant::ZERO, Sender::new(CLIENT, OWNER, 1));
}

/// Session ids are log indices, so anyone can guess them.
#[test]
fn a_session_is_unknown_to_clients_with_another_key() {
    let mut log = Log::new(limits());
    let client = log.open();
    assert_eq!(log.write(client, 1, 1), Admission::Execute);
    log.record(client, 1, b"secret");

    for other in [0, OWNER + 1] {
        assert_eq!(log.table.lookup(client, other, 1), Lookup::NoSession);
        let before = log.table.hash();
        let (index, time) = log.next();
        let request = Session {
            client,
            seq: 2,
            first_unacked: 1 << 60,
        };
        assert_eq!(
            log.table
                .admit(request, index, time, false, Sender::new(CLIENT, other, 1)),
            Admission::Expired
        );
        log.table.advance(time);
        assert_ne!(log.table.hash(), before, "the hash covers log time");
    }
    assert_eq!(
        log.write(client, 2, 1),
        Admission::Execute,
        "the other clients have changed nothing"
    );
}
