//! The last phase of a run: a steady-state check. The cluster has recovered, and no fault disturbs
//! it any more. From now on it must work as well as a new one, whatever has happened before.
//!
//! Clients hide many mistakes, because they send their requests again. So the network loses all
//! retransmissions now: each operation must be answered because of its first copy. Then the leader
//! dies in the middle of some operations, and the others must finish them too
//! (docs/internals/protocol/elections.md#leader-dies). Only after one of the [`setbacks`] may an
//! operation need retransmissions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hovercraft_admin::operator::Overview;
use hovercraft_core::node::CLOCK_JUMP_MAX;
use hovercraft_core::{LogIndex, MemberId, Mode, Node};
use r2p2::client::{Class, NotExecuted, Outcome};
use r2p2::wire::{Header, Packet, Policy};
use rand::Rng;

use super::budget::{ANNOUNCED_EVERY, Meter};
use crate::streams::stream;
use crate::swarm::options::{LastingFault, Options};
use crate::swarm::service::operation::Operation;
use crate::swarm::workload::Workload;
use crate::world::ExitDetectionConfig;
use crate::{Party, World};

/// Time without any operation before the check, and after the leader has died.
const REST: Duration = Duration::from_millis(60);

/// Maximum difference between the cluster's replicated time of day and the median of the voters'
/// clocks.
const DATE_ERROR_MAX: Duration = Duration::from_millis(200);

/// Maximum time for an operation. It is long because a client may first send a read to a node that
/// is no longer there.
const ANSWERED_WITHIN: Duration = Duration::from_millis(500);

/// Maximum time for an operation during which the leader dies.
const SURVIVED_WITHIN: Duration = Duration::from_secs(1);

/// Maximum time for the first operation after nodes have moved, and for a snapshot.
const FOUND_WITHIN: Duration = Duration::from_secs(5);

/// Maximum number of clients that submit an operation just before the leader dies.
const AT_DEATH: usize = 3;

/// Runs the steady-state check. `affected` are the nodes with a fault that never ends. The error
/// describes the first failure.
pub(super) fn run(
    options: &Options,
    world: &mut World,
    workload: &mut Workload,
    affected: &BTreeSet<u16>,
) -> Result {
    // A slow disk delays replies for longer than the check waits.
    if !affected.is_empty() && options.schedule.lasting == Some(LastingFault::SlowDisk) {
        return Ok(());
    }
    SteadyStateCheck::new(options, world, workload, affected.is_empty()).all(world)
}

/// Lets each client write once, with retransmissions, so that clients and nodes learn each other's
/// new addresses. An idle client does not notice that nodes have moved, and nodes cannot send
/// messages to an idle client that has moved.
pub(super) fn meet_again(options: &Options, world: &mut World, workload: &mut Workload) -> Result {
    if !options.network.moves && !options.network.nats {
        return Ok(());
    }
    let mut steady_state = SteadyStateCheck::new(options, world, workload, false);
    world.run_for(ANSWERED_WITHIN);
    for client in options.without_sessions()..world.clients().count() {
        let is_sent = steady_state
            .workload
            .probe(world, client, Class::Write)
            .map_err(|error| error.to_string())?;
        if is_sent && options.network.nats && options.frontend.gateway.is_some() {
            // Only after a timeout does a client open its new NAT to all nodes
            // (docs/internals/protocol/networks.md#clients-behind-nat).
            let rule = world
                .network_mut()
                .lose_when(move |flight| flight.to == Party::Client(client));
            let before = world.client(client).counters().timeouts;
            world.run_until(FOUND_WITHIN, |world| {
                world.client(client).counters().timeouts > before
            });
            world.network_mut().remove_rule(rule);
        }
        if is_sent && steady_state.outcome(world, client, FOUND_WITHIN).is_none() {
            return Err(format!(
                "client {client} gets no reply after addresses have changed"
            ));
        }
    }
    Ok(())
}

struct SteadyStateCheck<'a> {
    options: &'a Options,
    /// Draws the requests, and keeps the replies. They are checked at the end of the run.
    workload: &'a mut Workload,
    /// Whether no fault is left.
    is_healthy: bool,
    /// While retransmissions are dropped: the id of that loss rule, and the [`setbacks`] counts
    /// from when it was installed.
    losing: Option<(u64, Vec<u64>)>,
    /// The count of [`refused_feedback`] when the check began.
    refused_before: u64,
}

