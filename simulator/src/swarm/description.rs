//! The options of a run as text.

use std::fmt;

use super::faults;
use super::options::{GatewayDraw, Options, RouterDraw};

/// Maximum number of faults that are listed one by one.
const LISTED_MAX: usize = 12;

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = |share: f64| format!("{:.1}%", share * 100.0);
        writeln!(f, "seed       {}", self.seed)?;
        writeln!(
            f,
            "cluster    {} nodes, mode {}, replier choice {:?}, early commit {}, \
             direct reads {}, tick {:?}, leader transfer after a hang of {:?}",
            self.nodes,
            self.mode.name(),
            self.replier_choice,
            self.early_commit,
            self.direct_reads,
            self.tick,
            self.stuck_after
        )?;
        writeln!(
            f,
            "limits     replier queue B {}, window P {}, batch {}, log {} entries, unordered set {} bodies, order age \
             {:?}, fetches {}, request {} B",
            self.replier_queue_max,
            self.window_entries_max,
            self.batch_entries_max,
            self.retained_entries_max,
            self.unordered_max,
            self.order_age_max,
            self.fetches_max,
            self.request_max
        )?;
        writeln!(
            f,
            "snapshots  every {} entries, {} chunks in flight, {} entries kept for receivers",
            self.snapshot_after, self.chunks_max, self.held_entries_max
        )?;
        let faults =
            format!("crashes {}, pauses {}, cuts {}", self.gateway_crashes, self.gateway_pauses, self.gateway_cuts);
        if let Some(RouterDraw { choice, bound, credit_deadline }) = self.router() {
            writeln!(
                f,
                "router     {choice:?}, at most {bound} requests per worker, credit deadline {credit_deadline:?}; \
                 {faults}"
            )?;
        } else if let Some(GatewayDraw { in_flight_max, credit_deadline, delay_target }) = self.gateway {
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
            "receivers  additional loss {}; slow: {:?}; deaf to clients: {:?}",
            receivers.join(" "),
            self.slow,
            self.deaf
        )?;
        writeln!(
            f,
            "faults     for {:?}, interval unit {:?}: partitions (splits {}, one-way {}, partial {}), pauses {}, at \
             most {} kills, forgeries {}, keys {}, moves {}, multicast failures {}, NATs {}, invalid messages {}",
            self.fault_time,
            self.fault_every,
            self.splits,
            self.one_way,
            self.partial,
            self.pauses,
            self.kills,
            self.forgeries,
            self.keys,
            self.moves,
            self.multicast_failures,
            self.nats,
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
        let others = [
            ("isolations", self.isolations),
            ("rollbacks", self.rolls_back()),
            ("settings", self.settings),
            ("cluster-ids", self.names_cluster()),
            ("neighbour", self.neighbour && self.names_cluster()),
            ("stragglers", self.stragglers),
            ("loopback", self.loopback),
            ("slow-services", self.slow_services),
            ("wrong-dates", self.wrong_dates),
            ("batches", self.turn.is_some()),
            ("small-buffers", self.small_buffers),
            ("closes", self.closes > 0.0),
            ("keep-alives", self.own_expiry.is_some()),
            ("reminders", self.reminders > 0.0),
            ("large-states", self.large_states),
        ];
        let others: Vec<&str> = others.into_iter().filter_map(|(name, is_drawn)| is_drawn.then_some(name)).collect();
        writeln!(f, "also       {}", others.join(", "))?;
        writeln!(f, "lasting    {:?}", self.lasting)?;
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
        write!(
            f,
            "workload   {} clients with sessions, {} without, {} operations each ({} in flight, mean pause {:?}), {} \
             registers, get:set:cas:add {:?}, cancelled {}, large requests {}, oversized requests {}, long answers \
             {}, wrong kinds {}, policy {:?}, window of {} seqs, rests until expiry {}",
            self.clients,
            self.plain_clients,
            self.operations,
            self.pipeline,
            self.think,
            self.registers,
            self.mix,
            percent(self.cancels),
            percent(self.large),
            percent(self.oversized),
            percent(self.long_replies),
            percent(self.wrong_kinds),
            self.policy,
            self.seq_window,
            percent(self.rests)
        )
    }
}
