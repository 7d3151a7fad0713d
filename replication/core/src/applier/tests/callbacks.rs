//! Timers, session callbacks and events.

use std::cell::RefCell;

use super::*;
use crate::service::table::Table;
use crate::service::{BoxError, SessionEnd, Timeline, UnixTime};

/// Records its callbacks. `timer ID MS` sets a timer, and `tell ID TEXT` sends an event.
#[derive(Default)]
struct Diary(RefCell<String>);

impl StateMachine for Diary {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, _: &mut Reply) {
        let words: Vec<&str> = str::from_utf8(request).unwrap().split(' ').collect();
        let id = words[1].parse().unwrap();
        match words[0] {
            "timer" => {
                let millis: u64 = words[2].parse().unwrap();
                context
                    .set_timer(id, Instant::from_nanos(millis * 1_000_000))
                    .unwrap();
            }
            "tell" => context.send_bytes(ClientId(id), words[2].to_owned()),
            other => panic!("{other}"),
        }
    }

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        *self.0.get_mut() += &format!("{id}@{} ", context.index());
        if id == 9 {
            context.set_timer(9, Instant::ZERO).unwrap();
        }
        if id == 13 {
            panic!("13 brings bad luck");
        }
    }

    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>) {
        *self.0.get_mut() += &format!("+{}@{} ", client.0, context.index());
    }

    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>) {
        *self.0.get_mut() += &format!("{reason:?}{}@{} ", client.0, context.index());
        if context.timeline().begins_at(context.index()) {
            *self.0.get_mut() += &format!("token {} ", context.token());
        }
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.borrow().clone().into_bytes()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        *self.0.get_mut() = String::from_utf8(snapshot.to_vec())?;
        Ok(())
    }
}

/// A single node and the packets it has sent.
struct Node {
    applier: Applier,
    sent: Vec<Received>,
}

impl Node {
    fn new() -> Self {
        let mut config = config(1);
        config.settings.sessions.sessions_max = 2;
        Self {
            applier: Applier::new(Diary::default(), config),
            sent: Vec::new(),
        }
    }

    /// Applies an entry at log time `millis`. This node's id is 1.
    fn apply(
        &mut self,
        millis: u64,
        replier: u16,
        entry: Entry,
        body: Bytes,
    ) -> Result<Effect, ApplyPanic> {
        let time = Instant::from_nanos(millis * 1_000_000);
        let request = RequestHead {
            body_len: body.len() as u32,
            ..entry.request
        };
        let entry = Entry {
            time,
            replier: NodeId(replier),
            request,
            ..entry
        };

        let index = self.applier.applied() + 1;
        let sent = &mut self.sent;
        let work = Work::Apply(Committed {
            index,
            entry,
            body,
            received: Instant::ZERO,
            replayed: false,
            part: Part::WHOLE,
        });
        self.applier
            .handle(work, &mut |to, packet| sent.push(receive(1, to, &packet)))
    }

    fn write(&mut self, millis: u64, request: &'static str) -> Result<Effect, ApplyPanic> {
        let entry = Entry {
            kind: EntryKind::Request,
            ..Entry::term_start()
        };
        self.apply(millis, 2, entry, Bytes::from_static(request.as_bytes()))
    }

    fn open(&mut self, millis: u64, own_expiry: u64) -> u64 {
        let session = Some(Session {
            client: 0,
            seq: 7,
            first_unacked: own_expiry * 1_000_000,
        });
        let request = RequestHead {
            client: client(),
            session,
            ..RequestHead::NONE
        };
        let entry = Entry {
            kind: EntryKind::SessionOpen,
            request,
            ..Entry::term_start()
        };
        self.apply(millis, 2, entry, Bytes::new()).unwrap();
        self.applier.applied()
    }

    fn tick_entry(&mut self, millis: u64, replier: u16, updates: &[(u64, u64, bool)]) {
        let update = |&(client, acknowledged, closes): &(u64, u64, bool)| SessionUpdate {
            key: 0,
            key_epoch: 0,
            client,
            acknowledged,
            end: closes.then_some(SessionEnd::Closed),
            address: super::client(),
            rid: 3,
            number: 0,
        };
        let body = TickEntry {
            timers_max: 16,
            updates: updates.iter().map(update).collect(),
            ..TickEntry::default()
        }
        .emit();
        let entry = Entry {
            kind: EntryKind::Tick,
            ..Entry::term_start()
        };
        self.apply(millis, replier, entry, body).unwrap();
    }

    fn fire(&mut self, millis: u64, timers_max: u16) -> Result<Effect, ApplyPanic> {
        let body = TickEntry {
            timers_max,
            ..TickEntry::default()
        }
        .emit();
        self.apply(
            millis,
            1,
            Entry::tick(NodeId(1), body.len(), Instant::ZERO),
            body,
        )
    }

    /// Takes the callbacks recorded so far.
    fn diary(&mut self) -> String {
        self.applier.service().downcast::<Diary>().0.take()
    }
}

