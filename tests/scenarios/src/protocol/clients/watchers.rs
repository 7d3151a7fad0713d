//! Events sent to a watcher that is far away, silent, or behind a lossy or slow link.
//!
//! See docs/internals/protocol/services.md#events.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use hovercraft_core::applier::{ApplierCounters, MESSAGE_BYTES_MAX};
use hovercraft_core::client::Notification;
use hovercraft_core::service::{Typed, encode};
use hovercraft_core::{Class, ClientId, Context, QueryContext, Service, Timing};
use prerequisites::sample;
use r2p2::Instant;
use r2p2::wire::{INBOX_BYTES, MESSAGE_COST};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use simulator::{Party, World, WorldConfig};

use crate::common::MS;

const WATCHER: usize = 0;
const WRITER: usize = 1;
/// Size of a large event, in bytes.
const LONG: usize = 60_000;

/// Sends numbered events to one watcher.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Feed {
    watcher: Option<ClientId>,
    sent: u64,
}

#[derive(Serialize, Deserialize)]
enum Request {
    Watch,
    /// The number of events to send, and their size. Each starts with its number.
    Publish(u64, usize),
}

impl Service for Feed {
    type Request = Request;
    type Reply = ();
    type Event = ();

    fn classify(_: &Request) -> Class {
        Class::Write
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_>) {
        let Request::Publish(count, len) = request else {
            self.watcher = context.client();
            return;
        };

        for _ in 0..count {
            self.sent += 1;
            let mut message = vec![0; len];
            message[..8].copy_from_slice(&self.sent.to_be_bytes());
            context.send_bytes(self.watcher.expect("the watcher comes first"), message);
        }
    }

    fn query(&self, _: Request, _: &QueryContext) {}
}

/// A cluster with a watcher and a writer.
struct Watch {
    world: World,
    /// When each event was requested.
    published: Vec<Instant>,
    /// Total size of the EVENT packets that nodes have sent.
    event_bytes: Rc<Cell<usize>>,
}

impl Watch {
    fn new(seed: u64, change: impl FnOnce(&mut WorldConfig)) -> Self {
        Self::in_world(Self::world(seed, change))
    }

    fn world(seed: u64, change: impl FnOnce(&mut WorldConfig)) -> World {
        let mut config = WorldConfig::new(seed, 3);
        config.clients = 2;
        config.node.timing = Timing {
            tick: MS,
            ..Timing::default()
        };
        change(&mut config);

        let mut world = World::new(config, Typed::<Feed>::default);
        world.elect();
        world
    }

    fn in_world(mut world: World) -> Self {
        for (client, request) in [(WATCHER, Request::Watch), (WRITER, Request::Publish(0, 0))] {
            world
                .client_mut(client)
                .submit(Class::Write, encode(&request));
            assert!(world.run_until(1000 * MS, |world| {
                world.clients().has_completions_of(client)
            }));
        }

        let event_bytes = Rc::new(Cell::new(0));
        let bytes = Rc::clone(&event_bytes);
        world.network_mut().lose_when(move |flight| {
            if flight.what == "event" {
                bytes.set(bytes.get() + flight.packet.len());
            }
            false
        });

        Self {
            world,
            published: Vec::new(),
            event_bytes,
        }
    }

    /// Drops this fraction of the datagrams to and from the watcher.
    fn lose(&mut self, share: f64) -> u64 {
        let mut rng = SmallRng::seed_from_u64(1);
        self.world.network_mut().lose_when(move |flight| {
            [flight.from, flight.to].contains(&Party::Client(WATCHER)) && rng.random_bool(share)
        })
    }

    /// Publishes `count` events of `len` bytes every millisecond, for `millis` milliseconds.
    fn publish(&mut self, millis: u32, count: u64, len: usize) {
        for _ in 0..millis {
            self.world
                .client_mut(WRITER)
                .submit(Class::Write, encode(&Request::Publish(count, len)));
            self.published.extend((0..count).map(|_| self.world.now()));
            self.world.run_for(MS);
            self.world.client_mut(WRITER).take_completions();
        }
    }

    /// Waits until all events are acknowledged, and returns the sorted delays of those that the
    /// watcher received. Each event must be either received or reported as missed, in order.
    fn finish(&mut self) -> Vec<Duration> {
        let mut delays = Vec::new();
        let mut next = 1;
        let end = self.world.now() + 20_000 * MS;

        while next <= self.published.len() as u64 || self.unacknowledged() > 0 {
            assert!(
                self.world.now() < end,
                "the watcher waits for message {next} of {}",
                self.published.len()
            );
            self.world.run_for(10 * MS);
            for (at, event) in self.world.client_mut(WATCHER).take_events() {
                match event {
                    Notification::Event { number, body } => {
                        assert_eq!((number, &body[..8]), (next, &next.to_be_bytes()[..]));
                        delays.push(at.since(self.published[next as usize - 1]));
                        next += 1;
                    }
                    Notification::Missed { count } => next += count,
                    other => panic!("{other:?}"),
                }
            }
        }

        delays.sort_unstable();
        delays
    }

