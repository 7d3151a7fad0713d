//! The operator procedures (*recipes*) of operating.md that stop nodes: the rolling restart, and
//! the replacement of a machine. Only the real commands decide when the next node stops.
//!
//! For each node, the operator runs `cluster can-stop`, stops the node, starts it, and runs
//! `cluster wait` for it. If all members are alive, the operator may run only `cluster wait` for
//! the whole cluster between the nodes. A node that has lost its data joins while `cluster wait`
//! runs.
//!
//! The recipes promise to lose nothing. That is checked against the true state of the hosts:
//!
//! - When a node stops, the other members that have their data are a quorum.
//! - When `cluster wait` returns, each awaited node is a member, and has its vote.
//!
//! A successful `can-stop` or `wait` guarantees nothing about later failures. So the operator gives
//! up if a machine fails for good meanwhile.

use std::collections::VecDeque;
use std::time::Duration;

use hovercraft_admin::operator::OperatorError;
use hovercraft_core::membership::MemberRole;
use hovercraft_core::{MemberId, Membership, NodeId};
use r2p2::Instant;
use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::World;
use crate::checkers::Violation;
use crate::swarm::terminal::{BRIEFLY, Terminal, UNLIMITED};

/// Maximum time for which a stopping leader waits for its successor.
const RESIGNS_FOR: Duration = Duration::from_millis(20);

/// Factors by which the startup clock of a joining node runs faster than the simulation. With a low
/// factor, `cluster wait` sees each step of the replacement.
const JOIN_SPEEDS: [u32; 4] = [10, 10, 2, 1];

/// Role of a member that never gets a vote.
const PERMANENT_LEARNER: MemberRole = MemberRole::Learner { promote: false };

/// The result of an operator's command. `Ok(true)` means that the operator may continue with its
/// task.
pub(super) type Agrees = Result<bool, OperatorError>;

/// A multi-step operator procedure in progress: a rolling restart, or the replacement of a machine.
#[derive(Debug)]
pub(super) struct Recipe {
    /// The nodes that are still to stop.
    nodes: VecDeque<u16>,
    step: Step,
    /// Whether a node starts without its data.
    loses_data: bool,
    /// Whether the operator runs `cluster can-stop` and `cluster wait` for each node. Otherwise it
    /// only runs `cluster wait` for the whole cluster.
    names_nodes: bool,
    join_speed: u32,
    /// Number of machines that had failed for good when the recipe began.
    deaths: usize,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Begins,
    /// The operator is running `cluster can-stop` for node `id`.
    Asks {
        id: u16,
    },
    /// Node `id` has received SIGTERM, and has time `until` then to transfer its leadership.
    Stops {
        id: u16,
        until: Instant,
    },
    /// The operator is running `cluster wait`. `started` is the node that it has just started, if
    /// any.
    Waits {
        started: Option<u16>,
    },
}

/// What the operator does after a step of a [`Recipe`].
pub(super) enum Next {
    Continue,
    /// Restarts this node as [`Recipe::check_stop`] says, and then calls [`Recipe::wait`].
    Restart(u16),
    End,
}

/// How a stopped node starts again.
pub(super) enum Restart {
    WithData,
    /// The node joins with an empty disk. `speed` is one of [`JOIN_SPEEDS`].
    Empty {
        promote: bool,
        speed: u32,
    },
}

impl Recipe {
    /// Prepares the replacement of the machine of one member.
    pub(super) fn replacement(id: u16, deaths: usize, rng: &mut SmallRng) -> Self {
        Self {
            nodes: [id].into(),
            step: Step::Begins,
            loses_data: true,
            names_nodes: true,
            join_speed: *JOIN_SPEEDS.choose(rng).expect("the list is not empty"),
            deaths,
        }
    }