#[test]
fn due_timers_fire_only_in_ticks_and_up_to_their_count() {
    let mut node = Node::new();
    for request in ["timer 5 20", "timer 6 10", "timer 7 21", "timer 8 30"] {
        node.write(1, request).unwrap();
    }
    assert_eq!(
        node.applier.apply_report().next_timer,
        Instant::from_nanos(10_000_000)
    );

    // The write moves a timer that is overdue.
    node.write(40, "timer 7 50").unwrap();
    node.fire(40, 0).unwrap();
    assert_eq!(node.diary(), "");

    for (fired, has_backlog, added) in [("6@7 5@7 ", true, 4), ("8@8 ", false, 0)] {
        node.fire(40, 2).unwrap();
        assert_eq!(node.diary(), fired);
        let run = node.applier.apply_report().timer_run;
        assert_eq!((run.has_backlog, run.added), (has_backlog, added));
    }
    assert_eq!(
        node.applier.apply_report().next_timer,
        Instant::from_nanos(50_000_000)
    );
}

#[test]
fn a_timer_in_the_past_fires_once_with_a_later_entry() {
    let mut node = Node::new();
    node.write(10, "timer 5 1").unwrap();
    assert_eq!(
        (node.diary(), node.applier.apply_report().next_timer),
        (String::new(), Instant::from_nanos(10_000_001))
    );

    // This entry was ordered in the same batch.
    node.tick_entry(10, 1, &[]);
    assert_eq!(node.diary(), "");
    node.tick_entry(11, 1, &[]);
    node.tick_entry(12, 1, &[]);
    assert_eq!(node.diary(), "5@3 ");

    // A timer that keeps rearming itself in the past fires once per entry.
    node.write(13, "timer 9 1").unwrap();
    node.tick_entry(14, 1, &[]);
    node.tick_entry(15, 1, &[]);
    assert_eq!(node.diary(), "9@6 9@7 ");
}

#[test]
fn a_session_that_expires_with_the_first_entry_of_a_timeline_gets_its_first_token() {
    let mut node = Node::new();
    node.open(1, 100);

    let timeline = Timeline::default().next(2, Instant::ZERO, UnixTime::from_nanos(700_000));
    let cluster = ClusterId::UNKNOWN.complete_with(1);
    let body = Settings {
        cluster,
        timeline,
        ..config(1).settings.with_service_version(1)
    }
    .emit();
    node.apply(500, 2, Entry::settings(body.len(), Instant::ZERO), body)
        .unwrap();
    assert_eq!(node.diary(), "+1@1 Evicted1@2 token 700 ");
}

#[test]
fn the_service_learns_why_sessions_end() {
    let mut node = Node::new();
    let short = node.open(0, 500);
    let long = node.open(0, 0);
    assert_eq!(
        node.applier.apply_report().next_expiry,
        Instant::from_nanos(500_000_000)
    );
    node.tick_entry(300, 1, &[(short, 0, false)]);
    node.tick_entry(799, 1, &[]);
    assert_eq!(node.diary(), "+1@1 +2@2 ");

    node.write(800, "timer 5 900").unwrap();
    assert_eq!(node.diary(), "Expired1@5 ");

    let third = node.open(900, 0);
    node.open(901, 0);
    assert_eq!((node.diary(), long), ("+6@6 Evicted2@7 +7@7 ".into(), 2));

    node.tick_entry(902, 1, &[(long, 0, false), (third, 0, true)]);
    assert_eq!(node.diary(), "5@8 Closed6@8 ");

    let status = |received: &Received| {
        (
            received.extensions.session.unwrap().client,
            received.extensions.status,
        )
    };
    let replies: Vec<_> = node.sent.iter().map(status).collect();
    assert_eq!(
        replies,
        [
            (short, None),
            (long, Some(ReplyStatus::Expired)),
            (third, None)
        ]
    );
}

#[test]
fn the_replier_sends_the_events_of_its_entry() {
    let mut node = Node::new();
    let session = node.open(0, 0);
    node.write(1, "tell 1 elsewhere").unwrap();
    assert_eq!(node.sent, [], "node 2 sends it");

    let entry = Entry {
        kind: EntryKind::Request,
        ..Entry::term_start()
    };
    node.apply(2, 1, entry, Bytes::from_static(b"tell 1 here"))
        .unwrap();
    node.apply(2, 1, entry, Bytes::from_static(b"tell 4 nobody"))
        .unwrap();

    let messages = |sent: &mut Vec<Received>| -> Vec<(u64, u64, Vec<u8>)> {
        let events = sent
            .drain(..)
            .filter(|received| received.kind == MessageType::Event);
        events
            .map(|event| (event.extensions.session.unwrap(), event.body))
            .map(|(session, body)| (session.seq, session.first_unacked, body))
            .collect()
    };
    assert_eq!(messages(&mut node.sent), [(2, 1, b"here".to_vec())]);
    let counters = *node.applier.counters();
    assert_eq!(
        (counters.messages_sent, counters.messages_without_session),
        (1, 1)
    );

    // Events aren't retransmitted once acknowledged, or to another key.
    let repeat = |node: &mut Node, key| {
        let sent = &mut node.sent;
        let gap = 1..3;
        let sack = r2p2::wire::Sack {
            newest: 2,
            room: 1000,
            gaps: vec![gap],
            ..Default::default()
        };
        let work = Work::Retransmit {
            now: Instant::ZERO,
            client: session,
            key,
            number: 1,
            sack,
        };
        node.applier
            .handle(work, &mut |to, packet| sent.push(receive(1, to, &packet)))
            .unwrap();
        messages(&mut node.sent)
    };

    node.tick_entry(3, 2, &[(session, 1, false)]);
    assert_eq!(
        [5, 0].map(|key| repeat(&mut node, key)),
        [vec![], vec![(2, 2, b"here".to_vec())]]
    );
    node.tick_entry(4, 2, &[(session, 2, false)]);
    assert!(!node.applier.apply_report().has_messages);
}

