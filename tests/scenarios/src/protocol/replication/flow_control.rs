//! Replication when nodes are far away, links are slow, or disks are slow.
//!
//! See docs/internals/protocol/loss.md#lost-or-reordered-append and
//! docs/internals/protocol/loss.md#missing-body.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::message::{Message, PIECE_LEN};
use hovercraft_core::service::BoxError;
use hovercraft_core::{Class, Context, Mode, QueryContext, Reply, StateMachine};
use lab::Scenario;
use lab::overload::{self, Experiment, Pace};
use prerequisites::sample;
use r2p2::client::Outcome;
use simulator::world::NodeThread;
use simulator::{NetworkConfig, Party, WorldConfig};

use crate::common::{MS, last};

/// A service with a constant state of the given size.
struct Ballast(usize);

impl StateMachine for Ballast {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, _: &mut Reply) {}

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn state_hash(&self) -> Option<u64> {
        Some(0)
    }

    fn snapshot(&self) -> Vec<u8> {
        vec![1; self.0]
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0 = snapshot.len();
        Ok(())
    }
}

/// Returns three durable nodes with the default timing, leader first. Clients have no congestion
/// control, and datagrams arrive in order.
pub(super) fn cluster(
    state_len: usize,
    change: impl FnOnce(&mut WorldConfig),
) -> (Scenario, [u16; 3]) {
    let setup = Scenario::cluster(3).clients_send_once().with(|config| {
        config.node.timing.tick = 5 * MS;
        config.node.durable = true;
        config.network.in_order = true;
        config.client.congestion_control = false;
        change(config);
    });
    let mut s = setup.of(move || Ballast(state_len));

    let cast = s.cast();
    write(&mut s, 1, 0);
    s.converge();
    (s, cast)
}

fn body(len: usize) -> Bytes {
    vec![7; len].into()
}

/// Executes `count` writes of `len` bytes, ten at a time.
pub(super) fn write(s: &mut Scenario, count: usize, len: usize) {
    for done in (0..count).step_by(10) {
        let count = (count - done).min(10);
        s.client(0).begin_many(count, (Class::Write, body(len)));
        s.client(0).end(count);
    }
}

/// Submits `count` writes of `len` bytes every millisecond, until `is_done` or for at most
/// `millis`. Returns the elapsed time and the latencies of the replies so far.
pub(super) fn load(
    s: &mut Scenario,
    (count, len): (usize, usize),
    millis: u32,
    is_done: impl Fn(&Scenario) -> bool,
) -> (Duration, Vec<Duration>) {
    let begun = s.now();
    let mut latencies = Vec::new();
    while s.now().since(begun) < millis * MS && !is_done(s) {
        s.client(0).begin_many(count, (Class::Write, body(len)));
        s.run_for(MS);
        for (at, completion) in s.client_mut(0).take_completions() {
            assert!(
                matches!(completion.outcome, Outcome::Ok(_)),
                "{completion:?}"
            );
            latencies.push(at.since(completion.submitted));
        }
    }
    (s.now().since(begun), latencies)
}

/// Stops a node while `count` writes of `len` bytes are executed, then restarts it at a distance of
/// `one_way`.
fn miss(s: &mut Scenario, id: u16, count: usize, len: usize, one_way: Duration) {
    s.node_mut(id).kill();
    write(s, count, len);
    s.run_for(60 * MS);
    s.network_mut().set_distance(Party::Node(id), one_way);
    s.node_mut(id).start();
}

/// Like [`miss`], but a snapshot removes the missed entries from the leader's WAL.
pub(super) fn miss_a_snapshot(
    s: &mut Scenario,
    leader: u16,
    id: u16,
    count: usize,
    one_way: Duration,
) {
    s.node_mut(id).kill();
    write(s, count, 0);
    assert!(s.node_mut(leader).take_snapshot());
    miss(s, id, 0, 0, one_way);
}

/// Randomly drops 1% of the datagrams that other nodes send to this one.
fn lose_some(s: &mut Scenario, id: u16) {
    use rand::{RngExt, SeedableRng};
    let mut rng = rand::rngs::SmallRng::seed_from_u64(1);
    s.lose("*")
        .to(id)
        .not_from(Party::Client(0))
        .which(move |_| rng.random_bool(0.01));
}