    /// Like [`finish`](Self::finish), but no event may be missed. Returns the median and maximum
    /// delay.
    fn finish_complete(&mut self) -> (Duration, Duration) {
        let delays = self.finish();
        assert_eq!(
            delays.len(),
            self.published.len(),
            "the watcher has missed messages"
        );
        (delays[delays.len() / 2], delays[delays.len() - 1])
    }

    fn unacknowledged(&self) -> usize {
        self.world
            .running()
            .into_iter()
            .filter_map(|id| Some(self.world.applier(id)?.messages().0))
            .sum()
    }

    fn count(&self, counter: fn(&ApplierCounters) -> u64) -> u64 {
        self.world
            .running()
            .into_iter()
            .filter_map(|id| Some(counter(self.world.applier(id)?.counters())))
            .sum()
    }
}

#[test]
fn a_watcher_without_loss_sends_no_sack_and_gets_no_probe() {
    let mut watch = Watch::new(1, |_| ());
    watch.publish(200, 3, 20);
    watch.finish_complete();

    let sacks = watch.world.client(WATCHER).core().counters().sacks_sent;
    assert_eq!(
        (
            sacks,
            watch.count(|applier| applier.messages_retransmitted + applier.message_probes_sent)
        ),
        (0, 0)
    );
}

/// At 3,000 events per second and 1% loss, gaps open faster than timeouts alone could close them.
#[test]
fn lost_events_are_repaired_as_fast_as_they_flow() {
    for (seed, per_milli, loss) in sample(
        [(2, 3, 0.01), (3, 3, 0.05), (4, 30, 0.01), (5, 30, 0.05)],
        1,
    ) {
        let mut watch = Watch::new(seed, |config| config.network.loss = loss);
        watch.publish(400, per_milli, 20);
        let (median, longest) = watch.finish_complete();
        assert!(
            median < 10 * MS && longest < 200 * MS,
            "seed {seed}: {median:?}, at most {longest:?}"
        );

        let retransmitted = watch.count(|applier| applier.messages_retransmitted);
        assert!(
            retransmitted < watch.published.len() as u64 / 3,
            "seed {seed}: {retransmitted} messages are retransmitted"
        );
    }
}

/// More than 1,024 events are in flight at all times.
#[test]
fn a_distant_watcher_misses_nothing() {
    let mut watch = Watch::new(6, |_| ());
    watch
        .world
        .network_mut()
        .set_distance(Party::Client(WATCHER), 30 * MS);
    watch.lose(0.05);
    watch.publish(800, 30, 20);
    // An event waits until all earlier ones are repaired, and a few of those are lost three times.
    let (median, longest) = watch.finish_complete();
    assert!(
        median < 250 * MS && longest < 450 * MS,
        "{median:?}, at most {longest:?}"
    );

    let retransmitted = watch.count(|applier| applier.messages_retransmitted);
    assert!(
        retransmitted < watch.published.len() as u64 / 10,
        "{retransmitted} messages are retransmitted"
    );
}

#[test]
fn a_watcher_misses_nothing_when_a_node_dies() {
    for kills_leader in [true, false] {
        let mut watch = Watch::new(7, |_| ());
        watch.lose(0.05);
        watch.publish(100, 30, 20);

        let leader = watch.world.elect();
        watch
            .world
            .node_mut(if kills_leader { leader } else { leader % 3 + 1 })
            .kill();
        watch.publish(200, 30, 20);
        let (_, longest) = watch.finish_complete();
        assert!(longest < 250 * MS, "{longest:?}");
    }
}

/// With seals, this leader has never seen the watcher's key.
#[test]
fn a_deaf_leader_gets_sacks_from_its_followers() {
    for seals in [false, true] {
        let mut world = Watch::world(8, |config| config.seals = seals);
        let leader = world.elect();
        world
            .network_mut()
            .block(Party::Client(WATCHER), Party::Node(leader));
        let mut watch = Watch::in_world(world);
        let mut events = 0;
        watch.world.network_mut().lose_when(move |flight| {
            events += u32::from(flight.what == "event");
            flight.what == "event" && events % 20 == 0
        });
        watch.publish(100, 3, 20);
        watch.finish_complete();
        assert_eq!(watch.world.leader(), Some(leader), "seals: {seals}");
        assert!(watch.count(|applier| applier.messages_retransmitted) > 0);
    }
}

