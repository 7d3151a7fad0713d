use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hovercraft_core::LogIndex;
use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::ambushes::{Ambushes, Order};
use super::damage;
use super::forger::Forger;
use super::partitions::{
    aggregator_pairs, cut_off, gateway_pairs, isolate_every_node, isolate_leader,
    isolate_leader_with_clients, isolate_minority, random_node_pairs, random_split, with_operators,
};
use super::paths::PathFaults;
use super::seals::{self, SealFaults};
use super::service::ServiceFaults;
use super::stragglers::{Echoes, Stragglers};
use super::tails::Tail;
use super::{intruder, lasting, leaps};
use crate::streams::stream;
use crate::swarm::operators::archives::Archiving;
use crate::swarm::operators::backups::Backups;
use crate::swarm::operators::disk_space::{self, Supervisor};
use crate::swarm::operators::late_commands::{self, LateCommands};
use crate::swarm::operators::membership::Operator;
use crate::swarm::operators::rollout::Rollout;
use crate::swarm::operators::settings;
use crate::swarm::options::{
    FAULTS_PER_KIND_MAX, Fault, FaultId, FaultKind, Options, RETAINED_MAX,
};
use crate::world::{DiskConfig, DiskFault, DiskTrap, NodeThread, Squeeze, StorageStep};
use crate::{NetworkConfig, Party, World};

const OUTPUTS_MAX: u32 = 60;
const FILE_OPERATIONS_MAX: u32 = 60;
/// The limit for an ambush. It covers the steps from syncing a snapshot to recording it in the WAL.
const AIMED_FILE_OPERATIONS_MAX: u32 = 9;
/// Fraction of snapshot chunks dropped in runs with lagging followers, so that their transfers
/// overlap.
const CHUNK_LOSS: f64 = 0.4;
/// Maximum wall-clock error, in nanoseconds.
const DATE_ERROR_MAX: i64 = 5_000_000_000;

const STEP_DELAY_MAX: Duration = Duration::from_millis(300);
/// Steps that a `SlowStep` fault can delay, repeated for weight.
const DELAYABLE_STEPS: [StorageStep; 9] = {
    use StorageStep::{Checkpoint, Install, Read, ReadWal, Receive, Seal, Take};
    [
        Take, Checkpoint, Read, Receive, Seal, Seal, Install, Install, ReadWal,
    ]
};

#[derive(Debug, Default)]
pub(crate) struct Injector {
    /// Pending changes, keyed by time and a sequence number that breaks ties.
    pending_changes: BTreeMap<(Instant, u64), FaultChange>,
    last_sequence: u64,
    cuts: BTreeMap<FaultId, Vec<(Party, Party)>>,
    paused: BTreeMap<u16, FaultId>,
    operator: Operator,
    rollout: Option<Rollout>,
    backups: Backups,
    archiving: Option<Archiving>,
    nodes_to_restart: BTreeMap<FaultId, Vec<u16>>,
    forger: Forger,
    late_commands: LateCommands,
    impaired: BTreeMap<FaultId, u16>,
    paths: PathFaults,
    seals: SealFaults,
    stragglers: Stragglers,
    echoes: Echoes,
    ambushes: Ambushes,
    hangs: BTreeMap<FaultId, (u16, NodeThread)>,
    supervisor: Supervisor,
    service: ServiceFaults,
    end: Instant,
    wants_burst: bool,
    wants_top_up: bool,
}

const TAIL_STORE_TIME: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug)]
enum FaultChange {
    Start(Fault),
    Pause(FaultId, u16),
    /// Lets the clients cross the fault's partition and send a burst.
    FreeClients(FaultId),
    /// Reconnects the nodes, but not the clients, once only a snapshot can replace the tail.
    /// Retried every tick until then.
    ReplaceTail(FaultId, Tail),
    /// Damages this entry in a node's WAL, and restarts the node.
    RotRecord(u16, LogIndex),
    End(FaultId),
}