/// Number of FEEDBACK packets that the gateway or router has refused, for example as too old.
fn refused_feedback(world: &World) -> u64 {
    world.tally().counted("feedback_refused")
}

type Result = std::result::Result<(), String>;

impl<'a> SteadyStateCheck<'a> {
    fn new(
        options: &'a Options,
        world: &World,
        workload: &'a mut Workload,
        is_healthy: bool,
    ) -> Self {
        Self {
            options,
            workload,
            is_healthy,
            losing: None,
            refused_before: refused_feedback(world),
        }
    }

    fn all(&mut self, world: &mut World) -> Result {
        world.run_for(world.last_arrival().since(world.now()) + REST);
        if let Some(gateway) = &self.options.frontend.gateway {
            // A new gateway refuses the FEEDBACK of a node with a wrong clock until that node has
            // announced itself (docs/internals/protocol/keys.md).
            if self.options.security.seals && self.options.security.protector_clocks {
                world.run_for(ANNOUNCED_EVERY);
            }
            // A late packet of a long request takes a credit, which only its deadline returns.
            let is_free = |world: &mut World| {
                world
                    .gateway()
                    .is_none_or(|gateway| gateway.in_flight() == 0)
            };
            world.run_until(gateway.credit_deadline, is_free);
        }
        // A node that was behind keeps old requests until they expire. As the next leader it would
        // order them again, before those of the check.
        let end = world.now() + self.options.limits.order_age_max * 4 + ANSWERED_WITHIN;
        while let Some(id) = holds_requests(world)
            && self.is_healthy
            && world.observer().violation().is_none()
        {
            if world.now() > end {
                return Err(format!("n{id} never forgets its unordered requests"));
            }
            world.run_for(REST);
        }
        // A follower may have yet to fetch a request that a ForwardIds message has just brought to
        // the leader. That traffic, and the reply, do not belong to the check.
        let has_followers = self.is_healthy && self.options.cluster.mode != Mode::Unreplicated;
        if has_followers && lagging(world, |leader| leader.consensus().log().last()).is_some() {
            world.run_for(REST);
            await_followers(world)?;
            world.run_for(REST);
        }
        let before = elections(world);
        let start = (
            Meter::start(world),
            self.workload.operations.len(),
            setbacks(world, self.is_healthy),
        );
        // The check's reads release any that still wait for a read index.
        let has_earlier_work = holds_direct_reads(world);
        // In mode `raft` a sessionless client does not find the leader, because it never sends
        // again.
        let first = if self.options.cluster.mode == Mode::Raft {
            self.options.clients.plain
        } else {
            0
        };
        for client in first..world.clients().count() {
            self.call(world, client, Class::Write)?;
            self.call(world, client, Class::Read)?;
        }
        let more: u64 = elections(world)
            .iter()
            .zip(before)
            .map(|(now, before)| now.saturating_sub(before))
            .sum();
        if more > 0 && self.is_healthy {
            return Err(format!("{more} elections took place without any fault"));
        }
        if !has_earlier_work {
            self.check_traffic(world, start);
        }
        if self.options.cluster.mode == Mode::Unreplicated || !self.is_healthy {
            return Ok(());
        }
        self.check_date(world)?;
        // Timers and keep-alives cause new work now and then.
        if !world.run_until(ANSWERED_WITHIN, |world| no_leaks(world).is_ok()) {
            return no_leaks(world);
        }
        // The quorum may need each follower.
        await_followers(world)?;
        if self.can_lose_leader(world) {
            await_permission(world)?;
            self.lose_leader(world)?;
        }
        Ok(())
    }

