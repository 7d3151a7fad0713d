use super::*;

#[test]
fn seqs_at_the_end_of_the_window_and_one_past_it() {
    let mut log = Log::new(limits());
    let client = log.open();
    assert_eq!(log.write(client, 10 + WINDOW - 1, 10), Admission::Execute);
    assert_eq!(log.write(client, 10 + WINDOW, 10), Admission::AboveWindow);
    assert_eq!(log.read(client, 10 + WINDOW, 10), Admission::AboveWindow);
    assert_eq!(
        log.table.lookup(client, OWNER, 10 + WINDOW),
        Lookup::NotExecuted
    );
    assert_eq!(log.write(client, 10, 10), Admission::Execute);

    // The rejected request can still be executed later, once.
    assert_eq!(log.write(client, 10 + WINDOW, 11), Admission::Execute);
    assert_eq!(
        log.write(client, 10 + WINDOW, 11),
        Admission::Duplicate(Remembered::Gone)
    );

    // The largest possible seqs.
    assert_eq!(log.write(client, u64::MAX, 11), Admission::AboveWindow);
    assert_eq!(log.write(client, u64::MAX, u64::MAX), Admission::Execute);
    assert_eq!(
        log.write(client, u64::MAX, u64::MAX),
        Admission::Duplicate(Remembered::Gone)
    );
    assert_eq!(log.write(client, 0, 0), Admission::BelowWindow);
}

#[test]
fn a_session_expires_when_it_is_unused_for_long_enough() {
    let mut log = Log::new(limits());
    let client = log.open();
    for _ in 0..3 {
        log.pass(EXPIRY - TICK - TICK);
        assert_eq!(
            log.read(client, 1, 1),
            Admission::Execute,
            "used just before it expires"
        );
    }
    log.pass(EXPIRY - TICK);
    assert_eq!(log.read(client, 1, 1), Admission::Expired);
    assert_eq!(log.table.counters().expired, 1);
}

#[test]
fn every_use_counts_for_expiry() {
    let mut log = Log::new(limits());
    let client = log.open();
    assert_eq!(log.write(client, 5, 5), Admission::Execute);
    for (seq, what) in [(5, "a duplicate"), (1, "below"), (u64::MAX, "above")] {
        log.pass(EXPIRY / 2);
        assert_ne!(log.write(client, seq, 5), Admission::Expired, "{what}");
    }
}

#[test]
fn entries_without_a_session_advance_log_time() {
    let mut log = Log::new(limits());
    log.open();
    log.pass(EXPIRY);
    log.table.advance(log.time);
    assert!(log.table.is_empty());
}

#[test]
fn sessions_max_ends_the_least_recently_used() {
    let mut log = Log::new(SessionLimits {
        sessions_max: 3,
        ..limits()
    });
    let clients = [log.open(), log.open(), log.open()];
    assert_eq!((log.table.len(), log.table.counters().evicted), (3, 0));

    // Reads and duplicates count as use too.
    assert_eq!(log.write(clients[1], 1, 1), Admission::Execute);
    assert_eq!(log.read(clients[0], 1, 1), Admission::Execute);
    assert_eq!(
        log.write(clients[1], 1, 1),
        Admission::Duplicate(Remembered::Gone)
    );

    let newest = log.open();
    assert_eq!((log.table.len(), log.table.counters().evicted), (3, 1));
    assert_eq!(log.write(clients[2], 1, 1), Admission::Expired);
    for client in [clients[0], clients[1], newest] {
        assert_ne!(log.write(client, 2, 1), Admission::Expired);
    }
}

#[test]
fn a_limit_of_one_session_works() {
    let mut log = Log::new(SessionLimits {
        sessions_max: 1,
        ..limits()
    });
    let first = log.open();
    let second = log.open();
    assert_eq!(log.write(first, 1, 1), Admission::Expired);
    assert_eq!(log.write(second, 1, 1), Admission::Execute);
}

#[test]
fn replies_are_evicted_in_log_order() {
    let capacity = 3 * (REPLY_OVERHEAD + 10);
    let mut log = Log::new(SessionLimits {
        cache_bytes_max: capacity,
        ..limits()
    });
    let a = log.open();
    let b = log.open();

    // The log order is b1, a2, a1. It differs from the order of seqs and from the age of the
    // sessions.
    for (client, seq) in [(b, 1), (a, 2), (a, 1)] {
        assert_eq!(log.write(client, seq, 1), Admission::Execute);
        log.record(client, seq, &[0; 10]);
    }
    assert_eq!(
        (
            log.table.cached_bytes(),
            log.table.counters().replies_evicted
        ),
        (capacity, 0)
    );

    assert_eq!(log.write(a, 3, 1), Admission::Execute);
    log.record(a, 3, &[]);
    assert_eq!(
        (
            log.table.cached_replies(),
            log.table.counters().replies_evicted
        ),
        (3, 1)
    );
    assert_eq!(log.write(b, 1, 1), Admission::Duplicate(Remembered::Gone));
    for (client, seq) in [(a, 2), (a, 1), (a, 3)] {
        assert!(matches!(
            log.write(client, seq, 1),
            Admission::Duplicate(Remembered::Reply(_))
        ));
    }

    // A long reply replaces several others.
    assert_eq!(log.write(b, 2, 1), Admission::Execute);
    log.record(b, 2, &vec![0; capacity - REPLY_OVERHEAD]);
    assert_eq!(
        (log.table.cached_replies(), log.table.cached_bytes()),
        (1, capacity)
    );
}

