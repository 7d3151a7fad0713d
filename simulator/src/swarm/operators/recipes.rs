//! Tests the documented procedures, or *recipes*, for a rolling restart and for replacing a
//! machine.
//!
//! Like a human operator, a recipe relies only on the real admin commands to decide when to stop
//! the next node. The simulator then checks their answers against the true state of the hosts. A
//! quorum must remain when a node stops, and `cluster wait` must not return until the awaited nodes
//! can vote. The commands can't protect against later failures, so a recipe ends if a machine fails
//! permanently.

use std::collections::VecDeque;
use std::time::Duration;

use hovercraft_admin::operator::OperatorError;
use hovercraft_core::membership::MemberRole;
use hovercraft_core::{MemberId, Membership, NodeId};
use r2p2::Instant;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::World;
use crate::checkers::Violation;
use crate::swarm::terminal::{SHORT_TIMEOUT, Terminal, UNLIMITED};

const RESIGN_TIMEOUT: Duration = Duration::from_millis(20);

/// Speedups for a joining node's startup clock. Low ones let `cluster wait` see every step.
const JOIN_SPEEDS: [u32; 4] = [10, 10, 2, 1];

const PERMANENT_LEARNER: MemberRole = MemberRole::Learner { promote: false };

/// `Ok(true)` if the operator may proceed.
pub(super) type CommandResult = Result<bool, OperatorError>;

#[derive(Debug)]
pub(super) struct Recipe {
    remaining_nodes: VecDeque<u16>,
    step: RecipeStep,
    loses_data: bool,
    /// Whether to run `can-stop` and `wait` per node, rather than only a cluster-wide `wait`.
    checks_each_node: bool,
    join_speed: u32,
    machine_failures_at_start: usize,
}

#[derive(Clone, Copy, Debug)]
enum RecipeStep {
    Start,
    CanStop {
        id: u16,
    },
    /// The node got a SIGTERM, and can transfer its leadership until the deadline.
    Stop {
        id: u16,
        until: Instant,
    },
    Wait {
        started: Option<u16>,
    },
}

pub(super) enum RecipeAction {
    Continue,
    /// Restart the node as [`Recipe::check_stop`] directs, then call [`Recipe::wait`].
    Restart(u16),
    End,
}

pub(super) enum Restart {
    WithData,
    Empty { promote: bool, speed: u32 },
}

impl Recipe {
    pub(super) fn replacement(id: u16, deaths: usize, rng: &mut SmallRng) -> Self {
        Self {
            remaining_nodes: [id].into(),
            step: RecipeStep::Start,
            loses_data: true,
            checks_each_node: true,
            join_speed: *JOIN_SPEEDS.choose(rng).expect("the list is not empty"),
            machine_failures_at_start: deaths,
        }
    }

    pub(super) fn rolling_restart(
        world: &World,
        members: &Membership,
        is_alive: impl Fn(MemberId) -> bool,
        deaths: usize,
        rng: &mut SmallRng,
    ) -> Self {
        let alive = members.members.keys().filter(|member| is_alive(**member));
        let mut nodes: Vec<u16> = alive.map(|member| member.node().0).collect();
        nodes.shuffle(rng);

        let are_all_alive = nodes.len() == members.members.len() && members.awaited.is_empty();
        let names_nodes = !are_all_alive || members.voters().count() < 3 || rng.random_bool(0.3);
        let loses_data = !world.config().node.durable;
        Self {
            remaining_nodes: nodes.into(),
            loses_data,
            checks_each_node: names_nodes,
            ..Self::replacement(0, deaths, rng)
        }
    }

    /// Drops all but two nodes, which still tests stopping one node right after waiting for
    /// another.
    pub(super) fn shorten(&mut self) {
        self.remaining_nodes.truncate(2);
    }

    /// Advances the recipe.
    ///
    /// `deaths` counts permanent machine failures. `outcome` says whether a command that has just
    /// finished allows the next step.
    pub(super) fn act(
        &mut self,
        world: &mut World,
        terminal: &mut Terminal<CommandResult>,
        deaths: usize,
        outcome: Option<bool>,
    ) -> RecipeAction {
        if deaths > self.machine_failures_at_start {
            return RecipeAction::End;
        }

        match (self.step, outcome) {
            (RecipeStep::Start, _) if self.checks_each_node => {
                return self.next_node(world, terminal);
            }
            (RecipeStep::Start, _) => self.wait(world, terminal, None),
            (RecipeStep::Stop { id, until }, _)
                if world.leader() != Some(id) || world.now() >= until =>
            {
                return RecipeAction::Restart(id);
            }
            (RecipeStep::Stop { .. }, _) | (_, None) => {}
            (_, Some(false)) => return RecipeAction::End,
            (RecipeStep::CanStop { id }, Some(true)) => self.stop(world, id),
            (RecipeStep::Wait { started }, Some(true)) => {
                self.check_ready(world, started);
                return self.next_node(world, terminal);
            }
        }
        RecipeAction::Continue
    }

