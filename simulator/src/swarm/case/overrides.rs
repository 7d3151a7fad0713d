//! Overrides for generated options, used to restrict a swarm or shrink a failing run.
//!
//! A new row in [`FEATURES`] or [`QUANTITIES`] is available to the command line, replay commands
//! and the shrinker.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use hovercraft_core::Mode;

use crate::NetworkConfig;
use crate::swarm::options::{ENOUGH_FOR_ALL_REPLIES, FaultId, Options};
use crate::world::ExitDetectionConfig;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Feature {
    pub(crate) name: &'static str,
    disable: fn(&mut Options),
}

const fn feature(name: &'static str, leave_out: fn(&mut Options)) -> Feature {
    Feature {
        name,
        disable: leave_out,
    }
}

pub(crate) const FEATURES: &[Feature] = &[
    feature("splits", |o| o.partitions.splits = false),
    feature("one-way", |o| o.partitions.one_way = false),
    feature("partial", |o| o.partitions.partial = false),
    feature("isolations", |o| o.partitions.isolations = false),
    feature("stragglers", |o| o.network.stragglers = false),
    feature("loopback", |o| o.network.loopback = false),
    feature("pauses", |o| o.processes.pauses = false),
    feature("kills", |o| o.processes.kills = 0),
    feature("unreliable-ends", |o| {
        o.processes.exit_detection = ExitDetectionConfig::default()
    }),
    feature("breaks", |o| o.processes.breaks = false),
    feature("joins", |o| o.operator.joins = false),
    feature("leaves", |o| o.operator.leaves = false),
    feature("replaces", |o| o.operator.replaces = false),
    feature("transfers", |o| o.operator.transfers = false),
    feature("restarts", |o| o.operator.restarts = false),
    feature("backups", |o| o.operator.backups = false),
    feature("archives", |o| o.operator.archives = false),
    feature("rollbacks", |o| o.disks.rollbacks = false),
    feature("late-starts", |o| o.processes.late_starts = false),
    feature("launch-crashes", |o| o.processes.launch_crashes = 0.0),
    feature("settings", |o| o.operator.settings = false),
    feature("upgrades", |o| o.upgrade.is_wanted = false),
    feature("downgrades", |o| o.upgrade.downgrades = false),
    feature("holds", |o| o.upgrade.holds = false),
    feature("upgrade-at-once", |o| o.upgrade.at_once = false),
    feature("format-only", |o| o.upgrade.only_format = false),
    feature("cluster-ids", |o| o.cluster.cluster_ids = false),
    feature("neighbour", |o| o.cluster.neighbour = false),
    feature("slow-services", |o| o.service.slowdowns = false),
    feature("late-timers", |o| o.service.timer_delay = Duration::ZERO),
    feature("wrong-dates", |o| o.clocks.wrong_dates = false),
    feature("small-buffers", |o| o.limits.small_buffers = false),
    feature("large-states", |o| o.service.large_states = false),
    feature("schemas", |o| o.service.schemas = None),
    feature("few-keys", |o| o.service.few_keys = false),
    feature("panics", |o| o.service.panics = false),
    feature("damaged-state", |o| o.service.damaged_state = false),
    feature("laggards", |o| o.partitions.laggards = false),
    feature("snapshot-commands", |o| {
        o.operator.snapshot_commands = false
    }),
    feature("intruder", |o| o.security.intruder = false),
    feature("anonymous", |o| o.sessions.anonymous = false),
    feature("abandons", |o| o.sessions.abandons = false),
    feature("small-windows", |o| o.limits.small_windows = false),
    feature("few-rids", |o| o.clients.few_rids = None),
    feature("ordered", |o| o.clients.ordered = false),
    feature("waiting", |o| o.clients.waiting = None),
    feature("slow-steps", |o| o.processes.slow_steps = false),
    feature("outages", |o| o.partitions.outage = None),
    feature("tails", |o| o.partitions.tails = false),
    feature("power-losses", |o| o.disks.power_losses = false),
    feature("vote-rot", |o| o.disks.vote_rot = false),
    feature("batches", |o| o.network.read_interval = None),
    feature("closes", |o| o.sessions.closes = 0.0),
    feature("keep-alives", |o| o.sessions.own_expiry = None),
    feature("reminders", |o| o.workload.reminders = 0.0),
    feature("aggregator", |o| {
        if o.cluster.mode == Mode::HovercraftPlusPlus {
            o.cluster.mode = Mode::Hovercraft;
        }
    }),
    feature("aggregator-crashes", |o| o.aggregator.crashes = false),
    feature("aggregator-pauses", |o| o.aggregator.pauses = false),
    feature("aggregator-cuts", |o| o.aggregator.cuts = false),
    feature("aggregator-twins", |o| o.aggregator.twins = false),
    feature("gateway", |o| o.frontend.gateway = None),
    feature("router", |o| {
        o.frontend.router = None;
        o.set_mode(o.cluster.mode);
    }),
    feature("keys", |o| o.security.keys = false),
    feature("seals", |o| o.security.seals = false),
    feature("replays", |o| o.security.replays = false),
    feature("protector-clocks", |o| o.security.protector_clocks = false),
    feature("key-reloads", |o| o.security.key_reloads = false),
    feature("forgeries", |o| o.security.forgeries = false),
    feature("moves", |o| o.network.moves = false),
    feature("multicast-failures", |o| {
        o.network.multicast_failures = false
    }),
    feature("nats", |o| o.network.nats = false),
    feature("imposters", |o| o.security.imposters = 0.0),
    feature("gateway-crashes", |o| o.frontend.crashes = false),
    feature("gateway-pauses", |o| o.frontend.pauses = false),
    feature("gateway-cuts", |o| o.frontend.cuts = false),
    feature("unicast", |o| o.network.unicast = false),
    feature("drift", |o| o.clocks.drift_ppm_max = 0),
    feature("jumps", |o| o.clocks.jump_max = Duration::ZERO),
    feature("leaps", |o| o.clocks.leaps = false),
    feature("final-leaps", |o| o.ending.final_leaps = false),
    feature("late-commands", |o| o.operator.late_commands = false),
    feature("stalls", |o| o.clocks.stall_max = Duration::ZERO),
    feature("disks", |o| o.disks.speed = None),
    feature("crashes", |o| o.processes.crashes = false),
    feature("file-crashes", |o| o.disks.file_crashes = false),
    feature("ambushes", |o| o.processes.ambushes = false),
    feature("start-crashes", |o| o.disks.storage.start_crashes = false),
    feature("small-segments", |o| {
        o.disks.storage.segment_bytes = 1 << 20
    }),
    feature("small-disks", |o| o.disks.storage.is_small = false),
    feature("durability-os", |o| o.disks.storage.syncs = true),
    feature("overwrites-in-place", |o| {
        o.disks.storage.overwrites_in_place = false
    }),
    feature("blackouts", |o| o.disks.blackouts = false),
    feature("disk-faults", |o| o.disks.failures = false),
    feature("slow-disks", |o| o.disks.slowdowns = false),
    feature("loss", |o| o.network.links.loss = 0.0),
    feature("duplicates", |o| o.network.links.duplicate = 0.0),
    feature("corruption", |o| o.network.links.corrupt = 0.0),
    feature("jitter", |o| {
        o.network.links.latency = NetworkConfig::default().latency
    }),
    feature("spikes", |o| o.network.links.spikes = 0.0),
    feature("reordering", |o| o.network.links.reorder = 0.0),
    feature("bandwidth", |o| o.network.links.bandwidth = None),
    feature("processing", |o| {
        o.network.links.processing = Duration::ZERO;
        o.network.slow = None;
    }),
    feature("small-sockets", |o| {
        o.network.links.socket_max = NetworkConfig::default().socket_max
    }),
    feature("receiver-loss", |o| o.network.receiver_loss.fill(0.0)),
    feature("deaf", |o| o.network.deaf = None),
    feature("plain-clients", |o| o.clients.plain = 0),
    feature("cancels", |o| o.workload.cancels = 0.0),
    feature("impatience", |o| o.workload.timeout = None),
    feature("late-requests", |o| o.workload.late_requests = false),
    feature("large", |o| o.workload.large = 0.0),
    feature("oversized", |o| o.workload.oversized = 0.0),
    feature("long-replies", |o| o.workload.long_replies = 0.0),
    feature("wrong-kinds", |o| {
        o.workload.wrong_kinds = 0.0;
        o.clients.policy = None;
    }),
    feature("lasting", |o| o.schedule.lasting = None),
    feature("steady-state", |o| o.ending.steady_state = false),
    feature("idle", |o| o.ending.idle = false),
    feature("distance", |o| o.network.distant = None),
    feature("service-time", |o| o.service.time = Duration::ZERO),
    feature("rests", |o| o.sessions.rests = 0.0),
    feature("reads", |o| o.workload.mix[0] = 0),
    feature("sets", |o| o.workload.mix[1] = 0),
    feature("cas", |o| o.workload.mix[2] = 0),
    feature("direct-reads", |o| o.clients.direct_reads = false),
    feature("tables", |o| o.service.tables = None),
    feature("bundles", |o| o.clients.bundles = None),
    feature("session-limits", |o| {
        let limits = hovercraft_core::session::SessionLimits::default();
        o.sessions.expiry = limits.session_expiry;
        o.sessions.count_max = limits.sessions_max;
        o.sessions.reply_cache_bytes_max = ENOUGH_FOR_ALL_REPLIES;
        o.sessions.seq_window = limits.seq_window;
    }),
    feature("short-log", |o| {
        o.disks.evicts_early = false;
        o.limits.retained_entries_max = hovercraft_core::Limits::default().retention.entries_max
    }),
    feature("snapshots", |o| {
        o.limits.snapshot_after = hovercraft_core::Limits::default().snapshots.after_entries
    }),
    feature("small-limits", |o| {
        let limits = hovercraft_core::Limits::default();
        o.limits.replier_queue_max = limits.replier_queue_max;
        o.limits.window_entries_max = limits.window_entries_max;
        o.limits.batch_entries_max = limits.batch_entries_max;
        o.limits.chunks_max = limits.snapshots.chunks_in_flight_max;
        o.limits.held_entries_max = limits.snapshots.hold_entries_max;
        o.limits.unordered_max = limits.unordered.count_max;
        o.limits.order_age_max = hovercraft_core::Timing::default().order_age_max;
        o.limits.fetches_max = limits.fetch.in_flight_max;
    }),
];

