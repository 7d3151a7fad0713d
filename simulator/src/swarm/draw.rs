//! The options that a seed draws. Each option has its own random stream, so a new option does not
//! change the others.

use std::time::Duration;

use hovercraft_core::Mode;
use hovercraft_core::repliers::ReplierChoice;
use network_roles::router::Choice;
use r2p2::wire::Policy;

use super::fault_kinds::LastingFault;
use super::network::network;
use super::options::{GatewayDraw, Options, RouterDraw};
use super::random::Draw;
use crate::world::{DiskConfig, ExitDetectionConfig};

impl Options {
    /// Draws the options of a seed.
    pub fn draw(seed: u64) -> Self {
        let draw = Draw(seed);
        let nodes = *draw.pick("nodes", &[1, 2, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7, 8, 9]);
        let lossy_receivers = draw.chance("lossy receivers", 0.3);
        let loss_of = |id: u16| if lossy_receivers { draw.share_of("receiver loss", id.into(), 0.5) } else { 0.0 };
        let minority = (nodes - 1) / 2;
        // A run with a router costs little, and no other run tests that code.
        let (mode, has_router, kills) = if draw.chance("routed", 0.05) {
            (Mode::Unreplicated, true, minority)
        } else {
            let kills = if draw.chance("may kill", 0.5) { draw.range("kills", 0..=minority) } else { 0 };
            (mode(draw), draw.chance("router", 0.6), kills)
        };
        let durable = draw.chance("durable", 0.4);
        let short_log = draw.chance("short log", 0.3);
        let members = draw.chance("members", 0.4);
        let changes = |what: &str| members && draw.chance(what, 0.7);
        let (clients, plain_clients) = (
            draw.range("clients", 1..=8),
            if draw.chance("plain", 0.3) { draw.range("plain clients", 1..=2) } else { 0 },
        );
        let has_gateway = draw.chance("gateway", 0.3);
        let short_sessions = draw.chance("short sessions", 0.2);
        let few_sessions = draw.chance("few sessions", 0.1);
        let mut options = Self {
            seed,
            nodes,
            mode,
            replier_choice: *draw
                .pick("replier choice", &[ReplierChoice::Jbsq, ReplierChoice::Jbsq, ReplierChoice::Random]),
            aggregator_crashes: draw.chance("aggregator crashes", 0.5),
            aggregator_pauses: draw.chance("aggregator pauses", 0.5),
            aggregator_cuts: draw.chance("aggregator cuts", 0.5),
            aggregator_twins: draw.chance("aggregator twins", 0.5),
            gateway: has_gateway.then(|| GatewayDraw {
                in_flight_max: *draw.pick("gateway in flight", &[1, 3, 10, 1024]),
                credit_deadline: Duration::from_millis(*draw.pick("gateway credit", &[20, 100, 1_000])),
                delay_target: draw.chance("gateway target", 0.3).then_some(Duration::from_millis(5)),
            }),
            router_draw: has_router.then(|| RouterDraw {
                choice: *draw.pick("router choice", &CHOICES),
                bound: draw.range("router bound", 1..=3),
                credit_deadline: Duration::from_millis(*draw.pick("router credit", &[20, 100, 1_000])),
            }),
            moves: draw.chance("moves", 0.2),
            multicast_failures: draw.chance("multicast failures", 0.15),
            nats: draw.chance("nats", 0.15),
            keys: draw.chance("keys", 0.3),
            forgeries: draw.chance("forgeries", if mode == Mode::Unreplicated || has_gateway { 0.7 } else { 0.2 }),
            imposters: if draw.chance("imposters", 0.4) { 0.03 } else { 0.0 },
            gateway_crashes: draw.chance("gateway crashes", 0.5),
            gateway_pauses: draw.chance("gateway pauses", 0.3),
            gateway_cuts: draw.chance("gateway cuts", 0.3),
            early_commit: draw.chance("early commit", 0.7),
            direct_reads: draw.chance("direct reads", 0.5),
            unicast: draw.chance("unicast", 0.3),
            network: network(draw),
            receiver_loss: (1..=nodes).map(loss_of).collect(),
            slow: draw
                .chance("slow", 0.2)
                .then(|| (draw.range("slow node", 1..=nodes), draw.micros("slowness", 10..=500))),
            deaf: draw.chance("deaf", 0.2).then(|| draw.range("deaf node", 1..=nodes)),
            splits: draw.chance("splits", 0.3),
            one_way: draw.chance("one-way", 0.3),
            partial: draw.chance("partial", 0.3),
            isolations: draw.chance("isolations", 0.35),
            stragglers: draw.chance("stragglers", 0.35),
            // Rare, because a node ignores its own multicast, and each datagram still costs a step.
            loopback: draw.chance("loopback", 0.2),
            kills,
            spares: if members { draw.range("spares", 0..=3) } else { 0 },
            joins: changes("joins"),
            leaves: changes("leaves"),
            replaces: changes("replaces"),
            transfers: changes("transfers"),
            rollbacks: draw.chance("rollbacks", 0.4),
            settings: draw.chance("settings", 0.25),
            cluster_ids: draw.chance("cluster ids", 0.5),
            neighbour: draw.chance("neighbour", 0.25),
            slow_services: draw.chance("slow services", 0.25),
            wrong_dates: draw.chance("wrong dates", 0.25),
            turn: draw.chance("batches", 0.4).then(|| draw.micros("turn", 20..=500)),
            small_buffers: draw.chance("small buffers", 0.2),
            disk: durable.then(|| DiskConfig {
                latency: draw.micros("sync", 1..=1_000),
                jitter: draw.micros("sync jitter", 0..=2_000),
            }),
            crashes: draw.chance("crashes", 0.7),
            blackouts: draw.chance("blackouts", 0.3),
            disk_faults: draw.chance("disk faults", 0.3),
            slow_disks: draw.chance("slow disks", 0.3),
            pauses: draw.chance("pauses", 0.4),
            ends: ExitDetectionConfig { late: draw.share("late ends", 1.0), never: draw.share("unknown ends", 1.0) },
            breaks: draw.chance("breaks", 0.3),
            drift_ppm_max: *draw.pick("drift", &[0, 0, 200, 200, 200, 100_000]),
            // A clock that jumps far ahead makes a node forget sessionless requests too early.
            jump_max: if plain_clients > 0 { Duration::ZERO } else { *draw.pick("jump", &JUMPS) },
            stall_max: if draw.chance("stalls", 0.25) { draw.micros("stall", 1_000..=500_000) } else { Duration::ZERO },
            only: None,
            lasting: if draw.chance("lasting", 0.4) { *draw.pick("lasting fault", &LASTING) } else { None },
            drill: true,
            fault_every: draw.micros("fault every", 5_000..=150_000),
            fault_time: draw.micros("fault time", 100_000..=2_000_000),
            tick: draw.micros("tick", 1_000..=5_000),
            stuck_after: Duration::from_millis(*draw.pick("stuck after", &[50, 200, 1_000])),
            replier_queue_max: *draw.pick("B", &[1, 2, 4, 32, 32]),
            window_entries_max: *draw.pick("P", &[1, 3, 16, 256, 4096, 4096]),
            batch_entries_max: *draw.pick("batch", &[1, 2, 16, 512, 512]),
            retained_entries_max: if short_log { draw.range("retained", 10..300) } else { 65_536 },
            snapshot_after: *draw.pick("snapshot after", &[10, 40, 200, 8_000_000]),
            chunks_max: *draw.pick("chunks", &[1, 3, 64]),
            held_entries_max: *draw.pick("held", &[20, 1_000, 1 << 20]),
            order_age_max: Duration::from_millis(*draw.pick("order age", &[40, 200, 1_000, 1_000, 1_000])),
            unordered_max: *draw
                .pick("unordered", if plain_clients > 0 { &[8, 8, 8, 65_536] } else { &[8, 64, 65_536, 65_536] }),
            fetches_max: *draw.pick("fetches", &[1, 4, 256, 256]),
            request_max: *draw.pick("request", &[3_000, 8_000, 65_536]),
            session_expiry: if short_sessions { draw.micros("expiry", 20_000..=300_000) } else { LONG },
            // With fewer sessions than clients, the clients would evict each other's sessions for
            // ever.
            sessions_max: if few_sessions { clients + plain_clients } else { 65_536 },
            reply_cache_bytes_max: *draw.pick("reply cache", &[300, 3_000, 64 << 20, 64 << 20, 64 << 20]),
            clients,
            plain_clients,
            operations: draw.range("operations", 20..=200),
            pipeline: *draw.pick("pipeline", &[1, 1, 2, 4, 16]),
            registers: draw.range("registers", 1..=5),
            mix: [
                draw.range("get", 0..=4),
                draw.range("set", 0..=3),
                draw.range("cas", 0..=2),
                draw.range("add", 1..=4),
            ],
            cancels: draw.share("cancels", 0.1),
            large: draw.share("large", 0.2),
            oversized: draw.share("oversized", 0.05),
            long_replies: draw.share("long replies", 0.2),
            wrong_kinds: draw.share("wrong kinds", 0.3),
            policy: if draw.chance("odd policy", 0.1) { *draw.pick("policy", &POLICIES) } else { None },
            seq_window: *draw.pick("seq window", &[1, 2, 5, 1024, 1024, 1024]),
            think: draw.micros("think", 0..=5_000),
            rests: if short_sessions { 0.02 } else { 0.0 },
            closes: if draw.chance("closes", 0.2) { 0.05 } else { 0.0 },
            own_expiry: draw.chance("keep-alives", 0.2).then(|| draw.micros("own expiry", 100_000..=300_000)),
            reminders: if draw.chance("reminders", 0.3) { 0.3 } else { 0.0 },
            large_states: draw.chance("large states", 0.4),
        };
        // Most mistakes show during faults, so as many faults in less time find more for the same
        // work.
        if draw.chance("dense", 0.8) {
            options.fault_time = options.fault_time / 4 + options.tick * 30;
            options.fault_every /= 3;
            options.operations /= 3;
            options.retained_entries_max /= if short_log { 3 } else { 1 };
        }
        // Gateways and routers must keep the packets of a request together.
        if options.has_frontend() && draw.chance("large at the front", 0.5) {
            options.large = 0.3;
        }
        options.set_mode(mode);
        options
    }
}