impl Injector {
    /// Applies the faults that span the whole fault phase, and schedules the rest.
    pub(crate) fn new(options: &Options, world: &mut World) -> Self {
        install_loss_rules(options, world);
        if let Some((slow, processing)) = options.network.slow {
            world.host_mut(slow).settings_mut().processing = Some(processing);
        }
        if let Some((distant, one_way)) = options.network.distant {
            world
                .network_mut()
                .set_distance(Party::Node(distant), one_way);
        }
        for id in 1..=world.hosts() {
            let settings = world.host_mut(id).settings_mut();
            settings.service_time = options.service_time();
            // From 50 µs to 50 ms, which outlasts several retransmissions.
            let exponent = stream(options.seed, "slow reads", id.into()).random_range(0..4);
            settings.slow_read_time = Duration::from_micros(50) * 10_u32.pow(exponent);
        }

        if let Some(timeout) = options.workload.impatience() {
            for client in (options.sessionless_clients()..options.clients.count()).step_by(2) {
                world.client_mut(client).set_timeout(timeout);
            }
        }

        let mut injector = Self {
            operator: Operator::new(options),
            rollout: Rollout::new(options, world),
            ambushes: Ambushes::new(world),
            ..Self::default()
        };
        if options.processes.ambushes {
            injector.echoes.listen(world);
        }

        world.network_mut().impersonate(options.security.imposters);
        if options.security.forgeries {
            injector.forger.listen(world);
        }
        if options.archives() {
            injector
                .archiving
                .insert(Archiving::random(options.seed))
                .start(world);
        }

        injector.end = world.now() + options.schedule.fault_time;
        for fault in options.faults() {
            if fault.id.kind == FaultKind::Outage {
                injector.end = injector.end.max(world.now() + fault.at + fault.lasts);
            }
            injector.schedule(world.now() + fault.at, FaultChange::Start(fault));
        }
        injector
    }

    /// Returns the end of the fault phase. An outage or an ambush may extend it beyond
    /// `fault_time`.
    pub(crate) fn end(&self) -> Instant {
        self.end.max(self.ambushes.end())
    }

    /// Returns whether an ambush needs the clients to stay busy.
    pub(crate) fn take_top_up(&mut self) -> bool {
        std::mem::take(&mut self.wants_top_up)
    }

    /// Starts and ends the faults that the ambushes call for, and returns whether there were any.
    pub(crate) fn spring_ambushes(&mut self, options: &Options, world: &mut World) -> bool {
        if world.now() >= self.end && world.now() < self.end() && self.ambushes.allow_lead_ups() {
            self.end_scheduled_faults(options, world);
            if let Some(rollout) = self.rollout.as_mut().filter(|it| it.will_switch()) {
                rollout.hurry(world);
                self.wants_top_up = true;
            }
        }

        let orders = self.ambushes.poll(options, world);
        for &order in &orders {
            match order {
                Order::Start(fault, node) => self.start_fault(options, world, fault, Some(node)),
                Order::End(id, at) => self.schedule(at, FaultChange::End(id)),
                Order::Stir => {
                    settings::change_seed(world);
                    self.wants_top_up = true;
                }
            }
        }
        !orders.is_empty()
    }

    /// Ends the temporary faults that would have ended with the fault phase, had no ambush extended
    /// it, and makes the network reliable.
    fn end_scheduled_faults(&mut self, options: &Options, world: &mut World) {
        for (key, change) in std::mem::take(&mut self.pending_changes) {
            match change {
                FaultChange::End(id) if id.number <= FAULTS_PER_KIND_MAX => {
                    self.end_fault(options, world, id)
                }
                _ => _ = self.pending_changes.insert(key, change),
            }
        }
        world.network_mut().set_config(NetworkConfig::default());
        world.clocks_mut().resume_stalled();
        world.cluster_mut().complete_pending_work();
    }

    /// Returns whether a `Tail` fault has requested a burst from all clients.
    pub(crate) fn take_burst(&mut self) -> bool {
        std::mem::take(&mut self.wants_burst)
    }

    pub(crate) fn next_change_at(&self) -> Instant {
        self.pending_changes
            .first_key_value()
            .map_or(Instant::FAR_FUTURE, |((at, _), _)| *at)
    }

    pub(crate) fn affected(&self) -> &BTreeSet<u16> {
        &self.operator.affected
    }

    pub(crate) fn unfinished(&self, world: &World) -> Option<String> {
        self.operator
            .unfinished(world)
            .or_else(|| disk_space::unfinished(world, &self.operator))
            .or_else(|| self.backups.unfinished())
            .or_else(|| self.archiving.as_ref()?.unfinished(world))
            .or_else(|| self.rollout.as_ref()?.unfinished(world))
            .or_else(|| self.service.unfinished(world))
    }

