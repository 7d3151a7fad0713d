//! An operator that adds, removes and replaces nodes while other faults happen
//! (docs/internals/protocol/restart.md, docs/internals/protocol/membership.md#membership).
//!
//! It does one task at a time. Its [`Terminal`] runs the real commands, which find the leader,
//! retry and wait. A command that reports success must have taken effect.
//!
//! The operator also knows which nodes are alive. So it never removes a member, or lets a machine
//! fail, that the group needs for its majority: the resulting outage would not be a bug. A `Recipe`
//! does not use this knowledge, and stops a node whenever the commands permit it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use hovercraft_admin::operator::OperatorError;
use hovercraft_core::admin::RefusalReason;
use hovercraft_core::client::Receivers;
use hovercraft_core::membership::{Member, MemberRole};
use hovercraft_core::node::StopReason;
use hovercraft_core::{MemberId, Membership, NodeId};
use r2p2::{Address, Instant};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::recipes::{Agrees, Next, Recipe, Restart};
use crate::World;
use crate::checkers::Violation;
use crate::swarm::options::{Fault, FaultKind, Options, REPLACEABLE_MIN};
use crate::swarm::terminal::{BRIEFLY, Purpose, Terminal, UNLIMITED};
use crate::world::{DataCopy, Launch, Unmounted};

/// Interval between two steps of the operator. The end of a command triggers the next step at once.
const ATTEMPT_EVERY: Duration = Duration::from_millis(2);

/// Maximum time that the operator waits for the group to refuse a reused identity.
const REFUSED_WITHIN: Duration = Duration::from_millis(300);

/// Time for which a power loss waits, even beyond the fault phase, until all other members have
/// recorded a later write batch of the node. A follower reports its batches only every 100 ms, so
/// the power often fails after the other faults.
const WITNESSED_WITHIN: Duration = Duration::from_millis(400);

/// Share of the new members that `cluster add` announces before they start.
const ANNOUNCED: f64 = 0.5;

/// Share of the replacements that are planned. In the others the machine fails.
const PLANNED: f64 = 0.4;

/// An operator that does its tasks in order.
#[derive(Debug)]
pub struct Operator {
    waiting: VecDeque<Fault>,
    task: Option<Task>,
    terminal: Terminal<Agrees>,
    /// The multi-step procedure that the operator follows during [`Task::Follows`].
    recipe: Option<Recipe>,
    /// The node that has started without data, and is not admitted yet.
    joining: Option<u16>,
    /// The options with which nodes start.
    launch: Launch,
    /// Nodes that a command may still add or remove, each with the time by which all datagrams of
    /// that command have arrived. Until then, even a command that has failed may take effect.
    commanded: BTreeMap<u16, Instant>,
    /// Number of machines that have failed for good.
    deaths: usize,
    /// The old copy of a node's data for [`Task::KeepsCopy`]. `None` if that task simulates a power
    /// loss instead.
    copy: Option<DataCopy>,
    /// The volume for [`Task::LacksVolume`].
    unmounted: Option<Unmounted>,
    /// Whether a failed machine may have its old volume again later.
    returns_volumes: bool,
    attempt_at: Instant,
    /// Nodes that never return.
    dead: BTreeSet<u16>,
    healed: bool,
    /// Whether the run has an upgrade. A node may then refuse to start, which would block a
    /// multi-step procedure (`Recipe`).
    upgrades: bool,
    /// Whether the run upgrades nodes without disks. Each of them must be replaced.
    replaces_all: bool,
    /// Nodes with a fault that never ends. The leader may be unable to replace their uncommitted
    /// entries.
    pub(crate) affected: BTreeSet<u16>,
}

