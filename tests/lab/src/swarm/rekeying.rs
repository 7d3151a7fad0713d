//! A further phase of some runs: the operator replaces all keys of a small cluster with real seals
//! (docs/operations/keys.md). Its three rolling restarts are longer than the faults of most runs.
//!
//! After each step the operator copies the key file to all machines, and follows the simulator's
//! recipe for a rolling restart. The network roles get their files at any moment of the step, and
//! the clients at any moment before `drop`. Faults hit the beginning of each step.
//!
//! - Each write is answered, and takes effect once. A write may end as unknown only if it has kept
//!   its client from the new key for a second.
//! - No node or network role lacks the key of an honest packet; see
//!   [`sealed`](simulator::checkers::sealed).
//! - After `drop`, a client and a node that still have the first key file achieve nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use hovercraft_core::Mode;
use hovercraft_core::client::{AROUND_GATEWAY_AFTER, Class, Outcome};
use hovercraft_multicast::gateway::GatewayConfig;
use r2p2::Instant;
use r2p2::client::Route;
use rand::Rng;
use rand::rngs::SmallRng;

use simulator::checkers::Violation;
use simulator::recording::RecordingConfig;
use simulator::registers::{Request, decode_reply};
use simulator::streams::stream;
use simulator::swarm::operators::membership::Operator;
use simulator::swarm::options::Draw;
use simulator::swarm::terminal::UNLIMITED;
use simulator::swarm::{Fault, FaultId, FaultKind, HEAL_BOUND, LOOK_EVERY, Options, Verdict};
use simulator::world::{Launch, Rotation};
use simulator::{NetworkConfig, Party, Registers, World, WorldConfig};

/// Share of the runs that have this phase.
const SHARE: f64 = 0.04;
/// Number of nodes. A smaller cluster permits no rolling restart.
const NODES: u16 = 3;
/// Number of clients. Client 1 has a key of its own, and the others have the cluster's key file.
const CLIENTS: usize = 3;
/// The client that never gets a new key file.
const OUTDATED: usize = 2;
/// Maximum duration of the faults in one step of the key rotation, in milliseconds.
const FAULT_TIME_MAX: u64 = 250;
/// Time for which a client with a new key waits for its operations in flight
/// (docs/internals/protocol/keys.md).
const DRAINED_WITHIN: Duration = Duration::from_secs(1);
/// Time for which a client and a node with dropped keys try to access the cluster.
const INTRUSION: Duration = Duration::from_millis(60);

/// The options of the phase in which the operator replaces all keys of a cluster.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Rekeying {
    /// Whether the nodes have disks. They then also crash.
    pub is_durable: bool,
    /// Whether the clients send to a gateway.
    pub has_gateway: bool,
    /// Share of the datagrams that are lost during the faults. The same share is duplicated, and
    /// the same share is reordered.
    pub loss: f64,
}

impl Rekeying {
    /// Draws the options, if the run has this phase.
    pub(super) fn draw(draw: Draw) -> Option<Self> {
        draw.chance("rekeying", SHARE).then(|| Self {
            is_durable: draw.chance("durable rekeying", 0.5),
            has_gateway: draw.chance("rekeyed gateway", 0.6),
            loss: draw.share("loss of rekeying", 0.1),
        })
    }

    /// Executes the phase. `slot` keeps its world, also after a panic.
    pub(super) fn run(
        &self,
        options: &Options,
        recording: Option<RecordingConfig>,
        slot: &mut Option<World>,
    ) -> Verdict {
        let mut rng = stream(options.seed, "rekeying phase", 0);
        let mut config = WorldConfig::new(rng.random(), NODES);
        (config.collect, config.recording, config.seals) = (true, recording, true);
        (config.clients, config.operators, config.aggregators) =
            (CLIENTS, 1, options.cluster.aggregators().min(1));
        (config.unicast, config.loopback) = (options.network.unicast, false);
        (config.node.durable, config.node.sessionless_clients) = (self.is_durable, false);
        (config.client.needs_cluster, config.client.timeout) = (true, UNLIMITED);
        config.node.mode = if options.cluster.mode == Mode::Unreplicated {
            Mode::Hovercraft
        } else {
            options.cluster.mode
        };
        if self.has_gateway {
            (config.gateway, config.client.unicast_after) =
                (Some(GatewayConfig::default()), AROUND_GATEWAY_AFTER);
            config.client.fan_out = Route::Group;
            config.client.packet_max -= r2p2::FORWARDED_LEN;
        } else if !config.node.mode.is_spread() {
            config.client.fan_out = Route::Sticky;
        }
        let world = slot.insert(World::new(config, Registers::default));
        let (operator, renewed, values) = Default::default();
        let mut phase = Phase {
            options: *self,
            world,
            rng,
            operator,
            renewed,
            values,
            unknown: 0,
            pending: [0; CLIENTS],
        };
        let stall = phase
            .run()
            .err()
            .map(|what| format!("in the replacement of keys, {what}"));
        super::verdict_on(phase.world, stall)
    }
}