/// A node at a second site was down, and the clients keep writing while it catches up.
#[test]
fn a_distant_node_catches_up_under_load() {
    for (count, len, one_way, round_trips) in sample(
        [
            (2000, 500, 30, 13),
            (2000, 500, 100, 13),
            (150, 30_000, 30, 15),
        ],
        1,
    ) {
        let (mut s, [leader, _, far]) = cluster(0, |_| {});
        miss(&mut s, far, count, len, one_way * MS);

        let is_near = |s: &Scenario| s.last(far) + u64::from(one_way) + 10 >= s.last(leader);
        let (took, _) = load(&mut s, (1, 500), 2 * one_way * round_trips, is_near);
        println!(
            "{len} bytes, {one_way} ms: {took:?}, {} fetched",
            s.counters(far).bodies_fetched
        );
        assert!(
            is_near(&s),
            "{len} bytes, {one_way} ms: at {} of {}",
            s.last(far),
            s.last(leader)
        );

        let fetched = s.counters(far).bodies_fetched;
        assert!(
            len > PIECE_LEN || fetched < count as u64 / 10,
            "{fetched} short bodies were fetched"
        );
    }
}

/// Random loss should cost only the lost Appends, not the whole window after each of them.
#[test]
fn a_distant_node_catches_up_although_datagrams_are_lost() {
    let (mut s, [leader, _, far]) = cluster(0, |_| {});
    miss(&mut s, far, 2000, 1000, 30 * MS);
    lose_some(&mut s, far);

    let before = s.counters(leader).appends_unicast;
    let goal = s.last(leader);
    let (took, _) = load(&mut s, (1, 100), 1500, |s| s.last(far) >= goal);
    let sent = s.counters(leader).appends_unicast - before;
    println!("{took:?}, {sent} Appends");
    assert!(
        s.last(far) >= goal && sent < 2600,
        "at {} of {goal} after {sent} Appends",
        s.last(far)
    );
}

/// By the time the follower reports a gap, the leader has dropped those entries from memory. Each
/// report must not restart the whole transfer.
#[test]
fn gaps_in_entries_from_the_wal_cost_only_the_lost_appends() {
    let (mut s, [leader, _, far]) =
        cluster(0, |config| config.node.limits.retention.entries_max = 50);
    miss(&mut s, far, 1300, 1000, 30 * MS);
    s.network_mut().set_config(NetworkConfig {
        bandwidth: Some(20_000_000),
        in_order: true,
        ..NetworkConfig::default()
    });
    lose_some(&mut s, far);

    let before = s.counters(leader).appends_unicast;
    let goal = s.last(leader);
    let (took, _) = load(&mut s, (0, 0), 2000, |s| s.last(far) >= goal);
    let sent = s.counters(leader).appends_unicast - before;
    println!("{took:?}, {sent} Appends");
    assert!(
        s.last(far) >= goal && sent < 1600,
        "at {} of {goal} after {sent} Appends",
        s.last(far)
    );
}

/// If the time spent waiting on one gap counted as a round trip, each lost repair would stall the
/// follower for up to 2 s. The swarm found this with seed 429794034620.
///
/// The follower needs about 2 s to catch up. Appends keep arriving the whole time, so the leader's
/// retransmission timer never fires.
#[test]
fn a_gap_that_stayed_open_does_not_delay_the_repair_of_the_next_one() {
    let (mut s, [leader, _, away]) = cluster(0, |_| {});
    let start = s.last(leader);
    miss(&mut s, away, 2000, 1000, Duration::ZERO);
    s.network_mut().set_config(NetworkConfig {
        bandwidth: Some(10_000_000),
        in_order: true,
        ..NetworkConfig::default()
    });

    let first_gap = start + 200;
    let second_gap = start + 500;
    let [first_loss, second_loss] = [first_gap, second_gap].map(|index| {
        s.lose("append").to(away).which(move |flight| {
            matches!(
                flight.message(),
                Some(Message::Append(append)) if append.prev < index && index <= append.last()
            )
        })
    });
    s.run_for(1000 * MS);
    assert_eq!(s.last(away), first_gap - 1);

    s.stop(&first_loss);
    s.run_for(150 * MS);
    assert_eq!(s.last(away), second_gap - 1);

    s.stop(&second_loss);
    s.run_for(150 * MS);
    assert!(
        s.last(away) >= second_gap,
        "the follower is still at {}",
        s.last(away)
    );
}

