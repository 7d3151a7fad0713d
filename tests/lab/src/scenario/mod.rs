//! Scripted failure scenarios, which control exactly which messages are lost or delayed.
//!
//! A [`Scenario`] dereferences to a [`World`] and adds shorthands for scripts. As in any run, all
//! invariants are checked after every event. A wait that exceeds [`TIMEOUT`] in virtual time panics
//! with the most recent events.
//!
//! ```
//! use lab::Scenario;
//! use r2p2::client::Outcome;
//! use simulator::registers::Request::{Add, Get, Set};
//! use simulator::Party;
//!
//! // A request reaches only the leader, so the followers receive the Append without the body.
//! let mut s = Scenario::cluster(3).seed(7).registers();
//! let [leader, _, _] = s.cast();
//! let requests = s.lose("request").not_to(leader);
//! assert_eq!(s.client(0).value(Add(1, 5)), 5);
//! assert!(requests.hits() >= 2);
//! s.stop(&requests);
//!
//! // The reply is late, so the client retransmits, but the write only takes effect once.
//! let answers = s.hold("response").to(Party::Client(0));
//! s.client(0).begin(Set(1, 7));
//! s.until("an answer is in flight", |_| answers.hits() > 0);
//! s.release(&answers);
//! assert!(matches!(s.client(0).end(1)[0].outcome, Outcome::Ok(_)));
//! assert_eq!(s.client(0).value(Get(1)), 7);
//! s.converge();
//! ```
//!
//! [`Setup::of`] starts a scenario with another service, whose requests are `(Class, bytes)`:
//!
//! ```
//! use lab::Scenario;
//! use r2p2::client::{Class, Outcome};
//! use simulator::{Registers, registers::Request};
//!
//! let mut s = Scenario::cluster(5)
//!     .clients(2)
//!     .with(|config| config.network.loss = 0.01)
//!     .of(Registers::default);
//! let leader = s.elect();
//! s.node_mut(leader).kill();
//! let outcome = s.client(1).call((Class::Write, Request::Set(3, 1).encode()));
//! assert!(matches!(outcome, Outcome::Ok(_)));
//! ```

mod actor;
mod rule;

use std::ops::{Deref, DerefMut, RangeInclusive};
use std::time::Duration;

use hovercraft_core::node::{CommandError, Counters};
use hovercraft_core::{LogIndex, StateMachine, Term};
use rand::RngExt;
use rand::rngs::SmallRng;

pub use actor::{ClientHandle, Operation};
use rule::Action;
pub use rule::{Rule, has_settings_entry};

use simulator::registers::Request;
use simulator::streams::stream;
use simulator::world::{DiskConfig, Program};
use simulator::{Registers, World, WorldConfig};

/// How long one step of a scenario may take, in virtual time.
pub const TIMEOUT: Duration = Duration::from_secs(10);

/// Builder for a [`Scenario`].
#[derive(Clone, Debug)]
pub struct Setup {
    config: WorldConfig,
}

const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// A [`World`] with helpers for scripted tests. See the [module documentation](self).
#[derive(Debug)]
pub struct Scenario {
    world: World,
    rng: SmallRng,
    first_leader: Option<FirstLeader>,
}

#[derive(Clone, Copy, Debug)]
struct FirstLeader {
    id: u16,
    term: Term,
}

impl Setup {
    /// Sets the seed, which decides everything that the script leaves open. Defaults to 1.
    pub fn seed(mut self, seed: u64) -> Self {
        self.config.seed = seed;
        self
    }

    /// Sets the number of clients. Defaults to 1.
    pub fn clients(mut self, clients: usize) -> Self {
        self.config.clients = clients;
        self
    }

    /// Effectively disables client retransmissions and timeouts, so that they can't mask a message
    /// that the nodes failed to send.
    pub fn clients_send_once(self) -> Self {
        self.with(|config| {
            let hour = Duration::from_secs(3600);
            config.client.retransmit_initial = hour;
            config.client.retransmit_min = hour;
            config.client.retransmit_max = hour;
            config.client.timeout = 4 * hour;
            config.client.session_idle = 4 * hour;
        })
    }

    /// Gives the nodes disks.
    pub fn durable(self) -> Self {
        self.with(|config| config.node.durable = true)
    }

    /// Changes any other part of the configuration.
    pub fn with(mut self, change: impl FnOnce(&mut WorldConfig)) -> Self {
        change(&mut self.config);
        self
    }