    /// Polls the operators and ongoing faults, then starts or ends the faults that are due.
    pub(crate) fn act(&mut self, options: &Options, world: &mut World) {
        if let Some(rollout) = &mut self.rollout {
            rollout.act(options, world, &mut self.operator);
        }
        self.operator.act(world);
        self.backups.act(world);
        if let Some(archiving) = &mut self.archiving {
            archiving.act(world);
        }
        self.stragglers.act(world);
        self.late_commands.act(world);
        for id in 1..=world.hosts() {
            if world.host_mut(id).volume_mut().take_trapped() {
                self.operator.restart(world, id);
            }
        }
        self.supervisor.act(world, &self.operator);
        self.service.act(options, world);

        while self.next_change_at() <= world.now() {
            let Some((_, change)) = self.pending_changes.pop_first() else {
                return;
            };
            match change {
                FaultChange::Start(fault) => self.start_fault(options, world, fault, None),
                FaultChange::Pause(id, node) => self.pause_during(world, id, node),
                FaultChange::FreeClients(id) => self.free_clients(world, id),
                FaultChange::ReplaceTail(id, tail) => self.replace_tail(options, world, id, tail),
                FaultChange::RotRecord(node, index) => {
                    if damage::flip_record(world, node, index) {
                        self.operator.restart(world, node);
                    }
                }
                FaultChange::End(id) => self.end_fault(options, world, id),
            }
        }
    }

    /// Pauses `node` until the partition `id` ends.
    fn pause_during(&mut self, world: &mut World, id: FaultId, node: u16) {
        let is_active = self.cuts.contains_key(&id);
        if is_active && world.node(node).is_some() && !self.paused.contains_key(&node) {
            self.paused.insert(node, id);
            world.node_mut(node).pause();
        }
    }

    fn free_clients(&mut self, world: &mut World, id: FaultId) {
        let Some(pairs) = self.cuts.get_mut(&id) else {
            return;
        };

        pairs.retain(|(from, _)| matches!(from, Party::Node(_)));
        self.sync_blocked_links(world);
        self.wants_burst = true;
    }

    fn replace_tail(&mut self, options: &Options, world: &mut World, id: FaultId, tail: Tail) {
        let Some(pairs) = self.cuts.get_mut(&id) else {
            return;
        };
        if !tail.compact_successor(world) {
            self.schedule(
                world.now() + options.cluster.tick,
                FaultChange::ReplaceTail(id, tail),
            );
            return;
        }

        pairs.retain(|(from, _)| !matches!(from, Party::Node(_)));
        self.sync_blocked_links(world);
    }

    fn schedule(&mut self, at: Instant, change: FaultChange) {
        self.last_sequence += 1;
        self.pending_changes
            .insert((at, self.last_sequence), change);
    }

    fn start_fault(
        &mut self,
        options: &Options,
        world: &mut World,
        fault: Fault,
        target: Option<u16>,
    ) {
        self.inject(options, world, fault, target);
        if !fault.lasts.is_zero() {
            self.schedule(world.now() + fault.lasts, FaultChange::End(fault.id));
        }
    }

