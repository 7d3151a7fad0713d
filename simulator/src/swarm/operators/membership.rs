//! An operator that adds, removes and replaces nodes during faults. See
//! docs/internals/protocol/membership.md#membership.
//!
//! A command that reports success must have taken effect.
//!
//! The operator knows which nodes are alive. It never removes or stops a node that the majority
//! needs, because the resulting outage wouldn't be a bug. The exception is a `Recipe`, which
//! follows a documented procedure and stops a node whenever the admin commands say that it may.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_admin::operator::OperatorError;
use hovercraft_core::admin::RefusalReason;
use hovercraft_core::client::Receivers;
use hovercraft_core::membership::{Member, MemberRole};
use hovercraft_core::message::{Envelope, Message, Refusal, Refused};
use hovercraft_core::node::StopReason;
use hovercraft_core::{MemberId, Membership, NodeId};
use r2p2::{Address, Instant};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::recipes::{CommandResult, Recipe, RecipeAction, Restart};
use super::rollout::Level;
use crate::World;
use crate::checkers::Violation;
use crate::flight::internal_packets;
use crate::swarm::options::{Fault, FaultKind, Options, REPLACEABLE_MIN};
use crate::swarm::terminal::{Purpose, SHORT_TIMEOUT, Terminal, UNLIMITED};
use crate::world::{DataCopy, Launch, Loss, Unmounted};

const STEP_INTERVAL: Duration = Duration::from_millis(2);

const REJECTION_TIMEOUT: Duration = Duration::from_millis(300);

const ANNOUNCED_JOIN_SHARE: f64 = 0.5;

const PLANNED_REPLACEMENT_SHARE: f64 = 0.4;

/// Works through membership tasks in order.
#[derive(Debug)]
pub struct Operator {
    queued_faults: VecDeque<Fault>,
    task: Option<Task>,
    terminal: Terminal<CommandResult>,
    recipe: Option<Recipe>,
    /// A node that started without data and hasn't been admitted yet.
    joining: Option<u16>,
    launch: Launch,
    /// Nodes that a command, even a failed one, may still add or remove, until its last datagram
    /// has arrived.
    pending_changes: BTreeMap<u16, Instant>,
    machine_failures: usize,
    /// The old data for [`Task::KeepCopy`].
    saved_copy: Option<DataCopy>,
    unmounted: Option<Unmounted>,
    returns_volumes: bool,
    next_step_at: Instant,
    dead: BTreeSet<u16>,
    is_healed: bool,
    /// During an upgrade a node may refuse to start, which would block a `Recipe`.
    is_upgrading: bool,
    /// Set when upgrading diskless nodes, all of which have to be replaced.
    replaces_all: bool,
    /// Nodes with a lasting fault. The leader may be unable to overwrite their uncommitted entries.
    pub(crate) affected: BTreeSet<u16>,
}

#[derive(Clone, Copy, Debug)]
enum Task {
    /// Keeps a copy of a node's data as of write `batch`, until all peers know of a later batch and
    /// so must recognize the copy as stale.
    KeepCopy {
        id: u16,
        batch: u64,
        epoch: u64,
    },
    /// Waits for the group to replace the member whose store is stale.
    RollBack {
        id: u16,
        member: MemberId,
    },
    /// Waits for a node to rejoin without its volume, then restarts it with that volume.
    WithholdVolume {
        id: u16,
    },
    /// Runs a wiped node under its old identity, as a careless operator would, until it is
    /// rejected.
    ReuseIdentity {
        id: u16,
        until: Instant,
    },
    Admit,
    Add {
        id: u16,
        promote: bool,
    },
    Remove {
        id: u16,
        kills: bool,
    },
    Transfer,
    FollowRecipe,
}