pub(crate) fn feature_names() -> Vec<&'static str> {
    FEATURES.iter().map(|feature| feature.name).collect()
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Quantity {
    pub(crate) name: &'static str,
    /// Suffix of the value, or empty for a count.
    pub(crate) unit: &'static str,
    pub(crate) min: u64,
    pub(crate) max: u64,
    get: fn(&Options) -> u64,
    set: fn(&mut Options, u64),
}

impl Quantity {
    pub(crate) fn value_in(&self, options: &Options) -> u64 {
        (self.get)(options)
    }
}

pub(crate) const QUANTITIES: &[Quantity] = &[
    Quantity {
        name: "fault-time",
        unit: "us",
        min: 1_000,
        max: 60_000_000,
        get: |o| o.schedule.fault_time.as_micros() as u64,
        set: |o, micros| o.schedule.fault_time = Duration::from_micros(micros),
    },
    count(
        "operations",
        1,
        100_000,
        |o| o.workload.operations as u64,
        |o, n| o.workload.operations = n as usize,
    ),
    count(
        "clients",
        1,
        100,
        |o| o.clients.with_sessions as u64,
        |o, n| o.clients.with_sessions = n as usize,
    ),
    count(
        "nodes",
        1,
        9,
        |o| o.cluster.nodes.into(),
        |o, n| o.set_nodes(n as u16),
    ),
    count(
        "spares",
        0,
        5,
        |o| o.cluster.spares.into(),
        |o, n| o.cluster.spares = n as u16,
    ),
    count(
        "pipeline",
        1,
        1_000,
        |o| o.workload.pipeline as u64,
        |o, n| o.workload.pipeline = n as usize,
    ),
    count(
        "registers",
        1,
        1_000,
        |o| o.workload.registers,
        |o, n| o.workload.registers = n,
    ),
];

