//! The final phase, which checks that the recovered cluster works as well as a new one.
//!
//! Retransmissions hide many bugs, and a healthy cluster shouldn't need them. The network therefore
//! drops all retransmissions in this phase, unless one of the known [`setbacks`] makes them
//! necessary. The phase then kills the leader while operations are in flight, and the remaining
//! nodes must finish those operations.
//!
//! An operation that is late, or needs a retransmission, only misses a bound. The check then lets
//! retransmissions through, and fails if the operation still gets no reply.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hovercraft_admin::operator::Overview;
use hovercraft_core::service::CLOCK_JUMP_MAX;
use hovercraft_core::{MemberId, Mode, Node};
use r2p2::client::{Class, NotExecuted, Outcome};
use r2p2::wire::{Header, Packet, Policy};
use rand::RngExt;

use super::budget::{ANNOUNCE_INTERVAL, Meter};
use crate::streams::stream;
use crate::swarm::options::{LastingFault, Options};
use crate::swarm::service::executed::lock;
use crate::swarm::service::operation::Operation;
use crate::swarm::timing::{STALL_LIMIT, StallTimer};
use crate::swarm::workload::Workload;
use crate::world::ExitDetectionConfig;
use crate::{Party, World};

/// Idle time before the check, and after the leader's death.
const IDLE_TIME: Duration = Duration::from_millis(60);

/// Tolerance between the replicated wall clock and the median of the voters' clocks.
const DATE_ERROR_MAX: Duration = Duration::from_millis(200);

/// How far the check sets the clocks ahead: more than the tolerance, but too little to be refused.
const CLOCK_STEP: Duration = Duration::from_secs(1);

/// Bound for an operation. Generous, because a read may first go to a node that's gone.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);

const FAILOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// Bound for the first operation after nodes have moved, and for a snapshot.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);

const CLIENTS_DURING_FAILOVER: usize = 3;

/// Consecutive operations that may find their session expired before that needs an explanation.
/// The session may be shorter than the check's pauses, and a read may try a dead node first.
const EXPIRIES_MAX: u32 = 2;

/// How much faster than the true time a session may age, with a margin over the clocks' 10% drift.
const AGING_RATE_MAX: f64 = 1.25;

pub(super) fn run(
    options: &Options,
    world: &mut World,
    workload: &mut Workload,
    affected: &BTreeSet<u16>,
) -> Result {
    // A slow disk delays replies past the bounds.
    if !affected.is_empty() && options.schedule.lasting == Some(LastingFault::SlowDisk) {
        return Ok(());
    }
    SteadyStateCheck::new(options, workload, affected.is_empty()).run(world)
}

/// Has each client write once, with retransmissions, because idle clients and nodes don't learn
/// each other's new addresses.
pub(super) fn relearn_addresses(
    options: &Options,
    world: &mut World,
    workload: &mut Workload,
) -> Result {
    if !options.network.moves && !options.network.nats {
        return Ok(());
    }

    let mut steady_state = SteadyStateCheck::new(options, workload, false);
    world.run_for(REPLY_TIMEOUT);
    for client in options.sessionless_clients()..world.clients().count() {
        let is_sent = steady_state
            .workload
            .probe(world, client, Class::Write)
            .map_err(|error| error.to_string())?;
        if is_sent && options.network.nats && options.frontend.gateway.is_some() {
            // A client only opens its new NAT to all nodes after a timeout
            // (docs/internals/protocol/networks.md#clients-behind-nat).
            let rule = world
                .network_mut()
                .lose_when(move |flight| flight.to == Party::Client(client));
            let before = world.client(client).counters().timeouts;
            world.run_until(RECOVERY_TIMEOUT, |world| {
                world.client(client).counters().timeouts > before
            });
            world.network_mut().remove_rule(rule);
        }
        if is_sent {
            let what = format!("client {client} has no reply since addresses have changed");
            steady_state.await_outcome(world, client, RECOVERY_TIMEOUT, &what)?;
        }
    }
    Ok(())
}

struct SteadyStateCheck<'a> {
    options: &'a Options,
    workload: &'a mut Workload,
    /// Whether there is no lasting fault.
    is_healthy: bool,
    retransmission_loss: Option<RetransmissionLoss>,
}