    /// Starts `fault`. If it affects a single node, that is `target`, or else a random one.
    fn inject(
        &mut self,
        options: &Options,
        world: &mut World,
        fault: Fault,
        target: Option<u16>,
    ) -> Option<()> {
        let rng = &mut SmallRng::seed_from_u64(fault.seed);
        let pick_victim = |world: &World, rng: &mut SmallRng| match target {
            Some(id) => world.node(id).map(|_| id),
            None => pick_victim(world, rng),
        };
        match fault.id.kind {
            FaultKind::Ambush => {
                let will_switch = self.rollout.as_ref().is_some_and(Rollout::will_switch);
                let switch_after = will_switch.then_some(self.end);
                self.ambushes.add(options, world, fault, switch_after);
            }
            FaultKind::Cut => {
                let (inward, outward) =
                    [(true, true), (true, false), (false, true)][rng.random_range(0..3)];
                let pairs = cut_off(world, target?, inward, outward);
                self.start_partition(world, fault.id, pairs);
            }
            FaultKind::Lag => {
                let tail = Tail::begin(world, target?)?;
                self.start_partition(world, fault.id, cut_off(world, target?, true, true));
                let next_tick = world.now() + options.cluster.tick;
                self.schedule(next_tick, FaultChange::ReplaceTail(fault.id, tail));
            }
            FaultKind::Reboot => {
                let id = pick_victim(world, rng)?;
                self.nodes_to_restart.insert(fault.id, vec![id]);
                world.node_mut(id).kill();
            }
            FaultKind::DiskHang => self.hang(world, fault.id, target?, NodeThread::Disk),
            FaultKind::SnapshotHang => self.hang(world, fault.id, target?, NodeThread::Snapshots),
            FaultKind::ServiceHang => self.hang(world, fault.id, target?, NodeThread::Service),
            FaultKind::Echo => self.echoes.deliver(world, target?, rng),
            FaultKind::Election => {
                let id = pick_victim(world, rng)?;
                self.stragglers.rig_election(world, fault.id, id, rng)?;
            }
            FaultKind::RecordRot => {
                let last = world.node(target?)?.consensus().log().last();
                let change = FaultChange::RotRecord(target?, last);
                self.schedule(world.now() + fault.lasts, change);
            }
            FaultKind::Refusal => {
                self.operator.refuse(world, target?, fault.lasts)?;
                // A refused node stops as soon as it hears a leader.
                if rng.random_bool(0.7) {
                    self.start_partition(world, fault.id, cut_off(world, target?, true, false));
                }
            }
            FaultKind::Split | FaultKind::OneWay => {
                let both_ways = fault.id.kind == FaultKind::Split;
                let links = random_split(options, world.hosts(), rng, both_ways);
                self.start_partition(world, fault.id, with_operators(links, world, rng));
            }
            FaultKind::Partial => {
                let links = random_node_pairs(world.hosts(), rng);
                self.start_partition(world, fault.id, with_operators(links, world, rng));
            }
            FaultKind::Isolation => {
                let links = isolate_leader(world, rng);
                self.start_partition(world, fault.id, with_operators(links, world, rng));
                if options.operator.leaves {
                    // The next leader will overwrite this membership entry.
                    self.operator.enqueue(Fault {
                        id: FaultId {
                            kind: FaultKind::Leave,
                            ..fault.id
                        },
                        ..fault
                    });
                }
            }
            FaultKind::Pause => {
                let id = pick_victim(world, rng).filter(|id| !self.paused.contains_key(id))?;
                self.paused.insert(id, fault.id);
                world.node_mut(id).pause();
            }
            FaultKind::Kill => {
                let id = pick_victim(world, rng)?;

                if options.changes_members() && !self.operator.can_spare(world, id) {
                    return None;
                }
                self.operator.mark_dead(id);
                world.node_mut(id).kill();
            }
            FaultKind::Break => {
                let id = pick_victim(world, rng)?;
                for other in world.running().into_iter().filter(|other| *other != id) {
                    if rng.random_bool(0.7) {
                        world.node_mut(other).break_connection(id);
                    }
                }
            }
            FaultKind::Jump => {
                let party = target
                    .map(Party::Node)
                    .or_else(|| pick_clock_victim(options, world, rng))?;
                world
                    .clocks_mut()
                    .jump(party, random_duration(options.clocks.jump_max, rng));
            }
            FaultKind::Leap => leaps::inject(world, rng),
            FaultKind::LateCommand => {
                let id = pick_victim(world, rng)?;
                self.late_commands.withhold_any(world, id, rng);
                match rng.random_range(0..8) {
                    0 => late_commands::recover_despite_leader(world, id),
                    // Makes the command stale without a change of term.
                    1 => settings::change_seed(world),
                    2 | 3 => {
                        for host in 1..=world.hosts() {
                            late_commands::join_late(world, host);
                        }
                    }
                    _ => {}
                }
            }
            FaultKind::Stall => {
                let party = pick_clock_victim(options, world, rng)?;
                world
                    .clocks_mut()
                    .set_back(party, random_duration(options.clocks.stall_max, rng));
            }
            FaultKind::Crash => {
                let id = pick_victim(world, rng)?;
                self.nodes_to_restart.insert(fault.id, vec![id]);
                if rng.random_bool(0.3) {
                    world.node_mut(id).resign();
                }
                world
                    .host_mut(id)
                    .crash_after(rng.random_range(0..OUTPUTS_MAX));
            }
            FaultKind::FileCrash => {
                let id = pick_victim(world, rng)?;
                let max = target.map_or(FILE_OPERATIONS_MAX, |_| AIMED_FILE_OPERATIONS_MAX);
                let trap = DiskTrap::Crash(rng.random_range(0..max));
                world.host_mut(id).volume_mut().set_trap(trap);
            }
            FaultKind::FailedSync => {
                let id = pick_victim(world, rng)?;
                self.nodes_to_restart.insert(fault.id, vec![id]);
                world
                    .host_mut(id)
                    .volume_mut()
                    .set_trap(DiskTrap::FailedSync);
            }
            FaultKind::Blackout => {
                let all = world.running();
                for id in &all {
                    world.node_mut(*id).kill();
                    world.host_mut(*id).volume_mut().lose_power();
                }
                self.nodes_to_restart.insert(fault.id, all);
            }
            FaultKind::DiskFull => {
                let id = pick_victim(world, rng)?;
                self.break_disk(world, id, fault.id, DiskFault::Full)
            }
            FaultKind::DiskFailure => {
                let id = pick_victim(world, rng)?;
                self.break_disk(world, id, fault.id, DiskFault::Broken)
            }
            FaultKind::SlowDisks => slow_down_disks(world, rng)?,
            FaultKind::Setting => {
                settings::change_random_setting(options, world, rng)?;
                // The change isn't committed yet, so the snapshot must not include it.
                if options.operator.snapshot_commands {
                    ask_for_snapshots(world, rng);
                }
            }
            FaultKind::DamagedState => self.service.damage(world, pick_victim(world, rng)?),
            FaultKind::Laggards => {
                self.start_partition(world, fault.id, isolate_minority(world, rng))
            }
            FaultKind::Intrusion => intruder::act(options, world, rng)?,
            FaultKind::Snapshot => match target {
                Some(id) if world.host(id).is_paused() => {}
                Some(id) => _ = world.node_mut(id).take_snapshot(),
                None => ask_for_snapshots(world, rng),
            },
            FaultKind::SlowService => {
                let id = pick_victim(world, rng)?;
                self.impaired.insert(fault.id, id);
                let time = fault.lasts / (1 << rng.random_range(0..8));
                let settings = world.host_mut(id).settings_mut();
                if rng.random_ratio(1, 2) {
                    settings.service_delay = time;
                } else {
                    settings.blocking_read_time = time;
                }
            }
            FaultKind::SlowApplications => world.cluster_mut().set_slow_applications(true),
            FaultKind::SnapshotStoreFull => {
                let id = pick_victim(world, rng)?;
                self.impaired.insert(fault.id, id);
                world
                    .host_mut(id)
                    .volume_mut()
                    .set_snapshot_store_full(true);
            }
            FaultKind::Squeeze => self.squeeze_disk(world, fault, rng)?,
            FaultKind::BitRot => damage::flip_bit(world, pick_victim(world, rng)?, rng)?,
            FaultKind::VoteRot if options.changes_members() && rng.random() => {
                self.operator.enqueue(fault)
            }
            FaultKind::VoteRot => {
                for id in 1..=world.hosts() {
                    if rng.random() {
                        world.host_mut(id).volume_mut().corrupt_next_vote();
                    }
                }
            }
            FaultKind::LateReplies => {
                let client =
                    options.clients.plain + rng.random_range(0..options.clients.with_sessions);
                self.stragglers.start_replies(world, fault.id, client);
            }
            FaultKind::LateRequests => {
                let client =
                    options.clients.plain + rng.random_range(0..options.clients.with_sessions);
                self.stragglers
                    .start_requests(world, fault.id, client, rng.random());
            }
            FaultKind::SlowStep => self.delay_step(options, world, fault, rng)?,
            FaultKind::Outage => {
                self.start_partition(world, fault.id, isolate_every_node(world));
                world.tally_mut().count("outages");
                // Otherwise log time keeps advancing until the leader resigns, by which time short
                // sessions have expired.
                if let Some(leader) = world.leader()
                    && world.config().node.durable
                {
                    self.operator.restart(world, leader);
                }
            }
            FaultKind::Tail => self.start_tail(options, world, fault, rng),
            FaultKind::WrongDate => {
                for id in 1..=world.hosts() {
                    if rng.random_bool(0.5) {
                        world.host_mut(id).settings_mut().time_of_day_error =
                            rng.random_range(-DATE_ERROR_MAX..=DATE_ERROR_MAX);
                    }
                }
            }
            FaultKind::Forgery => self.forger.forge(world, options.security.keys, rng),
            FaultKind::Replay => world.network_mut().replay(rng),
            FaultKind::ProtectorClock => self.seals.jump_clocks(world, fault.id, rng)?,
            FaultKind::KeyReload => seals::reload_keys(world, rng)?,
            FaultKind::Move | FaultKind::NoMulticast | FaultKind::Nat => {
                let id = pick_victim(world, rng)?;
                self.paths.start(options, world, fault.id, id, rng);
            }
            FaultKind::Straggler => {
                let id = pick_victim(world, rng)?;
                self.stragglers.start(world, fault.id, id, rng);
            }
            FaultKind::Filter => {
                let id = pick_victim(world, rng)?;
                self.stragglers.filter(world, fault.id, id, rng);
            }
            FaultKind::GatewayCrash => world.gateway_mut().kill(),
            FaultKind::GatewayPause => world.gateway_mut().pause(),
            FaultKind::GatewayCut => {
                self.start_partition(world, fault.id, gateway_pairs(world.hosts(), rng))
            }
            FaultKind::Join
            | FaultKind::Leave
            | FaultKind::Replace
            | FaultKind::Transfer
            | FaultKind::Rollback
            | FaultKind::Restart
            | FaultKind::PowerLoss => self.operator.enqueue(fault),
            FaultKind::Backup => self.backups.begin(world, rng),
            FaultKind::ArchiverDown => self.archiving.as_mut()?.inject_fault(world, rng),
            FaultKind::AggCrash => {
                for number in 0..world.config().aggregators {
                    world.aggregator_mut(number).kill();
                }
            }
            FaultKind::AggPause => {
                world.aggregator_mut(0).pause();
                if rng.random_bool(0.5) {
                    world.aggregator_mut(1).start();
                }
            }
            FaultKind::AggTwin => world.aggregator_mut(1).start(),
            FaultKind::AggCut => {
                let number = rng.random_range(0..world.config().aggregators);
                let links = aggregator_pairs(number, world.hosts(), rng);
                self.start_partition(world, fault.id, links);
            }
        }
        Some(())
    }

