//! The lock service and its clients in the simulator, under faults of nodes, network and clocks.

use std::time::Duration;

use hovercraft::Class;
use hovercraft::Instant;
use hovercraft::client::{Event, Ticket};
use hovercraft::service::{IntoStateMachine, decode, encode};
use prerequisites::{is_full_sweep, sample};
use r2p2::client::Outcome;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use simulator::world::ClockConfig;
use simulator::{Latency, Party, World, WorldConfig};

use super::*;

const CLIENTS: usize = 5;
const LEASE: Duration = LEASE_MIN;
/// Duration of the phase with faults. It is also the time limit in which every client must get the
/// lock twice afterwards.
const PHASE: Duration = Duration::from_secs(20);

/// Five clients compete for one lock. Even under faults, two of them must never rely on it at the
/// same time. After the faults no client may wait for ever, although a waiting client asks again
/// only when it is notified.
#[test]
fn the_lock_never_has_two_holders_and_no_waiting_client_is_forgotten() {
    let mut taken = 0;
    let mut lost = 0;
    for seed in sample(0..16, 2) {
        let mut run = Run::new(seed);
        run.endure_faults();
        let before = run.rounds();
        run.advance(PHASE, |run| {
            run.rounds()
                .iter()
                .zip(&before)
                .all(|(now, before)| *now >= before + 2)
        });
        let after = run.rounds();
        let all = after
            .iter()
            .zip(&before)
            .all(|(now, before)| *now >= before + 2);
        assert!(
            all,
            "seed {seed}: a client waits for ever: {before:?}, {after:?}, {:?}",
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

struct Run {
    world: World,
    actors: Vec<Actor>,
    rng: SmallRng,
    seed: u64,
    /// The last holder of the lock, as (client number, fencing token).
    last: (usize, u64),
}

/// A client that takes the lock, keeps it for a while, and gives it back, again and again.
#[derive(Debug)]
struct Actor {
    claim: Claim,
    /// Ticket of this simulated client's request to claim the lock, while that request is in
    /// flight.
    asked: Option<Ticket>,
    /// The request that gives back the lock, if it is in flight.
    released: Option<Ticket>,
    /// When this client will release the lock, by its own clock.
    leaves: Option<Instant>,
    /// Number of times that this client has held the lock. `lost` counts how often it has lost the
    /// lock.
    rounds: u64,
    lost: u64,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut config = WorldConfig::new(seed, 3);
        config.clients = CLIENTS;
        config.node.durable = true;
        config.client.session_expiry = Some(LEASE);
        config.client.timeout = LEASE / 3;
        // The difference between two clocks is then at most 0.8 %, less than a claim permits.
        config.clocks = ClockConfig {
            drift_ppm_max: 4000,
            start_min: Duration::ZERO,
            start_max: Duration::from_secs(1000),
        };
        config.network.loss = if seed.is_multiple_of(2) { 0.05 } else { 0.0 };
        config.network.latency =
            Latency::jittered(Duration::from_micros(20), Duration::from_micros(500));
        let actor = |_| Actor {
            claim: new_claim(),
            asked: None,
            released: None,
            leaves: None,
            rounds: 0,
            lost: 0,
        };
        Self {
            world: World::new(config, || Locks::default().into_state_machine()),
            actors: (0..CLIENTS).map(actor).collect(),
            rng: SmallRng::seed_from_u64(seed),
            seed,
            last: (0, 0),
        }
    }

    fn rounds(&self) -> Vec<u64> {
        self.actors.iter().map(|actor| actor.rounds).collect()
    }

    /// Kills and pauses nodes, and cuts off nodes and clients. Ends without faults.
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
                self.last.0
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
                // The client hears nothing any more, or is not heard.
                _ if self.rng.random() => {
                    (1..=3).for_each(|id| self.world.network_mut().block(Party::Node(id), client))
                }
                _ => (1..=3).for_each(|id| self.world.network_mut().block(client, Party::Node(id))),
            }
            self.advance(length, |_| false);
            self.world.network_mut().reconnect();
        }
    }

    /// Runs for this time, or until `is_done`.
    fn advance(&mut self, time: Duration, is_done: impl Fn(&Self) -> bool) {
        let end = self.world.now() + time;
        loop {
            self.act();
            if is_done(self) || !self.world.step(end) {
                return;
            }
        }
    }

    /// Lets all clients act, and checks that at most one relies on the lock.
    fn act(&mut self) {
        let mut holders = Vec::new();
        for (number, actor) in self.actors.iter_mut().enumerate() {
            let now = self.world.local_now(Party::Client(number));
            actor.act(now, &mut self.world, number, &mut self.rng);
            if let State::Held { token, until } = actor.claim.state()
                && now < until
            {
                holders.push((number, token));
            }
        }
        assert!(
            holders.len() < 2,
            "seed {}: two holders: {holders:?} {:?}",
            self.seed,
            self.actors
        );
        if let Some(holder) = holders.first() {
            let (last, token) = self.last;
            let is_later = holder.1 > token || *holder == (last, token);
            assert!(
                is_later,
                "seed {}: {holder:?} after {:?}",
                self.seed, self.last
            );
            self.last = *holder;
        }
    }
}

impl Actor {
    fn act(&mut self, now: Instant, world: &mut World, number: usize, rng: &mut SmallRng) {
        for (_, completion) in world.client_mut(number).take_completions() {
            if self.released == Some(completion.ticket) {
                (self.released, self.claim) = (None, new_claim());
            } else if self.asked == Some(completion.ticket) {
                self.asked = None;
                let reply = match completion.outcome {
                    Outcome::Ok(reply) => Some(decode(&reply).expect("the reply is valid")),
                    _ => None,
                };
                self.claim.handle_reply(now, reply);
            }
        }
        for (_, event) in world.client_mut(number).take_events() {
            match event {
                Event::Message { body, .. } => self
                    .claim
                    .handle_event(now, &decode(&body).expect("the event is valid")),
                Event::ContactLost { .. } => {}
                _ => self.claim.check(now),
            }
        }
        if self.released.is_some() {
            return;
        }
        match self.claim.state() {
            State::Held { .. } => {
                let leaves = *self.leaves.get_or_insert_with(|| {
                    self.rounds += 1;
                    now + LEASE.mul_f64(rng.random_range(0.0..2.5))
                });
                if now >= leaves {
                    self.end_round();
                    let release = Request::Release { name: "a".into() };
                    self.released = Some(
                        world
                            .client_mut(number)
                            .submit(Class::Write, encode(&release)),
                    );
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
            self.asked = Some(
                world
                    .client_mut(number)
                    .submit(Class::Write, encode(&request)),
            );
        }
    }

    /// Ends this simulated client's attempt to get and hold the lock, and prepares a new attempt. A
    /// pending reply to the old attempt's request is ignored.
    fn end_round(&mut self) {
        (self.claim, self.asked, self.leaves) = (new_claim(), None, None);
    }
}

fn new_claim() -> Claim {
    Claim::new("a".into(), String::new(), LEASE, true)
}