struct RetransmissionLoss {
    rule: u64,
    setbacks: Vec<u64>,
}

struct TrafficBaseline {
    meter: Meter,
    operations: usize,
    setbacks: Vec<u64>,
}

/// The error fails the run's first verdict. Missed bounds go to [`World::miss_bound`].
type Result<T = ()> = std::result::Result<T, String>;

impl<'a> SteadyStateCheck<'a> {
    fn new(options: &'a Options, workload: &'a mut Workload, is_healthy: bool) -> Self {
        Self {
            options,
            workload,
            is_healthy,
            retransmission_loss: None,
        }
    }

    /// Waits until nothing is left over from the earlier phases.
    fn quiesce(&self, world: &mut World) -> Result {
        world.run_for(world.last_arrival().since(world.now()) + IDLE_TIME);
        if let Some(gateway) = &self.options.frontend.gateway {
            // A new gateway rejects FEEDBACK from a node with a wrong clock until that node
            // announces itself (docs/internals/protocol/keys.md).
            if self.options.security.seals && self.options.security.protector_clocks {
                world.run_for(ANNOUNCE_INTERVAL);
            }
            // A late packet of a large request holds a credit until its deadline.
            let is_free = |world: &mut World| {
                world
                    .gateway()
                    .is_none_or(|gateway| gateway.in_flight() == 0)
            };
            world.run_until(gateway.credit_deadline, is_free);
        }

        // A node that lagged keeps old requests until they expire. If it became leader, it would
        // order them ahead of the check's requests.
        let bound = self.options.limits.order_age_max * 4 + REPLY_TIMEOUT;
        let timer = StallTimer::start(world, bound);
        while let Some(id) = node_with_unordered_requests(world)
            && self.is_healthy
        {
            timer.check(world, &format!("n{id} still has unordered requests"))?;
            world.run_for(IDLE_TIME);
        }
        Ok(())
    }

    /// Has each client write and read once, checks elections, traffic, time and leaks, then kills
    /// the leader.
    fn run(&mut self, world: &mut World) -> Result {
        self.quiesce(world)?;

        let elections_before = election_counts(world);
        let baseline = TrafficBaseline {
            meter: Meter::start(world),
            operations: self.workload.operations.len(),
            setbacks: setbacks(world, self.is_healthy),
        };

        // In `raft` mode a sessionless client can't find the leader, because it never retries.
        let first = if self.options.cluster.mode == Mode::Raft {
            self.options.clients.plain
        } else {
            0
        };
        for client in first..world.clients().count() {
            self.check_operation(world, client, Class::Write)?;
            self.check_operation(world, client, Class::Read)?;
        }

        let new_elections: u64 = election_counts(world)
            .iter()
            .zip(elections_before)
            .map(|(now, before)| now.saturating_sub(before))
            .sum();
        if new_elections > 0 && self.is_healthy {
            world.miss_bound(format!(
                "{new_elections} elections took place without any fault"
            ));
        }
        self.check_traffic(world, baseline);

        if self.options.cluster.mode == Mode::Unreplicated || !self.is_healthy {
            return Ok(());
        }
        self.check_dates(world)?;
        // Timers and keep-alives create new work now and then.
        StallTimer::start(world, REPLY_TIMEOUT).wait(world, |world| check_no_leaks(world).err())?;

        // The quorum may need every follower.
        await_followers(world)?;
        if self.can_lose_leader(world) {
            await_can_stop(world)?;
            self.lose_leader(world)?;
        }
        Ok(())
    }

    /// Checks the traffic since `baseline`, unless a fault or setback explains an excess.
    fn check_traffic(&self, world: &mut World, baseline: TrafficBaseline) {
        if !self.is_healthy || setbacks(world, true) != baseline.setbacks {
            return;
        }

        let lengths = |operation: &Operation| match &operation.end {
            Some((_, Outcome::Ok(reply) | Outcome::ServiceError(reply))) => {
                (operation.request.len(), reply.len())
            }
            _ => (operation.request.len(), 0),
        };
        let mut meter = baseline.meter;
        let operations = &self.workload.operations[baseline.operations..];
        for operation in operations {
            if self.needs_forward_ids(operation) {
                meter.allow_forward_ids(lengths(operation));
            }
        }

        let mut operations: Vec<_> = operations.iter().map(lengths).collect();
        // With this policy, every node answers each read.
        if world.config().client.policy == Some(Policy::Fixed) {
            operations = operations.repeat(self.options.cluster.nodes.into());
        }
        if let Err(excess) = meter.check(world, "a healthy cluster", &operations, false) {
            world.miss_bound(excess);
        }
    }