    /// Checks the traffic since `meter` was started, unless a fault or one of the [`setbacks`]
    /// explains extra traffic. `first` is the number of operations at that start, and `before` has
    /// the setback counts from then.
    fn check_traffic(
        &self,
        world: &mut World,
        (mut meter, first, before): (Meter, usize, Vec<u64>),
    ) {
        if !self.is_healthy || setbacks(world, true) != before {
            return;
        }
        let lengths = |operation: &Operation| match &operation.end {
            Some((_, Outcome::Ok(reply) | Outcome::ServiceError(reply))) => {
                (operation.request.len(), reply.len())
            }
            _ => (operation.request.len(), 0),
        };
        let operations = &self.workload.operations[first..];
        for operation in operations
            .iter()
            .filter(|operation| self.needs_forward_ids(operation))
        {
            meter.allow_forward_ids(lengths(operation));
        }
        let mut operations: Vec<_> = operations.iter().map(lengths).collect();
        // Each node answers a read that a client sends to all of them with this policy.
        if world.config().client.policy == Some(Policy::Fixed) {
            operations = operations.repeat(self.options.cluster.nodes.into());
        }
        if let Err(violation) = meter.check(world, "a healthy cluster", &operations, false) {
            world.report(violation);
        }
    }

    /// Whether the client sends an operation to one node as a direct read, although the nodes
    /// classify it as a write. The leader then learns of it only by a ForwardIds message.
    fn needs_forward_ids(&self, operation: &Operation) -> bool {
        self.options.clients.direct_reads && self.workload.is_ordered_read(operation)
    }

    /// Makes the network drop all retransmitted requests from now on.
    fn lose_copies(&mut self, world: &mut World) {
        self.pass_copies(world);
        self.losing = Some((
            lose_retransmissions(world),
            setbacks(world, self.is_healthy),
        ));
    }

    fn pass_copies(&mut self, world: &mut World) {
        if let Some((rule, _)) = self.losing.take() {
            world.network_mut().remove_rule(rule);
        }
    }

    /// Checks the time of day that a write sees.
    fn check_date(&mut self, world: &mut World) -> Result {
        self.workload.check_sessions(self.options, world);
        let earlier = self.workload.sessions.last_context();
        let before = self.workload.operations.len();
        self.call(world, world.clients().count() - 1, Class::Write)?;
        self.workload.check_sessions(self.options, world);
        // The service never sees the write of a client with another interface, or one that its
        // idempotency key answers above the quota.
        let is_executed = self.workload.operations[before..]
            .last()
            .is_some_and(|write| !write.is_refused());
        let context = self
            .workload
            .sessions
            .last_context()
            .filter(|context| is_executed && Some(*context) != earlier);
        let (Some(context), Some(members)) = (context, world.nodes().members()) else {
            return Ok(());
        };
        // The leader may still count the clock of a dead voter, as it was long ago.
        let clocks = members.voters().map(|id| {
            world
                .node(id.node().0)
                .map(|_| world.host(id.node().0).time_of_day(world.now()))
        });
        let Some(mut clocks) = clocks.collect::<Option<Vec<_>>>() else {
            return Ok(());
        };
        clocks.sort_unstable();
        // A long jump of log time takes the agreed time along, and only an operator takes it back.
        let ahead = context.wall_clock().since(clocks[0]) + ANSWERED_WITHIN;
        if self.options.clocks.jump_max > CLOCK_JUMP_MAX && ahead > CLOCK_JUMP_MAX {
            return Ok(());
        }
        // This leaves out that the agreed time stands still after it was set back.
        let agreed = context.clock().zero + context.now().since(r2p2::Instant::ZERO);
        let waited = world.now().since(self.workload.operations[before].call);
        let error = clocks[(clocks.len() - 1) / 2]
            .since(agreed + waited)
            .max(agreed.since(clocks[clocks.len() / 2]));
        if error > DATE_ERROR_MAX {
            return Err(format!(
                "the time of day differs from the median of the clocks by {error:?}"
            ));
        }
        Ok(())
    }