    /// Has another process use up most of the free space on a node's disk.
    fn squeeze_disk(&mut self, world: &mut World, fault: Fault, rng: &mut SmallRng) -> Option<()> {
        let id = pick_victim(world, rng)?;
        // Half of the squeezes last until the operator frees the space.
        let until = if rng.random() {
            world.now() + fault.lasts.min(STEP_DELAY_MAX)
        } else {
            Instant::FAR_FUTURE
        };
        let squeeze = if rng.random_ratio(1, 3) {
            Squeeze::Tight
        } else {
            Squeeze::Leaves(rng.random_range(0..56))
        };
        world.host_mut(id).volume_mut().squeeze(squeeze, until);

        if squeeze == Squeeze::Tight {
            let inbound = (1..=world.hosts())
                .filter(|other| *other != id)
                .map(|other| (Party::Node(other), Party::Node(id)))
                .collect();
            self.start_partition(world, fault.id, inbound);
        }
        Some(())
    }

    /// Delays a random storage step once on every node.
    fn delay_step(
        &mut self,
        options: &Options,
        world: &mut World,
        fault: Fault,
        rng: &mut SmallRng,
    ) -> Option<()> {
        let step = DELAYABLE_STEPS[rng.random_range(0..DELAYABLE_STEPS.len())];

        // Delayed entries let the log catch up while a received snapshot is being verified.
        if step == StorageStep::Seal && options.network.stragglers {
            let id = pick_victim(world, rng)?;
            self.stragglers.start(world, fault.id, id, rng);
        }

        for id in 1..=world.hosts() {
            let delay = random_duration(STEP_DELAY_MAX.min(fault.lasts * 2), rng);
            world.host_mut(id).volume_mut().delay_next(step, delay);
        }
        Some(())
    }

