use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(prerequisites::sample_size(256, 32)))]

    #[test]
    fn behaves_like_the_model(
        steps in prop::collection::vec(step(), 1..300),
        sessions_max in 1usize..5,
        seq_window in 1u64..12,
        cache_bytes_max in 0usize..(6 * REPLY_OVERHEAD),
        restore_at in any::<prop::sample::Index>(),
    ) {
        let limits = SessionLimits { sessions_max, seq_window, cache_bytes_max, ..limits() };
        let mut model = Model { limits, ..Model::default() };
        let mut tables = vec![SessionTable::new(limits), SessionTable::new(limits)];
        let mut time = Instant::ZERO;
        let mut opened = vec![0, 1];
        let mut executed = BTreeSet::new();
        let mut fences: BTreeMap<u64, u64> = BTreeMap::new();
        let restore_at = restore_at.index(steps.len());

        for (at, step) in steps.into_iter().enumerate() {
            let index = at as u64 + 1;
            time += step.pass;
            match step.event {
                Event::WithoutSession => {
                    model.advance(time);
                    for table in &mut tables {
                        table.advance(time);
                    }
                }
                Event::Open => {
                    model.open(index, time);
                    opened.push(index);
                    for table in &mut tables {
                        prop_assert_eq!(table.open(index, time, SENDER), index);
                    }
                }
                Event::Request { client, seq, first_unacked, read_only, reply } => {
                    // Mostly a recent session, and seqs around its window.
                    let client = opened[opened.len() - 1 - client.min(opened.len() - 1)];
                    let base = fences.get(&client).copied().unwrap_or(0);
                    let first_unacked = (base + first_unacked).saturating_sub(2);
                    let seq = (base + seq).saturating_sub(4);
                    let request = Session { client, seq, first_unacked };
                    let expected = model.admit(request, index, time, read_only);
                    for table in &mut tables {
                        let actual = table.admit(request, index, time, read_only, SENDER);
                        prop_assert_eq!(actual, expected.clone());
                    }

                    if expected != Admission::Expired {
                        let fence = fences.entry(client).or_default();
                        *fence = first_unacked.max(*fence);
                        // Nothing below the window is executed, and each write within it exactly
                        // once.
                        let inside = (*fence..*fence + seq_window).contains(&seq);
                        let new = read_only || !executed.contains(&(client, seq));
                        if !executed.contains(&(client, seq)) {
                            prop_assert_eq!(expected == Admission::Execute, inside && new);
                        }
                    }
                    if expected == Admission::Execute && !read_only {
                        prop_assert!(executed.insert((client, seq)), "executed twice");
                        if let Some(len) = reply {
                            let body = vec![index as u8; len];
                            model.record(client, seq, index, &body);
                            for table in &mut tables {
                                table.record(client, seq, index, None, &body);
                            }
                        }
                    }
                }
            }

            if at == restore_at {
                let restored = SessionTable::restore(limits, &tables[0].snapshot());
                tables.push(restored.map_err(|error| TestCaseError::fail(error.to_string()))?);
            }
            for table in &tables {
                prop_assert_eq!(table.hash(), tables[0].hash());
                prop_assert_eq!(table.check(), Ok(()));
                prop_assert!(table.len() <= sessions_max);
                prop_assert!(table.cached_bytes() <= cache_bytes_max);
                prop_assert!(
                    table.sessions.iter().all(|session| session.window.len() <= seq_window)
                );
                prop_assert_eq!(table.len(), model.sessions.len());
                prop_assert_eq!(table.cached_replies(), model.replies.len());
            }
        }
        for table in &tables {
            prop_assert_eq!(table.snapshot(), tables[0].snapshot());
        }
    }

    #[test]
    fn different_histories_have_different_hashes(
        len in 1usize..20,
        change in any::<prop::sample::Index>(),
    ) {
        let run = |changed: Option<usize>| {
            let mut log = Log::new(limits());
            let client = log.open();
            for at in 0..len {
                let seq = at as u64 % WINDOW + 1;
                match (changed == Some(at), log.write(client, seq, 1)) {
                    (true, Admission::Execute) => log.record(client, seq, b"another"),
                    (true, _) => log.pass(TICK),
                    (false, Admission::Execute) => log.record(client, seq, b"reply"),
                    (false, _) => {}
                }
            }
            log.read(client, 1, 1);
            log.table.hash()
        };
        prop_assert_ne!(run(None), run(Some(change.index(len))));
        prop_assert_eq!(run(None), run(None));
    }

    #[test]
    fn restore_never_panics(
        at in any::<prop::sample::Index>(),
        word in prop_oneof![any::<u64>(), 0..10u64],
        bytes in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let _ = SessionTable::restore(limits(), &bytes);
        let mut snapshot = sample().snapshot();
        let at = at.index(snapshot.len() - 8);
        snapshot[at..at + 8].copy_from_slice(&word.to_be_bytes());
        let _ = SessionTable::restore(limits(), &snapshot);
    }
}