const fn count(
    name: &'static str,
    min: u64,
    max: u64,
    get: fn(&Options) -> u64,
    set: fn(&mut Options, u64),
) -> Quantity {
    Quantity {
        name,
        unit: "",
        min,
        max,
        get,
        set,
    }
}

/// Changes to the options generated from a seed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Overrides {
    mode: Option<Mode>,
    without: BTreeSet<&'static str>,
    /// Keyed by index into [`QUANTITIES`].
    with: BTreeMap<usize, u64>,
    faults: Option<BTreeSet<FaultId>>,
}

/// An invalid value for `--without` or `--with`.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OverrideError {
    /// The simulation has no such feature.
    #[error("unknown feature '{name}'; use `all` or one of: {}", .known.join(", "))]
    UnknownFeature {
        /// The name as given.
        name: String,
        /// The features that the simulation has.
        known: Vec<&'static str>,
    },
    /// A quantity was given without `=`.
    #[error("expected name=value, not '{0}'")]
    MissingValue(String),
    /// There is no quantity with this name.
    #[error("unknown quantity '{0}'; use one of: {names}", names = quantity_names())]
    UnknownQuantity(String),
    /// A quantity's value is malformed or out of range.
    #[error("{name} must be from {min}{unit} to {max}{unit}")]
    OutOfRange {
        /// The quantity's name.
        name: String,
        /// The smallest valid value.
        min: u64,
        /// The largest valid value.
        max: u64,
        /// The unit of both bounds, or empty for a count.
        unit: &'static str,
    },
}