/// Limits all links to 20 Mbit/s, and runs a light load until node `id` has caught up on about 2
/// MB. Asserts that it makes good use of the link, and that clients barely wait.
fn share_a_narrow_link(s: &mut Scenario, leader: u16, id: u16) {
    s.network_mut().set_config(NetworkConfig {
        bandwidth: Some(20_000_000),
        in_order: true,
        ..NetworkConfig::default()
    });

    let goal = s.last(leader);
    let term = s.term(leader);
    let (took, mut latencies) = load(s, (1, 20), 1600, |s| s.last(id) >= goal);
    latencies.sort_unstable();
    let median = latencies[latencies.len() / 2];

    println!(
        "{took:?}, median {median:?}, longest {:?}",
        latencies.last()
    );
    assert!(
        s.last(id) >= goal && median < 20 * MS,
        "at {} of {goal}; clients wait for {median:?}",
        s.last(id)
    );
    assert_eq!(s.term(leader), term);
}

/// A node that is catching up must not saturate the leader's link, or every write would queue
/// behind it.
#[test]
fn a_node_that_catches_up_leaves_capacity_for_clients() {
    let (mut s, [leader, _, away]) = cluster(0, |_| {});
    miss(&mut s, away, 500, 4000, Duration::ZERO);
    share_a_narrow_link(&mut s, leader, away);
}

/// Clients offer twice what the 20 Mbit/s links can carry, and a follower is down for 3 s. They
/// keep their rate when it comes back, and it catches up once they leave half of its link free.
#[test]
#[ignore = "second tier"]
fn a_node_behind_a_full_link_slows_no_client_and_catches_up_when_the_load_falls() {
    let setup = narrow_links();
    let mut experiment = Experiment::new(&setup);
    let heavy = [setup.flow(Pace::Rate(1000.0))];
    let leader = experiment
        .world()
        .leader()
        .expect("an experiment starts with a leader");
    let away = leader % 3 + 1;
    experiment.world_mut().node_mut(away).kill();
    experiment.offer(&heavy, 3000 * MS);
    experiment.world_mut().node_mut(away).start();

    let behind =
        |experiment: &Experiment| last(experiment.world(), leader) - last(experiment.world(), away);
    for _ in 0..5 {
        let span = experiment.offer(&heavy, 1000 * MS);
        let answered = experiment.measure(&span, 0).answered();
        println!("{answered} answers, {} entries behind", behind(&experiment));
        assert!(answered > 450);
    }

    experiment.offer(&[setup.flow(Pace::Rate(100.0))], 20_000 * MS);
    assert!(
        behind(&experiment) < 50,
        "{} entries behind",
        behind(&experiment)
    );
    assert_eq!(experiment.elections(), 0);
}

/// A follower that restarts behind a narrow link.
#[derive(Clone, Copy, Debug)]
struct NarrowCatchUp {
    mode: Mode,
    kilobits: u64,
    queue_max: usize,
    one_way: Duration,
    missed_bytes: usize,
    /// The missed writes take turns at these sizes.
    lens: &'static [usize],
    needs_snapshot: bool,
    /// Whether a client keeps writing, at a tenth of the link's rate.
    has_writer: bool,
    is_lossy: bool,
    reaches_only_leader: bool,
}

impl NarrowCatchUp {
    /// The queue holds half a minute of traffic.
    const DEEP_QUEUE: Self = Self {
        mode: Mode::Hovercraft,
        kilobits: 2000,
        queue_max: 8 << 20,
        one_way: Duration::ZERO,
        missed_bytes: 1_200_000,
        lens: &[10_000],
        needs_snapshot: false,
        has_writer: false,
        is_lossy: false,
        reaches_only_leader: false,
    };

    fn time_on_link(self, bytes: usize) -> Duration {
        Duration::from_micros(bytes as u64 * 8000 / self.kilobits)
    }

