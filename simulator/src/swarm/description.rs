//! The options of a run as text.

use std::fmt;

use hovercraft_multicast::gateway::GatewayConfig;
use hovercraft_multicast::router::RouterConfig;

use super::faults;
use super::options::Options;

/// Maximum number of faults that are listed one by one.
const LISTED_MAX: usize = 12;

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = |share: f64| format!("{:.1}%", share * 100.0);
        writeln!(f, "seed       {}", self.seed)?;
        let Self { nodes, replier_choice, direct_reads, tick, stuck_after, .. } = self;
        writeln!(
            f,
            "cluster    {nodes} {}, mode {}, replier choice {replier_choice:?}, \
             direct reads {direct_reads}, tick {tick:?}, leader transfer after a hang of {stuck_after:?}",
            if *nodes == 1 { "node" } else { "nodes" },
            self.mode.name()
        )?;
        let Self { replier_queue_max, window_entries_max, batch_entries_max, .. } = self;
        let log_entries_max = self.log_entries_max();
        let Self { unordered_max, order_age_max, fetches_max, request_max, .. } = self;
        writeln!(
            f,
            "limits     replier queue B {replier_queue_max}, window P {window_entries_max}, batch \
             {batch_entries_max}, log {log_entries_max} entries, unordered set {unordered_max} bodies, order \
             age {order_age_max:?}, fetches {fetches_max}, request {request_max} B"
        )?;
        writeln!(
            f,
            "snapshots  every {} entries, {} chunks in flight, {} entries kept for receivers",
            self.snapshot_after, self.chunks_max, self.held_entries_max
        )?;
        let faults =
            format!("crashes {}, pauses {}, cuts {}", self.gateway_crashes, self.gateway_pauses, self.gateway_cuts);
        if let Some(RouterConfig {
            choice, bound, credit_deadline, in_flight_max, waiting_max, waiting_age_max, ..
        }) = self.router()
        {
            writeln!(
                f,
                "router     {choice:?}, at most {bound} requests per worker and {in_flight_max} in all, \
                 {waiting_max} wait for {waiting_age_max:?}, credit deadline {credit_deadline:?}; {faults}"
            )?;
        } else if let Some(GatewayConfig { in_flight_max, credit_deadline, delay_target, .. }) = self.gateway {
            writeln!(
                f,
                "gateway    at most {in_flight_max} requests in flight, credit deadline {credit_deadline:?}, delay \
                 target {delay_target:?}; {faults}"
            )?;
        }
        let copies = if self.unicast { "; one copy per receiver" } else { "" };
        writeln!(f, "network    {}{copies}", self.network)?;
        let receivers: Vec<String> = self.receiver_loss.iter().map(|share| percent(*share)).collect();
        writeln!(
            f,
            "receivers  additional loss {}; slow: {:?}; distant: {:?}; deaf to clients: {:?}",
            receivers.join(" "),
            self.slow,
            self.distant,
            self.deaf
        )?;
        let Self { fault_time, fault_every, splits, one_way, partial, pauses, kills, forgeries, keys, .. } = self;
        let Self { moves, multicast_failures, nats, .. } = self;
        writeln!(
            f,
            "faults     for {fault_time:?}, interval unit {fault_every:?}: partitions (splits {splits}, one-way \
             {one_way}, partial {partial}), pauses {pauses}, at most {kills} kills, forgeries {forgeries}, keys \
             {keys}, moves {moves}, multicast failures {multicast_failures}, NATs {nats}, invalid messages {}",
            percent(self.imposters)
        )?;
        writeln!(
            f,
            "exits      noticed late by {}, never by {}; connections break {}",
            percent(self.ends.late),
            percent(self.ends.never),
            self.breaks
        )?;
        writeln!(
            f,
            "members    {} spare hosts; joins {}, leaves {}, replacements {}, leader transfers {}",
            self.spares, self.joins, self.leaves, self.replaces, self.transfers
        )?;
        if self.aggregators() > 0 {
            writeln!(
                f,
                "aggregator crashes {}, pauses {}, cuts {}, second process (twin) {}",
                self.aggregator_crashes, self.aggregator_pauses, self.aggregator_cuts, self.aggregator_twins
            )?;
        }
        writeln!(
            f,
            "clocks     drift up to {} ppm, jumps up to {:?}, standstills up to {:?}",
            self.drift_ppm_max, self.jump_max, self.stall_max
        )?;
        match self.disk {
            Some(disk) => writeln!(
                f,
                "disks      sync {:?} + up to {:?}, crashes {}, blackouts {}, full or failing {}, slow {}",
                disk.latency, disk.jitter, self.crashes, self.blackouts, self.disk_faults, self.slow_disks
            )?,
            None => writeln!(f, "disks      none, all data in memory")?,
        }
        if self.disk.is_some() {
            let (storage, crashes) = (self.storage, (self.file_crashes, self.install_crashes));
            writeln!(
                f,
                "files      {}durability {}, segments of {} B, in place {}, crashes at changes {}, installs {}, starts {}",
                if storage.is_small { "small disks, " } else { "" },
                if storage.syncs { "sync" } else { "os" },
                storage.segment_bytes,
                storage.overwrites_in_place,
                crashes.0,
                crashes.1,
                storage.start_crashes
            )?;
        }
        let others = [
            ("isolations", self.isolations),
            ("rollbacks", self.rolls_back()),
            ("restarts", self.restarts_nodes()),
            ("backups", self.backs_up()),
            ("late-starts", self.late_starts),
            ("launch-crashes", self.launch_crashes > 0.0),
            ("settings", self.settings),
            ("upgrades", self.upgrades()),
            ("downgrades", self.upgrades() && self.downgrades),
            ("holds", self.upgrades() && self.holds),
            ("upgrade-at-once", self.upgrades() && self.upgrade_at_once && self.disk.is_some()),
            ("cluster-ids", self.names_cluster()),
            ("neighbour", self.neighbour && self.names_cluster()),
            ("seals", self.seals),
            ("replays", self.seals && self.replays),
            ("protector-clocks", self.seals && self.protector_clocks),
            ("key-reloads", self.seals && self.key_reloads),
            ("stragglers", self.stragglers),
            ("loopback", self.loopback),
            ("slow-services", self.slow_services),
            ("service-time", !self.service_time.is_zero()),
            ("wrong-dates", self.wrong_dates),
            ("batches", self.turn.is_some()),
            ("small-buffers", self.small_buffers),
            ("closes", self.closes > 0.0),
            ("keep-alives", self.own_expiry.is_some()),
            ("reminders", self.reminders > 0.0),
            ("large-states", self.large_states),
            ("schemas", self.schemas.is_some()),
            ("panics", self.panics()),
            ("damaged-state", self.damages_state()),
            ("laggards", self.laggards),
            ("snapshot-commands", self.snapshot_commands),
            ("small-windows", self.small_windows),
            ("few-rids", self.few_rids.is_some()),
            ("slow-steps", self.slow_steps),
            ("outages", self.outage_min().is_some()),
            ("tails", self.tails),
            ("leaps", self.has_leaps()),
            ("late-commands", self.late_commands),
            ("power-losses", self.loses_power()),
            ("vote-rot", self.vote_rot && self.disk.is_some()),
            ("intruder", self.intruder),
            ("anonymous", self.anonymous),
            ("abandons", self.abandons && self.closes > 0.0),
        ];
        let others: Vec<&str> = others.into_iter().filter_map(|(name, is_drawn)| is_drawn.then_some(name)).collect();
        writeln!(f, "also       {}", others.join(", "))?;
        writeln!(f, "lasting    {:?}", self.lasting)?;
        if let Some(tables) = &self.tables {
            writeln!(f, "tables     {tables}")?;
        }
        if let Some(bundles) = &self.bundles {
            writeln!(f, "bundles    {bundles}")?;
        }
        let schedule = faults::schedule(self);
        if schedule.len() <= LISTED_MAX {
            let faults: Vec<String> = schedule.iter().map(ToString::to_string).collect();
            writeln!(f, "schedule   {}", if faults.is_empty() { "nothing".to_owned() } else { faults.join(", ") })?;
        } else {
            writeln!(f, "schedule   {} faults", schedule.len())?;
        }
        writeln!(
            f,
            "sessions   at most {}, expire after {:?}, {} B of cached replies",
            self.sessions_max, self.session_expiry, self.reply_cache_bytes_max
        )?;
        let Self { clients, plain_clients, operations, pipeline, think, registers, mix, policy, .. } = self;
        let Self { seq_window, cancels, large, oversized, long_replies, wrong_kinds, rests, .. } = *self;
        let [cancels, large, oversized, long_replies, wrong_kinds, rests] =
            [cancels, large, oversized, long_replies, wrong_kinds, rests].map(percent);
        write!(
            f,
            "workload   {clients} clients with sessions, {plain_clients} without, {operations} operations each \
             ({pipeline} in flight, mean pause {think:?}), {registers} registers, get:set:cas:add {mix:?}, cancelled \
             {cancels}, large requests {large}, oversized requests {oversized}, long replies {long_replies}, wrong \
             kinds {wrong_kinds}, policy {policy:?}, window of {seq_window} seqs, rests until expiry {rests}"
        )
    }
}