    /// Starts all nodes with the first of `programs`; see [`World::with_builds`].
    pub fn of_programs(self, programs: Vec<Program>) -> Scenario {
        Scenario::new(World::with_builds(self.config, programs))
    }

    /// Starts all nodes with the [`Registers`] service.
    pub fn registers(self) -> Scenario {
        self.of(Registers::default)
    }

    /// Starts all nodes with services created by `make`.
    pub fn of<M: StateMachine>(self, make: impl Fn() -> M + 'static) -> Scenario {
        Scenario::new(World::new(self.config, make))
    }
}

impl Scenario {
    fn new(world: World) -> Self {
        Self {
            rng: stream(world.config().seed, "scenario", 2),
            world,
            first_leader: None,
        }
    }

    /// Configures a cluster of `nodes` nodes, with a 1 ms Raft tick to keep elections short.
    pub fn cluster(nodes: u16) -> Setup {
        let mut config = WorldConfig::new(1, nodes);
        config.node.timing.tick = Duration::from_millis(1);
        Setup { config }
    }

    /// Returns the RNG for the script's own choices, derived from the seed.
    pub fn rng(&mut self) -> &mut SmallRng {
        &mut self.rng
    }

    /// Returns `true` with the given probability.
    pub fn chance(&mut self, probability: f64) -> bool {
        self.rng.random_bool(probability)
    }