#[derive(Clone, Debug)]
struct Step {
    pass: Duration,
    event: Event,
}

#[derive(Clone, Debug)]
enum Event {
    WithoutSession,
    Open,
    Request {
        client: usize,
        seq: u64,
        first_unacked: u64,
        read_only: bool,
        reply: Option<usize>,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let request = (
        0usize..6,
        0u64..14,
        0u64..4,
        any::<bool>(),
        prop::option::of(0usize..REPLY_OVERHEAD),
    )
        .prop_map(
            |(client, seq, first_unacked, read_only, reply)| Event::Request {
                client,
                seq,
                first_unacked,
                read_only,
                reply,
            },
        );
    let event = prop_oneof![
        1 => Just(Event::WithoutSession),
        2 => Just(Event::Open),
        20 => request,
    ];
    let pass = prop_oneof![10 => Just(Duration::ZERO), 10 => Just(TICK), 1 => Just(EXPIRY - TICK)];
    (pass, event).prop_map(|(pass, event)| Step { pass, event })
}

/// A naive reference implementation.
#[derive(Default)]
struct Model {
    limits: SessionLimits,
    time: Instant,
    /// Least recently used first.
    sessions: Vec<ModelSession>,
    /// Client id, seq and reply, in log order.
    replies: Vec<(u64, u64, CachedReply)>,
}

struct ModelSession {
    client: u64,
    used: Instant,
    first_unacked: u64,
    executed: BTreeSet<u64>,
}

impl Model {
    fn advance(&mut self, time: Instant) {
        self.time = self.time.max(time);
        let now = self.time;
        let expiry = self.limits.session_expiry;
        self.sessions
            .retain(|session| now.since(session.used) < expiry);
        self.forget();
    }

    fn open(&mut self, index: u64, time: Instant) {
        self.advance(time);
        if self.sessions.len() == self.limits.sessions_max {
            self.sessions.remove(0);
        }
        let executed = BTreeSet::new();
        self.sessions.push(ModelSession {
            client: index,
            used: self.time,
            first_unacked: 0,
            executed,
        });
        self.forget();
    }

    fn admit(
        &mut self,
        request: Session,
        _index: u64,
        time: Instant,
        read_only: bool,
    ) -> Admission {
        self.advance(time);
        let Some(at) = self
            .sessions
            .iter()
            .position(|session| session.client == request.client)
        else {
            return Admission::Expired;
        };
        let mut session = self.sessions.remove(at);
        session.used = self.time;
        session.first_unacked = session.first_unacked.max(request.first_unacked);
        let admission = if request.seq < session.first_unacked {
            Admission::BelowWindow
        } else if request.seq >= session.first_unacked + self.limits.seq_window {
            Admission::AboveWindow
        } else if session.executed.contains(&request.seq) {
            let cached = self
                .replies
                .iter()
                .find(|cached| (cached.0, cached.1) == (request.client, request.seq));
            Admission::Duplicate(cached.map_or(Remembered::Gone, |cached| {
                Remembered::Reply(cached.2.clone())
            }))
        } else {
            if !read_only {
                session.executed.insert(request.seq);
            }
            Admission::Execute
        };
        self.sessions.push(session);
        self.forget();
        admission
    }

    fn record(&mut self, client: u64, seq: u64, index: u64, body: &[u8]) {
        if charged_bytes(body) <= self.limits.cache_bytes_max {
            let reply = CachedReply {
                index,
                status: None,
                body: Bytes::copy_from_slice(body),
            };
            self.replies.push((client, seq, reply));
            while self
                .replies
                .iter()
                .map(|cached| charged_bytes(&cached.2.body))
                .sum::<usize>()
                > self.limits.cache_bytes_max
            {
                self.replies.remove(0);
            }
        }
    }

    /// Drops the replies that no client can ask for anymore.
    fn forget(&mut self) {
        let sessions = &self.sessions;
        self.replies.retain(|&(client, seq, _)| {
            sessions
                .iter()
                .any(|session| session.client == client && seq >= session.first_unacked)
        });
    }
}