    /// The leader only learns through ForwardIds of a direct read that the nodes classify as a
    /// write.
    fn needs_forward_ids(&self, operation: &Operation) -> bool {
        self.options.clients.direct_reads && self.workload.is_ordered_read(operation)
    }

    fn drop_retransmissions(&mut self, world: &mut World) {
        self.allow_retransmissions(world);
        self.retransmission_loss = Some(RetransmissionLoss {
            rule: lose_retransmissions(world),
            setbacks: setbacks(world, self.is_healthy),
        });
    }

    fn allow_retransmissions(&mut self, world: &mut World) {
        if let Some(loss) = self.retransmission_loss.take() {
            world.network_mut().remove_rule(loss.rule);
        }
    }

    /// Lets the clocks run ahead of log time, as they do in an outage, and checks the time of day
    /// that a read and a write see.
    fn check_dates(&mut self, world: &mut World) -> Result {
        for id in 1..=world.hosts() {
            world.host_mut(id).settings_mut().time_of_day_error += CLOCK_STEP.as_nanos() as i64;
        }
        world.run_for(IDLE_TIME);

        // The read goes first, so that it can't benefit from a correction made for the write.
        self.check_date(world, Class::Read)?;
        self.check_date(world, Class::Write)
    }

    /// Checks that the wall-clock time that an operation observes is close to the median of the
    /// voters' clocks.
    fn check_date(&mut self, world: &mut World, class: Class) -> Result {
        let first_operation = self.workload.operations.len();
        self.check_operation(world, world.clients().count() - 1, class)?;
        self.workload.check_sessions(self.options, world);

        // The service never sees a request from a client with another interface, or a write
        // answered by its idempotency key while over quota.
        let operation = self.workload.operations[first_operation..].last();
        let context = operation.and_then(|operation| {
            let log = self.workload.logs.all().pop()?;
            lock(&log).timed_context(operation.index?, &operation.request)
        });
        let Some(context) = context else {
            return Ok(());
        };
        let Some(members) = world.nodes().members() else {
            return Ok(());
        };

        // The leader may still count a dead voter's stale clock reading.
        let clocks = members.voters().map(|id| {
            world
                .node(id.node().0)
                .map(|_| world.host(id.node().0).time_of_day(world.now()))
        });
        let Some(mut clocks) = clocks.collect::<Option<Vec<_>>>() else {
            return Ok(());
        };
        clocks.sort_unstable();

        let waited = world
            .now()
            .since(self.workload.operations[first_operation].submitted_at);

        // A large jump in log time drags the agreed time along, and only an operator can undo that.
        let ahead = context.wall_clock().since(clocks[0]) + waited.max(REPLY_TIMEOUT);
        if self.options.clocks.jump_max > CLOCK_JUMP_MAX && ahead > CLOCK_JUMP_MAX {
            return Ok(());
        }

        // Ignores that the agreed time stalls after being set back.
        let agreed = context.clock().zero + context.now().since(r2p2::Instant::ZERO);
        let behind_median = clocks[(clocks.len() - 1) / 2].since(agreed + waited);
        let ahead_of_median = agreed.since(clocks[clocks.len() / 2]);
        let error = behind_median.max(ahead_of_median);
        if error > DATE_ERROR_MAX {
            return Err(format!(
                "a {} saw a time of day that is {error:?} from the median of the clocks",
                class_name(class)
            ));
        }
        Ok(())
    }

