//! A rolling upgrade during faults. See docs/internals/protocol/upgrades.md#rolling-upgrade.
//!
//! Nodes get the new binary in random order, and some are downgraded again. After the faults, every
//! member must run the new binary, and its version and format must be active.

use std::time::Duration;

use hovercraft_core::node::StopReason;
use hovercraft_core::{Format, MemberId, Node, NodeId, Settings};
use r2p2::Instant;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use super::membership::{Operator, is_outdated};
use crate::World;
use crate::checkers::Violation;
use crate::streams::stream;
use crate::swarm::options::{Options, random_delay};
use crate::swarm::terminal::{Purpose, SHORT_TIMEOUT, Terminal};
use crate::swarm::timing::POLL_INTERVAL;

pub(super) const OLD_BINARY: usize = 0;
pub(super) const NEW_BINARY: usize = 1;

/// Probability that a step before the version change is a downgrade. Doubled when only one node is
/// left to upgrade.
const DOWNGRADE_SHARE: f64 = 0.3;
const UPGRADE_ALL_SHARE: f64 = 0.25;

const RELEASE_SHARE: f64 = 0.4;

/// A service version and a format. An upgrade raises either of them, or both in one entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Level {
    version: u32,
    format: Format,
}

impl Level {
    pub(super) fn of(settings: &Settings) -> Self {
        Self {
            version: settings.service_version(),
            format: settings.service.format(),
        }
    }