impl Default for Operator {
    fn default() -> Self {
        Self {
            queued_faults: VecDeque::new(),
            task: None,
            terminal: Terminal::new(Purpose::Members),
            recipe: None,
            joining: None,
            launch: Launch::default(),
            pending_changes: BTreeMap::new(),
            machine_failures: 0,
            saved_copy: None,
            unmounted: None,
            returns_volumes: false,
            next_step_at: Instant::ZERO,
            dead: BTreeSet::new(),
            is_healed: false,
            replaces_all: false,
            is_upgrading: false,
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
        // Without `--join`, a node won't replace a successor that had a different address.
        let returns_volumes = options.disks.is_durable() && !upgrades && !options.network.moves;
        Self {
            is_upgrading: upgrades,
            launch,
            returns_volumes,
            replaces_all: upgrades && !options.disks.is_durable(),
            ..Self::default()
        }
    }

    /// Queues a task. `PowerLoss` and `VoteRot` are rare, so they jump the queue.
    pub fn enqueue(&mut self, fault: Fault) {
        match fault.id.kind {
            FaultKind::PowerLoss | FaultKind::VoteRot => self.queued_faults.push_front(fault),
            _ => self.queued_faults.push_back(fault),
        }
    }

    pub(crate) fn mark_dead(&mut self, id: u16) {
        self.dead.insert(id);
        self.machine_failures += 1;
    }

    pub(super) fn is_dead(&self, id: u16) -> bool {
        self.dead.contains(&id)
    }

    pub(super) fn revive(&mut self, id: u16) {
        self.dead.remove(&id);
    }

    pub(super) fn may_restart(&self, world: &World, id: u16) -> bool {
        let is_rejected = matches!(
            world.host(id).stopped(),
            Some(
                StopReason::Removed { .. }
                    | StopReason::OtherIncarnation { .. }
                    | StopReason::OtherProcess { .. }
            )
        );
        let can_return = world.host(id).member().is_some() && !world.host(id).has_lost_state();
        can_return && !is_rejected && !self.is_dead(id) && !self.has_rolled_back(id)
    }

    /// Restarts a node if it may return, even if its scheduled crash is still pending.
    pub fn restart(&self, world: &mut World, id: u16) {
        if self.may_restart(world, id) {
            world.node_mut(id).kill();
            world.node_mut(id).start();
        }
    }

    /// Starts replacing a member. Returns `false` if the operator is busy or the group needs it.
    pub(super) fn replace(&mut self, world: &mut World, id: u16) -> bool {
        if self.task.is_some() {
            return false;
        }
        let Some(members) = self.stable_membership(world) else {
            return false;
        };

        let is_replaceable = members.member_of(NodeId(id)).is_some()
            && (world.host(id).has_lost_state()
                || self.keeps_majority_without(world, members, Some(id)));
        if is_replaceable {
            self.task = self.start_admit(world, id, true);
        }
        is_replaceable
    }

    /// Starts removing a dead member. Returns `false` if the operator is busy or the group would
    /// get too small.
    pub(super) fn remove_dead(&mut self, world: &mut World, id: u16) -> bool {
        let may_begin = self.task.is_none()
            && self
                .stable_membership(world)
                .is_some_and(|members| self.can_remove(world, members, id));
        if may_begin {
            self.task = Some(self.start_remove(world, id, false));
        }
        may_begin
    }

    /// Has a peer refuse node `id` as a stale store, and replaces the node after `delay`. Does
    /// nothing if the operator is busy or the group needs the node.
    ///
    /// A real refusal only comes this late if every witness was unreachable. The node would then
    /// have taken part with old data, which the fault model excludes, so we leave its data intact.
    pub(crate) fn refuse(&mut self, world: &mut World, id: u16, delay: Duration) -> Option<()> {
        let member = world.host(id).member()?;
        let is_idle = matches!(self.task, None | Some(Task::KeepCopy { .. }));
        // There may be no leader to ask.
        let members = world.checkers().newest_membership();
        let is_replaceable = self.is_stable(world, members)
            && members.voters().count() >= 3
            && !world.host(id).started_as_sole_voter()
            && self.is_alive(world, member)
            && self.can_spare_from(world, members, id);
        if !is_idle || !is_replaceable || world.host(id).is_paused() {
            return None;
        }

        let (from, packet) = refusal_as_stale(world, id)?;
        let is_refused = world.node_mut(id).with_node(|node, now| {
            node.handle_peer_packet(now, now, from, &packet);
            node.stale_store().is_some()
        })?;
        if is_refused {
            self.task = Some(Task::RollBack { id, member });
            self.next_step_at = world.now() + delay;
        }
        Some(())
    }

    fn has_rolled_back(&self, id: u16) -> bool {
        matches!(self.task, Some(Task::RollBack { id: other, .. }) if other == id)
    }

    pub(crate) fn heal(&mut self) {
        self.is_healed = true;
        self.queued_faults.clear();
        if let Some(recipe) = &mut self.recipe {
            recipe.shorten();
        }
    }

    /// Describes the unfinished membership change, if any.
    pub fn unfinished(&self, world: &World) -> Option<String> {
        if let Some(task) = self.task {
            return Some(format!(
                "the operator has not finished {task:?} ({:?}, {:?})",
                self.recipe, self.joining
            ));
        }
        let Some(members) = self.stable_membership(world) else {
            return Some("a membership change is not finished".to_owned());
        };

        // A dead learner never catches up.
        let awaits_promotion = |(id, member): &(&MemberId, &Member)| {
            member.role == MemberRole::Learner { promote: true } && self.is_alive(world, **id)
        };
        members
            .members
            .iter()
            .find(awaits_promotion)
            .map(|(id, _)| format!("{id:?} should have become a voter, but has not"))
    }

    /// Returns whether the group is certain to keep a majority if node `id` never returns.
    pub(crate) fn can_spare(&self, world: &World, id: u16) -> bool {
        self.stable_membership(world)
            .is_some_and(|members| self.can_spare_from(world, members, id))
    }

    fn can_spare_from(&self, world: &World, members: &Membership, id: u16) -> bool {
        self.keeps_majority_without(world, members, Some(id))
            && can_clients_reach(world, members, |other| {
                other != id && !self.is_dead(other) && !self.pending_changes.contains_key(&other)
            })
    }

    /// Advances the current task or starts the next one.
    pub fn act(&mut self, world: &mut World) {
        self.pending_changes
            .retain(|_, until| *until >= world.now());
        self.finish_join(world);
        let outcome = self.terminal.poll(world).map(|result| {
            result.unwrap_or_else(|error| {
                report_unless_refused(world, &error);
                false
            })
        });
        if world.now() < self.next_step_at && outcome.is_none() {
            return;
        }

        self.next_step_at = world.now() + STEP_INTERVAL;
        if let Some(task) = self.task {
            self.task = self.advance(world, task, outcome);
        } else if let Some(fault) = self.queued_faults.pop_front() {
            self.task = self.start_task(world, fault);
        }
    }

    /// Returns the task to continue with. If a command has just finished, `outcome` says whether it
    /// succeeded.
    fn advance(&mut self, world: &mut World, task: Task, outcome: Option<bool>) -> Option<Task> {
        match task {
            Task::KeepCopy { id, batch, epoch } => match latest_witnessed_batch(world, id) {
                Some(witnessed_batch) if witnessed_batch > batch => {
                    let copy = self.saved_copy.take()?;
                    self.roll_back(world, id, epoch, copy)
                }
                _ if !self.is_healed => Some(task),
                _ => None,
            },
            Task::RollBack { id, member } if world.host(id).member() == Some(member) => {
                // A restart lets the group replace the stale copy. The node would restart by
                // itself, but logs an error if it goes too long without a leader.
                let is_down_or_stale = || {
                    world
                        .node(id)
                        .is_none_or(|node| node.stale_store().is_some())
                };
                if !world.host(id).is_starting() && is_down_or_stale() {
                    world.node_mut(id).kill();
                    // A node without a host name needs `--join` at a new address.
                    let join = world.host(id).has_moved();
                    world.node_mut(id).start_with(Launch {
                        join,
                        ..self.launch
                    });
                }
                Some(task)
            }
            Task::RollBack { id, .. } => {
                self.joining = Some(id);
                Some(Task::Admit)
            }
            Task::ReuseIdentity { id, until } => {
                let is_over = world.node(id).is_none() || world.now() >= until;
                if is_over {
                    self.start_admit(world, id, true)
                } else {
                    Some(task)
                }
            }
            Task::WithholdVolume { id }
                if self.joining.is_some() || self.pending_changes.contains_key(&id) =>
            {
                Some(task)
            }
            Task::WithholdVolume { id } => self.return_volume(world, id),
            Task::Admit => self.joining.map(|_| task),
            Task::FollowRecipe => self.follow_recipe(world, outcome),
            // The remaining tasks wait for their command to finish.
            _ if outcome.is_none() => Some(task),
            Task::Add { id, promote } => {
                let is_false_success = outcome == Some(true) && !is_member(world, id);
                self.end_change(world, id, is_false_success);
                self.start_admit(world, id, promote)
            }
            Task::Remove { id, kills } => {
                let is_done = outcome == Some(true);
                self.end_change(world, id, is_done && is_member(world, id));
                if is_done && kills {
                    world.node_mut(id).kill();
                }
                None
            }
            Task::Transfer => None,
        }
    }

    /// Cuts a machine's power and boots it again, unless the group needs its node.
    fn cut_power(&self, world: &mut World, id: u16, rng: &mut SmallRng) -> Option<Task> {
        let member = world.host(id).member()?;
        if !self.is_alive(world, member) || !self.can_spare(world, id) {
            return None;
        }

        // A kill gets through some of the work in progress, which may include closing the store.
        if rng.random() {
            world.node_mut(id).kill();
        }
        let is_stale = world.disk_mut(id).cut_power(Loss::Random);
        world.node_mut(id).start();
        is_stale.then_some(Task::RollBack { id, member })
    }

    fn finish_join(&mut self, world: &World) {
        if let Some(id) = self.joining.take_if(|id| !world.host(*id).is_starting()) {
            // A fault may have killed this host's previous process during the task.
            self.dead.remove(&id);
            self.pending_changes.insert(id, world.last_arrival());
        }
    }

    fn follow_recipe(&mut self, world: &mut World, outcome: Option<bool>) -> Option<Task> {
        let mut recipe = self.recipe.take()?;
        match recipe.act(world, &mut self.terminal, self.machine_failures, outcome) {
            RecipeAction::Continue => {}
            RecipeAction::Restart(id) => self.restart_for_recipe(&mut recipe, world, id),
            RecipeAction::End => {
                self.terminal.interrupt(world);
                // A node may still have to join.
                return self.joining.map(|_| Task::Admit);
            }
        }
        self.recipe = Some(recipe);
        Some(Task::FollowRecipe)
    }

    fn restart_for_recipe(&mut self, recipe: &mut Recipe, world: &mut World, id: u16) {
        match recipe.check_stop(world, id, |world, member| self.is_alive(world, member)) {
            Some(Restart::WithData) => self.restart(world, id),
            Some(Restart::Empty { promote, speed }) => self.start_empty(world, id, promote, speed),
            None => return,
        }
        recipe.wait(world, &mut self.terminal, Some(id));
    }

    fn start_recipe(&mut self, recipe: Recipe) -> Option<Task> {
        if !self.pending_changes.is_empty() {
            self.recipe = None;
            return None;
        }
        self.recipe = Some(recipe);
        Some(Task::FollowRecipe)
    }

    /// `is_false_success` means that `cluster add` or `remove` reported a change that isn't
    /// committed.
    fn end_change(&mut self, world: &mut World, id: u16, is_false_success: bool) {
        self.pending_changes.insert(id, world.last_arrival());
        if is_false_success {
            let members = &world.checkers().newest_membership().members;
            let what =
                format!("a command has added or removed n{id}, but the members are {members:?}");
            world.report(Violation::RecipeFails { what });
        }
    }

    /// Starts the task for `fault`, or returns `None` if that isn't possible right now.
    fn start_task(&mut self, world: &mut World, fault: Fault) -> Option<Task> {
        let rng = &mut SmallRng::seed_from_u64(fault.seed);
        let members = self.stable_membership(world)?.clone();
        let ids: Vec<u16> = members.members.keys().map(|id| id.node().0).collect();
        let target = ids[rng.random_range(0..ids.len())];

        match fault.id.kind {
            FaultKind::Join => {
                let promote = rng.random_bool(0.8);
                let is_free = |id: &u16| {
                    !ids.contains(id)
                        && !self.dead.contains(id)
                        && !self.pending_changes.contains_key(id)
                };
                let free_hosts: Vec<u16> = (1..=world.hosts()).filter(is_free).collect();
                let id = *free_hosts.get(rng.random_range(0..free_hosts.len().max(1)))?;
                if rng.random_bool(ANNOUNCED_JOIN_SHARE) {
                    Some(self.start_add(world, id, promote))
                } else {
                    self.start_admit(world, id, promote)
                }
            }
            FaultKind::Leave => {
                let kills = rng.random_bool(0.5);
                if !self.can_remove(world, &members, target) {
                    return None;
                }
                Some(self.start_remove(world, target, kills))
            }
            FaultKind::Restart => {
                let is_alive = |member| self.is_alive(world, member);
                let recipe =
                    Recipe::rolling_restart(world, &members, is_alive, self.machine_failures, rng);
                self.start_recipe(recipe)
            }
            FaultKind::Replace
                if !self.is_upgrading
                    && !self.dead.contains(&target)
                    && rng.random_bool(PLANNED_REPLACEMENT_SHARE) =>
            {
                self.start_recipe(Recipe::replacement(target, self.machine_failures, rng))
            }
            FaultKind::Replace => self.fail_machine(world, &members, target, rng),
            FaultKind::VoteRot => {
                let copy = world.host_mut(target).volume_mut().copy_with_lost_vote()?;
                let task = self.roll_back(world, target, members.epoch, copy)?;
                world.tally_mut().count("votes_lost");
                Some(task)
            }
            FaultKind::Rollback => self.keep_copy(world, &members, target),
            FaultKind::PowerLoss => self.cut_power(world, target, rng),
            _ => {
                // The target may be a learner or cut off, so any failure is acceptable.
                self.terminal
                    .start(world, "transfer", Some(target), async move |operator| {
                        let result = operator.transfer(Some(NodeId(target)), SHORT_TIMEOUT).await;
                        Ok(result.is_ok())
                    });
                Some(Task::Transfer)
            }
        }
    }

    /// Simulates the loss of a member's machine and starts replacing it.
    fn fail_machine(
        &mut self,
        world: &mut World,
        members: &Membership,
        id: u16,
        rng: &mut SmallRng,
    ) -> Option<Task> {
        if self.dead.contains(&id) || !self.keeps_majority_without(world, members, Some(id)) {
            return None;
        }

        let member = world.host(id).member()?;
        let is_intact = world.node(id).is_some() && !world.host(id).started_as_sole_voter();
        if self.returns_volumes
            && is_intact
            && members.voters().count() >= 3
            && rng.random_bool(0.5)
        {
            self.unmounted = Some(world.disk_mut(id).unmount());
            self.start_empty(world, id, true, self.launch.speed);
            return Some(Task::WithholdVolume { id });
        }

        let until = world.now() + REJECTION_TIMEOUT;
        world.node_mut(id).kill();
        world.disk_mut(id).replace();

        // A peer only rejects a reused identity if it has heard from the first process, and a node
        // that started as the only voter elects itself without asking.
        let would_reject = |peer: u16| match world.node(peer) {
            Some(node) => node.has_heard_from(member),
            None => {
                let host = world.host(peer);
                !host.is_starting() && (host.has_lost_state() || host.member().is_none())
            }
        };
        let host = world.host(id);
        let is_rejected = host.is_initial()
            && !host.started_as_sole_voter()
            && (1..=world.hosts()).all(would_reject);
        if is_rejected && rng.random_bool(0.5) {
            world.node_mut(id).start();
            return Some(Task::ReuseIdentity { id, until });
        }
        self.start_admit(world, id, true)
    }

    /// Saves the data that a `Rollback` will later take node `id` back to.
    fn keep_copy(&mut self, world: &mut World, members: &Membership, id: u16) -> Option<Task> {
        // A dead node's disk may hold batches that were never reported as safe.
        world.node(id)?;
        let batch = world.host(id).volume().stored()?.number;
        // A node whose old data makes it the only voter would elect itself.
        if batch == 0 || world.host(id).started_as_sole_voter() || members.voters().count() < 3 {
            return None;
        }

        self.saved_copy = Some(world.host(id).volume().copy());
        Some(Task::KeepCopy {
            id,
            batch,
            epoch: members.epoch,
        })
    }

    /// Restarts a node with old data, unless the membership has changed since `epoch` or the group
    /// needs the node.
    fn roll_back(
        &mut self,
        world: &mut World,
        id: u16,
        epoch: u64,
        copy: DataCopy,
    ) -> Option<Task> {
        if self.stable_membership(world)?.epoch != epoch
            || !self.is_alive(world, world.host(id).member()?)
            || !self.can_spare(world, id)
        {
            return None;
        }

        world.node_mut(id).kill();
        world.disk_mut(id).roll_back(copy);
        world.node_mut(id).start();
        Some(Task::RollBack {
            id,
            member: world.host(id).member()?,
        })
    }

    fn return_volume(&mut self, world: &mut World, id: u16) -> Option<Task> {
        let volume = self.unmounted.take()?;
        if self.is_dead(id) || !self.can_spare(world, id) {
            return None;
        }

        world.disk_mut(id).mount(volume);
        world.node_mut(id).start();
        Some(Task::RollBack {
            id,
            member: world.host(id).member()?,
        })
    }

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

    fn start_admit(&mut self, world: &mut World, id: u16, promote: bool) -> Option<Task> {
        self.start_empty(world, id, promote, self.launch.speed);
        Some(Task::Admit)
    }

    fn start_add(&mut self, world: &mut World, id: u16, promote: bool) -> Task {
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
        self.pending_changes.insert(id, Instant::FAR_FUTURE);
        Task::Add { id, promote }
    }

    fn start_remove(&mut self, world: &mut World, id: u16, kills: bool) -> Task {
        self.terminal
            .start(world, "remove", Some(id), async move |operator| {
                operator.remove(NodeId(id), UNLIMITED).await.map(|_| true)
            });
        self.pending_changes.insert(id, Instant::FAR_FUTURE);
        Task::Remove { id, kills }
    }

    /// Returns whether a majority is alive before and after the removal, and every client will
    /// still know a member.
    fn can_remove(&self, world: &World, members: &Membership, id: u16) -> bool {
        let Ok(next) = members.without(NodeId(id)) else {
            return false;
        };
        if self.pending_changes.contains_key(&id) {
            return false;
        }

        let is_large_enough =
            !self.replaces_all || next.incoming().count() >= REPLACEABLE_MIN.into();
        is_large_enough
            && self.keeps_majority_without(world, &next, None)
            && can_clients_reach(world, &next, |other| !self.is_dead(other))
            && self.keeps_majority_without(world, members, None)
    }

    fn is_alive(&self, world: &World, member: MemberId) -> bool {
        let id = member.node().0;
        let is_doomed = self.replaces_all && is_outdated(world, id);
        world.host(id).member() == Some(member)
            && !world.host(id).has_lost_state()
            && !self.dead.contains(&id)
            && !self.has_rolled_back(id)
            && !is_doomed
    }

    /// Returns whether a majority is alive without node `id`, both now and after all pending
    /// promotions.
    fn keeps_majority_without(&self, world: &World, members: &Membership, id: Option<u16>) -> bool {
        let stays = |other: u16| Some(other) != id && !self.pending_changes.contains_key(&other);
        let survives = |member: &MemberId| self.is_alive(world, *member) && stays(member.node().0);
        let survivors: BTreeSet<MemberId> =
            members.members.keys().copied().filter(survives).collect();

        let mut future_voters = 0;
        let mut surviving_future_voters = 0;
        let mut has_dead_learner = false;
        for (id, member) in &members.members {
            if member.role == (MemberRole::Learner { promote: false }) {
                continue;
            }
            future_voters += 1;
            if survivors.contains(id) {
                surviving_future_voters += 1;
            } else if matches!(member.role, MemberRole::Learner { .. }) {
                has_dead_learner = true;
            }
        }

        // A learner may be promoted just before it dies, and then its vote is missing.
        let voters = members.incoming().count() + usize::from(has_dead_learner);
        let surviving_voters = members
            .incoming()
            .filter(|voter| survivors.contains(voter))
            .count();

        members.is_quorum(|id| survivors.contains(&id))
            && surviving_future_voters * 2 > future_voters
            && surviving_voters * 2 > voters
    }

    /// Returns the leader's committed membership, if it's [stable](Self::is_stable).
    fn stable_membership<'a>(&self, world: &'a World) -> Option<&'a Membership> {
        let members = world.nodes().members()?;
        self.is_stable(world, members).then_some(members)
    }

    /// Returns `false` if `members` is joint or some node knows a newer membership. Members that
    /// are down but will return count too, but nodes with a lasting fault don't.
    fn is_stable(&self, world: &World, members: &Membership) -> bool {
        let knows_newer =
            |id: u16| world.host(id).epoch() > members.epoch && !self.affected.contains(&id);
        let returning = members
            .members
            .keys()
            .filter(|id| self.is_alive(world, **id))
            .map(|id| id.node().0);
        let is_superseded = world
            .running()
            .into_iter()
            .chain(returning)
            .any(knows_newer);

        !members.is_joint() && !is_superseded
    }
}

