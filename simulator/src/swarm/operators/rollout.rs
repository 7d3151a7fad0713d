//! A rolling upgrade while other faults happen
//! (docs/internals/protocol/upgrades.md#rolling-upgrade).
//!
//! The cluster begins with the old program. Its nodes get the new one in random order, and some are
//! downgraded again. A durable node restarts from its disk, and a node without a disk is replaced.
//! A node that is downgraded too late refuses to run, and gets the new program again. The operator
//! may hold the version change back for a while, or tell the leader not to wait for dead members.
//! After the faults, all members must run the new program, and its version must be in force.

use std::time::Duration;

use hovercraft_core::node::StopReason;
use hovercraft_core::{MemberId, Node, NodeId};
use r2p2::Instant;
use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use super::membership::{Operator, is_outdated};
use crate::World;
use crate::checkers::Violation;
use crate::streams::stream;
use crate::swarm::options::{Options, wait};
use crate::swarm::terminal::{BRIEFLY, Purpose, Terminal};
use crate::swarm::timing::LOOK_EVERY;

/// Index of the old program in the list of programs of a world with an upgrade.
pub(super) const OLD: usize = 0;
/// Index of the new program in the list of programs of a world with an upgrade.
pub(super) const NEW: usize = 1;

/// Probability that a step before the version change downgrades a node to the old program. It is
/// twice as high when only one node remains to be upgraded.
const BACK: f64 = 0.3;
/// Share of the steps that restart all nodes at once.
const AT_ONCE: f64 = 0.25;

/// Probability that a step releases the operator's hold on the version change, once all members run
/// the new program.
const RELEASES: f64 = 0.4;

/// The state of a rolling upgrade.
#[derive(Debug)]
pub(crate) struct Rollout {
    rng: SmallRng,
    /// Mean time between two steps during the faults.
    pace: Duration,
    step_at: Instant,
    /// Version of the new program, if it is higher than that of the old one.
    raised: Option<u32>,
    /// Whether the log of any node has had the entry that changes the version.
    is_proposed: bool,
    /// Whether the operator holds back the switch to the new version, or is about to.
    holds: bool,
    /// Members that have run the new program at some time.
    ready: Vec<MemberId>,
    /// Nodes that `upgrade release` has told the leader not to wait for. The command names no
    /// incarnation, so it also covers one that joins meanwhile.
    left_out: Vec<NodeId>,
    /// The host that was downgraded to the old program on purpose, and has not started it yet.
    gone_back: Option<u16>,
    /// Whether further nodes are downgraded to the old program.
    goes_back: bool,
    is_healed: bool,
    /// Runs the commands `upgrade hold` and `upgrade release`. The next step retries a command that
    /// has failed.
    terminal: Terminal<()>,
}

impl Rollout {
    /// Prepares the upgrade, if the run has one.
    pub(crate) fn new(options: &Options, world: &World) -> Option<Self> {
        if !options.upgrades() {
            return None;
        }
        let [old, new] = [OLD, NEW].map(|number| world.programs()[number].versions().version());
        // Without steps back, the version changes after a third of the faults.
        let pace = options.schedule.fault_time / (3 * u32::from(options.cluster.nodes + 1));
        let mut rng = stream(options.seed, "rollout", 0);
        Some(Self {
            step_at: world.now() + pace + wait(&mut rng, pace),
            rng,
            pace,
            raised: (new > old).then_some(new),
            is_proposed: false,
            holds: options.upgrade.holds,
            ready: Vec::new(),
            left_out: Vec::new(),
            gone_back: None,
            goes_back: options.upgrade.downgrades,
            is_healed: false,
            terminal: Terminal::new(Purpose::Upgrade),
        })
    }

    /// Ends the fault phase. The remaining nodes get the new program without delay.
    pub(crate) fn heal(&mut self, world: &World) {
        (self.is_healed, self.holds, self.step_at) = (true, false, world.now());
    }

    /// Describes the part of the upgrade that is not finished, if any.
    pub(crate) fn unfinished(&self, world: &World) -> Option<String> {
        if self.terminal.is_busy() {
            return Some("a hold or a release is not finished".to_owned());
        }
        let leader = world.node(world.leader()?)?;
        let waiting: Vec<u16> = members(leader)
            .filter(|id| !runs(world, *id, NEW))
            .collect();
        if !waiting.is_empty() {
            return Some(format!("the nodes {waiting:?} do not run the new program"));
        }
        let version = self
            .raised
            .filter(|version| leader.service_version() != *version)?;
        Some(format!(
            "all members run the new program, but version {version} is not in force"
        ))
    }