/// The operator's current task.
#[derive(Clone, Copy, Debug)]
enum Task {
    /// Keeps a copy of a node's data, which ends with write batch `number`, until all other members
    /// know of a later batch. They must then recognise the copy as stale. For a power loss, the
    /// copy is the part of the data that has reached the disk.
    KeepsCopy {
        id: u16,
        number: u64,
        epoch: u64,
        until: Instant,
    },
    /// Waits until the group has replaced the member whose data directory was rolled back.
    RollsBack { id: u16, member: MemberId },
    /// Waits until a node has rejoined without its volume, and then restarts it with that volume.
    LacksVolume { id: u16 },
    /// Restarts a node that has lost its state under the same identity, as a careless operator
    /// would, until the group refuses it.
    ReusesIdentity { id: u16, until: Instant },
    /// Waits until the group has admitted the joining node.
    Admits,
    /// Runs `cluster add`, and then starts the node.
    Adds { id: u16, promote: bool },
    /// Runs `cluster remove`.
    Removes { id: u16, kills: bool },
    /// Runs `cluster transfer`.
    HandsOver,
    /// Follows a multi-step procedure (`Recipe`), such as a rolling restart.
    Follows,
}

impl Default for Operator {
    fn default() -> Self {
        Self {
            waiting: VecDeque::new(),
            task: None,
            terminal: Terminal::new(Purpose::Members),
            recipe: None,
            joining: None,
            launch: Launch::default(),
            commanded: BTreeMap::new(),
            deaths: 0,
            copy: None,
            unmounted: None,
            returns_volumes: false,
            attempt_at: Instant::ZERO,
            dead: BTreeSet::new(),
            healed: false,
            replaces_all: false,
            upgrades: false,
            affected: BTreeSet::new(),
        }
    }
}

impl Operator {
    pub(crate) fn new(options: &Options) -> Self {
        let upgrades = options.upgrades();
        let launch = Launch {
            crashes: options.processes.launch_crashes,
            ..Launch::default()
        };
        // Without `--join`, a node does not replace a successor that has had another address.
        let returns_volumes = options.disks.is_durable() && !upgrades && !options.network.moves;
        Self {
            upgrades,
            launch,
            returns_volumes,
            replaces_all: upgrades && !options.disks.is_durable(),
            ..Self::default()
        }
    }

    /// Queues a task for the operator. `PowerLoss` and `VoteRot` go to the front of the queue,
    /// because few runs have them.
    pub fn enqueue(&mut self, fault: Fault) {
        match fault.id.kind {
            FaultKind::PowerLoss | FaultKind::VoteRot => self.waiting.push_front(fault),
            _ => self.waiting.push_back(fault),
        }
    }

    /// Records that a node never returns.
    pub(crate) fn mark_dead(&mut self, id: u16) {
        self.dead.insert(id);
        self.deaths += 1;
    }

    /// Returns whether a node never returns.
    pub(super) fn is_dead(&self, id: u16) -> bool {
        self.dead.contains(&id)
    }

    /// Undoes `mark_dead`, so that the node may return.
    pub(super) fn revive(&mut self, id: u16) {
        self.dead.remove(&id);
    }

    /// Returns whether a node may continue from its disk.
    pub(super) fn may_restart(&self, world: &World, id: u16) -> bool {
        let turned_away = matches!(
            world.host(id).stopped(),
            Some(
                StopReason::Removed { .. }
                    | StopReason::OtherIncarnation { .. }
                    | StopReason::OtherProcess { .. }
            )
        );
        let can_return = world.host(id).member().is_some() && !world.host(id).is_gone();
        can_return && !turned_away && !self.is_dead(id) && !self.has_rolled_back(id)
    }

    /// Restarts a node that may return, even if its scheduled crash has not happened yet.
    pub fn restart(&self, world: &mut World, id: u16) {
        if self.may_restart(world, id) {
            world.node_mut(id).kill();
            world.node_mut(id).start();
        }
    }

    /// Begins to replace a member by a new incarnation, unless the operator is busy or the group
    /// needs that member. Returns whether it has begun.
    pub(super) fn replace(&mut self, world: &mut World, id: u16) -> bool {
        let may_begin = self.task.is_none()
            && self.settled(world).is_some_and(|members| {
                members.of_node(NodeId(id)).is_some()
                    && (world.host(id).is_gone() || self.can_lose(world, members, Some(id)))
            });
        if may_begin {
            self.task = self.admits(world, id, true);
        }
        may_begin
    }

