//! The debug log of a cluster. See docs/operations/operating.md#logs.

use std::fmt::{self, Write};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lab::Scenario;
use r2p2::client::{Class, Outcome};
use simulator::Party;
use simulator::registers::Request::Add;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

use super::operator::lead;
use crate::common::{MS, SECOND};

/// A cluster serves a steady load and refuses oversized requests. A follower is cut off twice, and
/// returns first from the log and then from a snapshot. It's made the leader, and crashes.
#[test]
fn the_debug_log_tells_what_changed_and_nothing_else() {
    // While there is only one subscriber, `tracing` lets the first thread that reaches a statement
    // decide for all threads whether it's enabled, and that may be another test's.
    let _second = Dispatch::new(NoSubscriber::new());
    let log = Log::default();
    let _guard = tracing::subscriber::set_default(log.clone());

    let setup = Scenario::cluster(3).with(|config| {
        config.node.limits.retention.entries_max = 100;
        config.node.limits.request_max = 1000;
        config.client.request_max = 2000;
    });
    let mut s = setup.registers();
    let [leader, f, _] = s.cast();
    write(&mut s, 10);
    s.run_for(100 * MS);
    log.take();

    write(&mut s, 1000);
    assert_eq!(log.take(), [""; 0], "a steady load");

    for _ in 0..100 {
        let outcome = s.client(0).call((Class::Write, vec![0; 1001]));
        assert!(matches!(outcome, Outcome::TooLarge { .. }), "{outcome:?}");
        s.run_for(10 * MS);
    }
    s.run_for(6 * SECOND);
    let lines = log.expect(&[
        format!("started refusing requests node=n{leader} reason=\"too large\""),
        format!("stopped refusing requests node=n{leader} reason=\"too large\" refused=100"),
    ]);
    assert_eq!(lines, 2 * 3, "two for each node");

    // The follower keeps asking for pre-votes. It then needs more than one window of entries, and
    // is so far away that this takes several ticks.
    s.network_mut().set_distance(Party::Node(f), MS);
    miss(&mut s, f, 90);
    let lines = log.expect(&[
        format!("a follower is silent node=n{leader} follower=n{f}"),
        format!("the suspected leader is alive node=n{f} leader=n{leader}"),
        format!("a follower is catching up node=n{leader} follower=n{f}"),
        format!("a follower is in step node=n{leader} follower=n{f}"),
    ]);
    assert!(lines < 20, "{lines} lines");

    s.network_mut().set_distance(Party::Node(f), Duration::ZERO);
    miss(&mut s, f, 200);
    log.expect(&[
        format!("asking for a snapshot node=n{f}"),
        "preparing a snapshot for a member".to_owned(),
        "took a snapshot".to_owned(),
        format!("downloading a snapshot node=n{f}"),
        format!("downloaded the snapshot; verifying it node=n{f}"),
        format!("installed snapshot node=n{f}"),
        format!("caught up after the snapshot node=n{f}"),
    ]);

    lead(&mut s, f);
    s.run_for(100 * MS);
    log.expect(&[
        format!("started a leadership transfer; ordering nothing until it ends node=n{leader}"),
        format!("received MsgTimeoutNow from n{leader}"),
        format!("following a leader node=n{leader} leader=n{f}"),
    ]);

    s.node_mut(f).kill();
    let next = s.until_another_leads(f);
    s.run_for(100 * MS);
    log.expect(&[
        format!("the leader is suspected node=n{next}"),
        format!("became pre-candidate at term 2 node=n{next}"),
        format!("cast vote for n{next}"),
        format!("became leader at term 3 node=n{next}"),
        format!("committed the first entry of the term node=n{next} term=3"),
        format!("a follower is silent node=n{next} follower=n{f}"),
    ]);
}

/// Executes `count` writes of the maximum size, about one per millisecond.
fn write(s: &mut Scenario, count: usize) {
    let mut body = Add(1, 1).encode().to_vec();
    body.resize(1000, 0);
    for _ in 0..count {
        let outcome = s.client(0).call((Class::Write, body.clone()));
        assert!(matches!(outcome, Outcome::Ok(_)), "{outcome:?}");
        s.run_for(MS);
    }
}

/// Cuts a node off for `count` writes and three more seconds, and then lets it catch up.
fn miss(s: &mut Scenario, id: u16, count: usize) {
    let rules = [s.lose("*").to(id), s.lose("*").from(id)];
    write(s, count);
    s.run_for(3 * SECOND);
    for rule in &rules {
        s.stop(rule);
    }
    s.converge();
    s.run_for(100 * MS);
}

/// Collects the lines that `RUST_LOG=hovercraft_core=debug` would print, without their prefixes.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }

    /// Asserts that the lines since the last call contain `story`, in order. Returns their number.
    #[track_caller]
    fn expect(&self, story: &[String]) -> usize {
        let lines = self.take();
        println!("{}\n", lines.join("\n"));
        let mut rest = lines.iter();
        for part in story {
            assert!(rest.any(|line| line.contains(part)), "no `{part}`");
        }
        lines.len()
    }
}

impl Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::DEBUG && metadata.target().starts_with("hovercraft_core")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::DEBUG)
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = Line::default();
        event.record(&mut line);
        self.0.lock().unwrap().push(line.0);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

#[derive(Default)]
struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        _ = match field.name() {
            "message" => write!(self.0, "{value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
    }
}