    /// Repairs nodes that refuse to run, and takes the next step if it is due.
    pub(crate) fn act(&mut self, options: &Options, world: &mut World, operator: &mut Operator) {
        self.observe(world);
        self.terminal.poll(world);
        self.gone_back = self.gone_back.filter(|id| world.host(*id).program() == NEW);
        for id in 1..=world.hosts() {
            let host = world.host(id);
            if matches!(host.stopped(), Some(StopReason::Incompatible(_))) && host.program() == OLD
            {
                install(options, world, operator, id, NEW);
            } else if self.is_proposed && host.node().is_none() && self.gone_back != Some(id) {
                // A node that joins and then refuses to run could cost the group its majority.
                world.host_mut(id).settings_mut().program = NEW;
            }
        }
        // A new cluster begins with the version of its first leader, which must be the old one.
        let is_founded = |world: &World| {
            world
                .leader()
                .and_then(|id| world.node(id))
                .is_some_and(is_founded)
        };
        if world.now() >= self.step_at && is_founded(world) {
            self.step_at = world.now()
                + if self.is_healed {
                    LOOK_EVERY
                } else {
                    wait(&mut self.rng, self.pace)
                };
            self.step(options, world, operator);
            // A new process asks the name server, which knows all moves once the faults have ended.
            if self.is_healed && options.network.moves {
                world.cluster_mut().publish_addresses();
            }
        }
    }

    /// Notes which members run the new program, and checks the first entry that changes the
    /// version.
    fn observe(&mut self, world: &mut World) {
        let Some(version) = self.raised.filter(|_| !self.is_proposed) else {
            return;
        };
        let hosts = || (1..=world.hosts()).map(|id| world.host(id));
        for member in hosts()
            .filter(|host| host.program() == NEW)
            .filter_map(|host| host.member())
        {
            if !self.ready.contains(&member) {
                self.ready.push(member);
            }
        }
        let Some(node) = hosts()
            .filter_map(|host| host.node())
            .find(|node| node.service_version() == version)
        else {
            return;
        };
        self.is_proposed = true;
        if self.holds {
            let what = format!(
                "{:?} has version {version} in its log, although the operator holds it back",
                node.me()
            );
            return world.report(Violation::WrongVersion { what });
        }
        let log = node.consensus().log();
        let is_change = |index: &u64| {
            log.settings_at(*index).service_version() == version
                && log.settings_at(index - 1).service_version() < version
        };
        let Some(index) = (log.first()..=log.last()).find(is_change) else {
            return;
        };
        let is_awaited =
            |id: &&MemberId| !self.ready.contains(id) && !self.left_out.contains(&id.node());
        if let Some(&member) = log.membership_at(index).members.keys().find(is_awaited) {
            world.report(Violation::VersionTooEarly {
                index,
                version,
                member,
            });
        }
    }