    /// Begins to remove a dead member, unless the operator is busy or the group would become too
    /// small. Returns whether it has begun.
    pub(super) fn remove_dead(&mut self, world: &mut World, id: u16) -> bool {
        let may_begin = self.task.is_none()
            && self
                .settled(world)
                .is_some_and(|members| self.can_remove(world, members, id));
        if may_begin {
            self.task = Some(self.removes(world, id, false));
        }
        may_begin
    }

    /// Returns whether the current task has rolled back the data of node `id`. The operator
    /// replaces that node, so it must not restart.
    fn has_rolled_back(&self, id: u16) -> bool {
        matches!(self.task, Some(Task::RollsBack { id: other, .. }) if other == id)
    }

    /// Ends the fault phase. The operator finishes its current task and starts no other.
    pub(crate) fn heal(&mut self) {
        self.healed = true;
        self.waiting.clear();
        self.recipe.iter_mut().for_each(Recipe::shorten);
    }

    /// Describes a membership change that is not finished, if any: the operator's current task, or
    /// a step that the group takes itself.
    pub fn unfinished(&self, world: &World) -> Option<String> {
        if let Some(task) = self.task {
            return Some(format!(
                "the operator has not finished {task:?} ({:?}, {:?})",
                self.recipe, self.joining
            ));
        }
        let Some(members) = self.settled(world) else {
            return Some("a membership change is not finished".to_owned());
        };
        // A dead learner never catches up.
        let waits = |(id, member): &(&MemberId, &Member)| {
            member.role == MemberRole::Learner { promote: true } && self.is_alive(world, **id)
        };
        members
            .members
            .iter()
            .find(waits)
            .map(|(id, _)| format!("{id:?} should have become a voter, but has not"))
    }

    /// Returns whether the group certainly keeps a majority if this node never returns.
    pub(crate) fn can_spare(&self, world: &World, id: u16) -> bool {
        let Some(members) = self.settled(world) else {
            return false;
        };
        self.can_lose(world, members, Some(id))
            && clients_find(world, members, |other| {
                other != id && !self.is_dead(other) && !self.commanded.contains_key(&other)
            })
    }

    /// Continues the current task or starts the next one, if it is time to.
    pub fn act(&mut self, world: &mut World) {
        self.commanded.retain(|_, until| *until >= world.now());
        self.join(world);
        let agrees = self
            .terminal
            .poll(world)
            .map(|result| result.unwrap_or_else(|error| judge_failure(world, &error)));
        if world.now() < self.attempt_at && agrees.is_none() {
            return;
        }
        self.attempt_at = world.now() + ATTEMPT_EVERY;
        let Some(task) = self.task else {
            if let Some(fault) = self.waiting.pop_front() {
                self.task = self.begin(world, fault);
            }
            return;
        };
        self.task = match task {
            Task::KeepsCopy {
                id,
                number,
                epoch,
                until,
            } => match known_batch(world, id).filter(|known| *known > number) {
                Some(known) => {
                    let volume = world.host_mut(id).volume_mut();
                    let lost = self
                        .copy
                        .is_none()
                        .then(|| volume.copy_after_power_loss(known))
                        .flatten();
                    let loses_power = lost.is_some();
                    let copy = lost.or(self.copy.take());
                    let next = copy.and_then(|copy| self.roll_back(world, id, epoch, copy));
                    if loses_power && next.is_some() {
                        world.tally_mut().count("power_losses");
                    }
                    next
                }
                None => {
                    (!self.healed || self.copy.is_none() && world.now() < until).then_some(task)
                }
            },
            Task::RollsBack { id, member } if world.host(id).member() == Some(member) => {
                // The next start lets the group replace the copy. The node would make it by itself,
                // but logs an error if it hears no leader for long.
                if !world.host(id).is_starting()
                    && world
                        .node(id)
                        .is_none_or(|node| node.stale_store().is_some())
                {
                    world.node_mut(id).kill();
                    world.node_mut(id).start_with(self.launch);
                }
                Some(task)
            }
            Task::RollsBack { id, .. } => {
                self.joining = Some(id);
                Some(Task::Admits)
            }
            Task::ReusesIdentity { id, until } => {
                let over = world.node(id).is_none() || world.now() >= until;
                if over {
                    self.admits(world, id, true)
                } else {
                    Some(task)
                }
            }
            Task::LacksVolume { id }
                if self.joining.is_some() || self.commanded.contains_key(&id) =>
            {
                Some(task)
            }
            Task::LacksVolume { id } => self.return_volume(world, id),
            Task::Admits => self.joining.map(|_| task),
            Task::Follows => self.follow_recipe(world, agrees),
            _ if agrees.is_none() => Some(task),
            Task::Adds { id, promote } => {
                self.end_change(world, id, agrees == Some(true) && !is_member(world, id));
                self.admits(world, id, promote)
            }
            Task::Removes { id, kills } => {
                let is_done = agrees == Some(true);
                self.end_change(world, id, is_done && is_member(world, id));
                if is_done && kills {
                    world.node_mut(id).kill();
                }
                None
            }
            Task::HandsOver => None,
        };
    }

