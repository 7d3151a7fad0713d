//! Scripted failure scenarios: which messages are sent, which of them are lost or delayed, and what
//! the nodes must do.
//!
//! A [`Scenario`] is a [`World`] with additional short methods for scripts; all methods of the
//! world are available too. All invariants are checked at every step, as in any run. A step that
//! takes longer than [`TIMEOUT`] in virtual time panics and prints the most recent events.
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
//! // The answer is late: the client retransmits, and the write takes effect only once.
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
//! let mut s = Scenario::cluster(5).clients(2).with(|config| config.network.loss = 0.01).of(Registers::default);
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
use rand::Rng;
use rand::rngs::SmallRng;

pub use actor::{ClientHandle, Operation};
pub use rule::Rule;

use simulator::registers::Request;
use simulator::streams::stream;
use simulator::world::{DiskConfig, Program};
use simulator::{Registers, World, WorldConfig};

/// Maximum virtual time for one step of a scenario.
pub const TIMEOUT: Duration = Duration::from_secs(10);

/// Configuration of a scenario before it starts.
#[derive(Clone, Debug)]
pub struct Setup {
    config: WorldConfig,
}

/// Interval between two attempts of an operator's command in `Scenario::repeat`.
const ATTEMPT_EVERY: Duration = Duration::from_millis(1);

/// A running scripted test: a simulated `World` with helper methods for scripts. See the module
/// documentation.
#[derive(Debug)]
pub struct Scenario {
    world: World,
    /// Source of the parameters that the scenario draws.
    rng: SmallRng,
    /// Id and term of the first leader for which the scenario has waited.
    first: Option<(u16, Term)>,
}

impl Setup {
    /// Sets the seed, which decides everything that the scenario leaves open. The default is 1.
    pub fn seed(mut self, seed: u64) -> Self {
        self.config.seed = seed;
        self
    }

    /// Sets the number of clients. The default is 1.
    pub fn clients(mut self, clients: usize) -> Self {
        self.config.clients = clients;
        self
    }

    /// Makes clients send every request only once, and wait for hours. Their retransmissions then
    /// cannot hide a message that the nodes failed to send or retransmit.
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

    /// Starts all nodes with the first of these programs; see [`World::with_programs`].
    pub fn of_programs(self, programs: Vec<Program>) -> Scenario {
        Scenario::new(World::with_programs(self.config, programs))
    }

    /// Starts all nodes with registers as their service.
    pub fn registers(self) -> Scenario {
        self.of(Registers::default)
    }

    /// Starts all nodes, each with a service that `make` creates.
    pub fn of<M: StateMachine>(self, make: impl Fn() -> M + 'static) -> Scenario {
        Scenario::new(World::new(self.config, make))
    }
}

impl Scenario {
    fn new(world: World) -> Self {
        Self {
            rng: stream(world.config().seed, "scenario", 2),
            world,
            first: None,
        }
    }

    /// Configures a scenario with `nodes` nodes. Their Raft clocks tick every millisecond, which
    /// keeps elections short.
    pub fn cluster(nodes: u16) -> Setup {
        let mut config = WorldConfig::new(1, nodes);
        config.node.timing.tick = Duration::from_millis(1);
        Setup { config }
    }

    /// Returns the random number generator for the scenario's parameters. It is derived from the
    /// scenario's seed.
    pub fn rng(&mut self) -> &mut SmallRng {
        &mut self.rng
    }

    /// Returns true with the probability `share`.
    pub fn chance(&mut self, share: f64) -> bool {
        self.rng.random_bool(share)
    }