impl fmt::Display for Rekeying {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "disks {}, gateway {}, loss {:.1}%",
            self.is_durable,
            self.has_gateway,
            self.loss * 100.0
        )
    }
}

/// The state of a running key rotation phase.
struct Phase<'a> {
    options: Rekeying,
    world: &'a mut World,
    rng: SmallRng,
    operator: Operator,
    /// The time at which each client has got its last key file.
    renewed: BTreeMap<usize, Instant>,
    /// The values that the increments have returned.
    values: BTreeSet<u64>,
    /// Number of increments whose outcome is unknown.
    unknown: usize,
    /// Number of increments that each client has in flight.
    pending: [usize; CLIENTS],
}

impl Phase<'_> {
    /// Runs all steps of the key rotation, and then tries the dropped keys. The error says what has
    /// not happened in time, unless a checker has reported a violation.
    fn run(&mut self) -> Result<(), String> {
        self.write_once(CLIENTS)?;
        for step in [Rotation::Add, Rotation::Use, Rotation::Drop] {
            self.take(step)?;
            self.write_once(if step == Rotation::Drop {
                OUTDATED
            } else {
                CLIENTS
            })?;
        }
        self.intrude()
    }

    /// Applies one step of the key rotation to the operator's key file, and rolls the new file out
    /// to the machines.
    fn take(&mut self, step: Rotation) -> Result<(), String> {
        self.world.tally_mut().count("key_steps");
        let seals = self.world.seals_mut().expect("the world has seals");
        seals
            .rotate(step)
            .map_err(|due| format!("`key replace` refuses {step:?}, and demands {due:?}"))?;
        let nodes: Vec<Party> = (1..=NODES).map(Party::Node).collect();
        nodes
            .iter()
            .chain([&Party::Client(CLIENTS)])
            .for_each(|party| self.world.cluster_mut().install_keys(*party));
        let roles = (0..self.world.config().aggregators).map(Party::Aggregator);
        let roles = roles.chain(self.options.has_gateway.then_some(Party::Gateway));
        // Only the step `use` changes the key of a client, but an operator may copy each file.
        let clients = (0..OUTDATED)
            .filter(|_| step == Rotation::Use || self.rng.random())
            .map(Party::Client);
        let all: Vec<Party> = roles.chain(clients).collect();
        let mut waiting = all.clone();
        let loss = self.options.loss;
        let reorder_by = Duration::from_millis(3);
        self.world.network_mut().set_config(NetworkConfig {
            loss,
            duplicate: loss,
            reorder: loss,
            reorder_by,
            ..NetworkConfig::default()
        });
        let mut heal_at = Some(
            self.world.now() + Duration::from_millis(self.rng.random_range(0..FAULT_TIME_MAX)),
        );
        self.until(&format!("the step {step:?} is not finished"), |phase| {
            if heal_at.take_if(|at| phase.world.now() >= *at).is_some() {
                phase.heal();
            }
            if heal_at.is_some() {
                phase.disturb();
            }
            if phase.rng.random_bool(0.08) {
                let client = phase.rng.random_range(
                    0..if step == Rotation::Drop {
                        OUTDATED
                    } else {
                        CLIENTS
                    },
                );
                phase.write(client);
            }
            if !waiting.is_empty() && phase.rng.random_bool(0.05) {
                let party = waiting.swap_remove(phase.rng.random_range(0..waiting.len()));
                phase.install(party);
            }
            phase.restart(&nodes) && phase.have_present_keys(&all)
        })?;
        self.heal();
        Ok(())
    }

    /// Continues the rolling restarts. Returns whether all `nodes` run with the new key file. A
    /// rolling restart ends early if `cluster can-stop` objects, and the operator then retries it.
    fn restart(&mut self, nodes: &[Party]) -> bool {
        self.operator.act(self.world);
        let is_idle = self.operator.unfinished(self.world).is_none();
        let is_done = self.have_present_keys(nodes);
        if is_idle && !is_done {
            let id = FaultId {
                kind: FaultKind::Restart,
                number: 1,
            };
            let seed = self.rng.random();
            self.operator.enqueue(Fault {
                id,
                at: Duration::ZERO,
                lasts: Duration::ZERO,
                seed,
            });
        }
        is_idle && is_done
    }

    fn have_present_keys(&self, parties: &[Party]) -> bool {
        parties.iter().all(|party| {
            self.world
                .seals()
                .is_some_and(|seals| seals.has_present_keys(*party))
        })
    }

    /// Gives the running process `party` its new key file. If it is a client, it first submits a
    /// write, so that one is in flight during the change.
    fn install(&mut self, party: Party) {
        if let Party::Client(client) = party {
            self.write(client);
            self.renewed.insert(client, self.world.now());
        }
        self.world.cluster_mut().install_keys(party);
    }

    /// Injects a fault, or ends a partition, now and then.
    fn disturb(&mut self) {
        let id = self.rng.random_range(1..=NODES);
        match self.rng.random_range(0..60) {
            0 => self.world.network_mut().isolate(id, &[]),
            1 if self.options.is_durable => self.operator.restart(self.world, id),
            2 if self.options.has_gateway => {
                self.world.gateway_mut().kill();
                self.world.gateway_mut().start();
            }
            3..6 => self.world.network_mut().reconnect(),
            _ => {}
        }
    }

    fn heal(&mut self) {
        self.world.network_mut().reconnect();
        self.world
            .network_mut()
            .set_config(NetworkConfig::default());
    }

    /// Lets a client and a node try the original key file, whose keys were dropped. The checker of
    /// packet protection reports each of their packets that a receiver accepts.
    fn intrude(&mut self) -> Result<(), String> {
        let id = self.rng.random_range(1..=NODES);
        self.world.node_mut(id).kill();
        let seals = self.world.seals_mut().expect("the world has seals");
        seals.put_back_first_keys(Party::Node(id));
        // Time passes. In its first second a packet protector demands a proof, which needs the new
        // key anyway.
        let all = (1..=NODES)
            .map(Party::Node)
            .chain((0..=CLIENTS).map(Party::Client));
        all.chain([Party::Gateway, Party::Aggregator(0)])
            .for_each(|party| seals.shift_clock(party, 2_000_000));
        self.world.node_mut(id).start_with(Launch::default());
        self.world
            .client_mut(OUTDATED)
            .submit(Class::Write, Request::Add(0, 1).encode());
        self.world.run_for(INTRUSION);
        self.write_once(OUTDATED)
    }

    fn write(&mut self, client: usize) {
        if self.pending[client] < 2 {
            self.pending[client] += 1;
            self.world
                .client_mut(client)
                .submit(Class::Write, Request::Add(0, 1).encode());
        }
    }

    /// Submits a write on each of the first `clients` clients, unless it already has two in flight.
    /// Then waits until all writes have ended.
    fn write_once(&mut self, clients: usize) -> Result<(), String> {
        (0..clients).for_each(|client| self.write(client));
        self.until("a client gets no reply", |phase| {
            phase.pending == [0; CLIENTS]
        })?;
        let answered = self.values.len();
        let value = self.values.last().map_or(0, |value| *value as usize);
        if value > answered + self.unknown {
            self.fail(format!(
                "{answered} increments were answered, but the register has the value {value}"
            ));
        }
        Ok(())
    }

    /// Runs until `is_done`, and checks the outcomes of the writes. Fails with `what` if that takes
    /// too long.
    fn until(
        &mut self,
        what: &str,
        mut is_done: impl FnMut(&mut Self) -> bool,
    ) -> Result<(), String> {
        let end = self.world.now() + HEAL_BOUND;
        while !is_done(self) {
            if self.world.now() >= end || self.world.observer().violation().is_some() {
                return Err(format!(
                    "{what} ({:?})",
                    self.operator.unfinished(self.world)
                ));
            }
            self.world.run_for(LOOK_EVERY);
            (0..CLIENTS).for_each(|client| self.take_results(client));
        }
        Ok(())
    }

    fn take_results(&mut self, client: usize) {
        for (at, completion) in self.world.client_mut(client).take_completions() {
            let has_waited = self
                .renewed
                .get(&client)
                .is_some_and(|since| at.since(*since) >= DRAINED_WITHIN);
            match completion.outcome {
                _ if self.pending[client] == 0 => {
                    self.fail("a client with a dropped key gets a result".to_owned())
                }
                Outcome::Ok(reply)
                    if decode_reply(&reply).is_some_and(|value| self.values.insert(value)) => {}
                Outcome::Unknown if has_waited => self.unknown += 1,
                outcome => self.fail(format!(
                    "an increment of client {client} ends as {outcome:?}"
                )),
            }
            self.pending[client] = self.pending[client].saturating_sub(1);
        }
    }

    fn fail(&mut self, what: String) {
        self.world.report(Violation::RecipeFails {
            what: format!("during a replacement of keys, {what}"),
        });
    }
}