    /// Isolates the leader with the clients, so that it appends entries that never commit.
    fn start_tail(
        &mut self,
        options: &Options,
        world: &mut World,
        fault: Fault,
        rng: &mut SmallRng,
    ) {
        let mut pairs = isolate_leader_with_clients(world, rng);
        // This follower stores the tail and then pauses, so its socket collects entries from both
        // leaders.
        let follower = rng.random_range(1..=world.hosts());
        if options.cluster.nodes > 3 && world.leader() != Some(follower) && rng.random() {
            pairs.retain(|(from, to)| ![*from, *to].contains(&Party::Node(follower)));
            let pause_at = world.now() + (fault.lasts / 2).min(TAIL_STORE_TIME);
            self.schedule(pause_at, FaultChange::Pause(fault.id, follower));
        }
        self.start_partition(world, fault.id, pairs);
        self.wants_burst = world.leader().is_some();

        let compacts_early =
            world.config().node.durable && options.log_entries_max() <= RETAINED_MAX;
        if compacts_early && let Some(tail) = world.leader().and_then(|id| Tail::begin(world, id)) {
            let next_tick = world.now() + options.cluster.tick;
            self.schedule(next_tick, FaultChange::ReplaceTail(fault.id, tail));
        } else if fault.id.number % 2 == 1 {
            let halfway = world.now() + fault.lasts / 2;
            self.schedule(halfway, FaultChange::FreeClients(fault.id));
        }
    }