    /// Records that the joining node, if any, has finished its start.
    fn join(&mut self, world: &World) {
        if let Some(id) = self.joining.take_if(|id| !world.host(*id).is_starting()) {
            // A fault may have killed the previous process on this host during the task.
            self.dead.remove(&id);
            self.commanded.insert(id, world.last_arrival());
        }
    }

    /// Takes the next step of the current `Recipe`, and returns the operator's next task. `agrees`
    /// is the result of a command that has just ended, if any. After the recipe's end, a node may
    /// still have to join.
    fn follow_recipe(&mut self, world: &mut World, agrees: Option<bool>) -> Option<Task> {
        let mut recipe = self.recipe.take()?;
        match recipe.act(world, &mut self.terminal, self.deaths, agrees) {
            Next::Continue => {}
            Next::Restart(id) => self.restart_for(&mut recipe, world, id),
            Next::End => {
                self.terminal.interrupt(world);
                return self.joining.map(|_| Task::Admits);
            }
        }
        self.recipe = Some(recipe);
        Some(Task::Follows)
    }

    /// Ends the process of a node, starts another one, and lets `recipe` wait for it.
    fn restart_for(&mut self, recipe: &mut Recipe, world: &mut World, id: u16) {
        match recipe.check_stop(world, id, |world, member| self.is_alive(world, member)) {
            Some(Restart::WithData) => self.restart(world, id),
            Some(Restart::Empty { promote, speed }) => self.start_empty(world, id, promote, speed),
            None => return,
        }
        recipe.wait(world, &mut self.terminal, Some(id));
    }

    /// Begins a multi-step procedure (`Recipe`), unless an earlier command may still change the
    /// membership.
    fn follows(&mut self, recipe: Recipe) -> Option<Task> {
        self.recipe = self.commanded.is_empty().then_some(recipe);
        self.recipe.as_ref().map(|_| Task::Follows)
    }

    /// Handles the end of `cluster add` or `cluster remove` for node `id`. `is_untrue` says that
    /// the command has reported a change that is not committed, which is a violation.
    fn end_change(&mut self, world: &mut World, id: u16, is_untrue: bool) {
        self.commanded.insert(id, world.last_arrival());
        if is_untrue {
            let members = &world.checkers().newest_membership().members;
            let what =
                format!("a command has added or removed n{id}, but the members are {members:?}");
            world.report(Violation::RecipeFails { what });
        }
    }