    /// Executes one operation.
    fn call(&mut self, world: &mut World, client: usize, class: Class) -> Result {
        let mut has_waited_for_dead_node = false;
        // The first reply may be that the session has expired.
        for _ in 0..3 {
            self.lose_copies(world);
            let lists_dead_node = lists_dead_node(world, client);
            let timeouts = world.client(client).counters().timeouts;
            let what = || format!("without any fault, client {client} sent a {}", name(class));
            let submitted = self
                .workload
                .probe(world, client, class)
                .map_err(|error| format!("{}: {error}", what()))?;
            if !submitted {
                return Ok(());
            }
            match self.outcome(world, client, ANSWERED_WITHIN) {
                // After a setback only a retransmission is answered, and that needs a session.
                None | Some(Outcome::Unknown)
                    if self.losing.is_none() && client < self.options.without_sessions() =>
                {
                    return Ok(());
                }
                None => {
                    return Err(format!(
                        "{} and got no reply within {ANSWERED_WITHIN:?}",
                        what()
                    ));
                }
                Some(
                    Outcome::Ok(_)
                    | Outcome::ServiceError(_)
                    | Outcome::NotExecuted(NotExecuted::Refused(_)),
                ) => {
                    return Ok(());
                }
                Some(Outcome::Expired) => {
                    has_waited_for_dead_node =
                        lists_dead_node && world.client(client).counters().timeouts > timeouts;
                }
                // After several jumps of the clocks, FEEDBACK may count only from the node's next
                // salt on. Until then its credits return at their deadline
                // (docs/internals/protocol/keys.md).
                Some(Outcome::NotExecuted(NotExecuted::Dropped))
                    if self.options.security.protector_clocks
                        && refused_feedback(world) > self.refused_before =>
                {
                    return Ok(());
                }
                Some(other) => return Err(format!("{} and received {other:?}", what())),
            }
        }
        // A ForwardIds message takes longer than the shortest sessions last. A deaf leader learns
        // of each request that way, and any leader of a direct read that is a write for the nodes.
        let is_by_forward_ids = !self.is_healthy
            || self
                .workload
                .operations
                .last()
                .is_some_and(|last| self.needs_forward_ids(last));
        // The timeout of a direct read is longer too, and a client tries each dead member once.
        let is_retransmitted =
            self.options.clients.direct_reads && class == Class::Read && has_waited_for_dead_node;
        if (is_by_forward_ids || is_retransmitted) && self.options.sessions.expiry < REST * 2 {
            return Ok(());
        }
        Err(format!(
            "the session of client {client} expires again and again"
        ))
    }

    /// Waits for the outcome of a client's operation.
    fn outcome(&mut self, world: &mut World, client: usize, limit: Duration) -> Option<Outcome> {
        world.run_until(limit, |world| world.clients().has_completions_of(client));
        let is_set_back = |(_, before): &(u64, Vec<u64>)| {
            setbacks(world, self.is_healthy)
                .iter()
                .zip(before)
                .any(|(now, was)| now > was)
        };
        if !world.clients().has_completions_of(client)
            && self.losing.as_ref().is_some_and(is_set_back)
        {
            self.pass_copies(world);
            world.run_until(FOUND_WITHIN, |world| {
                world.clients().has_completions_of(client)
            });
        }
        let (at, completion) = world.client_mut(client).take_completions().pop()?;
        let outcome = completion.outcome.clone();
        self.workload
            .ended(self.options, world, client, at, completion);
        Some(outcome)
    }

    /// Whether the other running members form a quorum without the leader, and no joint membership
    /// is in force.
    fn can_lose_leader(&self, world: &World) -> bool {
        let (Some(leader), Some(members)) = (world.leader(), world.nodes().members()) else {
            return false;
        };
        let lives = |id: MemberId| {
            let node = id.node().0;
            node != leader && world.host(node).member() == Some(id) && world.node(node).is_some()
        };
        members.is_quorum(lives) && !members.is_joint()
    }

    /// Kills the leader in the middle of some operations.
    fn lose_leader(&mut self, world: &mut World) -> Result {
        let Some(leader) = world.leader() else {
            return Err("there is no leader any more".to_owned());
        };
        // The request of a client in mode `raft` dies with its leader. A request that may only wait
        // for a short time does not always survive an election. A log that keeps fewer entries than
        // these requests and their tick entries no longer says which answers the dead leader has
        // owed.
        let survive = self.options.cluster.mode.is_spread()
            && self.options.limits.order_age_max >= Duration::from_secs(1)
            && self.options.log_entries_max() > 2 * AT_DEATH;
        if survive {
            self.lose_copies(world);
        } else {
            self.pass_copies(world);
        }
        world
            .cluster_mut()
            .set_exit_detection(ExitDetectionConfig::default());
        let clients = self.options.without_sessions()..world.clients().count();
        let mut waiting = Vec::new();
        for client in clients.take(AT_DEATH) {
            let submitted = self.workload.probe(world, client, Class::Write);
            if submitted.map_err(|error| format!("client {client} cannot send: {error}"))? {
                waiting.push(client);
            }
        }
        let after = stream(self.options.seed, "death", 0).random_range(0..400);
        world.run_for(Duration::from_micros(after));
        world.node_mut(leader).kill();
        for client in waiting {
            match self.outcome(world, client, SURVIVED_WITHIN) {
                Some(
                    Outcome::Ok(_)
                    | Outcome::ServiceError(_)
                    | Outcome::ReplyGone
                    | Outcome::Expired,
                ) => {}
                Some(Outcome::NotExecuted(NotExecuted::Refused(_))) => {}
                other => {
                    return Err(format!(
                        "client {client} sent a request {after} µs before the leader n{leader} \
                         died, and its operation ended as {other:?} within {SURVIVED_WITHIN:?}"
                    ));
                }
            }
        }
        world.run_for(REST);
        let last = world.clients().count() - 1;
        self.call(world, last, Class::Read)?;
        self.call(world, last, Class::Write)
    }
}