/// The leader hears the watcher, but not the writer. See
/// docs/internals/protocol/loss.md#missing-body.
#[test]
fn sacks_and_updates_do_not_hide_a_deaf_leader() {
    let mut watch = Watch::new(13, |_| ());
    let leader = watch.world.elect();
    watch
        .world
        .network_mut()
        .block(Party::Client(WRITER), Party::Node(leader));
    watch.lose(0.2);

    for _ in 0..110 {
        // These are too long to share a packet.
        watch.publish(1, 10, 800);
        watch.world.run_for(9 * MS);
    }

    let counters = watch.world.node(leader).expect("the node runs").counters();
    assert!(
        counters.sacks_received > 32 && counters.leadership_transferred_multicast_lost == 1,
        "{counters:?}"
    );
}

#[test]
fn large_events_are_completed_by_packets_of_several_copies() {
    let mut watch = Watch::new(9, |_| ());
    watch.lose(0.05);
    watch.publish(30, 1, LONG);
    watch.finish_complete();
    // Only one copy in nine arrives intact.
    let retransmitted = watch.count(|applier| applier.messages_retransmitted);
    assert!(
        retransmitted < 3 * 30,
        "{retransmitted} messages are retransmitted"
    );
}

/// Retransmitting a backlog all at once would overflow a slow link's queue again and again.
#[test]
fn a_backlog_fills_a_narrow_link_and_does_not_overflow_it() {
    for len in [1000, LONG] {
        let mut watch = Watch::new(10, |config| {
            config.network.bandwidth = Some(100_000_000);
            config.network.queue_max = 256 << 10;
            config.network.in_order = true;
        });

        let outage = watch.lose(1.0);
        watch.publish(50, (LONG / len) as u64, len);
        // The events saturate the link, which slows down the writer. Wait for it, so that its last
        // events are part of the backlog too.
        assert!(
            watch
                .world
                .run_until(100 * MS, |world| world.client(WRITER).outstanding() == 0)
        );

        watch.world.network_mut().remove_rule(outage);
        watch.event_bytes.set(0);
        // Sending the backlog takes 260 ms on this link.
        let (_, longest) = watch.finish_complete();
        let bytes = watch.event_bytes.get();
        assert!(
            longest < 450 * MS && bytes < 50 * LONG * 5 / 4,
            "{len} bytes each: {bytes} bytes in {longest:?}"
        );
    }
}

/// A dead client must not be sent megabytes of its oldest events every 2 s.
#[test]
fn a_silent_watcher_gets_small_probes_and_not_its_backlog() {
    let mut watch = Watch::new(11, |_| ());
    let outage = watch.lose(1.0);
    watch.publish(100, 2, LONG);
    let bytes = watch.event_bytes.replace(0);
    assert!(
        bytes < INBOX_BYTES * 11 / 10,
        "{bytes} bytes of first copies"
    );

    watch.world.run_for(4000 * MS);
    let bytes = watch.event_bytes.get();
    assert!((1..1000).contains(&bytes), "{bytes} bytes in 4 s");

    watch.world.network_mut().remove_rule(outage);
    watch.finish_complete();
}

#[test]
fn a_watcher_that_takes_nothing_gets_what_it_can_buffer_and_learns_what_it_missed() {
    let [held, kept] = [INBOX_BYTES, MESSAGE_BYTES_MAX].map(|bytes| bytes / (LONG + MESSAGE_COST));
    let mut watch = Watch::new(12, |_| ());
    watch.world.client_mut(WATCHER).ignore_events(true);
    watch.publish(130, 10, LONG);
    watch.world.run_for(200 * MS);
    assert_eq!(
        (
            watch.count(|applier| applier.messages_retransmitted),
            watch.unacknowledged()
        ),
        (0, 3 * kept)
    );

    watch.world.client_mut(WATCHER).ignore_events(false);
    assert_eq!(watch.finish().len(), held + kept);
}

#[test]
fn small_events_share_datagrams_also_when_they_are_retransmitted() {
    for are_lost_once in [false, true] {
        let mut watch = Watch::new(1, |_| {});
        let datagrams = Rc::new(Cell::new(0));
        let count = Rc::clone(&datagrams);
        watch.world.network_mut().lose_when(move |flight| {
            count.set(count.get() + u32::from(flight.what == "event"));
            flight.what == "event" && are_lost_once && count.get() <= 16
        });
        watch.publish(1, 500, 26);
        assert_eq!(watch.finish().len(), 500);
        let expected = if are_lost_once { 32..80 } else { 16..17 };
        assert!(expected.contains(&datagrams.get()), "{datagrams:?}");
    }
}