    /// Picks a random element.
    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.rng.random_range(0..from.len())]
    }

    /// Picks a random duration in `range`.
    pub fn between(&mut self, range: RangeInclusive<Duration>) -> Duration {
        self.rng.random_range(range)
    }

    /// Waits for a leader like [`World::elect`], and remembers the first one.
    pub fn elect(&mut self) -> u16 {
        let leader = self.world.elect();
        let term = self.term(leader);
        self.first_leader
            .get_or_insert(FirstLeader { id: leader, term });
        leader
    }

    /// Returns the leader found by the first [`elect`](Self::elect) or [`cast`](Self::cast).
    ///
    /// # Panics
    /// Panics if neither has been called.
    #[track_caller]
    pub fn first_leader(&self) -> u16 {
        self.first_leader
            .expect("the scenario has waited for a leader")
            .id
    }

    /// Returns the ids of all hosts.
    pub fn all(&self) -> Vec<u16> {
        (1..=self.hosts()).collect()
    }

    /// Returns the ids of all hosts except the [first leader](Self::first_leader).
    pub fn followers(&self) -> Vec<u16> {
        (1..=self.hosts())
            .filter(|id| *id != self.first_leader())
            .collect()
    }

    /// Asserts that there have been at most `max` terms since the first leader's.
    ///
    /// # Panics
    /// Panics if there were more.
    #[track_caller]
    pub fn assert_elections_at_most(&self, max: u64) {
        let latest = self
            .running()
            .into_iter()
            .map(|id| self.term(id))
            .max()
            .unwrap_or(0);
        let first = self.first_leader.map_or(0, |leader| leader.term);
        let elections = latest.saturating_sub(first);
        assert!(
            elections <= max,
            "{elections} new terms, but expected at most {max}"
        );
    }

    /// Makes every sync of a node's disk take exactly `latency`.
    pub fn set_sync_time(&mut self, id: u16, latency: Duration) {
        self.host_mut(id).volume_mut().set_speed(DiskConfig {
            latency,
            jitter: Duration::ZERO,
        });
    }

    /// Kills all nodes, and restarts them after `down`.
    pub fn restart_all(&mut self, down: Duration) {
        for id in self.all() {
            self.node_mut(id).kill();
        }
        self.run_for(down);
        for id in self.all() {
            self.node_mut(id).start();
        }
    }

    /// Waits for a leader, and returns it followed by the other running nodes in ascending order.
    ///
    /// # Panics
    /// Panics unless exactly `N` nodes are running.
    pub fn cast<const N: usize>(&mut self) -> [u16; N] {
        let leader = self.elect();
        let others = self.world.running().into_iter().filter(|id| *id != leader);
        let ids: Vec<u16> = std::iter::once(leader).chain(others).collect();
        <[u16; N]>::try_from(ids).unwrap_or_else(|ids| {
            panic!(
                "the cluster has {} running nodes, but the scenario expects {N}",
                ids.len()
            )
        })
    }

    /// Returns a handle for a client.
    pub fn client(&mut self, number: usize) -> ClientHandle<'_> {
        ClientHandle::new(&mut self.world, number)
    }

    /// Adds to a register as client 0, and returns the new value. See [`ClientHandle::value`].
    #[track_caller]
    pub fn add(&mut self, register: u64, amount: u64) -> u64 {
        self.client(0).value(Request::Add(register, amount))
    }

    /// Reads a register as client 0. See [`ClientHandle::value`].
    #[track_caller]
    pub fn get(&mut self, register: u64) -> u64 {
        self.client(0).value(Request::Get(register))
    }

    /// Drops all datagrams of the given kinds, or those that the returned rule is narrowed to.
    ///
    /// Kinds are named as in [`simulator::Flight::what`] and separated by `|`. `*` matches all.
    pub fn lose(&mut self, what: &'static str) -> Rule {
        Rule::add(&mut self.world, what, Action::Drop)
    }

    /// Like [`lose`](Self::lose), but holds the datagrams back for [`release`](Self::release).
    pub fn hold(&mut self, what: &'static str) -> Rule {
        Rule::add(&mut self.world, what, Action::Hold)
    }

    /// Like [`lose`](Self::lose), but only counts the datagrams.
    pub fn watch(&mut self, what: &'static str) -> Rule {
        Rule::add(&mut self.world, what, Action::Count)
    }

    /// Removes a rule, without delivering the datagrams that it held back.
    pub fn stop(&mut self, rule: &Rule) {
        self.world.network_mut().remove_rule(rule.number());
    }

    /// Removes a rule, and delivers the datagrams that it held back in their original order.
    pub fn release(&mut self, rule: &Rule) {
        self.stop(rule);
        rule.release(&mut self.world);
    }

    /// Runs until `condition` holds. `what` describes it in the panic message.
    ///
    /// # Panics
    /// Panics after [`TIMEOUT`].
    #[track_caller]
    pub fn until(&mut self, what: &str, condition: impl FnMut(&World) -> bool) {
        self.within(TIMEOUT, what, condition);
    }

    /// Like [`until`](Self::until), with a custom time limit.
    ///
    /// # Panics
    /// Panics after `limit`.
    #[track_caller]
    pub fn within(
        &mut self,
        limit: Duration,
        what: &str,
        mut condition: impl FnMut(&World) -> bool,
    ) {
        if !self.world.run_until(limit, |world| condition(world)) {
            time_out(&self.world, &format!("{what} (limit: {limit:?})"));
        }
    }

    /// Retries an operator command until it completes. `what` describes the goal in the panic
    /// message.
    ///
    /// # Panics
    /// Panics after [`TIMEOUT`].
    #[track_caller]
    pub fn repeat<T>(
        &mut self,
        what: &str,
        mut attempt: impl FnMut(&mut World) -> Result<Option<T>, CommandError>,
    ) -> T {
        let deadline = self.world.now() + TIMEOUT;
        loop {
            let result = attempt(&mut self.world);
            if let Ok(Some(done)) = result {
                return done;
            }
            if self.world.now() >= deadline {
                let result = result.map(|_| "not yet");
                time_out(&self.world, &format!("{what} (last result: {result:?})"));
            }
            self.world.run_for(RETRY_INTERVAL);
        }
    }

    /// Waits until a node other than `old` leads and has committed an entry in its term.
    #[track_caller]
    pub fn until_another_leads(&mut self, old: u16) -> u16 {
        self.until("another node leads", |world| {
            let node = world
                .leader()
                .filter(|leader| *leader != old)
                .and_then(|leader| world.node(leader));
            node.is_some_and(|node| node.consensus().has_committed_in_term())
        });
        self.world.leader().expect("a leader was just found")
    }

    /// Waits until all running nodes have applied the same log and reached the same state.
    #[track_caller]
    pub fn converge(&mut self) {
        self.until("all logs and states are equal", |world| {
            let ids = world.running();
            let view = |id: &u16| {
                let node = world.node(*id)?;
                let applier = world.applier(*id)?;
                Some((
                    node.consensus().log().last(),
                    node.applied(),
                    applier.state_hash(),
                ))
            };
            let Some(first) = ids.first().and_then(view) else {
                return true;
            };
            let (last, applied, _) = first;
            last == applied && ids.iter().all(|id| view(id) == Some(first))
        });
    }

    /// Returns a running node's last log index.
    #[track_caller]
    pub fn last(&self, id: u16) -> LogIndex {
        self.running_node(id).consensus().log().last()
    }

    /// Returns a running node's commit index.
    #[track_caller]
    pub fn commit(&self, id: u16) -> LogIndex {
        self.running_node(id).consensus().commit()
    }

    /// Returns a running node's term.
    #[track_caller]
    pub fn term(&self, id: u16) -> Term {
        self.running_node(id).consensus().term()
    }

    /// Returns a running node's counters.
    #[track_caller]
    pub fn counters(&self, id: u16) -> Counters {
        *self.running_node(id).counters()
    }

    /// Sums a counter over the running nodes.
    pub fn total(&self, counter: fn(&Counters) -> u64) -> u64 {
        self.running()
            .into_iter()
            .map(|id| counter(&self.counters(id)))
            .sum()
    }

    #[track_caller]
    fn running_node(&self, id: u16) -> &hovercraft_core::Node {
        self.world
            .node(id)
            .unwrap_or_else(|| panic!("n{id} is not running"))
    }
}