fn name(class: Class) -> &'static str {
    match class {
        Class::Read => "read",
        Class::Write => "write",
    }
}

/// Makes the network drop all copies of a request except the first one for each receiver. Returns
/// the id of that loss rule.
fn lose_retransmissions(world: &mut World) -> u64 {
    let mut seen = BTreeMap::<_, BTreeSet<_>>::new();
    world.network_mut().lose_when(move |flight| {
        if !matches!(
            (flight.what, flight.from),
            ("request", Party::Client(_)) | ("drop", Party::Gateway)
        ) {
            return false;
        }
        let header =
            Packet::new_checked(&flight.packet[..]).and_then(|packet| Header::parse(&packet));
        let Ok(header) = header else { return false };
        // No node has a request that the gateway has refused. A checker asks whether it had to.
        if flight.from == Party::Gateway {
            seen.remove(&(flight.to, header.rid));
            return false;
        }
        // Questions for the members and session updates are retransmitted until they are answered.
        let is_update = header
            .extensions
            .session
            .is_some_and(|session| session.client != 0 && session.seq == 0);
        // A direct read that gets no reply becomes an ordered one, which has a first copy of its
        // own.
        let is_direct = matches!(header.policy, Policy::Fixed | Policy::LoadBalanced);
        let copy = (flight.to, is_direct, header.first, header.order);
        !header.extensions.admin
            && !is_update
            && !seen
                .entry((flight.from, header.rid))
                .or_default()
                .insert(copy)
    })
}

/// Returns counters of the events after which a client may have to retransmit, even without a
/// fault:
///
/// - A replier (the node chosen to reply) needs a snapshot, and so never executes its entries.
/// - A lasting fault causes a leader transfer, which drops old requests.
/// - A packet protector refuses a sender that has not proved itself yet, and the sender's protector
///   does not always retransmit the packet (docs/internals/protocol/keys.md).
/// - A client's packet protector with a small window mistakes a reply for a replay, because a burst
///   of service messages has overtaken it.
fn setbacks(world: &World, is_healthy: bool) -> Vec<u64> {
    let count = |node: &Node| {
        let counters = node.counters();
        let transfers = if is_healthy {
            0
        } else {
            counters.leader_suspected_transfer
        };
        counters.snapshots_offered + counters.snapshots_received + transfers
    };
    let unproved = |party| Some(world.seals()?.counters(party)?.packets_refused_unproved);
    let protected = (1..=world.hosts()).map(Party::Node).chain([Party::Gateway]);
    let refused = protected.map(|party| unproved(party).unwrap_or(0));
    let copies = |client| {
        Some(
            world
                .seals()?
                .counters(Party::Client(client))?
                .packets_refused_copies,
        )
    };
    let clients = 0..world
        .config()
        .seal_window_max
        .map_or(0, |_| world.clients().count());
    let overtaken = clients.map(|client| copies(client).unwrap_or(0));
    (1..=world.hosts())
        .map(|id| world.node(id).map_or(0, count))
        .chain(refused)
        .chain(overtaken)
        .collect()
}

/// Returns whether a client may send a direct read to a member that does not run.
fn lists_dead_node(world: &World, client: usize) -> bool {
    let is_listed = |id| {
        world
            .client(client)
            .nodes()
            .iter()
            .any(|(node, _)| node.0 == id)
    };
    (1..=world.hosts()).any(|id| is_listed(id) && world.node(id).is_none())
}