    /// Runs one operation with retransmissions dropped, and repeats it until it's answered.
    fn check_operation(&mut self, world: &mut World, client: usize, class: Class) -> Result {
        let what = format!(
            "client {client} sent a {} without any fault",
            class_name(class)
        );
        let is_sessionless = client < self.options.sessionless_clients();
        let refusals = StallTimer::start(world, Duration::ZERO);
        // `await_outcome` records the missed bound.
        let silence = StallTimer::start(world, STALL_LIMIT);
        let mut expiries = 0;
        loop {
            self.drop_retransmissions(world);
            let start = world.now();
            let lists_dead_node = lists_dead_node(world, client);
            let timeouts = world.client(client).counters().timeouts;
            let submitted = self
                .workload
                .probe(world, client, class)
                .map_err(|error| format!("{what}: {error}"))?;
            if !submitted {
                return Ok(());
            }

            let unanswered = format!("{what}, and has no reply");
            match self.await_outcome(world, client, REPLY_TIMEOUT, &unanswered)? {
                Some(
                    Outcome::Ok(_)
                    | Outcome::ServiceError(_)
                    | Outcome::NotExecuted(NotExecuted::Refused(_)),
                ) => return Ok(()),
                // After a setback only a retransmission gets a reply, and that needs a session. A
                // new operation has to succeed, though.
                None => silence.check(world, &unanswered)?,
                Some(Outcome::Unknown) if is_sessionless && self.retransmission_loss.is_none() => {
                    silence.check(world, &unanswered)?;
                }
                Some(Outcome::Expired) if expiries < EXPIRIES_MAX => expiries += 1,
                Some(Outcome::Expired) => {
                    let has_waited_for_dead_node = self.options.clients.direct_reads
                        && class == Class::Read
                        && lists_dead_node
                        && world.client(client).counters().timeouts > timeouts;
                    let took = world.now().since(start);
                    return self.check_expiry(world, client, took, has_waited_for_dead_node);
                }
                // A gateway or router that is out of credits gets them back at their deadline.
                Some(outcome @ (Outcome::Unknown | Outcome::NotExecuted(NotExecuted::Dropped))) => {
                    refusals.check(world, &format!("{what}, and received {outcome:?}"))?;
                    world.run_for(REPLY_TIMEOUT);
                    expiries = 0;
                }
                Some(other) => return Err(format!("{what}, and received {other:?}")),
            }
        }
    }

    /// Judges an operation that opened a session, and found it expired after the time it `took`.
    ///
    /// The swarm's sessions last as little as 20 ms. If the operation took longer than that, the
    /// expiry is correct, and the only question is whether the operation should have been faster.
    fn check_expiry(
        &self,
        world: &mut World,
        client: usize,
        took: Duration,
        has_waited_for_dead_node: bool,
    ) -> Result {
        let sessions = &self.options.sessions;
        let expiry = sessions
            .own_expiry
            .map_or(sessions.expiry, |own| own.min(sessions.expiry));
        if took.mul_f64(AGING_RATE_MAX) < expiry {
            return Err(format!(
                "the sessions of client {client} keep expiring early: after {took:?} of {expiry:?}"
            ));
        }

        // A deaf leader needs ForwardIds for every request, and any leader for a direct read that
        // is really a write. A direct read may first have to time out.
        let last = self.workload.operations.last();
        let is_delay_explained = !self.is_healthy
            || has_waited_for_dead_node
            || last.is_some_and(|last| self.needs_forward_ids(last));
        if !is_delay_explained {
            world.miss_bound(format!(
                "the operations of client {client} keep outlasting its sessions of {expiry:?}"
            ));
        }
        Ok(())
    }

    /// Waits for the client's operation to complete, which should take at most `bound`. After that,
    /// it allows retransmissions. `what` describes the operation if it's late.
    ///
    /// Returns `None` for an unanswered sessionless operation, which is never retransmitted.
    fn await_outcome(
        &mut self,
        world: &mut World,
        client: usize,
        bound: Duration,
        what: &str,
    ) -> Result<Option<Outcome>> {
        let has_ended = |world: &mut World| world.clients().has_completions_of(client);
        let is_sessionless = client < self.options.sessionless_clients();

        if !world.run_until(bound, has_ended) {
            let is_set_back = self.retransmission_loss.as_ref().is_some_and(|loss| {
                setbacks(world, self.is_healthy)
                    .iter()
                    .zip(&loss.setbacks)
                    .any(|(now, before)| now > before)
            });
            self.allow_retransmissions(world);
            if !is_set_back {
                world.miss_bound(format!("after {bound:?}, {what}"));
            }

            if !world.run_until(RECOVERY_TIMEOUT, has_ended) && !is_sessionless {
                world.miss_bound(format!("{RECOVERY_TIMEOUT:?} after a setback, {what}"));
                if !world.run_until(STALL_LIMIT, has_ended) {
                    return Err(format!("after {STALL_LIMIT:?} of retransmissions, {what}"));
                }
            }
        }

        // There are several if a sessionless operation was answered after we had stopped waiting.
        let mut outcome = None;
        for (at, completion) in world.client_mut(client).take_completions() {
            outcome = Some(completion.outcome.clone());
            self.workload
                .complete(self.options, world, client, at, completion);
        }
        Ok(outcome)
    }