    /// Starts the task for `fault`, with details drawn from its seed. Returns `None` if the task is
    /// not possible now.
    fn begin(&mut self, world: &mut World, fault: Fault) -> Option<Task> {
        let rng = &mut SmallRng::seed_from_u64(fault.seed);
        let members = self.settled(world)?.clone();
        let now = world.now();
        let ids: Vec<u16> = members.members.keys().map(|id| id.node().0).collect();
        let anybody = ids[rng.random_range(0..ids.len())];
        match fault.id.kind {
            FaultKind::Join => {
                let promote = rng.random_bool(0.8);
                let free = |id: &u16| {
                    !ids.contains(id) && !self.dead.contains(id) && !self.commanded.contains_key(id)
                };
                let free: Vec<u16> = (1..=world.hosts()).filter(free).collect();
                let id = *free.get(rng.random_range(0..free.len().max(1)))?;
                if rng.random_bool(ANNOUNCED) {
                    Some(self.adds(world, id, promote))
                } else {
                    self.admits(world, id, promote)
                }
            }
            FaultKind::Leave => {
                let kills = rng.random_bool(0.5);
                self.can_remove(world, &members, anybody)
                    .then(|| self.removes(world, anybody, kills))
            }
            FaultKind::Restart => {
                let is_alive = |member| self.is_alive(world, member);
                self.follows(Recipe::rolling_restart(
                    world,
                    &members,
                    is_alive,
                    self.deaths,
                    rng,
                ))
            }
            FaultKind::Replace
                if !self.upgrades && !self.dead.contains(&anybody) && rng.random_bool(PLANNED) =>
            {
                self.follows(Recipe::replacement(anybody, self.deaths, rng))
            }
            FaultKind::Replace => {
                if self.dead.contains(&anybody) || !self.can_lose(world, &members, Some(anybody)) {
                    return None;
                }
                let member = world.host(anybody).member()?;
                let is_intact = world.node(anybody).is_some() && !world.host(anybody).began_alone();
                if self.returns_volumes
                    && is_intact
                    && members.voters().count() >= 3
                    && rng.random_bool(0.5)
                {
                    self.unmounted = Some(world.disk_mut(anybody).unmount());
                    self.start_empty(world, anybody, true, self.launch.speed);
                    return Some(Task::LacksVolume { id: anybody });
                }
                world.node_mut(anybody).kill();
                world.disk_mut(anybody).replace();
                // A node refuses a reused identity only if it has heard the first process. A node
                // that was started as the only voter elects itself without asking other nodes.
                let knows = |id: u16| match world.node(id) {
                    Some(node) => node.has_heard(member),
                    None => {
                        !world.host(id).is_starting()
                            && (world.host(id).is_gone() || world.host(id).member().is_none())
                    }
                };
                let host = world.host(anybody);
                let refused =
                    host.is_initial() && !host.began_alone() && (1..=world.hosts()).all(knows);
                if refused && rng.random_bool(0.5) {
                    world.node_mut(anybody).start();
                    return Some(Task::ReusesIdentity {
                        id: anybody,
                        until: now + REFUSED_WITHIN,
                    });
                }
                self.admits(world, anybody, true)
            }
            FaultKind::VoteRot => {
                let copy = world.host_mut(anybody).volume_mut().copy_with_lost_vote()?;
                self.roll_back(world, anybody, members.epoch, copy)
                    .inspect(|_| world.tally_mut().count("votes_lost"))
            }
            FaultKind::Rollback | FaultKind::PowerLoss => {
                // The disk of a dead node may have batches that were never reported as safe.
                let number = world
                    .node(anybody)
                    .and(world.host(anybody).volume().stored())?
                    .number;
                // A node that is the only voter by its old data elects itself.
                if number == 0 || world.host(anybody).began_alone() || members.voters().count() < 3
                {
                    return None;
                }
                self.copy = (fault.id.kind == FaultKind::Rollback)
                    .then(|| world.host(anybody).volume().copy());
                if self.copy.is_none() {
                    world.host_mut(anybody).volume_mut().write_back();
                }
                Some(Task::KeepsCopy {
                    id: anybody,
                    number,
                    epoch: members.epoch,
                    until: now + WITNESSED_WITHIN,
                })
            }
            _ => {
                // The node may be a learner, or cut off. So the transfer may fail in any way.
                self.terminal
                    .start(world, "transfer", Some(anybody), async move |operator| {
                        Ok(operator
                            .transfer(Some(NodeId(anybody)), BRIEFLY)
                            .await
                            .is_ok())
                    });
                Some(Task::HandsOver)
            }
        }
    }

    /// Restarts a node with an old copy of its data. Returns `None` if the membership has changed
    /// since `epoch`, or if the group cannot do without the node.
    fn roll_back(
        &mut self,
        world: &mut World,
        id: u16,
        epoch: u64,
        copy: DataCopy,
    ) -> Option<Task> {
        if self.settled(world)?.epoch != epoch
            || !self.is_alive(world, world.host(id).member()?)
            || !self.can_spare(world, id)
        {
            return None;
        }
        world.node_mut(id).kill();
        world.disk_mut(id).put_back(copy);
        world.node_mut(id).start();
        Some(Task::RollsBack {
            id,
            member: world.host(id).member()?,
        })
    }