/// Returns a node that has unordered requests.
fn holds_requests(world: &World) -> Option<u16> {
    (1..=world.hosts()).find(|id| {
        world
            .node(*id)
            .is_some_and(|node| !node.unordered().is_empty())
    })
}

/// Returns whether a running node has direct reads that it has not executed.
fn holds_direct_reads(world: &World) -> bool {
    (1..=world.hosts())
        .filter_map(|id| world.node(id))
        .any(|node| queue_len(node, "direct reads") > 0)
}

/// Returns the length of a queue that every node has.
///
/// # Panics
/// If no queue has that name. Otherwise a new name would silently end the check of the queue.
fn queue_len(node: &Node, what: &str) -> usize {
    node.queues()
        .find(|queue| queue.what == what)
        .unwrap_or_else(|| panic!("a node has no queue of {what}"))
        .len
}

/// Waits until each running member has all committed entries.
fn await_followers(world: &mut World) -> Result {
    // A follower that has had to fetch a body may be behind a short log.
    let is_compacted = |id| {
        world
            .node(id)
            .is_some_and(|node| node.consensus().log().first() > 1)
    };
    let within = if world.leader().is_some_and(is_compacted) {
        FOUND_WITHIN
    } else {
        ANSWERED_WITHIN
    };
    let behind = |world: &World| lagging(world, |leader| leader.consensus().commit());
    world.run_until(within, |world| behind(world).is_none());
    behind(world).map_or(Ok(()), |id| {
        Err(format!("without any fault, n{id} does not catch up"))
    })
}

/// Returns a running member whose log ends before the index that `goal` returns for the leader.
fn lagging(world: &World, goal: fn(&Node) -> LogIndex) -> Option<u16> {
    let leader = world.node(world.leader()?)?;
    let is_behind = |node: &Node| {
        leader.membership().get(node.me()).is_some() && node.consensus().log().last() < goal(leader)
    };
    (1..=world.hosts()).find(|id| world.node(*id).is_some_and(is_behind))
}

/// Checks that no node has queued work left, and that the gateway counts no request as in flight.
fn no_leaks(world: &World) -> Result {
    const EMPTY: [&str; 4] = [
        "messages that wait for the disk",
        "entries with the applier",
        "replies owed",
        "snapshot chunks read for others",
    ];
    for id in world.running() {
        let Some(node) = world.node(id) else { continue };
        if let Some((what, len)) = EMPTY
            .map(|what| (what, queue_len(node, what)))
            .iter()
            .find(|(_, len)| *len > 0)
        {
            return Err(format!(
                "n{id} still has {len} {what} although nothing is left to do"
            ));
        }
    }
    match world
        .gateway()
        .map(hovercraft_multicast::gateway::Gateway::in_flight)
    {
        Some(credits) if credits > 0 => {
            Err(format!("{credits} credits did not return to the gateway"))
        }
        _ => Ok(()),
    }
}

/// Returns for each host the number of elections that it has started, except for leader transfers.
/// A leader that missed client requests or was slow may still transfer leadership.
fn elections(world: &World) -> Vec<u64> {
    let count = |node: &Node| {
        node.counters()
            .elections_started
            .saturating_sub(node.counters().leader_suspected_transfer)
    };
    (1..=world.hosts())
        .map(|id| world.node(id).map_or(0, count))
        .collect()
}

/// Waits until `cluster can-stop` would let the leader stop. It must, because the others are
/// healthy.
fn await_permission(world: &mut World) -> Result {
    let end = world.now() + FOUND_WITHIN;
    while let Some(leader) = world.leader().and_then(|id| world.node(id)) {
        let status = |id| Some(world.node(id)?.status(world.local_now(Party::Node(id))));
        let overview = Overview::new(
            leader.members_report(),
            world.running().into_iter().filter_map(status).collect(),
        );
        let reasons = overview.without(leader.me().node()).reasons;
        if reasons.is_empty() {
            break;
        } else if world.now() >= end {
            return Err(format!(
                "`cluster can-stop` objects in a healthy cluster: {}",
                reasons.join("; ")
            ));
        }
        world.run_for(REST);
    }
    Ok(())
}