    /// Returns the bytes that other nodes send to the follower, as a multiple of those it missed,
    /// and the time until it has them, as a multiple of their time on the link.
    fn run(self) -> (f64, f64) {
        let state_len = if self.needs_snapshot {
            self.missed_bytes
        } else {
            0
        };
        let (mut s, [leader, other, away]) = cluster(state_len, |config| {
            config.node.mode = self.mode;
            config.aggregators = u16::from(self.mode == Mode::HovercraftPlusPlus);
            config.network.queue_max = self.queue_max;
            if self.needs_snapshot {
                config.node.limits.retention.entries_max = 20;
            }
        });

        if self.needs_snapshot {
            miss_a_snapshot(&mut s, leader, away, 50, self.one_way);
        } else {
            s.node_mut(away).kill();
            for _ in 0..self.missed_bytes / self.lens.iter().sum::<usize>() {
                for len in self.lens {
                    write(&mut s, 1, *len);
                }
            }
            miss(&mut s, away, 0, 0, self.one_way);
        }
        s.network_mut()
            .limit_downlink(Party::Node(away), self.kilobits * 1000);

        let sent = Rc::new(Cell::new(0));
        let counter = Rc::clone(&sent);
        s.watch("append|bodies|snapshot_chunk|fragment")
            .to(away)
            .which(move |flight| {
                counter.set(counter.get() + flight.wire.len());
                true
            });
        if self.is_lossy {
            lose_some(&mut s, away);
        }
        if self.reaches_only_leader {
            s.network_mut().block(Party::Node(away), Party::Node(other));
        }

        let goal = s.last(leader);
        let begun = s.now();
        let ideal = self.time_on_link(self.missed_bytes);
        while s.last(away) < goal && s.now().since(begun) < 4 * ideal {
            if self.has_writer {
                s.client(0).begin((Class::Write, body(500)));
            }
            s.run_for(self.time_on_link(5000));
        }
        (
            sent.get() as f64 / self.missed_bytes as f64,
            s.now().since(begun).div_duration_f64(ideal),
        )
    }

    /// Runs with bodies that are fetched, that come with their entries, and both.
    fn assert_costs_at_most(self, bytes_max: f64, time_max: f64) {
        let sizes: [&[usize]; 5] = [
            &[10_000],
            &[4000],
            &[60_000],
            &[1000],
            &[3000, 3000, 14_000],
        ];
        for lens in sample(sizes, 2) {
            let case = Self { lens, ..self };
            let (bytes, time) = case.run();
            println!("{lens:?}: {bytes:.2} times the bytes, {time:.2} times the time");
            assert!(bytes <= bytes_max && time <= time_max, "{case:?}");
        }
    }
}

/// Timeouts must not fill the queue with copies of what it already holds. See
/// docs/internals/protocol/loss.md#late-or-lost.
#[test]
fn a_catch_up_does_not_flood_a_narrow_link() {
    let deep = NarrowCatchUp::DEEP_QUEUE;
    let cases = [
        deep,
        NarrowCatchUp {
            is_lossy: true,
            ..deep
        },
        NarrowCatchUp {
            kilobits: 20_000,
            ..deep
        },
        NarrowCatchUp {
            queue_max: 100_000,
            ..deep
        },
        NarrowCatchUp {
            one_way: 30 * MS,
            ..deep
        },
        NarrowCatchUp {
            mode: Mode::Raft,
            ..deep
        },
        NarrowCatchUp {
            mode: Mode::HovercraftPlusPlus,
            ..deep
        },
        NarrowCatchUp {
            reaches_only_leader: true,
            ..deep
        },
    ];
    for case in sample(cases, 2) {
        case.assert_costs_at_most(1.3, 1.5);
    }
}

/// Each new write also reaches the follower in a shared Append and in a catch-up Append.
#[test]
fn a_catch_up_shares_a_narrow_link_with_new_writes() {
    for is_lossy in sample([false, true], 1) {
        let case = NarrowCatchUp {
            has_writer: true,
            is_lossy,
            ..NarrowCatchUp::DEEP_QUEUE
        };
        case.assert_costs_at_most(1.5, 1.75);
    }
}

