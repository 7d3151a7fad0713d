//! A service with two versions, its model, and clients that use it during an upgrade.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::common::{Hooked, Hooks, MS, SECOND, class_of, config_of};
use bytes::Bytes;
use history::History;
use history::linearizability::{BUDGET_DEFAULT, Model, check};
use hovercraft_core::{Context, LogIndex, QueryContext, Reply, StateMachine};
use r2p2::Instant;
use r2p2::client::{Outcome, Ticket};
use simulator::registers::{Request, decode_reply};
use simulator::world::Program;
use simulator::{Registers, World, WorldConfig};

/// The version that executed each entry, which must be the same on every replica.
pub(super) type Wal = Arc<Mutex<BTreeMap<LogIndex, u32>>>;

/// Registers that multiply every addition by the active version.
pub(super) struct Versioned<const VERSION: u32> {
    pub(super) wal: Wal,
}

impl<const VERSION: u32> Versioned<VERSION> {
    fn program(wal: &Wal) -> Program {
        let wal = Arc::clone(wal);
        Program::new(move || {
            Hooked::new(Self {
                wal: Arc::clone(&wal),
            })
        })
    }

    fn record_version(&self, context: &QueryContext) {
        let before = self
            .wal
            .lock()
            .unwrap()
            .insert(context.index(), context.version());
        assert!(
            before.is_none_or(|before| before == context.version()),
            "entry {} was executed by two versions",
            context.index()
        );
    }
}

impl<const VERSION: u32> Hooks for Versioned<VERSION> {
    const VERSION: u32 = VERSION;

    fn apply(
        &self,
        registers: &mut Registers,
        request: &Bytes,
        context: &mut Context<'_>,
        reply: &mut Reply,
    ) {
        self.record_version(context);
        let request = match Request::decode(request) {
            Some(Request::Add(key, amount)) => {
                Request::Add(key, amount * u64::from(context.version())).encode()
            }
            _ => request.clone(),
        };
        registers.apply(&request, context, reply);
    }

    fn query(
        &self,
        registers: &Registers,
        request: &Bytes,
        context: &QueryContext,
        reply: &mut Reply,
    ) {
        self.record_version(context);
        registers.query(request, context, reply);
    }
}

/// A model of a few registers and the active version. They share one history, so the check requires
/// all registers to switch at the same time.
enum Upgraded {}

const KEYS: usize = 3;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Op {
    Get(usize),
    Add(usize, u64),
    /// Switches to the new version, at some point during the upgrade.
    Switch,
}

impl Model for Upgraded {
    type Op = Op;
    type Ret = u64;
    type State = ([u64; KEYS], bool);

    fn init() -> Self::State {
        ([0; KEYS], false)
    }

    fn step(state: &Self::State, op: &Op, ret: Option<&u64>) -> Option<Self::State> {
        let (mut values, mut is_new) = *state;
        let reply = match *op {
            Op::Get(key) => values[key],
            Op::Add(key, amount) => {
                values[key] += amount * if is_new { 2 } else { 1 };
                values[key]
            }
            Op::Switch => {
                is_new = true;
                0
            }
        };
        ret.is_none_or(|ret| *ret == reply)
            .then_some((values, is_new))
    }

    fn observes_only(op: &Op, _ret: Option<&u64>) -> bool {
        matches!(op, Op::Get(_))
    }
}

/// A cluster, its clients, and the history that they have recorded.
pub(super) struct Upgrade {
    pub(super) world: World,
    pub(super) wal: Wal,
    /// The version that the cluster started with.
    first: u32,
    /// The version of each host's build.
    programs: BTreeMap<u16, u32>,
    history: History<Op, u64>,
    waiting: BTreeMap<(usize, Ticket), history::Ticket>,
    clients: usize,
    number: u64,
    switch: history::Ticket,
    pub(super) has_switched: bool,
}

impl Upgrade {
    /// Starts a cluster of durable nodes with the old build.
    pub(super) fn new(seed: u64, nodes: u16, change: impl FnOnce(&mut WorldConfig)) -> Self {
        Self::beginning_with(1, seed, nodes, change)
    }

    /// Starts a cluster of durable nodes with the build for `version`.
    pub(super) fn beginning_with(
        version: u32,
        seed: u64,
        nodes: u16,
        change: impl FnOnce(&mut WorldConfig),
    ) -> Self {
        println!("seed {seed}, {nodes} nodes");
        let mut config = config_of(seed, nodes);
        config.node.durable = true;
        // Clients never pause, so the latency determines how many operations a test runs.
        config.network.latency = crate::common::jitter(1_000);
        config.clients = 3;
        config.client.timeout = 1000 * SECOND;
        change(&mut config);

        let clients = config.clients;
        let wal = Wal::default();
        let mut programs = vec![Versioned::<1>::program(&wal), Versioned::<2>::program(&wal)];
        programs.retain(|program| program.versions().version() >= version);

        let mut history = History::new();
        let switch = history.call(1000, Instant::ZERO, Op::Switch);
        Self {
            world: World::with_builds(config, programs),
            first: version,
            wal,
            programs: (1..=nodes).map(|id| (id, version)).collect(),
            history,
            waiting: BTreeMap::new(),
            clients,
            number: 0,
            switch,
            has_switched: false,
        }
    }