    fn end_fault(&mut self, options: &Options, world: &mut World, id: FaultId) {
        self.paths.end(world, id);
        self.seals.end(world, id);
        self.stragglers.end(world, id);
        if let Some((node, thread)) = self.hangs.remove(&id) {
            world.node_mut(node).set_hangs(thread, false);
        }
        if self.cuts.remove(&id).is_some() {
            self.sync_blocked_links(world);
        }

        let paused_nodes: Vec<u16> = self
            .paused
            .iter()
            .filter(|(_, paused_by)| **paused_by == id)
            .map(|(node, _)| *node)
            .collect();
        for node in paused_nodes {
            self.paused.remove(&node);
            world.node_mut(node).resume();
        }

        match id.kind {
            FaultKind::SlowApplications => world.cluster_mut().set_slow_applications(false),
            FaultKind::ArchiverDown => {
                if let Some(archiving) = &mut self.archiving {
                    archiving.start(world);
                }
            }
            FaultKind::AggCrash => world.aggregator_mut(0).start(),
            FaultKind::AggPause => world.aggregator_mut(0).resume(),
            FaultKind::AggTwin => world.aggregator_mut(1).kill(),
            FaultKind::GatewayCrash => world.gateway_mut().start(),
            FaultKind::GatewayPause => world.gateway_mut().resume(),
            _ => {}
        }

        if let Some(node) = self.impaired.remove(&id) {
            clear_impairments(world, node);
        }
        if id.kind == FaultKind::SlowDisks {
            world
                .cluster_mut()
                .set_disks(options.disks.speed.unwrap_or_default());
        }
        for node in self.nodes_to_restart.remove(&id).unwrap_or_default() {
            world.disk_mut(node).set_fault(None);
            self.operator.restart(world, node);
        }
    }

    /// Ends the temporary faults, except `SlowStep` delays, and starts the run's lasting fault, if
    /// any.
    pub(crate) fn heal(&mut self, options: &Options, world: &mut World) {
        world.network_mut().heal();
        world.network_mut().set_config(NetworkConfig::default());
        world.clocks_mut().resume_stalled();
        if options.processes.slow_steps {
            world.cluster_mut().set_slow_applications(false);
        }
        if let Some(disk) = options.disks.speed {
            world.cluster_mut().set_disks(disk);
        }

        self.operator.heal();
        if let Some(rollout) = &mut self.rollout {
            rollout.heal(world);
        }
        self.pending_changes.clear();
        self.ambushes.heal();
        for (node, thread) in std::mem::take(&mut self.hangs).into_values() {
            world.node_mut(node).set_hangs(thread, false);
        }

        if world.config().aggregators > 0 {
            world.aggregator_mut(0).resume();
            world.aggregator_mut(0).start();
            world.aggregator_mut(1).kill();
        }
        world.gateway_mut().resume();
        world.gateway_mut().start();

        for id in 1..=world.hosts() {
            self.heal_host(options, world, id);
        }
        world.cluster_mut().complete_pending_work();

        for client in 0..world.clients().count() {
            world.network_mut().set_nat(client, None);
            let timeout = world.config().client.timeout;
            world.client_mut(client).set_timeout(timeout);
        }
        if options.network.moves {
            world.cluster_mut().publish_addresses();
        }
        self.stragglers.heal(world);
        self.service.heal(world);
        if let Some(archiving) = &mut self.archiving {
            archiving.start(world);
        }

        self.operator.affected = lasting::begin(options, world);
        if !self.operator.affected.is_empty() {
            // The operator may be unable to reach the leader.
            self.backups.interrupt(world);
            self.finish_archive(world);
        }
    }

    /// Clears the faults of host `id`, and restarts its node if one of them stopped it or still
    /// would.
    fn heal_host(&mut self, options: &Options, world: &mut World, id: u16) {
        let settings = world.host_mut(id).settings_mut();
        settings.processing = None;
        settings.service_time = Duration::ZERO;
        settings.slow_read_time = Duration::ZERO;
        world
            .network_mut()
            .set_distance(Party::Node(id), Duration::ZERO);
        clear_impairments(world, id);
        world.node_mut(id).resume();
        world.disk_mut(id).set_fault(None);
        world.host_mut(id).disarm_faults();

        // A worker with a pending crash may already have told the router that it's leaving, and a
        // real process always exits after that.
        let is_stopping = options.router().is_some()
            && self
                .nodes_to_restart
                .values()
                .flatten()
                .any(|down| *down == id);
        // A background job may have hit the disk fault. The node would only stop later, when it
        // needs the job's result.
        let has_failed = self.nodes_to_restart.iter().any(|(fault, down)| {
            matches!(
                fault.kind,
                FaultKind::DiskFull | FaultKind::DiskFailure | FaultKind::FailedSync
            ) && down.contains(&id)
        });
        let is_down =
            (options.disks.is_durable() || options.router().is_some()) && world.node(id).is_none();
        if is_down || is_stopping || has_failed {
            self.operator.restart(world, id);
        }
    }