/// One piece takes longer than a follower may be silent, the first window takes longer than an
/// election timeout, and heartbeats and state hashes use a fifth of the link.
///
/// With mixed sizes, the first pieces queue behind a window of Appends. The follower probes until
/// it abandons one body, and the later ones must not expire while they wait for it.
#[test]
fn a_catch_up_survives_a_link_that_delays_heartbeats() {
    let case = NarrowCatchUp {
        kilobits: 500,
        ..NarrowCatchUp::DEEP_QUEUE
    };
    case.assert_costs_at_most(1.4, 1.8);
}

/// The initial window overflows this queue, and the dropped bytes count as sent.
#[test]
fn a_catch_up_fills_a_narrow_link_with_a_short_queue() {
    let case = NarrowCatchUp {
        queue_max: 30_000,
        ..NarrowCatchUp::DEEP_QUEUE
    };
    case.assert_costs_at_most(1.5, 1.5);
}

#[test]
fn a_snapshot_does_not_flood_a_narrow_link() {
    for (kilobits, bytes_max, time_max) in [(2000, 1.3, 1.5), (500, 1.75, 2.75)] {
        let case = NarrowCatchUp {
            kilobits,
            needs_snapshot: true,
            ..NarrowCatchUp::DEEP_QUEUE
        };
        let (bytes, time) = case.run();
        println!("{kilobits} kbit/s: {bytes:.2} times the bytes, {time:.2} times the time");
        assert!(bytes <= bytes_max && time <= time_max, "{case:?}");
    }
}

/// A single 50 kB write must not permanently stall a follower whose link queues only 30 kB.
#[test]
fn long_bodies_pass_a_queue_that_is_shorter_than_one_of_them() {
    for (mode, mbit) in [
        (Mode::Hovercraft, 5),
        (Mode::Hovercraft, 100),
        (Mode::Raft, 20),
    ] {
        let (mut s, [leader, _, away]) = cluster(0, |config| config.node.mode = mode);
        miss(&mut s, away, 20, 50_000, Duration::ZERO);
        let bandwidth = Some(mbit * 1_000_000);
        s.network_mut().set_config(NetworkConfig {
            bandwidth,
            queue_max: 30_000,
            in_order: true,
            ..NetworkConfig::default()
        });

        let goal = s.last(leader);
        let term = s.term(leader);
        let (took, _) = load(&mut s, (0, 0), 5000, |s| s.last(away) >= goal);
        println!("{mode:?}, {mbit} Mbit/s: {took:?} for 8 Mbit");
        assert_eq!(
            (s.last(away), s.term(leader)),
            (goal, term),
            "{mode:?}, {mbit} Mbit/s"
        );
    }
}

/// A queue makes a follower look silent. The leader must not add to it by sending bodies that the
/// follower already has.
#[test]
fn a_follower_that_was_only_unheard_is_sent_no_long_bodies() {
    let (mut s, [leader, _, unheard]) = cluster(0, |_| {});

    let appends = s.lose("append").to(unheard);
    let acks = s.lose("*").from(unheard);
    s.client(0).begin_many(20, (Class::Write, body(50_000)));
    s.run_for(100 * MS);

    let fragments = s.watch("fragment").from(leader);
    s.stop(&appends);
    s.stop(&acks);
    s.client(0).end(20);
    s.converge();
    assert_eq!(fragments.hits(), 0);
}

/// Followers must not ask each other in turn for every window of pieces that only the leader has.
#[test]
fn bodies_that_only_the_leader_has_are_asked_of_the_leader() {
    let (mut s, leader, followers) = nine_with_deaf_followers();
    for _ in 0..30 {
        write(&mut s, 1, 100);
    }

    let in_vain: u64 = followers
        .iter()
        .map(|id| s.counters(*id).bodies_unavailable)
        .sum();
    println!("{in_vain} failed fetches");
    assert!(
        in_vain < 100 && s.counters(leader).bodies_sent > 100,
        "{in_vain} failed fetches"
    );
}

/// Followers must not back off for 256 ms after unsuccessfully asking each other.
#[test]
fn a_long_body_that_only_the_leader_has_soon_reaches_eight_followers() {
    let (mut s, leader, followers) = nine_with_deaf_followers();
    for _ in 0..10 {
        let index = s.last(leader) + 1;
        s.client(0).begin((Class::Write, body(60_000)));
        s.run_for(200 * MS);
        assert_eq!(followers.map(|id| s.last(id) >= index), [true; 8]);
    }
}

