//! A phase that rotates all keys of a small cluster with real seals (docs/operations/keys.md). It's
//! separate because its three rolling restarts outlast the faults of most runs.
//!
//! After each step, the operator copies the key file to all nodes and does a rolling restart. The
//! network roles get the file at some point during the step, and the clients at some point before
//! `drop`. Faults hit the start of each step. We check that:
//!
//! - Every write is answered and takes effect once.
//! - Each client keeps its session, under the key number that follows from its name.
//! - A revocation covers an epoch for as long as any member accepts it, and is then forgotten.
//! - No node or network role is missing the key for an honest packet; see
//!   [`sealed`](simulator::checkers::sealed).
//! - After `drop`, a client or node with the original key file is locked out.
//! - A client whose next key has another name gets a new session.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use hovercraft_core::client::{Class, Outcome};
use hovercraft_core::{LogIndex, Mode};
use hovercraft_multicast::gateway::GatewayConfig;
use r2p2::client::Route;
use r2p2::wire::ClientKey;
use rand::RngExt;
use rand::rngs::SmallRng;

use simulator::checkers::Violation;
use simulator::recording::RecordingConfig;
use simulator::registers::{Request, decode_reply};
use simulator::streams::stream;
use simulator::swarm::operators::membership::Operator;
use simulator::swarm::options::Sampler;
use simulator::swarm::terminal::UNLIMITED;
use simulator::swarm::{
    Fault, FaultId, FaultKind, HEAL_BOUND, Options, POLL_INTERVAL, StallTimer, Verdict,
};
use simulator::world::{Launch, Rotation, client_number};
use simulator::{NetworkConfig, Party, Registers, World, WorldConfig};

/// Fraction of runs that include this phase.
const SHARE: f64 = 0.04;
/// The smallest cluster that allows a rolling restart.
const NODES: u16 = 3;
/// Client 1 has its own key, and the others use the cluster's key file.
const CLIENTS: usize = 3;
/// The client that never gets a new key file.
const OUTDATED: usize = 2;
/// How long the faults may last in each step, in milliseconds.
const FAULT_TIME_MAX: u64 = 250;
/// The client that the operator revokes during one of the steps.
const REVOKED: &str = "mallory";
const OLD_EPOCH: u8 = 1;
const NEW_EPOCH: u8 = 2;
/// How long the client and node with dropped keys try to get in.
const INTRUSION: Duration = Duration::from_millis(60);

/// Options of the key rotation phase.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Rekeying {
    /// Whether the nodes have disks, in which case they also crash.
    pub is_durable: bool,
    /// Whether the clients send to a gateway.
    pub has_gateway: bool,
    /// Probability of each of loss, duplication and reordering during the faults.
    pub loss: f64,
}

impl Rekeying {
    /// Generates the options, if the run includes this phase.
    pub(super) fn draw(draw: Sampler) -> Option<Self> {
        if !draw.chance("rekeying", SHARE) {
            return None;
        }
        Some(Self {
            is_durable: draw.chance("durable rekeying", 0.5),
            has_gateway: draw.chance("rekeyed gateway", 0.6),
            loss: draw.share("loss of rekeying", 0.1),
        })
    }

    /// Runs the phase. Its world is stored in `slot`, so that it's still available after a panic.
    pub(super) fn run(
        &self,
        options: &Options,
        recording: Option<RecordingConfig>,
        slot: &mut Option<World>,
    ) -> Verdict {
        let mut rng = stream(options.seed, "rekeying phase", 0);
        let mut config = WorldConfig::new(rng.random(), NODES);
        config.collect = true;
        config.recording = recording;
        config.seals = true;
        config.clients = CLIENTS;
        config.operators = 1;
        config.aggregators = options.cluster.aggregators().min(1);
        config.unicast = options.network.unicast;
        config.loopback = false;
        config.node.durable = self.is_durable;
        config.node.sessionless_clients = false;
        config.client.needs_cluster = true;
        config.client.timeout = UNLIMITED;
        config.node.mode = if options.cluster.mode == Mode::Unreplicated {
            Mode::Hovercraft
        } else {
            options.cluster.mode
        };
        if self.has_gateway {
            config.set_gateway(GatewayConfig::default());
        } else if !config.node.mode.is_spread() {
            config.client.fan_out = Route::Sticky;
        }

        let world = slot.insert(World::new(config, Registers::default));
        let mut phase = Phase {
            options: *self,
            world,
            rng,
            operator: Operator::default(),
            revoked_at: None,
            values: BTreeSet::new(),
            pending: [0; CLIENTS],
        };
        let stall = phase
            .run()
            .err()
            .map(|what| format!("during key rotation, {what}"));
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

struct Phase<'a> {
    options: Rekeying,
    world: &'a mut World,
    rng: SmallRng,
    operator: Operator,
    /// A commit index at which the revocation was in effect.
    revoked_at: Option<LogIndex>,
    /// The values that increments have returned.
    values: BTreeSet<u64>,
    /// Increments in flight, per client.
    pending: [usize; CLIENTS],
}

impl Phase<'_> {
    /// Rotates the keys, and then tries the dropped ones. Unless a checker reported a violation,
    /// the error says what timed out.
    fn run(&mut self) -> Result<(), String> {
        self.write_once(CLIENTS)?;
        let sessions = [0, 1].map(|client| self.world.client(client).core().session());

        let steps = [Rotation::Add, Rotation::Use, Rotation::Drop];
        let revoking_step = steps[self.rng.random_range(0..steps.len())];
        for step in steps {
            self.rotate(step, step == revoking_step)?;
            self.write_once(clients_with_keys(step))?;
        }

        self.expect_owner(sessions[0], ClientKey::OWNER)?;
        self.expect_owner(sessions[1], client_number("client-1"))?;
        self.expect_revocation_to_shrink(revoking_step)?;
        self.rename()?;
        self.intrude()
    }