    fn can_lose_leader(&self, world: &World) -> bool {
        let Some(leader) = world.leader() else {
            return false;
        };
        let Some(members) = world.nodes().members() else {
            return false;
        };

        let survives = |id: MemberId| {
            let node = id.node().0;
            node != leader && world.host(node).member() == Some(id) && world.node(node).is_some()
        };
        members.is_quorum(survives) && !members.is_joint()
    }

    fn lose_leader(&mut self, world: &mut World) -> Result {
        let Some(leader) = world.leader() else {
            return Err("there is no leader any more".to_owned());
        };

        // Requests only survive without retransmissions if followers receive them too (not in
        // `raft` mode), they can't expire during an election, and the log is long enough to tell
        // which replies the dead leader owed.
        let requests_survive = self.options.cluster.mode.is_spread()
            && self.options.limits.order_age_max >= Duration::from_secs(1)
            && self.options.log_entries_max() > 2 * CLIENTS_DURING_FAILOVER;
        if requests_survive {
            self.drop_retransmissions(world);
        } else {
            self.allow_retransmissions(world);
        }

        world
            .cluster_mut()
            .set_exit_detection(ExitDetectionConfig::default());
        let clients = self.options.sessionless_clients()..world.clients().count();
        let mut waiting = Vec::new();
        for client in clients.take(CLIENTS_DURING_FAILOVER) {
            let submitted = self.workload.probe(world, client, Class::Write);
            if submitted.map_err(|error| format!("client {client} cannot send: {error}"))? {
                waiting.push(client);
            }
        }

        let after = stream(self.options.seed, "death", 0).random_range(0..400);
        world.run_for(Duration::from_micros(after));
        world.node_mut(leader).kill();
        for client in waiting {
            let what = format!(
                "client {client} has no reply to a request sent {after} µs before the leader \
                 n{leader} died"
            );
            match self.await_outcome(world, client, FAILOVER_TIMEOUT, &what)? {
                Some(
                    Outcome::Ok(_)
                    | Outcome::ServiceError(_)
                    | Outcome::ReplyGone
                    | Outcome::Expired
                    | Outcome::NotExecuted(NotExecuted::Refused(_)),
                ) => {}
                // The operations below show whether the gateway ever admits requests again.
                Some(Outcome::NotExecuted(NotExecuted::Dropped)) => {
                    world.miss_bound(format!("{what}, because it was dropped"));
                }
                other => return Err(format!("{what}: it ended as {other:?}")),
            }
        }

        world.run_for(IDLE_TIME);
        let last = world.clients().count() - 1;
        self.check_operation(world, last, Class::Read)?;
        self.check_operation(world, last, Class::Write)
    }
}

fn class_name(class: Class) -> &'static str {
    match class {
        Class::Read => "read",
        Class::Write => "write",
    }
}

/// Drops all but the first copy of each request to each receiver. Returns the loss rule's id.
fn lose_retransmissions(world: &mut World) -> u64 {
    let mut seen = BTreeMap::<_, BTreeSet<_>>::new();
    world.network_mut().lose_when(move |flight| {
        let is_relevant = matches!(
            (flight.what, flight.from),
            ("request", Party::Client(_)) | ("drop", Party::Gateway)
        );
        if !is_relevant {
            return false;
        }

        let header =
            Packet::new_checked(&flight.packet[..]).and_then(|packet| Header::parse(&packet));
        let Ok(header) = header else { return false };

        // The gateway rejected the request, so no node has it and the next copy counts as the
        // first.
        if flight.from == Party::Gateway {
            seen.remove(&(flight.to, header.rid));
            return false;
        }

        // Membership queries and session updates are retransmitted until answered.
        let is_update = header
            .extensions
            .session
            .is_some_and(|session| session.client != 0 && session.seq == 0);
        if header.extensions.admin || is_update {
            return false;
        }

        // An unanswered direct read is resent with the client's usual policy. Nodes handle that
        // differently, so it has its own first copy.
        let copy = (flight.to, header.policy, header.first, header.order);
        let is_first_copy = seen
            .entry((flight.from, header.rid))
            .or_default()
            .insert(copy);
        !is_first_copy
    })
}