    /// Restarts a node with the build for `version`.
    pub(super) fn install(&mut self, id: u16, version: u32) {
        self.programs.insert(id, version);
        self.world
            .node_mut(id)
            .restart_with((version - self.first) as usize);
    }

    /// Runs for `time`, keeping one operation in flight on every client.
    pub(super) fn run_for(&mut self, time: Duration) {
        let end = self.world.now() + time;
        self.run_until(time, |upgrade| upgrade.world.now() >= end);
    }

    #[track_caller]
    pub(super) fn run_until(&mut self, limit: Duration, mut done: impl FnMut(&mut Self) -> bool) {
        let end = self.world.now() + limit;
        while !done(self) {
            assert!(
                self.world.now() < end,
                "the condition did not hold within {limit:?}: {:?}",
                self.world
            );

            for client in 0..self.clients {
                if !self.waiting.keys().any(|(other, _)| *other == client) {
                    self.submit(client);
                }
            }

            let next = self.world.now() + MS;
            while self.world.step(next.min(end)) && !self.world.clients().has_completions() {}
            self.collect_replies();
        }
    }

    fn submit(&mut self, client: usize) {
        self.number += 1;
        let key = self.number as usize % KEYS;
        let (op, request) = if self.number.is_multiple_of(4) {
            (Op::Get(key), Request::Get(key as u64))
        } else {
            (
                Op::Add(key, self.number),
                Request::Add(key as u64, self.number),
            )
        };

        let called = self.history.call(client as u64, self.world.now(), op);
        let ticket = self
            .world
            .client_mut(client)
            .submit(class_of(request), request.encode());
        self.waiting.insert((client, ticket), called);
    }

    /// Collects replies, and checks that no node has switched too early.
    #[track_caller]
    fn collect_replies(&mut self) {
        for client in 0..self.clients {
            for (at, completion) in self.world.client_mut(client).take_completions() {
                let called = self
                    .waiting
                    .remove(&(client, completion.ticket))
                    .expect("each operation completes once");
                let Outcome::Ok(reply) = completion.outcome else {
                    panic!("{completion:?}")
                };
                self.history.ret(
                    called,
                    at,
                    decode_reply(&reply).expect("the reply is a number"),
                );
            }
        }

        if self.has_switched {
            return;
        }

        let running = self.world.running();
        for node in running
            .iter()
            .filter_map(|id| self.world.node(*id))
            .filter(|node| node.service_version() == 2)
        {
            // Once a node has switched, every member that it knows of must support the new version.
            let members = node
                .membership()
                .members
                .keys()
                .map(|member| member.node().0);
            let old: Vec<u16> = members.filter(|id| self.programs[id] < 2).collect();
            assert!(
                old.is_empty(),
                "version 2 is active, but nodes {old:?} have the old build"
            );
        }

        if running.iter().any(|id| self.executes_by(*id) == 2) {
            self.has_switched = true;
            self.history.ret(self.switch, self.world.now(), 0);
        }
    }

    /// Returns the version that executed a node's last entry.
    fn executes_by(&self, id: u16) -> u32 {
        let applied = self.world.applier(id).expect("the node runs").applied();
        self.wal
            .lock()
            .unwrap()
            .range(..=applied)
            .next_back()
            .map_or(0, |(_, version)| *version)
    }

    /// Runs until every node executes the new version.
    #[track_caller]
    pub(super) fn wait_until_switched(&mut self) {
        self.run_until(20 * SECOND, |upgrade| {
            let running = upgrade.world.running();
            upgrade.has_switched && running.iter().all(|id| upgrade.executes_by(*id) == 2)
        });
    }

    /// Stops the load, and checks that the version changed once, all replicas agree, and the
    /// history is linearizable.
    #[track_caller]
    pub(super) fn finish(mut self) {
        let end = self.world.now() + 20 * SECOND;
        while !self.waiting.is_empty() {
            assert!(self.world.step(end), "not answered: {:?}", self.waiting);
            self.collect_replies();
        }

        let together = self.world.run_until(20 * SECOND, |world| {
            let ids = world.running();
            let view = |id: &u16| {
                world
                    .applier(*id)
                    .map(|applier| (applier.applied(), applier.state_hash()))
            };
            ids.iter().all(|id| view(id) == view(&ids[0]))
        });
        assert!(together, "{:?}", self.world);
        assert_eq!(self.world.nodes().stopped(), [0_u16; 0]);

        let versions: Vec<u32> = self.wal.lock().unwrap().values().copied().collect();
        assert!(versions.is_sorted(), "the version changes only once");

        if !self.has_switched {
            self.history.record_not_executed(self.switch);
        }
        let report = check::<Upgraded>(&self.history, BUDGET_DEFAULT);
        assert!(report.verdict.is_linearizable(), "{}", report.verdict);
    }
}