    /// Waits for the leader to show that `session` belongs to `key`, and is used in the new epoch.
    fn expect_owner(&mut self, session: Option<u64>, key: u64) -> Result<(), String> {
        let what = format!("session {session:?} does not continue with key number {key}");
        self.until(&what, |phase| {
            let world = &phase.world;
            world
                .leader()
                .and_then(|leader| world.applier(leader)?.sessions().owner(session?))
                .is_some_and(|owner| (owner.key(), owner.key_epoch()) == (key, NEW_EPOCH))
        })
    }

    fn expect_revocation_to_shrink(&mut self, revoking_step: Rotation) -> Result<(), String> {
        let key = client_number(REVOKED);
        self.until(
            "the revocation has the wrong epochs after `drop`",
            |phase| {
                let Some(leader) = phase.world.leader().and_then(|id| phase.world.node(id)) else {
                    return false;
                };
                let settings = leader.consensus().log().settings();
                // Early in `add`, no node accepts the new epoch yet.
                !settings.is_revoked(key, OLD_EPOCH)
                    && (settings.is_revoked(key, NEW_EPOCH) || revoking_step == Rotation::Add)
            },
        )
    }

    /// Gives a client a key with another name.
    fn rename(&mut self) -> Result<(), String> {
        let seals = self.world.seals_mut().expect("the world has seals");
        seals.rename_client(1, "successor");
        self.install(Party::Client(1));
        self.write_once(OUTDATED)?;
        self.expect_owner(
            self.world.client(1).core().session(),
            client_number("successor"),
        )
    }

    /// Asks the leader for the revocation, or notes that it's committed.
    fn revoke(&mut self) -> Option<()> {
        let key = client_number(REVOKED);
        let raft = self.world.node(self.world.leader()?)?.consensus();
        if raft.log().settings_at(raft.commit()).revoked.is_empty() {
            _ = self
                .world
                .cluster_mut()
                .command(|node, now| node.revoke_key(now, key));
        } else {
            self.revoked_at = Some(raft.commit());
        }
        Some(())
    }

    /// Checks that no member which still opens the revoked client's packets would serve it.
    fn check_revocation(&mut self, step: Rotation) {
        let Some(revoked_at) = self.revoked_at else {
            return;
        };
        let key = client_number(REVOKED);
        let exposed = (1..=NODES).find(|id| {
            let has_dropped = step == Rotation::Drop && self.have_current_keys(&[Party::Node(*id)]);
            !has_dropped
                && self.world.node(*id).is_some_and(|node| {
                    let raft = node.consensus();
                    raft.commit() >= revoked_at && !raft.log().settings().is_revoked(key, OLD_EPOCH)
                })
        });
        if let Some(id) = exposed {
            self.fail(format!("n{id} accepts a revoked key in the step {step:?}"));
        }
    }

    /// Applies one step to the operator's key file, and rolls the file out.
    fn rotate(&mut self, step: Rotation, revokes: bool) -> Result<(), String> {
        self.world.tally_mut().count("key_steps");
        let seals = self.world.seals_mut().expect("the world has seals");
        seals
            .rotate(step)
            .map_err(|due| format!("`key replace` refuses {step:?}, and demands {due:?}"))?;

        let nodes: Vec<Party> = (1..=NODES).map(Party::Node).collect();
        for party in &nodes {
            self.world.cluster_mut().install_keys(*party);
        }
        self.world
            .cluster_mut()
            .install_keys(Party::Client(CLIENTS));

        let mut others: Vec<Party> = (0..self.world.config().aggregators)
            .map(Party::Aggregator)
            .collect();
        if self.options.has_gateway {
            others.push(Party::Gateway);
        }
        for client in 0..OUTDATED {
            // Only `use` changes a client's key, but an operator may copy the file at every step.
            if step == Rotation::Use || self.rng.random() {
                others.push(Party::Client(client));
            }
        }
        let mut waiting = others.clone();
        let loss = self.options.loss;
        let reorder_by = Duration::from_millis(3);
        self.world.network_mut().set_config(NetworkConfig {
            loss,
            duplicate: loss,
            reorder: loss,
            reorder_by,
            ..NetworkConfig::default()
        });
        let fault_time = Duration::from_millis(self.rng.random_range(0..FAULT_TIME_MAX));
        let mut heal_at = Some(self.world.now() + fault_time);
        self.until(&format!("the step {step:?} is not finished"), |phase| {
            if heal_at.take_if(|at| phase.world.now() >= *at).is_some() {
                phase.heal();
            }
            if heal_at.is_some() {
                phase.disturb();
            }
            if phase.rng.random_bool(0.08) {
                let client = phase.rng.random_range(0..clients_with_keys(step));
                phase.write(client);
            }
            if !waiting.is_empty() && phase.rng.random_bool(0.05) {
                let party = waiting.swap_remove(phase.rng.random_range(0..waiting.len()));
                phase.install(party);
            }
            let is_revoking = revokes && phase.revoked_at.is_none();
            if is_revoking && phase.rng.random_bool(0.05) {
                phase.revoke();
            }
            phase.check_revocation(step);
            phase.restart(&nodes) && phase.have_current_keys(&others) && !is_revoking
        })?;
        self.heal();
        Ok(())
    }

