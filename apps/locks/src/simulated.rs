//! Simulates the lock service and its clients under node, network and clock faults.

use std::time::Duration;

use hovercraft::Class;
use hovercraft::Instant;
use hovercraft::client::{Notification, Ticket};
use hovercraft::service::{IntoStateMachine, Typed, decode, encode};
use hovercraft_core::snapshot::{MemorySnapshotStore, SnapshotInfo, SnapshotStore as _};
use prerequisites::{is_full_sweep, sample};
use r2p2::client::Outcome;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use simulator::swarm::terminal::{Purpose, Terminal, UNLIMITED};
use simulator::world::{ClockConfig, Restoration};
use simulator::{Latency, Party, World, WorldConfig};

use super::*;

const CLIENTS: usize = 5;
const LEASE: Duration = LEASE_MIN;
const LONG_LEASE: Duration = Duration::from_secs(6);
/// How long faults are injected, and then how long each client has to get the lock twice.
const PHASE: Duration = Duration::from_secs(20);

/// Five clients compete for one lock, and no two may ever rely on it at once. Once the faults stop,
/// none may starve, even though waiting clients only retry when notified.
#[test]
fn the_lock_never_has_two_holders_and_no_waiting_client_is_forgotten() {
    let mut taken = 0;
    let mut lost = 0;
    for seed in sample(0..16, 2) {
        let mut run = Run::new(seed);
        run.endure_faults();

        let before = run.rounds();
        let has_progressed = |run: &Run| {
            run.rounds()
                .iter()
                .zip(&before)
                .all(|(now, before)| *now >= before + 2)
        };
        run.advance(PHASE, has_progressed);
        let after = run.rounds();
        assert!(
            has_progressed(&run),
            "seed {seed}: a client is starving: {before:?}, {after:?}, {:?}",
            run.actors
        );

        taken += after.iter().sum::<u64>();
        lost += run.actors.iter().map(|actor| actor.lost).sum::<u64>();
    }

    if is_full_sweep() {
        assert!(
            taken > 500 && lost > 20,
            "the faults must end leases: {lost} of {taken}"
        );
    }
}

/// One client uses a much longer lease than the others. It has no claim when the backup is taken,
/// but holds the lock when the backup is restored, and doesn't hear of that.
#[test]
fn no_short_lease_overlaps_a_longer_one_that_a_restore_has_forgotten() {
    for seed in sample(0..16, 2) {
        let mut run = Run::new(seed);
        run.actors[0] = Actor::new(LONG_LEASE);
        run.active = 1;
        run.advance_until(|run| run.actors[0].pending_release.is_some());
        run.active = 0;
        run.advance_until(|run| {
            let is_free = |id| {
                run.world
                    .service::<Typed<Locks>>(id)
                    .service
                    .claims
                    .is_empty()
            };
            (1..=3).all(is_free)
        });
        let backup = run.back_up();

        run.active = 1;
        run.advance_until(|run| run.actors[0].rounds == 2);
        run.actors[0].release_at = Some(Instant::FAR_FUTURE);
        for id in 1..=3 {
            let network = &mut run.world.network_mut();
            network.block(Party::Node(id), Party::Client(0));
            network.block(Party::Client(0), Party::Node(id));
        }
        run.restore(backup);

        run.active = CLIENTS;
        run.advance_until(|run| run.last_holder.client != 0);
        assert_eq!(run.actors[0].lost, 1, "seed {seed}");
    }
}

struct Run {
    world: World,
    actors: Vec<Actor>,
    /// How many of the actors run.
    active: usize,
    rng: SmallRng,
    seed: u64,
    last_holder: Holder,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Holder {
    client: usize,
    token: u64,
}

/// A client that repeatedly takes the lock, holds it for a while and releases it.
#[derive(Debug)]
struct Actor {
    claim: Claim,
    pending: Option<Ticket>,
    pending_release: Option<Ticket>,
    /// By the client's own clock.
    release_at: Option<Instant>,
    rounds: u64,
    lost: u64,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut config = WorldConfig::new(seed, 3);
        config.clients = CLIENTS;
        config.operators = 1;
        config.node.durable = true;
        config.client.session_expiry = Some(LEASE);
        config.client.timeout = LEASE / 3;
        // Two clocks then differ by at most 0.8%, within what `Claim` tolerates.
        config.clocks = ClockConfig {
            drift_ppm_max: 4000,
            start_min: Duration::ZERO,
            start_max: Duration::from_secs(1000),
        };
        config.network.loss = if seed.is_multiple_of(2) { 0.05 } else { 0.0 };
        config.network.latency =
            Latency::jittered(Duration::from_micros(20), Duration::from_micros(500));

        Self {
            world: World::new(config, || Locks::default().into_state_machine()),
            actors: (0..CLIENTS).map(|_| Actor::new(LEASE)).collect(),
            active: CLIENTS,
            rng: SmallRng::seed_from_u64(seed),
            seed,
            last_holder: Holder::default(),
        }
    }

    fn rounds(&self) -> Vec<u64> {
        self.actors.iter().map(|actor| actor.rounds).collect()
    }