#[test]
fn skipping_a_timer_that_panics_loses_no_other() {
    let mut node = Node::new();
    for request in ["timer 12 5", "timer 13 5", "timer 14 5"] {
        node.write(1, request).unwrap();
    }
    let snapshot = node.applier.snapshot();

    let panic = node.fire(6, 16).unwrap_err();
    assert!(
        panic
            .to_string()
            .contains("13 brings bad luck (while handling a timer)"),
        "{panic}"
    );
    assert_eq!(node.applier.halted(), Some(4));
    let skip = node.applier.halt().unwrap().skip();

    node.applier.restore(&mut &snapshot[..]).unwrap();
    node.applier
        .handle(Work::Skip(4, skip), &mut |_, _| ())
        .unwrap();
    node.fire(6, 16).unwrap();
    node.tick_entry(200, 1, &[]);
    assert_eq!(
        (node.diary(), node.applier.timers().len()),
        ("12@4 14@5 ".to_owned(), 0)
    );
}

#[test]
fn a_skipped_write_loses_no_timer_or_session_end() {
    let mut node = Node::new();
    node.open(1, 100);
    node.write(1, "timer 5 150").unwrap();
    let snapshot = node.applier.snapshot();

    node.write(200, "boom 0").unwrap_err();
    let skip = node.applier.halt().unwrap().skip();
    node.applier.restore(&mut &snapshot[..]).unwrap();
    node.applier
        .handle(Work::Skip(3, skip), &mut |_, _| ())
        .unwrap();

    assert_eq!(node.write(200, "boom 0"), Ok(Effect::Skipped));
    node.fire(200, 16).unwrap();
    assert_eq!(node.diary(), "+1@1 Expired1@3 5@4 ");
}

/// Generates two ids per call. Each write sets two timers, which fire with the next tick.
#[derive(Default)]
struct IdTaker(Vec<u128>);

impl StateMachine for IdTaker {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, _: &Bytes, context: &mut Context<'_>, _: &mut Reply) {
        self.0.extend([context.new_id(), context.new_id()]);
        for timer in [1, 2] {
            context.set_timer(timer, Instant::ZERO).unwrap();
        }
    }

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn timer(&mut self, _: u64, context: &mut Context<'_>) {
        self.0.extend([context.new_id(), context.new_id()]);
    }

    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

/// Returns the ids from a write, two timers and another write, in a timeline that starts at Unix
/// time `start_s`.
fn ids_in_cluster(cluster: u64, start_s: u64) -> Vec<u128> {
    let date = UnixTime::EPOCH + Duration::from_secs(start_s);
    let mut config = config(1);
    config.settings.cluster = ClusterId::UNKNOWN.complete_with(cluster);
    config.settings.timeline = Timeline::default().next(1, Instant::ZERO, date);

    let mut node = Node {
        applier: Applier::new(IdTaker::default(), config),
        sent: Vec::new(),
    };
    node.write(1, "first").unwrap();
    node.fire(2, 16).unwrap();
    node.write(2, "second").unwrap();
    node.applier.service().downcast::<IdTaker>().0.clone()
}

#[test]
fn new_ids_differ_between_uses_timers_and_clusters_and_are_keys_of_a_table() {
    let start_s = 1_800_000_000;
    let rising = [ids_in_cluster(1, start_s), ids_in_cluster(2, start_s + 60)].concat();
    assert_eq!(rising.len(), 16);
    assert!(
        rising.is_sorted_by(|earlier, later| earlier < later),
        "{rising:x?}"
    );

    let mut table: Table<u128, u64> = rising.iter().copied().zip(0..).collect();
    assert_eq!(table.iter().map(|(id, _)| id).collect::<Vec<_>>(), rising);
    assert_eq!(table.get(&rising[5]), Some(5));

    // With a wrong clock, this cluster repeats the first one's tokens.
    for id in ids_in_cluster(3, start_s) {
        table.put(&id, &0);
    }
    assert_eq!(table.len(), 24);
}