/// Counts the events that can force a retransmission even without a fault:
///
/// - A replier needs a snapshot, and so never executes its entries.
/// - A lasting fault causes a leader transfer, which drops old requests.
/// - A packet protector rejects an unproved sender, which doesn't always resend the packet.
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

    (1..=world.hosts())
        .map(|id| world.node(id).map_or(0, count))
        .chain(refused)
        .collect()
}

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

fn node_with_unordered_requests(world: &World) -> Option<u16> {
    (1..=world.hosts()).find(|id| {
        world
            .node(*id)
            .is_some_and(|node| !node.unordered().is_empty())
    })
}

/// Panics on an unknown queue, so that renaming one can't silently disable its check.
fn queue_len(node: &Node, what: &str) -> usize {
    node.queues()
        .find(|queue| queue.what == what)
        .unwrap_or_else(|| panic!("a node has no queue of {what}"))
        .len
}

fn await_followers(world: &mut World) -> Result {
    // A follower that had to fetch a body may have fallen behind a short log.
    let is_compacted = |id| {
        world
            .node(id)
            .is_some_and(|node| node.consensus().log().first() > 1)
    };

    let timeout = if world.leader().is_some_and(is_compacted) {
        RECOVERY_TIMEOUT
    } else {
        REPLY_TIMEOUT
    };
    StallTimer::start(world, timeout).wait(world, |world| {
        let id = find_lagging_member(world)?;
        Some(format!("n{id} has not caught up without any fault"))
    })
}

fn find_lagging_member(world: &World) -> Option<u16> {
    let leader = world.node(world.leader()?)?;
    let is_behind = |node: &Node| {
        leader.membership().get(node.me()).is_some()
            && node.consensus().log().last() < leader.consensus().commit()
    };
    (1..=world.hosts()).find(|id| world.node(*id).is_some_and(is_behind))
}

fn check_no_leaks(world: &World) -> Result {
    const QUEUES: [&str; 4] = [
        "messages that wait for the disk",
        "entries with the applier",
        "replies owed",
        "snapshot chunks read for others",
    ];

    for id in world.running() {
        let Some(node) = world.node(id) else { continue };
        for what in QUEUES {
            let len = queue_len(node, what);
            if len > 0 {
                return Err(format!(
                    "n{id} still has {len} {what} although nothing is left to do"
                ));
            }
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

/// Counts each host's elections, excluding transfers, which a deaf or slow leader may still make.
fn election_counts(world: &World) -> Vec<u64> {
    let count = |node: &Node| {
        node.counters()
            .elections_started
            .saturating_sub(node.counters().leader_suspected_transfer)
    };
    (1..=world.hosts())
        .map(|id| world.node(id).map_or(0, count))
        .collect()
}

/// Waits until `cluster can-stop` allows stopping the leader, as it must with healthy followers.
fn await_can_stop(world: &mut World) -> Result {
    let timer = StallTimer::start(world, RECOVERY_TIMEOUT);
    while let Some(leader) = world.leader().and_then(|id| world.node(id)) {
        let status = |id| Some(world.node(id)?.status(world.local_now(Party::Node(id))));
        let overview = Overview::new(
            leader.members_report(),
            world.running().into_iter().filter_map(status).collect(),
        );
        let reasons = overview.stop_verdict(leader.me().node()).reasons;
        if reasons.is_empty() {
            break;
        }
        let reasons = reasons.join("; ");
        let what = format!("`cluster can-stop` objects in a healthy cluster: {reasons}");
        timer.check(world, &what)?;
        world.run_for(IDLE_TIME);
    }
    Ok(())
}