    /// Kills, pauses and partitions nodes and clients, healing each fault before the next.
    fn endure_faults(&mut self) {
        let end = self.world.now() + PHASE;
        while self.world.now() < end {
            let pause = Duration::from_millis(self.rng.random_range(50..800));
            self.advance(pause, |_| false);

            let leader = self.world.leader().unwrap_or(1);
            let node = if self.rng.random() {
                leader
            } else {
                self.rng.random_range(1..=3)
            };
            let hits_holder = self.rng.random_ratio(3, 4);
            let client = Party::Client(if hits_holder {
                self.last_holder.client
            } else {
                self.rng.random_range(0..CLIENTS)
            });

            let length = Duration::from_millis(self.rng.random_range(1..900));
            match self.rng.random_range(0..6) {
                0 => {
                    self.world.node_mut(node).kill();
                    self.advance(length, |_| false);
                    self.world.node_mut(node).start();
                }
                1 => {
                    self.world.node_mut(node).pause();
                    self.advance(length, |_| false);
                    self.world.node_mut(node).resume();
                }
                2 => self.world.network_mut().isolate(node, &[]),
                // Cut the client off in one direction.
                _ if self.rng.random() => {
                    for id in 1..=3 {
                        self.world.network_mut().block(Party::Node(id), client);
                    }
                }
                _ => {
                    for id in 1..=3 {
                        self.world.network_mut().block(client, Party::Node(id));
                    }
                }
            }

            self.advance(length, |_| false);
            self.world.network_mut().reconnect();
        }
    }

    fn back_up(&mut self) -> (MemorySnapshotStore, SnapshotInfo) {
        let mut terminal = Terminal::new(Purpose::Members);
        terminal.start(&mut self.world, "backup", None, async |operator| {
            let mut store = MemorySnapshotStore::default();
            let copied = operator
                .backup(None, &mut store, UNLIMITED, &mut |_, _| {})
                .await;
            copied.map(|copied| (store, copied.info))
        });
        loop {
            if let Some(result) = terminal.poll(&mut self.world) {
                return result.unwrap();
            }
            self.world.run_for(Duration::from_millis(1));
        }
    }

    fn restore(&mut self, (mut store, info): (MemorySnapshotStore, SnapshotInfo)) {
        let lost = self.world.node(1).unwrap().cluster();
        for id in 1..=3 {
            self.world.node_mut(id).kill();
        }
        self.advance(Duration::from_millis(10), |_| false);

        self.world.cluster_mut().begin_restore(lost, info.index);
        for id in 1..=3 {
            let backup = store.open(info.id).unwrap().unwrap();
            self.world.disk_mut(id).discard_data();
            let restoration = self.world.disk_mut(id).restore(&[1, 2, 3], backup, false);
            assert!(matches!(restoration, Restoration::Complete(..)));
            self.world.node_mut(id).start();
        }
    }

    #[track_caller]
    fn advance_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        self.advance(2 * PHASE, &is_done);
        assert!(is_done(self), "seed {}: {:?}", self.seed, self.actors);
    }

    fn advance(&mut self, time: Duration, is_done: impl Fn(&Self) -> bool) {
        let end = self.world.now() + time;
        loop {
            self.act();
            if is_done(self) || !self.world.step(end) {
                return;
            }
        }
    }

    /// Steps every client, and checks that at most one relies on the lock.
    fn act(&mut self) {
        let mut holders = Vec::new();
        for (number, actor) in self.actors[..self.active].iter_mut().enumerate() {
            let now = self.world.local_now(Party::Client(number));
            actor.act(now, &mut self.world, number, &mut self.rng);
            if let State::Held { token, until } = actor.claim.state()
                && now < until
            {
                holders.push(Holder {
                    client: number,
                    token,
                });
            }
        }

        assert!(
            holders.len() < 2,
            "seed {}: two holders: {holders:?} {:?}",
            self.seed,
            self.actors
        );

        if let Some(&holder) = holders.first() {
            let last = self.last_holder;
            assert!(
                holder.token > last.token || holder == last,
                "seed {}: {holder:?} after {last:?}",
                self.seed
            );
            self.last_holder = holder;
        }
    }
}

impl Actor {
    fn new(lease: Duration) -> Self {
        Self {
            claim: new_claim(lease),
            pending: None,
            pending_release: None,
            release_at: None,
            rounds: 0,
            lost: 0,
        }
    }

    fn act(&mut self, now: Instant, world: &mut World, number: usize, rng: &mut SmallRng) {
        for (_, completion) in world.client_mut(number).take_completions() {
            if self.pending_release == Some(completion.ticket) {
                self.pending_release = None;
                self.claim = new_claim(self.claim.lease());
            } else if self.pending == Some(completion.ticket) {
                self.pending = None;
                let reply = match completion.outcome {
                    Outcome::Ok(reply) => Some(decode(&reply).expect("the reply is valid")),
                    _ => None,
                };
                self.claim.handle_reply(now, reply);
            }
        }

        for (_, event) in world.client_mut(number).take_events() {
            match event {
                Notification::Event { body, .. } => self
                    .claim
                    .handle_event(now, &decode(&body).expect("the event is valid")),
                Notification::ContactLost { .. } => {}
                _ => self.claim.check(now),
            }
        }

        if self.pending_release.is_some() {
            return;
        }
        match self.claim.state() {
            State::Held { .. } => {
                let release_at = *self.release_at.get_or_insert_with(|| {
                    self.rounds += 1;
                    now + LEASE.mul_f64(rng.random_range(0.0..2.5))
                });
                if now >= release_at {
                    self.end_round();
                    let release = Request::Release { name: "a".into() };
                    let mut client = world.client_mut(number);
                    self.pending_release = Some(client.submit(Class::Write, encode(&release)));
                    return;
                }
            }
            State::Lost => {
                self.lost += 1;
                self.end_round();
            }
            State::Waiting => {}
            other => panic!("{other:?}"),
        }

        if let Some(request) = self.claim.poll(now) {
            let mut client = world.client_mut(number);
            self.pending = Some(client.submit(Class::Write, encode(&request)));
        }
    }

    /// Starts over with a new claim, ignoring any reply still due for the old one.
    fn end_round(&mut self) {
        self.claim = new_claim(self.claim.lease());
        self.pending = None;
        self.release_at = None;
    }
}

fn new_claim(lease: Duration) -> Claim {
    Claim::new("a".into(), String::new(), lease, true)
}