    pub(crate) fn finish_archive(&mut self, world: &mut World) {
        if let Some(mut archiving) = self.archiving.take() {
            archiving.lose_power(world);
        }
    }

    fn break_disk(&mut self, world: &mut World, node: u16, id: FaultId, fault: DiskFault) {
        self.nodes_to_restart.insert(id, vec![node]);
        world.disk_mut(node).set_fault(Some(fault));
    }

    fn hang(&mut self, world: &mut World, id: FaultId, node: u16, thread: NodeThread) {
        self.hangs.insert(id, (node, thread));
        world.node_mut(node).set_hangs(thread, true);
    }

    fn start_partition(&mut self, world: &mut World, id: FaultId, pairs: Vec<(Party, Party)>) {
        self.cuts.insert(id, pairs);
        self.sync_blocked_links(world);
    }

    fn sync_blocked_links(&self, world: &mut World) {
        world.network_mut().reconnect();
        for &(from, to) in self.cuts.values().flatten() {
            world.network_mut().block(from, to);
        }
    }
}

/// Removes the `SlowStep` delays. They outlast the other faults, because most nodes only need a
/// snapshot once those have ended.
pub(crate) fn end_slow_steps(options: &Options, world: &mut World) {
    if options.processes.slow_steps {
        for id in 1..=world.hosts() {
            world.host_mut(id).volume_mut().remove_delays();
        }
        world.cluster_mut().complete_pending_work();
    }
}

fn slow_down_disks(world: &mut World, rng: &mut SmallRng) -> Option<()> {
    let mut latency = Duration::from_micros(rng.random_range(1_000..50_000));
    if rng.random_bool(0.5) {
        world.cluster_mut().set_disks(DiskConfig {
            latency,
            jitter: latency,
        });
        return Some(());
    }

    // A single disk is either slower than the others, or so slow that it appears to hang.
    let id = pick_victim(world, rng)?;
    if rng.random_bool(0.6) {
        latency *= 100;
    }
    world.host_mut(id).volume_mut().set_speed(DiskConfig {
        latency,
        jitter: Duration::ZERO,
    });
    Some(())
}

fn clear_impairments(world: &mut World, id: u16) {
    world.host_mut(id).settings_mut().service_delay = Duration::ZERO;
    world.host_mut(id).settings_mut().blocking_read_time = Duration::ZERO;
    world
        .host_mut(id)
        .volume_mut()
        .set_snapshot_store_full(false);
}

fn ask_for_snapshots(world: &mut World, rng: &mut SmallRng) {
    for id in world.running() {
        if rng.random() && !world.host(id).is_paused() {
            world.node_mut(id).take_snapshot();
        }
    }
}

fn pick_victim(world: &World, rng: &mut SmallRng) -> Option<u16> {
    let prefers_leader = rng.random_bool(0.5);
    let running = world.running();
    let index = rng.random_range(0..running.len().max(1));
    let any_node = running.get(index).copied();

    if prefers_leader {
        world.leader().or(any_node)
    } else {
        any_node
    }
}

fn pick_clock_victim(options: &Options, world: &World, rng: &mut SmallRng) -> Option<Party> {
    let clients = options.clients.count();
    if rng.random_bool(0.2) {
        return Some(Party::Client(rng.random_range(0..clients)));
    }
    pick_victim(world, rng).map(Party::Node)
}

fn random_duration(max: Duration, rng: &mut SmallRng) -> Duration {
    Duration::from_nanos(rng.random_range(0..=max.as_nanos() as u64))
}

fn install_loss_rules(options: &Options, world: &mut World) {
    for (index, &share) in options.network.receiver_loss.iter().enumerate() {
        if share > 0.0 {
            let id = index as u16 + 1;
            let mut rng = stream(options.seed, "receiver loss", id.into());
            let receiver = Party::Node(id);
            world
                .network_mut()
                .lose_when(move |flight| flight.to == receiver && rng.random_bool(share));
        }
    }

    if options.partitions.laggards {
        let mut rng = stream(options.seed, "chunk loss", 0);
        world.network_mut().lose_when(move |flight| {
            flight.what == "snapshot_chunk" && rng.random_bool(CHUNK_LOSS)
        });
    }

    if let Some(deaf) = options.network.deaf {
        world.network_mut().lose_when(move |flight| {
            flight.to == Party::Node(deaf)
                && matches!(flight.from, Party::Client(_) | Party::Gateway)
        });
    }
}