    /// Changes the program of one node or of all, or gives a command.
    fn step(&mut self, options: &Options, world: &mut World, operator: &mut Operator) {
        let Some(leader) = world.leader().and_then(|id| world.node(id)) else {
            return;
        };
        let members: Vec<u16> = members(leader).collect();
        let (upgraded, waiting): (Vec<u16>, Vec<u16>) =
            members.iter().partition(|id| runs(world, **id, NEW));
        let log = leader.consensus().log();
        let back = if waiting.len() == 1 { 2.0 * BACK } else { BACK };
        if self.holds && !log.settings_at(leader.consensus().commit()).is_upgrade_held {
            if !self.terminal.is_busy() {
                self.terminal
                    .start(world, "upgrade hold", None, async |operator| {
                        _ = operator.hold_upgrade(BRIEFLY).await
                    });
            }
        } else if !self.holds && log.settings().is_upgrade_held {
            self.release(world, Vec::new());
        } else if self.holds && waiting.is_empty() && self.rng.random_bool(RELEASES) {
            self.holds = false;
        } else if !waiting.is_empty()
            && waiting.iter().all(|id| operator.is_dead(*id))
            && self.rng.random()
        {
            self.holds = false;
            self.release(world, waiting.into_iter().map(NodeId).collect());
        } else if self.goes_back
            && (self.is_proposed || !self.is_healed && self.rng.random_bool(back))
        {
            let Some(&id) = upgraded.choose(&mut self.rng) else {
                return;
            };
            if install(options, world, operator, id, OLD) {
                // One refusal is enough. More would keep the cluster from using the new version.
                (self.gone_back, self.goes_back) = (Some(id), !self.is_proposed);
            } else if self.is_healed {
                // The group may be unable to lose a node until a dead member is replaced.
                self.upgrade_one(options, world, operator, &waiting);
            }
        } else if options.upgrade.at_once
            && options.disks.is_durable()
            && self.rng.random_bool(AT_ONCE)
        {
            let running = members.into_iter().filter(|id| world.node(*id).is_some());
            let all: Vec<u16> = running
                .filter(|id| operator.may_restart(world, *id))
                .collect();
            // Restarts that upgrade no node would repeat for ever, and keep the others from
            // recovering.
            if all.iter().any(|id| waiting.contains(id)) && !self.is_proposed {
                all.iter().for_each(|id| world.node_mut(*id).kill());
                for id in all {
                    world.host_mut(id).settings_mut().program = NEW;
                    world.node_mut(id).start();
                }
            }
        } else {
            self.upgrade_one(options, world, operator, &waiting);
        }
    }

    /// Starts the command `upgrade release`, unless another command is running. The leader then
    /// does not wait for the nodes in `without`.
    fn release(&mut self, world: &mut World, without: Vec<NodeId>) {
        if !self.terminal.is_busy() {
            self.left_out.extend(&without);
            self.terminal
                .start(world, "upgrade release", None, async move |operator| {
                    _ = operator.release_upgrade(&without, BRIEFLY).await;
                });
        }
    }

    /// Gives the new program to one of the members that do not run it, or removes that member.
    fn upgrade_one(
        &mut self,
        options: &Options,
        world: &mut World,
        operator: &mut Operator,
        waiting: &[u16],
    ) {
        // A member that has gone back comes last, so that the change waits for it alone.
        let is_untried = |id: &u16| {
            world
                .host(*id)
                .member()
                .is_none_or(|member| !self.ready.contains(&member))
        };
        let untried: Vec<u16> = waiting
            .iter()
            .copied()
            .filter(|id| is_untried(id) && !self.is_healed)
            .collect();
        let Some(&id) = if untried.is_empty() {
            waiting
        } else {
            &untried
        }
        .choose(&mut self.rng) else {
            return;
        };
        // A node that is too old must stop by itself.
        if world.node(id).is_some() && is_outdated(world, id) {
            return;
        }
        // A dead member blocks the change until it returns, is removed, or is left out.
        if !(operator.is_dead(id) && self.rng.random() && operator.remove_dead(world, id)) {
            install(options, world, operator, id, NEW);
        }
    }
}

/// Installs a program on a host, and restarts or replaces its node if the group can afford that
/// now. Returns whether the program was installed.
fn install(
    options: &Options,
    world: &mut World,
    operator: &mut Operator,
    id: u16,
    program: usize,
) -> bool {
    if !options.disks.is_durable() || world.host(id).is_gone() {
        let is_replaced = operator.replace(world, id);
        if is_replaced {
            world.host_mut(id).settings_mut().program = program;
        }
        return is_replaced;
    }
    world.host_mut(id).settings_mut().program = program;
    operator.revive(id);
    operator.restart(world, id);
    true
}

/// Returns whether a process of this program runs on a host.
fn runs(world: &World, id: u16, program: usize) -> bool {
    world.node(id).is_some() && world.host(id).program() == program
}

/// Returns the hosts of the members in the latest membership of a node.
fn members(node: &Node) -> impl Iterator<Item = u16> {
    node.membership()
        .members
        .keys()
        .map(|member| member.node().0)
}

/// Returns whether a node has committed the first settings of its cluster.
fn is_founded(node: &Node) -> bool {
    node.consensus()
        .log()
        .settings_at(node.consensus().commit())
        .service_version()
        > 0
}