/// A snapshot transfer must share the link too. See
/// docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins.
#[test]
fn a_snapshot_leaves_capacity_for_clients() {
    let (mut s, [leader, _, away]) = cluster(2 << 20, |config| {
        config.node.limits.retention.entries_max = 100
    });
    miss_a_snapshot(&mut s, leader, away, 200, Duration::ZERO);
    share_a_narrow_link(&mut s, leader, away);
    assert_eq!(s.counters(away).snapshots_installed, 1);
}

/// A snapshot of 1,024 chunks crosses a path with a 60 ms round trip. Only lost chunks may be sent
/// twice.
#[test]
fn a_snapshot_fills_a_long_path() {
    for (is_lossy, millis, sent_max) in [(false, 900, 1050), (true, 2200, 1150)] {
        let (mut s, [leader, near, far]) = cluster(8 << 20, |config| {
            config.node.limits.retention.entries_max = 20
        });
        miss_a_snapshot(&mut s, leader, far, 50, 30 * MS);
        if is_lossy {
            lose_some(&mut s, far);
        }

        let (took, _) = load(&mut s, (0, 0), millis, |s| {
            s.counters(far).snapshots_installed > 0
        });
        let sent = s.counters(leader).snapshot_chunks_sent + s.counters(near).snapshot_chunks_sent;
        println!("{took:?}, {sent} chunks");
        assert!(
            s.counters(far).snapshots_installed == 1 && sent < sent_max,
            "{sent} chunks in {took:?}"
        );
    }
}

/// A distant node that can't hear any client has to fetch every body, and must still keep up.
#[test]
fn a_distant_node_fetches_bodies_as_fast_as_they_are_written() {
    let (mut s, [leader, near, far]) = cluster(0, |_| {});
    s.network_mut().set_distance(Party::Node(far), 30 * MS);
    s.lose("request").to(far);
    load(&mut s, (2, 500), 600, |_| false);

    let sent = |s: &Scenario| s.counters(leader).bodies_sent + s.counters(near).bodies_sent;
    let before = sent(&s);
    load(&mut s, (2, 500), 300, |_| false);

    let behind = s.last(leader) - s.last(far);
    let sent = sent(&s) - before;
    println!("{behind} behind, {sent} bodies");
    assert!(
        behind < 250 && sent < 700,
        "{behind} entries behind; {sent} bodies were sent for 600 writes"
    );
}

/// A distant node gets 300 single-entry Appends, but no bodies until it has timed out on all of
/// them, as it might after an overload. It must not then fetch one body per round trip.
#[test]
fn a_node_that_has_given_up_many_bodies_fetches_them_together() {
    let (mut s, [leader, _, far]) = cluster(0, |_| {});

    s.network_mut().set_distance(Party::Node(far), 5 * MS);
    s.lose("request").to(far);
    let lost = s.lose("bodies").to(far);
    load(&mut s, (1, 500), 300, |_| false);
    s.run_for(600 * MS);
    s.stop(&lost);

    let last = s.last(leader);
    let begun = s.now();
    s.until("the node has caught up", |world| {
        world
            .node(far)
            .is_some_and(|node| node.consensus().log().last() >= last)
    });

    let took = s.now().since(begun);
    println!("{took:?}");
    assert!(
        took < 110 * MS,
        "300 bodies took {took:?}, and a round trip takes 10 ms"
    );
}

/// The group must be able to order more than 32 entries per node and round trip. See
/// docs/internals/protocol/normal-case.md#order-and-replier.
#[test]
fn a_distant_majority_or_slow_disks_do_not_limit_the_rate_of_writes() {
    for has_slow_disks in [false, true] {
        let (mut s, [_, near, far]) = cluster(0, |config| {
            if has_slow_disks {
                config.disk.latency = 15 * MS;
            }
        });
        if !has_slow_disks {
            s.network_mut().set_distance(Party::Node(far), 15 * MS);
            load(&mut s, (1, 20), 100, |_| false);
            s.node_mut(near).kill();
        }

        load(&mut s, (6, 20), 350, |_| false);
        let (_, latencies) = load(&mut s, (6, 20), 50, |_| false);
        let longest = latencies.iter().max();
        println!("{} answers, longest {longest:?}", latencies.len());
        assert!(
            longest.is_some_and(|longest| *longest < 65 * MS),
            "{longest:?} with slow disks: {has_slow_disks}"
        );
    }
}