    /// Restarts a node with the volume of its previous incarnation, if the group can do without the
    /// current one.
    fn return_volume(&mut self, world: &mut World, id: u16) -> Option<Task> {
        let volume = self.unmounted.take()?;
        if self.is_dead(id) || !self.can_spare(world, id) {
            return None;
        }
        world.disk_mut(id).mount(volume);
        world.node_mut(id).start();
        Some(Task::RollsBack {
            id,
            member: world.host(id).member()?,
        })
    }

    /// Kills node `id`, empties its disk, and starts it again. The node asks the group to admit it;
    /// see [`Launch::speed`].
    fn start_empty(&mut self, world: &mut World, id: u16, promote: bool, speed: u32) {
        world.node_mut(id).kill();
        world.disk_mut(id).replace();
        world.node_mut(id).start_with(Launch {
            join: true,
            learner: !promote,
            speed,
            ..self.launch
        });
        self.joining = Some(id);
    }

    fn admits(&mut self, world: &mut World, id: u16, promote: bool) -> Option<Task> {
        self.start_empty(world, id, promote, self.launch.speed);
        Some(Task::Admits)
    }

    fn adds(&mut self, world: &mut World, id: u16, promote: bool) -> Task {
        world.node_mut(id).kill();
        world.disk_mut(id).replace();
        let addresses = world.host(id).addresses();
        self.terminal
            .start(world, "add", Some(id), async move |operator| {
                operator
                    .add(NodeId(id), addresses, !promote, UNLIMITED)
                    .await
                    .map(|_| true)
            });
        self.commanded.insert(id, Instant::FAR_FUTURE);
        Task::Adds { id, promote }
    }

    fn removes(&mut self, world: &mut World, id: u16, kills: bool) -> Task {
        self.terminal
            .start(world, "remove", Some(id), async move |operator| {
                operator.remove(NodeId(id), UNLIMITED).await.map(|_| true)
            });
        self.commanded.insert(id, Instant::FAR_FUTURE);
        Task::Removes { id, kills }
    }

    /// Returns whether a majority is alive now and after the removal, and every client still knows
    /// a member afterwards.
    fn can_remove(&self, world: &World, members: &Membership, id: u16) -> bool {
        let without = members
            .without(NodeId(id))
            .ok()
            .filter(|_| !self.commanded.contains_key(&id));
        without.is_some_and(|next| {
            let is_large_enough =
                !self.replaces_all || next.incoming().count() >= REPLACEABLE_MIN.into();
            is_large_enough
                && self.can_lose(world, &next, None)
                && clients_find(world, &next, |other| !self.is_dead(other))
        }) && self.can_lose(world, members, None)
    }

    /// Returns whether this member runs or will run again.
    fn is_alive(&self, world: &World, member: MemberId) -> bool {
        let id = member.node().0;
        let is_doomed = self.replaces_all && is_outdated(world, id);
        world.host(id).member() == Some(member)
            && !world.host(id).is_gone()
            && !self.dead.contains(&id)
            && !self.has_rolled_back(id)
            && !is_doomed
    }

    /// Returns whether a majority is alive without node `id` (with `None`: as things are). That
    /// must hold now, and also after all pending learners are promoted.
    fn can_lose(&self, world: &World, members: &Membership, id: Option<u16>) -> bool {
        let stays = |other: u16| Some(other) != id && !self.commanded.contains_key(&other);
        let alive = |member: &MemberId| self.is_alive(world, *member) && stays(member.node().0);
        let alive: BTreeSet<MemberId> = members.members.keys().copied().filter(alive).collect();
        let will_vote = |role| role != MemberRole::Learner { promote: false };
        let all = members
            .members
            .iter()
            .filter(|(_, member)| will_vote(member.role));
        let living = all.clone().filter(|(id, _)| alive.contains(id)).count();
        // A learner may be promoted just before it dies. Then its vote is missing.
        let learners = all
            .clone()
            .filter(|(_, member)| matches!(member.role, MemberRole::Learner { .. }));
        let missed = usize::from(learners.clone().any(|(id, _)| !alive.contains(id)));
        let voters = members.incoming().count();
        let voting = members
            .incoming()
            .filter(|voter| alive.contains(voter))
            .count();
        members.is_quorum(|id| alive.contains(&id))
            && living * 2 > all.count()
            && voting * 2 > voters + missed
    }