/// Reports `error`, unless it's a refusal that no retry can overcome. Nothing else may end a
/// command that has no timeout.
fn report_unless_refused(world: &mut World, error: &OperatorError) {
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
            what: format!("a command failed before its timeout: {error}"),
        });
    }
}

/// Builds the datagram with which a peer would refuse node `id` as a stale store, and returns it
/// with the peer's address.
fn refusal_as_stale(world: &World, id: u16) -> Option<(Address, Bytes)> {
    let node = world.node(id)?;
    let stored = world.host(id).volume().stored()?;
    let (peer, address) = stored.peers.iter().find_map(|peer| {
        let member = node.membership().get(peer.member)?;
        Some((peer, member.addresses.peers))
    })?;
    let (_, peer_boot_id) = stored.boot_ids.iter().find(|(id, _)| *id == peer.member)?;

    let envelope = Envelope {
        cluster: node.cluster(),
        process: peer.process,
        stored: peer.stored,
        ..Envelope::new(world.config().node.group, peer.member, *peer_boot_id, 0)
    };
    let refused = Message::Refused(Refused {
        reason: Refusal::StaleStore,
        boot_id: world.host(id).stored_identity()?.boot_id,
        process: stored.starts.iter().last()?.process,
        stored: stored.number + 1,
    });
    Some((address, internal_packets(&refused.emit(&envelope)).pop()?))
}