fn mode(draw: Draw) -> Mode {
    match *draw.pick("mode", &MODES) {
        // The aggregator has its own stream, so adding this mode changed no other draw.
        Mode::Hovercraft if draw.chance("aggregator", 0.4) => Mode::HovercraftPlusPlus,
        mode => mode,
    }
}

/// All modes, weighted by their probability.
const MODES: [Mode; 12] = {
    let mut modes = [Mode::Hovercraft; 12];
    modes[9] = Mode::Raft;
    modes[10] = Mode::Raft;
    modes[11] = Mode::Unreplicated;
    modes
};

/// Faults that never end, weighted by their probability.
const LASTING: [Option<LastingFault>; 7] = [
    Some(LastingFault::Deaf),
    Some(LastingFault::Deaf),
    Some(LastingFault::NoMulticast),
    Some(LastingFault::OneWayCut),
    Some(LastingFault::Cut),
    Some(LastingFault::Deaf),
    Some(LastingFault::SlowDisk),
];

/// Policies that no client should use for requests to a group.
const POLICIES: [Option<Policy>; 2] = [Some(Policy::Fixed), Some(Policy::LoadBalanced)];

/// All strategies of routers, weighted by their probability. The default is the most frequent.
const CHOICES: [Choice; 6] = {
    let mut choices = [Choice::Jbsq; 6];
    choices[3] = Choice::ShortestQueue;
    choices[4] = Choice::RoundRobin;
    choices[5] = Choice::Random;
    choices
};

/// Maximum clock jumps: mostly none, sometimes longer than every timeout.
const JUMPS: [Duration; 6] = [
    Duration::ZERO,
    Duration::ZERO,
    Duration::ZERO,
    Duration::from_millis(10),
    Duration::from_secs(1),
    Duration::from_secs(1200),
];

/// Longer than any run.
const LONG: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_always_draws_the_same_options() {
        assert_eq!(Options::draw(7), Options::draw(7));
        assert_ne!(Options::draw(7).to_string(), Options::draw(8).to_string());
    }

    #[test]
    fn drawn_options_stay_within_the_guarantees_of_the_protocol() {
        for seed in 0..2_000 {
            let options = Options::draw(seed);
            assert!((1..=9).contains(&options.nodes));
            assert!(options.mode != Mode::Unreplicated || options.nodes == 1 || options.router().is_some());
            assert!(options.kills * 2 < options.nodes, "a majority of the nodes must survive");
            assert!(options.disk.is_none() || options.mode != Mode::Unreplicated);
        }
    }
}