fn quantity_names() -> String {
    let names: Vec<_> = QUANTITIES.iter().map(|quantity| quantity.name).collect();
    names.join(", ")
}

impl Overrides {
    /// Sets the mode.
    pub fn set_mode(&mut self, mode: Mode) {
        self.mode = Some(mode);
    }

    /// Disables the feature `name`.
    ///
    /// Pass `all` to disable every feature in `known`, or prefix a name with `+` to re-enable it.
    ///
    /// # Errors
    /// Fails if the feature is not in `known`.
    pub fn disable(&mut self, known: &[&'static str], name: &str) -> Result<(), OverrideError> {
        if name == "all" {
            self.without.extend(known);
            return Ok(());
        }

        let bare_name = name.trim_start_matches('+');
        let Some(feature) = known.iter().find(|known| **known == bare_name) else {
            return Err(OverrideError::UnknownFeature {
                name: name.to_owned(),
                known: known.to_vec(),
            });
        };

        if name.starts_with('+') {
            self.without.remove(feature);
        } else {
            self.without.insert(feature);
        }
        Ok(())
    }

    /// Returns whether the feature `name` is disabled.
    pub fn is_disabled(&self, name: &str) -> bool {
        self.without.contains(name)
    }

    /// Sets a quantity given as `name=value`, failing if the name is unknown or the value is out of
    /// range.
    pub fn set_quantity(&mut self, text: &str) -> Result<(), OverrideError> {
        let (name, value) = text
            .split_once('=')
            .ok_or_else(|| OverrideError::MissingValue(text.to_owned()))?;
        let Some(index) = QUANTITIES.iter().position(|quantity| quantity.name == name) else {
            return Err(OverrideError::UnknownQuantity(name.to_owned()));
        };

        let Quantity { unit, min, max, .. } = QUANTITIES[index];
        let parsed = if unit.is_empty() {
            value.parse().ok()
        } else {
            parse_micros(value)
        };
        let Some(value) = parsed.filter(|value| (min..=max).contains(value)) else {
            return Err(OverrideError::OutOfRange {
                name: name.to_owned(),
                min,
                max,
                unit,
            });
        };

        self.with.insert(index, value);
        Ok(())
    }

    /// Adds `fault` to the allowlist of temporary faults. Once there is an allowlist, all other
    /// faults are skipped.
    pub fn keep_fault(&mut self, fault: FaultId) {
        self.faults.get_or_insert_default().insert(fault);
    }

    /// Skips all temporary faults, except those passed to [`keep_fault`](Self::keep_fault) later.
    pub fn skip_all_faults(&mut self) {
        self.faults = Some(BTreeSet::new());
    }

    /// Generates the options for `seed` and applies the overrides.
    pub fn generate(&self, seed: u64) -> Options {
        let mut options = Options::generate(seed);
        for (&index, &value) in &self.with {
            (QUANTITIES[index].set)(&mut options, value);
        }
        if let Some(mode) = self.mode {
            options.set_mode(mode);
        }
        for feature in FEATURES {
            if self.is_disabled(feature.name) {
                (feature.disable)(&mut options);
            }
        }
        options.schedule.only = self.faults.clone();
        options
    }

    pub(crate) fn without(&self, feature: &'static str) -> Self {
        let mut smaller = self.clone();
        smaller.without.insert(feature);
        smaller
    }

    pub(crate) fn with_all_features(&self) -> Self {
        Self {
            without: BTreeSet::new(),
            ..self.clone()
        }
    }

    /// `quantity` is an index into `QUANTITIES`.
    pub(crate) fn with(&self, quantity: usize, value: u64) -> Self {
        let mut smaller = self.clone();
        smaller.with.insert(quantity, value);
        smaller
    }

    pub(crate) fn with_only_faults(&self, faults: BTreeSet<FaultId>) -> Self {
        Self {
            faults: Some(faults),
            ..self.clone()
        }
    }
}

impl fmt::Display for Overrides {
    /// Formats the overrides as command-line arguments, each with a leading space.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(mode) = self.mode {
            write!(f, " --mode {}", mode.name())?;
        }