    /// Draws one of these values.
    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.rng.random_range(0..from.len())]
    }

    /// Draws a duration from a range.
    pub fn between(&mut self, range: RangeInclusive<Duration>) -> Duration {
        self.rng.random_range(range)
    }

    /// Waits for a leader like [`World::elect`], and remembers the first one.
    pub fn elect(&mut self) -> u16 {
        let leader = self.world.elect();
        self.first = self.first.or(Some((leader, self.term(leader))));
        leader
    }

    /// Returns the id of the leader that the first [`elect`](Self::elect) or [`cast`](Self::cast)
    /// has found.
    ///
    /// # Panics
    /// If the scenario has not waited for a leader.
    #[track_caller]
    pub fn first_leader(&self) -> u16 {
        self.first.expect("the scenario has waited for a leader").0
    }

    /// Returns the ids of all hosts.
    pub fn all(&self) -> Vec<u16> {
        (1..=self.hosts()).collect()
    }

    /// Returns the ids of all hosts but that of the [first leader](Self::first_leader).
    pub fn followers(&self) -> Vec<u16> {
        (1..=self.hosts())
            .filter(|id| *id != self.first_leader())
            .collect()
    }

    /// Checks that at most `most` terms have begun after that of the first leader.
    ///
    /// # Panics
    /// If there were more.
    #[track_caller]
    pub fn assert_elections_at_most(&self, most: u64) {
        let latest = self
            .running()
            .into_iter()
            .map(|id| self.term(id))
            .max()
            .unwrap_or(0);
        let begun = latest.saturating_sub(self.first.map_or(0, |(_, term)| term));
        assert!(
            begun <= most,
            "{begun} terms have begun, but {most} are enough"
        );
    }

    /// Gives each sync of a node's disk exactly this duration.
    pub fn set_sync_time(&mut self, id: u16, latency: Duration) {
        self.host_mut(id).volume_mut().set_speed(DiskConfig {
            latency,
            jitter: Duration::ZERO,
        });
    }

    /// Kills all nodes, and starts them again after `down`.
    pub fn restart_all(&mut self, down: Duration) {
        self.all()
            .into_iter()
            .for_each(|id| self.node_mut(id).kill());
        self.run_for(down);
        self.all()
            .into_iter()
            .for_each(|id| self.node_mut(id).start());
    }

    /// Waits for a leader and returns the ids of all running nodes: the leader first, then the
    /// others in ascending order.
    ///
    /// # Panics
    /// If the number of running nodes is not `N`.
    pub fn cast<const N: usize>(&mut self) -> [u16; N] {
        let leader = self.elect();
        let others = self.world.running().into_iter().filter(|id| *id != leader);
        let parts: Vec<u16> = std::iter::once(leader).chain(others).collect();
        <[u16; N]>::try_from(parts).unwrap_or_else(|parts| {
            panic!(
                "the cluster has {} running nodes, but the scenario names {N}",
                parts.len()
            )
        })
    }

    /// Returns a handle for a client.
    pub fn client(&mut self, number: usize) -> ClientHandle<'_> {
        ClientHandle::new(&mut self.world, number)
    }

    /// Lets client 0 add to a register, and returns the new value. See [`ClientHandle::value`].
    #[track_caller]
    pub fn add(&mut self, register: u64, amount: u64) -> u64 {
        self.client(0).value(Request::Add(register, amount))
    }

    /// Lets client 0 read a register. See [`ClientHandle::value`].
    #[track_caller]
    pub fn get(&mut self, register: u64) -> u64 {
        self.client(0).value(Request::Get(register))
    }

    /// Drops every datagram of these kinds, named as in [`simulator::Flight::what`]. `|` separates
    /// several kinds, and `*` stands for all. The methods of the returned rule restrict it further.
    pub fn lose(&mut self, what: &'static str) -> Rule {
        Rule::add(&mut self.world, what, false)
    }

    /// Holds back datagrams like [`lose`](Self::lose), until [`Scenario::release`] delivers them.
    pub fn hold(&mut self, what: &'static str) -> Rule {
        Rule::add(&mut self.world, what, true)
    }

    /// Counts the datagrams of the kinds in `what`, without affecting them. Kinds are named as for
    /// `lose`.
    pub fn watch(&mut self, what: &'static str) -> Rule {
        Rule::add(&mut self.world, what, false).passing()
    }

    /// Ends a rule. Datagrams that it held back are not delivered.
    pub fn stop(&mut self, rule: &Rule) {
        self.world.network_mut().remove_rule(rule.number());
    }

    /// Ends a rule and delivers the datagrams that it held back, in the order in which they were
    /// sent.
    pub fn release(&mut self, rule: &Rule) {
        self.stop(rule);
        rule.release(&mut self.world);
    }

    /// Runs until a condition holds. `what` describes the condition in error messages.
    ///
    /// # Panics
    /// If the condition does not hold within [`TIMEOUT`].
    #[track_caller]
    pub fn until(&mut self, what: &str, is_so: impl FnMut(&World) -> bool) {
        self.within(TIMEOUT, what, is_so);
    }

    /// Runs like [`until`](Self::until), but with a different time limit.
    ///
    /// # Panics
    /// If the condition does not hold within `limit`.
    #[track_caller]
    pub fn within(&mut self, limit: Duration, what: &str, mut is_so: impl FnMut(&World) -> bool) {
        if !self.world.run_until(limit, |world| is_so(world)) {
            give_up(&self.world, &format!("{what} (limit: {limit:?})"));
        }
    }

    /// Repeats an operator's command until it is done. `what` describes the goal in error messages.
    ///
    /// # Panics
    /// If the command is not done within [`TIMEOUT`].
    #[track_caller]
    pub fn repeat<T>(
        &mut self,
        what: &str,
        mut attempt: impl FnMut(&mut World) -> Result<Option<T>, CommandError>,
    ) -> T {
        let end = self.world.now() + TIMEOUT;
        loop {
            match attempt(&mut self.world) {
                Ok(Some(done)) => return done,
                refused if self.world.now() >= end => {
                    give_up(
                        &self.world,
                        &format!("{what} (last result: {:?})", refused.map(|_| "not yet")),
                    );
                }
                _ => self.world.run_for(ATTEMPT_EVERY),
            }
        }
    }

    /// Waits until a node other than `old` leads and has committed an entry of its term.
    #[track_caller]
    pub fn until_another_leads(&mut self, old: u16) -> u16 {
        self.until("another node leads", |world| {
            let node = world
                .leader()
                .filter(|leader| *leader != old)
                .and_then(|leader| world.node(leader));
            node.is_some_and(|node| node.consensus().commit_is_current())
        });
        self.world.leader().expect("a leader was just found")
    }

    /// Waits until all running nodes have the same log, have executed all of it, and have the same
    /// state.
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
            first.0 == first.1 && ids.iter().all(|id| view(id) == Some(first))
        });
    }

    /// Returns the last index of a running node's log.
    #[track_caller]
    pub fn last(&self, id: u16) -> LogIndex {
        self.running_node(id).consensus().log().last()
    }

    /// Returns the commit index of a running node.
    #[track_caller]
    pub fn commit(&self, id: u16) -> LogIndex {
        self.running_node(id).consensus().commit()
    }

    /// Returns the term of a running node.
    #[track_caller]
    pub fn term(&self, id: u16) -> Term {
        self.running_node(id).consensus().term()
    }

    /// Returns the counters of a running node.
    #[track_caller]
    pub fn counters(&self, id: u16) -> Counters {
        *self.running_node(id).counters()
    }

    /// Returns the sum of a counter over the running nodes.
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
            .unwrap_or_else(|| panic!("n{id} does not run"))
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
fn give_up(world: &World, what: &str) -> ! {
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