    /// Prepares a restart of all members that are alive, in random order.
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
        let is_whole = nodes.len() == members.members.len() && members.awaited.is_empty();
        let names_nodes = !is_whole || members.voters().count() < 3 || rng.random_bool(0.3);
        let loses_data = !world.config().node.durable;
        Self {
            nodes: nodes.into(),
            loses_data,
            names_nodes,
            ..Self::replacement(0, deaths, rng)
        }
    }

    /// Makes the procedure end after at most two more nodes. With two, it still tests a stop that
    /// follows the `cluster wait` for a restarted node.
    pub(super) fn shorten(&mut self) {
        self.nodes.truncate(2);
    }

    /// Takes the next step if it is due. `deaths` is the number of machines that have failed for
    /// good. `agrees` says whether a command that has just ended permits that step; `None` if no
    /// command has ended.
    pub(super) fn act(
        &mut self,
        world: &mut World,
        terminal: &mut Terminal<Agrees>,
        deaths: usize,
        agrees: Option<bool>,
    ) -> Next {
        if deaths > self.deaths {
            return Next::End;
        }
        match (self.step, agrees) {
            (Step::Begins, _) if self.names_nodes => return self.take_next(world, terminal),
            (Step::Begins, _) => self.wait(world, terminal, None),
            (Step::Stops { id, until }, _)
                if world.leader() != Some(id) || world.now() >= until =>
            {
                return Next::Restart(id);
            }
            (Step::Stops { .. }, _) | (_, None) => {}
            (_, Some(false)) => return Next::End,
            (Step::Asks { id }, Some(true)) => self.stop(world, id),
            (Step::Waits { started }, Some(true)) => {
                self.check_ready(world, started);
                return self.take_next(world, terminal);
            }
        }
        Next::Continue
    }

    /// Begins the procedure for the next node, if one is left.
    fn take_next(&mut self, world: &mut World, terminal: &mut Terminal<Agrees>) -> Next {
        let Some(id) = self.nodes.pop_front() else {
            return Next::End;
        };
        if self.names_nodes {
            self.step = Step::Asks { id };
            terminal.start(world, "can-stop", Some(id), async move |operator| {
                // A cluster that never replies must not pass for one that objects.
                operator.overview(UNLIMITED).await?;
                match operator.can_stop(NodeId(id), 2 * BRIEFLY).await {
                    Ok(verdict) => Ok(verdict.reasons.is_empty()),
                    // A fault may silence all nodes for longer than this time limit.
                    Err(OperatorError::NoReply { .. }) => Ok(false),
                    Err(error) => Err(error),
                }
            });
        } else {
            self.stop(world, id);
        }
        Next::Continue
    }

    fn stop(&mut self, world: &mut World, id: u16) {
        if !world.host(id).is_paused() {
            world.node_mut(id).resign();
        }
        self.step = Step::Stops {
            id,
            until: world.now() + RESIGNS_FOR,
        };
    }

    /// Checks that a quorum is left when node `id` stops, and returns how it starts again.
    /// Otherwise reports a violation, and returns `None`.
    pub(super) fn check_stop(
        &self,
        world: &mut World,
        id: u16,
        is_alive: impl Fn(&World, MemberId) -> bool,
    ) -> Option<Restart> {
        let members = world.checkers().newest_membership().clone();
        if !members.is_quorum(|member| member.node().0 != id && is_alive(world, member)) {
            let command = if self.names_nodes { "can-stop" } else { "wait" };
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
                .of_node(NodeId(id))
                .is_none_or(|(_, member)| member.role != PERMANENT_LEARNER);
            Some(Restart::Empty {
                promote,
                speed: self.join_speed,
            })
        } else {
            Some(Restart::WithData)
        }
    }

    /// Runs `cluster wait`. `started` is the node that the operator has just started, if any.
    pub(super) fn wait(
        &mut self,
        world: &mut World,
        terminal: &mut Terminal<Agrees>,
        started: Option<u16>,
    ) {
        self.step = Step::Waits { started };
        let node = started.filter(|_| self.names_nodes);
        terminal.start(world, "wait", node, async move |operator| {
            operator
                .wait_ready(node.map(NodeId), UNLIMITED)
                .await
                .map(|_| true)
        });
    }

    /// Checks the nodes for which `cluster wait` has waited. Any of them may have crashed since its
    /// reply, so only facts count that a crash does not change.
    fn check_ready(&self, world: &mut World, started: Option<u16>) {
        let members = world.checkers().newest_membership();
        let all = members
            .members
            .keys()
            .map(|member| member.node().0)
            .filter(|_| !self.names_nodes);
        let lacks = |id: u16| {
            let member = world
                .host(id)
                .member()
                .filter(|_| !world.host(id).is_gone())
                .and_then(|member| members.get(member));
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
        if let Some(what) = started.into_iter().chain(all).find_map(lacks) {
            world.report(Violation::RecipeFails { what });
        }
    }
}