        write_list(f, "without", &self.without)?;
        let quantities = self.with.iter().map(|(&index, value)| {
            let Quantity { name, unit, .. } = QUANTITIES[index];
            format!("{name}={value}{unit}")
        });
        write_list(f, "with", quantities)?;

        match &self.faults {
            None => Ok(()),
            Some(faults) if faults.is_empty() => write!(f, " --faults none"),
            Some(faults) => write_list(f, "faults", faults),
        }
    }
}

fn write_list(
    f: &mut fmt::Formatter<'_>,
    name: &str,
    items: impl IntoIterator<Item = impl ToString>,
) -> fmt::Result {
    let items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    if items.is_empty() {
        return Ok(());
    }
    write!(f, " --{name} {}", items.join(","))
}

fn parse_micros(text: &str) -> Option<u64> {
    let unit_start = text.find(|c: char| !c.is_ascii_digit())?;
    let (number, unit) = text.split_at(unit_start);
    let micros_per_unit = match unit {
        "us" => 1,
        "ms" => 1_000,
        "s" => 1_000_000,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(micros_per_unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_quantity_changes_some_run() {
        let none = Overrides::default();
        for (index, quantity) in QUANTITIES.iter().enumerate() {
            for seed in 0..50 {
                let smaller = none.with(index, quantity.min).generate(seed);
                assert_eq!(
                    quantity.value_in(&smaller),
                    quantity.min,
                    "{}",
                    quantity.name
                );
            }
        }
    }

    #[test]
    fn options_of_a_smaller_cluster_refer_only_to_its_nodes() {
        let mut overrides = Overrides::default();
        overrides.set_quantity("nodes=2").unwrap();
        for seed in 0..200 {
            let options = overrides.generate(seed);
            assert!(
                options.processes.kills == 0
                    && options
                        .network
                        .deaf
                        .is_none_or(|id| id <= options.cluster.nodes)
            );
            assert_eq!(
                options.network.receiver_loss.len(),
                usize::from(options.cluster.nodes)
            );
        }
        overrides.set_mode(Mode::Unreplicated);
        overrides.disable(&feature_names(), "router").unwrap();
        assert_eq!(overrides.generate(1).cluster.nodes, 1);
    }
}