    pub(super) fn of_binary(world: &World, program: usize) -> Self {
        let versions = world.programs()[program].versions();
        Self {
            version: versions.version(),
            format: versions.own().format(),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Rollout {
    rng: SmallRng,
    mean_step_interval: Duration,
    next_step_at: Instant,
    /// The new binary's level, if higher than the old one's.
    new_level: Option<Level>,
    is_version_proposed: bool,
    /// Whether the operator is holding the version change, or is about to.
    wants_hold: bool,
    ever_upgraded: Vec<MemberId>,
    /// Nodes that `upgrade release` told the leader not to wait for, in any incarnation.
    excluded: Vec<NodeId>,
    /// A host that was deliberately downgraded, but hasn't started the old binary yet.
    downgraded: Option<u16>,
    may_downgrade: bool,
    raises_format: bool,
    /// Whether steps follow each other at once, without downgrades before the version change.
    is_hurried: bool,
    is_healed: bool,
    terminal: Terminal<()>,
}

impl Rollout {
    pub(crate) fn new(options: &Options, world: &World) -> Option<Self> {
        if !options.upgrades() {
            return None;
        }

        let [old, new] = [OLD_BINARY, NEW_BINARY].map(|number| Level::of_binary(world, number));
        // Without downgrades, the version changes a third of the way through the faults.
        let pace = options.schedule.fault_time / (3 * u32::from(options.cluster.nodes + 1));
        let mut rng = stream(options.seed, "rollout", 0);
        Some(Self {
            next_step_at: world.now() + pace + random_delay(&mut rng, pace),
            rng,
            mean_step_interval: pace,
            new_level: (new > old).then_some(new),
            is_version_proposed: false,
            wants_hold: options.upgrade.holds,
            ever_upgraded: Vec::new(),
            excluded: Vec::new(),
            downgraded: None,
            may_downgrade: options.upgrade.downgrades,
            raises_format: new.format > old.format,
            is_hurried: false,
            is_healed: false,
            terminal: Terminal::new(Purpose::Upgrade),
        })
    }

    pub(crate) fn heal(&mut self, world: &World) {
        self.is_healed = true;
        self.wants_hold = false;
        self.hurry(world);
    }

    pub(crate) fn hurry(&mut self, world: &World) {
        self.is_hurried = true;
        self.next_step_at = world.now();
    }

    /// Whether the cluster has yet to switch to a new format.
    pub(crate) fn will_switch(&self) -> bool {
        self.raises_format && !self.is_version_proposed
    }

    pub(crate) fn unfinished(&self, world: &World) -> Option<String> {
        if self.terminal.is_busy() {
            return Some("a hold or a release is not finished".to_owned());
        }

        let leader = world.node(world.leader()?)?;
        let waiting: Vec<u16> = member_ids(leader)
            .filter(|id| !is_running_binary(world, *id, NEW_BINARY))
            .collect();
        if !waiting.is_empty() {
            return Some(format!("the nodes {waiting:?} do not run the new binary"));
        }

        let active = Level::of(leader.consensus().settings());
        let level = self.new_level.filter(|level| *level != active)?;
        Some(format!(
            "all members run the new binary, but {level:?} is not active"
        ))
    }

    /// Repairs nodes that refuse to run, and takes the next step when it's due.
    pub(crate) fn act(&mut self, options: &Options, world: &mut World, operator: &mut Operator) {
        let was_pending = self.will_switch();
        self.observe(world);
        if was_pending && !self.will_switch() {
            world.tally_mut().count("format_switches");
            if !self.is_healed {
                world.tally_mut().count("format_switches_under_faults");
            }
        }
        self.terminal.poll(world);
        self.downgraded = self
            .downgraded
            .filter(|id| world.host(*id).program() == NEW_BINARY);

        for id in 1..=world.hosts() {
            let host = world.host(id);
            if matches!(host.stopped(), Some(StopReason::Incompatible(_)))
                && host.program() == OLD_BINARY
            {
                install(options, world, operator, id, NEW_BINARY);
            } else if self.is_version_proposed
                && host.node().is_none()
                && self.downgraded != Some(id)
            {
                // A node that joins and then refuses to run could cost the group its majority.
                world.host_mut(id).settings_mut().program = NEW_BINARY;
            }
        }

        // A new cluster adopts its first leader's version, which must be the old one.
        let leader = world.leader().and_then(|id| world.node(id));
        if world.now() < self.next_step_at || !leader.is_some_and(has_committed_initial_settings) {
            return;
        }

        let delay = if self.is_hurried {
            POLL_INTERVAL
        } else {
            random_delay(&mut self.rng, self.mean_step_interval)
        };
        self.next_step_at = world.now() + delay;
        self.step(options, world, operator);
        // A new process queries DNS, which is up to date once the faults have ended.
        if self.is_healed && options.network.moves {
            world.cluster_mut().publish_addresses();
        }
    }

    /// Records which members run the new binary, and checks that the version change isn't held back
    /// or premature.
    fn observe(&mut self, world: &mut World) {
        let Some(level) = self.new_level else {
            return;
        };
        if self.is_version_proposed {
            return;
        }

        let hosts = || (1..=world.hosts()).map(|id| world.host(id));
        for member in hosts()
            .filter(|host| host.program() == NEW_BINARY)
            .filter_map(|host| host.member())
        {
            if !self.ever_upgraded.contains(&member) {
                self.ever_upgraded.push(member);
            }
        }

        let Some(node) = hosts()
            .filter_map(|host| host.node())
            .find(|node| Level::of(node.consensus().settings()) == level)
        else {
            return;
        };
        self.is_version_proposed = true;
        if self.wants_hold {
            let what = format!(
                "{:?} has {level:?} in its log, although the operator holds it back",
                node.me()
            );
            world.report(Violation::WrongVersion { what });
            return;
        }

        let log = node.consensus().log();
        let is_change = |index: &u64| {
            Level::of(log.settings_at(*index)) == level
                && Level::of(log.settings_at(index - 1)) < level
        };
        let Some(index) = (log.first()..=log.last()).find(is_change) else {
            return;
        };

        let is_awaited = |id: &&MemberId| {
            !self.ever_upgraded.contains(id) && !self.excluded.contains(&id.node())
        };
        if let Some(&member) = log.membership_at(index).members.keys().find(is_awaited) {
            world.report(Violation::VersionTooEarly {
                index,
                version: level.version,
                member,
            });
        }
    }

    /// Holds or releases the version change, downgrades a node, or upgrades one node or all.
    fn step(&mut self, options: &Options, world: &mut World, operator: &mut Operator) {
        let Some(leader) = world.leader().and_then(|id| world.node(id)) else {
            return;
        };
        let members: Vec<u16> = member_ids(leader).collect();
        let (upgraded, waiting): (Vec<u16>, Vec<u16>) = members
            .iter()
            .partition(|id| is_running_binary(world, **id, NEW_BINARY));
        let log = leader.consensus().log();
        let downgrade_share = if waiting.len() == 1 {
            2.0 * DOWNGRADE_SHARE
        } else {
            DOWNGRADE_SHARE
        };

        if self.wants_hold && !log.settings_at(leader.consensus().commit()).is_upgrade_held {
            if !self.terminal.is_busy() {
                self.terminal
                    .start(world, "upgrade hold", None, async |operator| {
                        _ = operator.hold_upgrade(SHORT_TIMEOUT).await
                    });
            }
        } else if !self.wants_hold && log.settings().is_upgrade_held {
            self.release(world, Vec::new());
        } else if self.wants_hold && waiting.is_empty() && self.rng.random_bool(RELEASE_SHARE) {
            self.wants_hold = false;
        } else if !waiting.is_empty()
            && waiting.iter().all(|id| operator.is_dead(*id))
            && self.rng.random()
        {
            self.wants_hold = false;
            self.release(world, waiting.into_iter().map(NodeId).collect());
        } else if self.may_downgrade
            && (self.is_version_proposed
                || !self.is_hurried && self.rng.random_bool(downgrade_share))
        {
            let Some(&id) = upgraded.choose(&mut self.rng) else {
                return;
            };
            if install(options, world, operator, id, OLD_BINARY) {
                // One refusal is enough; more would keep the new version from being used.
                self.downgraded = Some(id);
                self.may_downgrade = !self.is_version_proposed;
            } else if self.is_healed {
                // The group may be unable to lose a node until a dead member is replaced.
                self.upgrade_one(options, world, operator, &waiting);
            }
        } else if options.upgrade.at_once
            && options.disks.is_durable()
            && self.rng.random_bool(UPGRADE_ALL_SHARE)
        {
            self.upgrade_all(world, operator, members, &waiting);
        } else {
            self.upgrade_one(options, world, operator, &waiting);
        }
    }

    /// Stops all running members, and only then starts them with the new binary.
    fn upgrade_all(
        &self,
        world: &mut World,
        operator: &Operator,
        mut members: Vec<u16>,
        waiting: &[u16],
    ) {
        members.retain(|id| world.node(*id).is_some() && operator.may_restart(world, *id));
        // Restarts that upgrade nothing would repeat forever and prevent recovery.
        if self.is_version_proposed || !members.iter().any(|id| waiting.contains(id)) {
            return;
        }

        for &id in &members {
            world.node_mut(id).kill();
        }
        for id in members {
            world.host_mut(id).settings_mut().program = NEW_BINARY;
            world.node_mut(id).start();
        }
    }

    fn release(&mut self, world: &mut World, without: Vec<NodeId>) {
        if self.terminal.is_busy() {
            return;
        }

        self.excluded.extend(&without);
        self.terminal
            .start(world, "upgrade release", None, async move |operator| {
                _ = operator.release_upgrade(&without, SHORT_TIMEOUT).await;
            });
    }

    fn upgrade_one(
        &mut self,
        options: &Options,
        world: &mut World,
        operator: &mut Operator,
        waiting: &[u16],
    ) {
        // Downgraded members go last, so that the change ends up waiting only for them.
        let is_untried = |id: &u16| {
            world
                .host(*id)
                .member()
                .is_none_or(|member| !self.ever_upgraded.contains(&member))
        };
        let untried: Vec<u16> = waiting
            .iter()
            .copied()
            .filter(|id| is_untried(id) && !self.is_healed)
            .collect();
        let candidates = if untried.is_empty() {
            waiting
        } else {
            &untried
        };
        let Some(&id) = candidates.choose(&mut self.rng) else {
            return;
        };

        // An outdated node must exit by itself.
        if world.node(id).is_some() && is_outdated(world, id) {
            return;
        }

        // A dead member blocks the change until it returns or is removed or excluded.
        let is_removed =
            operator.is_dead(id) && self.rng.random() && operator.remove_dead(world, id);
        if !is_removed {
            install(options, world, operator, id, NEW_BINARY);
        }
    }
}

/// Installs a binary and restarts or replaces the node. Returns `false` if the group can't afford
/// that right now.
fn install(
    options: &Options,
    world: &mut World,
    operator: &mut Operator,
    id: u16,
    program: usize,
) -> bool {
    if !options.disks.is_durable() || world.host(id).has_lost_state() {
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

fn is_running_binary(world: &World, id: u16, program: usize) -> bool {
    world.node(id).is_some() && world.host(id).program() == program
}

fn member_ids(node: &Node) -> impl Iterator<Item = u16> {
    node.membership()
        .members
        .keys()
        .map(|member| member.node().0)
}

fn has_committed_initial_settings(node: &Node) -> bool {
    node.consensus()
        .log()
        .settings_at(node.consensus().commit())
        .service_version()
        > 0
}