#[test]
fn a_reply_longer_than_the_cache_evicts_nothing() {
    let capacity = 2 * REPLY_OVERHEAD;
    let mut log = Log::new(SessionLimits {
        cache_bytes_max: capacity,
        ..limits()
    });
    let client = log.open();
    assert_eq!(log.write(client, 1, 1), Admission::Execute);
    log.record(client, 1, b"short");
    assert_eq!(log.write(client, 2, 1), Admission::Execute);
    log.record(client, 2, &vec![0; capacity - REPLY_OVERHEAD + 1]);
    assert_eq!(body(log.write(client, 1, 1)), b"short"[..]);
    assert_eq!(
        log.write(client, 2, 1),
        Admission::Duplicate(Remembered::Gone)
    );
    assert_eq!(log.table.counters().replies_evicted, 1);
}

#[test]
fn a_cache_of_size_zero_works() {
    let mut log = Log::new(SessionLimits {
        cache_bytes_max: 0,
        ..limits()
    });
    let client = log.open();
    assert_eq!(log.write(client, 1, 1), Admission::Execute);
    log.record(client, 1, b"");
    assert_eq!(
        log.write(client, 1, 1),
        Admission::Duplicate(Remembered::Gone)
    );
}

#[test]
fn the_end_of_a_session_frees_its_replies() {
    let mut log = Log::new(SessionLimits {
        sessions_max: 1,
        ..limits()
    });
    let client = log.open();
    for seq in 1..=4 {
        assert_eq!(log.write(client, seq, 1), Admission::Execute);
        log.record(client, seq, b"reply");
    }
    assert_eq!(log.table.cached_bytes(), 4 * (REPLY_OVERHEAD + 5));
    log.open();
    assert_eq!(
        (log.table.cached_bytes(), log.table.cached_replies()),
        (0, 0)
    );
}

/// A client that keeps opening sessions only evicts its own (docs/internals/protocol/keys.md).
#[test]
fn a_full_table_ends_sessions_of_the_key_that_has_the_most() {
    let mut log = Log::new(SessionLimits {
        sessions_max: 200,
        ..limits()
    });
    let open = |log: &mut Log, owner| {
        let (index, time) = log.next();
        log.table.open(index, time, Sender::new(CLIENT, owner, 1))
    };
    let own: Vec<u64> = (0..3).map(|_| log.open()).collect();
    let other = open(&mut log, 8);
    let greedy: Vec<u64> = (0..1000).map(|_| open(&mut log, 9)).collect();
    assert_eq!(log.table.len(), 200);
    for client in own {
        assert_eq!(log.write(client, 1, 1), Admission::Execute);
    }
    assert_ne!(log.table.lookup(other, 8, 1), Lookup::NoSession);

    // A newcomer also evicts one of the greedy client's sessions.
    let newcomer = open(&mut log, 10);
    assert_ne!(log.table.lookup(newcomer, 10, 1), Lookup::NoSession);
    assert_ne!(log.table.lookup(other, 8, 1), Lookup::NoSession);
    let left = greedy
        .iter()
        .filter(|client| log.table.lookup(**client, 9, 1) != Lookup::NoSession)
        .count();
    assert_eq!(left, 200 - 5);

    // A restored table makes the same choices.
    let mut restored = SessionTable::restore(*log.table.limits(), &log.table.snapshot()).unwrap();
    for _ in 0..3 {
        let (index, time) = log.next();
        log.table.open(index, time, Sender::new(CLIENT, 8, 1));
        restored.open(index, time, Sender::new(CLIENT, 8, 1));
        assert_eq!(restored.hash(), log.table.hash());
    }
}

#[test]
fn a_full_cache_evicts_replies_of_the_key_that_has_the_most() {
    let address = "10.0.0.1:1".parse().unwrap();
    // With 100, none of the greedy key's replies is among the oldest.
    for modest in [1, 100] {
        let mut table = SessionTable::new(SessionLimits {
            cache_bytes_max: 300 * REPLY_OVERHEAD,
            ..Default::default()
        });
        let mut indexes = 1..;
        for (owner, count) in [(2, modest), (3, 1000)] {
            let client = table.open(
                indexes.next().unwrap(),
                Instant::ZERO,
                Sender::new(address, owner, 1),
            );
            for (seq, index) in (1..=count).zip(&mut indexes) {
                let request = Session {
                    client,
                    seq,
                    first_unacked: 1,
                };
                table.admit(
                    request,
                    index,
                    Instant::ZERO,
                    false,
                    Sender::new(address, owner, 1),
                );
                table.record(client, seq, index, None, b"");
            }
        }
        assert_eq!(table.cached_replies(), 300);
        assert!((1..=modest).all(|seq| matches!(
            table.lookup(1, 2, seq),
            Lookup::Executed(Remembered::Reply(_))
        )));
    }
}

#[test]
fn a_refusal_that_leaves_the_cache_stays_a_refusal() {
    let mut log = Log::new(SessionLimits {
        cache_bytes_max: REPLY_OVERHEAD + 1,
        ..limits()
    });
    let client = log.open();
    for (seq, status) in [(1, Some(ReplyStatus::Refused)), (2, None), (3, None)] {
        log.write(client, seq, 1);
        log.table.record(client, seq, log.index, status, b"x");
    }

    log.table = SessionTable::restore(*log.table.limits(), &log.table.snapshot()).unwrap();
    assert_eq!(
        log.write(client, 1, 1),
        Admission::Duplicate(Remembered::Refused)
    );
    assert_eq!(
        log.write(client, 2, 1),
        Admission::Duplicate(Remembered::Gone)
    );

    // A seq that reuses the refused one's bit in the ring isn't refused.
    log.write(client, 65, 60);
    assert_eq!(
        log.write(client, 65, 60),
        Admission::Duplicate(Remembered::Gone)
    );
    assert_eq!(log.table.check(), Ok(()));
}