/// Returns the latest write batch of node `id` that all other members have recorded on disk.
pub fn latest_witnessed_batch(world: &World, id: u16) -> Option<u64> {
    let member = world.host(id).member()?;
    let members = &world.nodes().members()?.members;

    let batch_recorded_by = |other: &MemberId| {
        let stored = world.host(other.node().0).volume().stored()?;
        let peer = stored.peers.iter().find(|peer| peer.member == member)?;
        Some(peer.stored)
    };
    members
        .keys()
        .filter(|other| **other != member)
        .map(|other| batch_recorded_by(other).unwrap_or(0))
        .min()
}

/// Returns whether node `id` is a member. Asks the checkers, because a leader may commit a change,
/// report it and die between two polls.
fn is_member(world: &World, id: u16) -> bool {
    world
        .checkers()
        .newest_membership()
        .member_of(NodeId(id))
        .is_some()
}

/// Returns whether every client that needs node addresses knows at least one remaining member that
/// is alive. Its next reply tells it about the others.
fn can_clients_reach(world: &World, members: &Membership, is_alive: impl Fn(u16) -> bool) -> bool {
    // A leaving member stays in the membership until the change completes.
    let stays = |address: &Address| {
        let mut staying = members
            .members
            .values()
            .filter(|member| member.role != MemberRole::Leaving);
        staying.any(|member| member.addresses.requests == *address)
    };
    world.clients().iter().all(|client| match client.group() {
        // A multicast client needs no addresses, unless it has yet to learn the cluster id.
        Receivers::Multicast(_)
            if !client.core().config().needs_cluster || client.core().cluster() != 0 =>
        {
            true
        }
        _ => client
            .nodes()
            .iter()
            .any(|(id, address)| is_alive(id.0) && stays(address)),
    })
}

/// Returns whether a host runs the old binary although some log has the new version or format, so
/// that its process is about to exit.
pub(super) fn is_outdated(world: &World, id: u16) -> bool {
    let supported = Level::of_binary(world, world.host(id).program());
    (1..=world.hosts())
        .filter_map(|other| world.node(other))
        .any(|node| Level::of(node.consensus().settings()) > supported)
}