    /// Drives the rolling restart, and returns whether all `nodes` run with the new key file.
    /// Starts over if `cluster can-stop` aborted the restart.
    fn restart(&mut self, nodes: &[Party]) -> bool {
        self.operator.act(self.world);
        let is_idle = self.operator.unfinished(self.world).is_none();
        let is_done = self.have_current_keys(nodes);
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

    fn have_current_keys(&self, parties: &[Party]) -> bool {
        parties.iter().all(|party| {
            self.world
                .seals()
                .is_some_and(|seals| seals.has_current_keys(*party))
        })
    }

    /// Gives a running process its new key file. A client first submits a write, so that one is in
    /// flight during the switch.
    fn install(&mut self, party: Party) {
        if let Party::Client(client) = party {
            self.write(client);
        }
        self.world.cluster_mut().install_keys(party);
    }

    /// Occasionally injects a fault or heals a partition.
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

    /// Has a client and a node try the dropped keys. The seal checker reports any of their packets
    /// that get accepted.
    fn intrude(&mut self) -> Result<(), String> {
        let id = self.rng.random_range(1..=NODES);
        self.world.node_mut(id).kill();
        let seals = self.world.seals_mut().expect("the world has seals");
        seals.revert_keys(Party::Node(id));

        // Skip the first second, in which receivers demand a proof that needs the new key anyway.
        let parties = (1..=NODES)
            .map(Party::Node)
            .chain((0..=CLIENTS).map(Party::Client))
            .chain([Party::Gateway, Party::Aggregator(0)]);
        for party in parties {
            seals.shift_clock(party, 2_000_000);
        }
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

    /// Submits a write on each of the first `clients` clients, and waits for all writes to
    /// complete.
    fn write_once(&mut self, clients: usize) -> Result<(), String> {
        for client in 0..clients {
            self.write(client);
        }
        self.until("a client gets no reply", |phase| {
            phase.pending == [0; CLIENTS]
        })?;

        let answered = self.values.len();
        let value = self.values.last().map_or(0, |value| *value as usize);
        if value > answered {
            self.fail(format!(
                "{answered} increments were answered, but the register has the value {value}"
            ));
        }
        Ok(())
    }

    /// Runs until `is_done`, checking the writes' outcomes. Fails with `what` on a timeout.
    fn until(
        &mut self,
        what: &str,
        mut is_done: impl FnMut(&mut Self) -> bool,
    ) -> Result<(), String> {
        let timer = StallTimer::start(self.world, HEAL_BOUND);
        while !is_done(self) {
            if let Err(stall) = timer.check(self.world, what) {
                return Err(format!(
                    "{stall} ({:?})",
                    self.operator.unfinished(self.world)
                ));
            }
            self.world.run_for(POLL_INTERVAL);
            for client in 0..CLIENTS {
                self.check_completions(client);
            }
        }
        Ok(())
    }

    fn check_completions(&mut self, client: usize) {
        for (_, completion) in self.world.client_mut(client).take_completions() {
            match completion.outcome {
                _ if self.pending[client] == 0 => {
                    self.fail("a client with a dropped key gets a result".to_owned())
                }
                Outcome::Ok(reply)
                    if decode_reply(&reply).is_some_and(|value| self.values.insert(value)) => {}
                outcome => self.fail(format!(
                    "an increment of client {client} ends as {outcome:?}"
                )),
            }
            self.pending[client] = self.pending[client].saturating_sub(1);
        }
    }

    fn fail(&mut self, what: String) {
        self.world.report(Violation::RecipeFails {
            what: format!("during key rotation, {what}"),
        });
    }
}

/// Returns how many clients, counting from 0, still have a valid key in `step`.
fn clients_with_keys(step: Rotation) -> usize {
    if step == Rotation::Drop {
        OUTDATED
    } else {
        CLIENTS
    }
}