/// Requests wait at the leader rather than in slow repliers' queues, so a crash loses few replies.
#[test]
fn the_queues_of_slow_nodes_stay_short() {
    let (mut s, cast @ [leader, ..]) = cluster(0, |_| {});
    for id in cast {
        s.host_mut(id).settings_mut().service_time = MS;
    }
    s.client(0).begin_many(800, (Class::Write, body(20)));

    let mut longest = 0;
    for _ in 0..70 {
        s.run_for(10 * MS);
        let status = s
            .node(leader)
            .expect("the leader runs")
            .status(s.local_now(Party::Node(leader)));
        longest = status
            .peers
            .iter()
            .map(|peer| peer.owed)
            .fold(longest, u64::max);
    }
    assert!((32..48).contains(&longest), "{longest}");
}

/// Once later pieces of a large body have arrived, a lost piece is fetched again without waiting
/// for the timeout. The swarm found this with seed 587538628326.
///
/// The other pieces arrive after 9 ms. The follower then waits for 5 ms, and its Fetch takes 18 ms.
#[test]
fn an_overtaken_piece_of_a_long_body_is_fetched_again_immediately() {
    let (mut s, [leader, _, far]) = cluster(0, |_| {});
    s.network_mut().set_distance(Party::Node(far), 9 * MS);
    s.lose("request").to(far);

    // Let the follower measure its round trips.
    for _ in 0..5 {
        write(&mut s, 1, 60_000);
        s.converge();
    }

    let lost = s.lose("fragment").to(far).first(1);
    let index = s.last(leader) + 1;
    s.client(0).begin((Class::Write, body(60_000)));
    s.until("a part of a piece is lost", |_| lost.hits() > 0);
    s.within(36 * MS, "the follower has the entry", |world| {
        world
            .node(far)
            .is_some_and(|node| node.consensus().log().last() >= index)
    });
}

/// Durable nodes on 20 Mbit/s links, and 16 clients with 4,000-byte requests.
fn narrow_links() -> overload::Setup {
    let mut setup = overload::Setup {
        len: 4000,
        ..overload::Setup::new(1, 16, Duration::ZERO)
    };
    setup.world.network.bandwidth = Some(20_000_000);
    setup.world.network.queue_max = 400_000;
    setup.world.node.durable = true;
    setup.world.client.timeout = 1000 * MS;
    setup
}

/// Returns a cluster of nine, its leader, and its followers, which no longer receive requests.
fn nine_with_deaf_followers() -> (Scenario, u16, [u16; 8]) {
    let mut s = Scenario::cluster(9)
        .clients_send_once()
        .with(|config| config.node.timing.tick = 5 * MS)
        .of(|| Ballast(0));
    let [leader, followers @ ..] = s.cast::<9>();
    write(&mut s, 1, 0);
    for id in followers {
        s.lose("request").to(id);
    }
    (s, leader, followers)
}

/// A new leader's probe starts at the end of its own log. It backs up only when a follower rejects
/// the probe, so a follower must do that even if its log is full.
#[test]
fn a_follower_with_a_full_log_accepts_the_terms_that_it_has_missed() {
    let setup = Scenario::cluster(3).with(|config| {
        config.node.limits.retention.entries_max = 4;
        config.node.limits.window_entries_max = 4;
    });
    let mut s = setup.registers();
    let [first, second, full] = s.cast();
    s.add(1, 1);
    s.converge();

    s.node_mut(full).set_hangs(NodeThread::Service, true);
    for _ in 0..4 {
        s.add(1, 1);
    }
    s.run_for(50 * MS);
    assert_eq!(s.commit(full), s.last(first));

    let appends = s.lose("append").to(full);
    for leader in [second, first] {
        s.cluster_mut().request_transfer(Some(leader)).unwrap();
        s.run_for(100 * MS);
        assert_eq!(s.leader(), Some(leader));
    }

    s.stop(&appends);
    s.run_for(500 * MS);
    assert_eq!(s.last(full), s.last(first));
}