    /// Returns the leader's committed membership, if it is not joint and no node knows a later one.
    /// Members that are down and will return with their disks count too; nodes with a lasting fault
    /// do not.
    fn settled<'a>(&self, world: &'a World) -> Option<&'a Membership> {
        let members = world.nodes().members()?;
        let later =
            |id: &u16| world.host(*id).epoch() > members.epoch && !self.affected.contains(id);
        let returns = members
            .members
            .keys()
            .filter(|id| self.is_alive(world, **id))
            .map(|id| id.node().0);
        let nobody = !world
            .running()
            .into_iter()
            .chain(returns)
            .any(|id| later(&id));
        (!members.is_joint() && nobody).then_some(members)
    }
}

/// Reports a violation if a command without a time limit has failed for any reason but a refusal
/// that a retry cannot overcome. Always returns false.
fn judge_failure(world: &mut World, error: &OperatorError) -> bool {
    use RefusalReason::{Conflict, LastVoter, NoQuorum, Other, UnknownNode};
    let is_final = |reason| {
        matches!(
            reason,
            Conflict | LastVoter | NoQuorum | Other | UnknownNode
        )
    };
    let is_refused = match error {
        OperatorError::Refused(refusal) => is_final(refusal.reason),
        OperatorError::OtherIncarnation(_) => true,
        _ => false,
    };
    if !is_refused {
        world.report(Violation::RecipeFails {
            what: format!("a command fails before its time limit: {error}"),
        });
    }
    false
}

/// Returns the number of the last write batch of node `id` that all other members have recorded on
/// their disks.
pub fn known_batch(world: &World, id: u16) -> Option<u64> {
    let member = world.host(id).member()?;
    let others = world
        .nodes()
        .members()?
        .members
        .keys()
        .filter(|other| **other != member);
    let known = |other: &MemberId| {
        world
            .host(other.node().0)
            .volume()
            .stored()?
            .peers
            .iter()
            .find(|peer| peer.member == member)
    };
    others
        .map(|other| known(other).map_or(0, |peer| peer.stored))
        .min()
}

/// Whether node `id` is a committed member. A leader may commit a change, report it, and die before
/// the operator looks again. Only the checkers see that, so this asks them and not a leader.
fn is_member(world: &World, id: u16) -> bool {
    world
        .checkers()
        .newest_membership()
        .of_node(NodeId(id))
        .is_some()
}

/// Returns whether every client that needs node addresses knows at least one member that stays and
/// for which `lives` is true. The client learns the other addresses with its next reply.
fn clients_find(world: &World, members: &Membership, lives: impl Fn(u16) -> bool) -> bool {
    // A member that leaves is part of the membership until the change is finished.
    let stays = |at: &Address| {
        let mut staying = members
            .members
            .values()
            .filter(|member| member.role != MemberRole::Leaving);
        staying.any(|member| member.addresses.requests == *at)
    };
    world.clients().iter().all(|client| match client.group() {
        Receivers::Multicast(_)
            if !client.core().config().needs_cluster || client.core().cluster() != 0 =>
        {
            true
        }
        _ => client
            .nodes()
            .iter()
            .any(|(id, at)| lives(id.0) && stays(at)),
    })
}

/// Returns whether a host has the old program although some log has the new version. Its process is
/// about to stop.
pub(super) fn is_outdated(world: &World, id: u16) -> bool {
    let version = world.programs()[world.host(id).program()]
        .versions()
        .version();
    (1..=world.hosts())
        .filter_map(|other| world.node(other))
        .any(|node| node.service_version() > version)
}