impl Deref for Scenario {
    type Target = World;

    fn deref(&self) -> &World {
        &self.world
    }
}

impl DerefMut for Scenario {
    fn deref_mut(&mut self) -> &mut World {
        &mut self.world
    }
}

#[track_caller]
fn time_out(world: &World, what: &str) -> ! {
    let recent: Vec<String> = world.observer().recent().map(ToString::to_string).collect();
    panic!(
        "timed out waiting until {what}\n{world:?}\nmost recent events:\n{}",
        recent.join("\n")
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use simulator::Party;
    use simulator::registers::Request::Add;

    #[test]
    fn cast_returns_the_leader_first_and_every_node_once() {
        let mut s = Scenario::cluster(5).registers();
        let mut cast = s.cast::<5>();
        assert_eq!(Some(cast[0]), s.leader());
        cast.sort_unstable();
        assert_eq!(cast, [1, 2, 3, 4, 5]);
    }

    #[test]
    fn a_rule_matches_kind_sender_receiver_and_count() {
        let mut s = Scenario::cluster(3).registers();
        let [leader, n2, n3] = s.cast();
        let lost = s.lose("append|heartbeat").from(leader).to(n2).first(3);
        let other = s.lose("append").not_from(leader);
        let seen = s.watch("append_ack").from(n3).not_to(n2);
        s.run_for(Duration::from_millis(50));
        assert_eq!((lost.hits(), s.observer().faults().cut), (3, 3));
        assert_eq!(other.hits(), 0);
        assert!(seen.hits() > 3);
        s.converge();
    }

    #[test]
    fn rules_can_match_every_nth_datagram_and_by_predicate() {
        let mut s = Scenario::cluster(3).registers();
        s.cast::<3>();
        let all = s.watch("heartbeat");
        let half = s.watch("heartbeat").every(2);
        let long = s.watch("*").which(|flight| flight.packet.len() > 10_000);
        s.run_for(Duration::from_millis(100));
        assert_eq!(half.hits(), all.hits() / 2);
        assert_eq!(long.hits(), 0);
    }

    #[test]
    fn held_datagrams_arrive_when_they_are_released() {
        let mut s = Scenario::cluster(3).clients_send_once().registers();
        s.cast::<3>();
        assert_eq!(s.add(1, 1), 1);
        let held = s.hold("request").from(Party::Client(0));
        s.client(0).begin(Add(1, 1));
        s.run_for(Duration::from_secs(1));
        assert_eq!((held.hits(), s.world.client(0).outstanding()), (3, 1));
        s.stop(&held);
        s.run_for(Duration::from_secs(1));
        assert_eq!(s.world.client(0).outstanding(), 1);
        s.release(&held);
        assert_eq!(s.client(0).end(1).len(), 1);
        assert_eq!(s.get(1), 2);
        s.release(&held);
        s.run_for(Duration::from_millis(1));
        assert_eq!(s.get(1), 2, "nothing is released twice");
    }

    #[test]
    #[should_panic(expected = "timed out waiting until two nodes lead")]
    fn a_condition_that_never_holds_panics_with_its_description() {
        Scenario::cluster(3)
            .registers()
            .until("two nodes lead", |_| false);
    }
}