    /// Moves on to the next node, asking `cluster can-stop` first if the recipe checks each node.
    fn next_node(
        &mut self,
        world: &mut World,
        terminal: &mut Terminal<CommandResult>,
    ) -> RecipeAction {
        let Some(id) = self.remaining_nodes.pop_front() else {
            return RecipeAction::End;
        };
        if self.checks_each_node {
            self.step = RecipeStep::CanStop { id };
            terminal.start(world, "can-stop", Some(id), async move |operator| {
                // Don't mistake an unresponsive cluster for one that objects.
                operator.overview(UNLIMITED).await?;
                match operator.can_stop(NodeId(id), 2 * SHORT_TIMEOUT).await {
                    Ok(verdict) => Ok(verdict.reasons.is_empty()),
                    // A fault may silence all nodes for longer than the timeout.
                    Err(OperatorError::NoReply { .. }) => Ok(false),
                    Err(error) => Err(error),
                }
            });
        } else {
            self.stop(world, id);
        }
        RecipeAction::Continue
    }

    fn stop(&mut self, world: &mut World, id: u16) {
        if !world.host(id).is_paused() {
            world.node_mut(id).resign();
        }
        self.step = RecipeStep::Stop {
            id,
            until: world.now() + RESIGN_TIMEOUT,
        };
    }

    /// Returns how to restart node `id`, or reports a violation if stopping it would break the
    /// quorum.
    pub(super) fn check_stop(
        &self,
        world: &mut World,
        id: u16,
        is_alive: impl Fn(&World, MemberId) -> bool,
    ) -> Option<Restart> {
        let members = world.checkers().newest_membership().clone();
        if !members.is_quorum(|member| member.node().0 != id && is_alive(world, member)) {
            let command = if self.checks_each_node {
                "can-stop"
            } else {
                "wait"
            };
            let what = format!(
                "`cluster {command}` lets n{id} stop, but no quorum of {:?} is left",
                members.members
            );
            world.report(Violation::RecipeFails { what });
            return None;
        }

        world.tally_mut().count("nodes_stopped_by_recipes");
        if self.loses_data {
            let promote = members
                .member_of(NodeId(id))
                .is_none_or(|(_, member)| member.role != PERMANENT_LEARNER);
            Some(Restart::Empty {
                promote,
                speed: self.join_speed,
            })
        } else {
            Some(Restart::WithData)
        }
    }

    pub(super) fn wait(
        &mut self,
        world: &mut World,
        terminal: &mut Terminal<CommandResult>,
        started: Option<u16>,
    ) {
        self.step = RecipeStep::Wait { started };
        let node = if self.checks_each_node { started } else { None };
        terminal.start(world, "wait", node, async move |operator| {
            operator
                .wait_ready(node.map(NodeId), UNLIMITED)
                .await
                .map(|_| true)
        });
    }

    /// Checks that the awaited nodes have their final role. They may have crashed since replying,
    /// so this only uses facts that survive a crash.
    fn check_ready(&self, world: &mut World, started: Option<u16>) {
        let members = world.checkers().newest_membership();
        let mut awaited: Vec<u16> = started.into_iter().collect();
        if !self.checks_each_node {
            awaited.extend(members.members.keys().map(|member| member.node().0));
        }

        let find_problem = |id: u16| {
            let member = match world.host(id).member() {
                Some(member) if !world.host(id).has_lost_state() => members.get(member),
                _ => None,
            };
            match member.map(|member| member.role) {
                None => Some(format!(
                    "`cluster wait` has returned, but n{id} has not joined"
                )),
                Some(MemberRole::Voter | PERMANENT_LEARNER) => None,
                Some(role) => Some(format!(
                    "`cluster wait` has returned, but n{id} is still {role:?}"
                )),
            }
        };
        if let Some(what) = awaited.into_iter().find_map(find_problem) {
            world.report(Violation::RecipeFails { what });
        }
    }
}
