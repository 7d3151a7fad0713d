//! Changes to the options that a seed draws. They restrict a swarm, or make a failing run smaller.
//!
//! Two tables define all changes: [`FEATURES`] lists what can be left out, and [`QUANTITIES`] what
//! can be set. A new line there makes an option available to the command line, to replay commands
//! and to the shrinker. [Further phases](super::FurtherPhases) bring features of their own.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use hovercraft_core::Mode;

use super::fault_kinds::FaultId;
use super::options::Options;
use crate::world::ExitDetectionConfig;
use crate::{NetworkConfig, Simulation};

/// A feature that can be left out of a run.
#[derive(Clone, Copy, Debug)]
pub struct Feature {
    /// Name on the command line.
    pub name: &'static str,
    leave_out: fn(&mut Options),
}

const fn feature(name: &'static str, leave_out: fn(&mut Options)) -> Feature {
    Feature { name, leave_out }
}

/// All features that can be left out of a run.
pub const FEATURES: &[Feature] = &[
    feature("splits", |o| o.splits = false),
    feature("one-way", |o| o.one_way = false),
    feature("partial", |o| o.partial = false),
    feature("isolations", |o| o.isolations = false),
    feature("stragglers", |o| o.stragglers = false),
    feature("loopback", |o| o.loopback = false),
    feature("pauses", |o| o.pauses = false),
    feature("kills", |o| o.kills = 0),
    feature("unreliable-ends", |o| o.ends = ExitDetectionConfig::default()),
    feature("breaks", |o| o.breaks = false),
    feature("joins", |o| o.joins = false),
    feature("leaves", |o| o.leaves = false),
    feature("replaces", |o| o.replaces = false),
    feature("transfers", |o| o.transfers = false),
    feature("restarts", |o| o.restarts = false),
    feature("backups", |o| o.backups = false),
    feature("rollbacks", |o| o.rollbacks = false),
    feature("late-starts", |o| o.late_starts = false),
    feature("launch-crashes", |o| o.launch_crashes = 0.0),
    feature("settings", |o| o.settings = false),
    feature("upgrades", |o| o.upgrade = false),
    feature("downgrades", |o| o.downgrades = false),
    feature("holds", |o| o.holds = false),
    feature("upgrade-at-once", |o| o.upgrade_at_once = false),
    feature("cluster-ids", |o| o.cluster_ids = false),
    feature("neighbour", |o| o.neighbour = false),
    feature("slow-services", |o| o.slow_services = false),
    feature("wrong-dates", |o| o.wrong_dates = false),
    feature("small-buffers", |o| o.small_buffers = false),
    feature("large-states", |o| o.large_states = false),
    feature("schemas", |o| o.schemas = None),
    feature("panics", |o| o.panics = false),
    feature("damaged-state", |o| o.damaged_state = false),
    feature("laggards", |o| o.laggards = false),
    feature("snapshot-commands", |o| o.snapshot_commands = false),
    feature("intruder", |o| o.intruder = false),
    feature("anonymous", |o| o.anonymous = false),
    feature("abandons", |o| o.abandons = false),
    feature("small-windows", |o| o.small_windows = false),
    feature("few-rids", |o| o.few_rids = None),
    feature("slow-steps", |o| o.slow_steps = false),
    feature("outages", |o| o.outage = None),
    feature("tails", |o| o.tails = false),
    feature("power-losses", |o| o.power_losses = false),
    feature("vote-rot", |o| o.vote_rot = false),
    feature("batches", |o| o.turn = None),
    feature("closes", |o| o.closes = 0.0),
    feature("keep-alives", |o| o.own_expiry = None),
    feature("reminders", |o| o.reminders = 0.0),
    feature("aggregator", |o| {
        if o.mode == Mode::HovercraftPlusPlus {
            o.mode = Mode::Hovercraft;
        }
    }),
    feature("aggregator-crashes", |o| o.aggregator_crashes = false),
    feature("aggregator-pauses", |o| o.aggregator_pauses = false),
    feature("aggregator-cuts", |o| o.aggregator_cuts = false),
    feature("aggregator-twins", |o| o.aggregator_twins = false),
    feature("gateway", |o| o.gateway = None),
    feature("router", |o| {
        o.router_draw = None;
        o.set_mode(o.mode);
    }),
    feature("keys", |o| o.keys = false),
    feature("seals", |o| o.seals = false),
    feature("replays", |o| o.replays = false),
    feature("protector-clocks", |o| o.protector_clocks = false),
    feature("key-reloads", |o| o.key_reloads = false),
    feature("forgeries", |o| o.forgeries = false),
    feature("moves", |o| o.moves = false),
    feature("multicast-failures", |o| o.multicast_failures = false),
    feature("nats", |o| o.nats = false),
    feature("imposters", |o| o.imposters = 0.0),
    feature("gateway-crashes", |o| o.gateway_crashes = false),
    feature("gateway-pauses", |o| o.gateway_pauses = false),
    feature("gateway-cuts", |o| o.gateway_cuts = false),
    feature("unicast", |o| o.unicast = false),
    feature("drift", |o| o.drift_ppm_max = 0),
    feature("jumps", |o| o.jump_max = Duration::ZERO),
    feature("leaps", |o| o.leaps = false),
    feature("final-leaps", |o| o.final_leaps = false),
    feature("late-commands", |o| o.late_commands = false),
    feature("stalls", |o| o.stall_max = Duration::ZERO),
    feature("disks", |o| o.disk = None),
    feature("crashes", |o| o.crashes = false),
    feature("file-crashes", |o| o.file_crashes = false),
    feature("install-crashes", |o| o.install_crashes = false),
    feature("start-crashes", |o| o.storage.start_crashes = false),
    feature("small-segments", |o| o.storage.segment_bytes = 1 << 20),
    feature("small-disks", |o| o.storage.is_small = false),
    feature("durability-os", |o| o.storage.syncs = true),
    feature("overwrites-in-place", |o| o.storage.overwrites_in_place = false),
    feature("blackouts", |o| o.blackouts = false),
    feature("disk-faults", |o| o.disk_faults = false),
    feature("slow-disks", |o| o.slow_disks = false),
    feature("loss", |o| o.network.loss = 0.0),
    feature("duplicates", |o| o.network.duplicate = 0.0),
    feature("corruption", |o| o.network.corrupt = 0.0),
    feature("jitter", |o| o.network.latency = NetworkConfig::default().latency),
    feature("spikes", |o| o.network.spikes = 0.0),
    feature("reordering", |o| o.network.reorder = 0.0),
    feature("bandwidth", |o| o.network.bandwidth = None),
    feature("processing", |o| (o.network.processing, o.slow) = (Duration::ZERO, None)),
    feature("small-sockets", |o| o.network.socket_max = NetworkConfig::default().socket_max),
    feature("receiver-loss", |o| o.receiver_loss.fill(0.0)),
    feature("deaf", |o| o.deaf = None),
    feature("plain-clients", |o| o.plain_clients = 0),
    feature("cancels", |o| o.cancels = 0.0),
    feature("large", |o| o.large = 0.0),
    feature("oversized", |o| o.oversized = 0.0),
    feature("long-replies", |o| o.long_replies = 0.0),
    feature("wrong-kinds", |o| (o.wrong_kinds, o.policy) = (0.0, None)),
    feature("lasting", |o| o.lasting = None),
    feature("steady-state", |o| o.steady_state = false),
    feature("idle", |o| o.idle = false),
    feature("distance", |o| o.distant = None),
    feature("service-time", |o| o.service_time = Duration::ZERO),
    feature("rests", |o| o.rests = 0.0),
    feature("reads", |o| o.mix[0] = 0),
    feature("sets", |o| o.mix[1] = 0),
    feature("cas", |o| o.mix[2] = 0),
    feature("direct-reads", |o| o.direct_reads = false),
    feature("tables", |o| o.tables = None),
    feature("bundles", |o| o.bundles = None),
    feature("session-limits", |o| {
        let limits = hovercraft_core::session::SessionLimits::default();
        (o.session_expiry, o.sessions_max) = (limits.session_expiry, limits.sessions_max);
        o.reply_cache_bytes_max = super::workload::ENOUGH_FOR_ALL_REPLIES;
        o.seq_window = limits.seq_window;
    }),
    feature("short-log", |o| o.retained_entries_max = hovercraft_core::Limits::default().retention.entries_max),
    feature("snapshots", |o| o.snapshot_after = hovercraft_core::Limits::default().snapshots.after_entries),
    feature("small-limits", |o| {
        let limits = hovercraft_core::Limits::default();
        o.replier_queue_max = limits.replier_queue_max;
        o.window_entries_max = limits.window_entries_max;
        o.batch_entries_max = limits.batch_entries_max;
        o.chunks_max = limits.snapshots.chunks_in_flight_max;
        o.held_entries_max = limits.snapshots.hold_entries_max;
        o.unordered_max = limits.unordered.count_max;
        o.order_age_max = hovercraft_core::Timing::default().order_age_max;
        o.fetches_max = limits.fetch.in_flight_max;
    }),
];

/// A numeric option of a run.
#[derive(Clone, Copy, Debug)]
pub struct Quantity {
    /// Name on the command line.
    pub name: &'static str,
    /// Unit that follows the number; empty for a count.
    pub unit: &'static str,
    /// Minimum value.
    pub least: u64,
    /// Maximum value.
    pub most: u64,
    get: fn(&Options) -> u64,
    set: fn(&mut Options, u64),
}

impl Quantity {
    /// Returns the value in these options.
    pub fn of(&self, options: &Options) -> u64 {
        (self.get)(options)
    }
}

/// All numeric options that can be set.
pub const QUANTITIES: &[Quantity] = &[
    Quantity {
        name: "fault-time",
        unit: "us",
        least: 1_000,
        most: 60_000_000,
        get: |o| o.fault_time.as_micros() as u64,
        set: |o, micros| o.fault_time = Duration::from_micros(micros),
    },
    count("operations", 1, 100_000, |o| o.operations as u64, |o, n| o.operations = n as usize),
    count("clients", 1, 100, |o| o.clients as u64, |o, n| o.clients = n as usize),
    count("nodes", 1, 9, |o| o.nodes.into(), |o, n| o.set_nodes(n as u16)),
    count("spares", 0, 5, |o| o.spares.into(), |o, n| o.spares = n as u16),
    count("pipeline", 1, 1_000, |o| o.pipeline as u64, |o, n| o.pipeline = n as usize),
    count("registers", 1, 1_000, |o| o.registers, |o, n| o.registers = n),
];

const fn count(
    name: &'static str,
    least: u64,
    most: u64,
    get: fn(&Options) -> u64,
    set: fn(&mut Options, u64),
) -> Quantity {
    Quantity { name, unit: "", least, most, get, set }
}

/// Changes to the options that a seed draws.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Overrides {
    mode: Option<Mode>,
    /// Names of the features that are left out.
    without: BTreeSet<&'static str>,
    /// Values that are set, by index into [`QUANTITIES`].
    with: BTreeMap<usize, u64>,
    faults: Option<BTreeSet<FaultId>>,
}

impl Overrides {
    /// Sets the mode.
    pub fn set_mode(&mut self, mode: Mode) {
        self.mode = Some(mode);
    }

    /// Disables the feature `name` in the runs of `simulation`. `all` disables every feature, and
    /// `+name` enables that feature again.
    ///
    /// # Errors
    /// There is no feature of this name.
    pub fn leave_out(&mut self, simulation: &Simulation, name: &str) -> Result<(), String> {
        let known = simulation.features();
        if name == "all" {
            self.without.extend(known);
            return Ok(());
        }
        let feature = known.iter().find(|known| **known == name.trim_start_matches('+'));
        let feature =
            feature.ok_or_else(|| format!("unknown feature '{name}'; use `all` or one of: {}", known.join(", ")))?;
        _ = if name.starts_with('+') { self.without.remove(feature) } else { self.without.insert(feature) };
        Ok(())
    }

    /// Returns whether the feature of this name is left out.
    pub fn leaves_out(&self, name: &str) -> bool {
        self.without.contains(name)
    }

    /// Sets a quantity, from `name=value`.
    ///
    /// # Errors
    /// There is no quantity of this name, or the value is out of range.
    pub fn set(&mut self, text: &str) -> Result<(), String> {
        let (name, value) = text.split_once('=').ok_or_else(|| format!("expected name=value, not '{text}'"))?;
        let at = QUANTITIES.iter().position(|quantity| quantity.name == name);
        let names = || QUANTITIES.iter().map(|quantity| quantity.name).collect::<Vec<_>>().join(", ");
        let at = at.ok_or_else(|| format!("unknown quantity '{name}'; use one of: {}", names()))?;
        let Quantity { unit, least, most, .. } = QUANTITIES[at];
        let parsed = if unit.is_empty() { value.parse().ok() } else { parse_micros(value) };
        let value = parsed.filter(|value| (least..=most).contains(value));
        self.with.insert(at, value.ok_or_else(|| format!("{name} must be from {least}{unit} to {most}{unit}"))?);
        Ok(())
    }

    /// Adds a temporary fault to those that the run keeps. Once this is called, all other faults
    /// are left out.
    pub fn keep(&mut self, fault: FaultId) {
        self.faults.get_or_insert_default().insert(fault);
    }

    /// Leaves out all temporary faults, except those that are kept by later calls.
    pub fn keep_none(&mut self) {
        self.faults = Some(BTreeSet::new());
    }

    /// Draws the options of a seed and applies these changes.
    pub fn draw(&self, seed: u64) -> Options {
        let mut options = Options::draw(seed);
        for (&at, &value) in &self.with {
            (QUANTITIES[at].set)(&mut options, value);
        }
        if let Some(mode) = self.mode {
            options.set_mode(mode);
        }
        for feature in FEATURES.iter().filter(|feature| self.leaves_out(feature.name)) {
            (feature.leave_out)(&mut options);
        }
        options.only = self.faults.clone();
        options
    }

    /// Returns a copy of these overrides that also leaves out `feature`.
    pub(crate) fn without(&self, feature: &'static str) -> Self {
        let mut smaller = self.clone();
        smaller.without.insert(feature);
        smaller
    }

    /// Returns a copy of these overrides that leaves out no feature.
    pub(super) fn with_all_features(&self) -> Self {
        Self { without: BTreeSet::new(), ..self.clone() }
    }

    /// Returns a copy of these overrides that sets a quantity to `value`. `quantity` is an index
    /// into `QUANTITIES`.
    pub(super) fn with(&self, quantity: usize, value: u64) -> Self {
        let mut smaller = self.clone();
        smaller.with.insert(quantity, value);
        smaller
    }

    /// Returns a copy of these overrides that keeps only these temporary faults.
    pub(super) fn only(&self, faults: BTreeSet<FaultId>) -> Self {
        Self { faults: Some(faults), ..self.clone() }
    }
}

impl fmt::Display for Overrides {
    /// Formats the changes as command-line arguments, with a space before each.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(mode) = self.mode {
            write!(f, " --mode {}", mode.name())?;
        }
        let list = |f: &mut fmt::Formatter<'_>, name, items: Vec<String>| {
            if items.is_empty() { Ok(()) } else { write!(f, " --{name} {}", items.join(",")) }
        };
        list(f, "without", self.without.iter().map(ToString::to_string).collect())?;
        let quantity =
            |(at, value): (&usize, &u64)| format!("{}={value}{}", QUANTITIES[*at].name, QUANTITIES[*at].unit);
        list(f, "with", self.with.iter().map(quantity).collect())?;
        match &self.faults {
            None => Ok(()),
            Some(faults) if faults.is_empty() => write!(f, " --faults none"),
            Some(faults) => list(f, "faults", faults.iter().map(ToString::to_string).collect()),
        }
    }
}

/// Parses a duration such as `120ms`. Returns microseconds.
fn parse_micros(text: &str) -> Option<u64> {
    let digits = text.find(|c: char| !c.is_ascii_digit())?;
    let (number, unit) = text.split_at(digits);
    let unit = match unit {
        "us" => 1,
        "ms" => 1_000,
        "s" => 1_000_000,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(unit)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swarm::Case;

    fn parse(text: &str) -> Result<Overrides, String> {
        Ok(Case::parse(&Simulation::of_registers(), &format!("--seed 1 {text}"))?.overrides)
    }

    #[test]
    fn printed_overrides_can_be_parsed() {
        for text in [
            "",
            " --mode raft --without loss,splits --with fault-time=120000us,nodes=3 --faults pause1,kill2",
            " --faults none",
        ] {
            assert_eq!(parse(text).unwrap().to_string(), text);
        }
        assert_eq!(parse("--with fault-time=120ms"), parse("--with fault-time=120000us"));
        let wrong = ["--without snow", "--with nodes=10", "--with nodes=0", "--with nodes", "--with fault-time=3"];
        for wrong in wrong.into_iter().chain(["--with snow=1", "--faults snow1", "--with fault-time=99999999999999s"]) {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn every_quantity_changes_some_run() {
        let none = Overrides::default();
        for (at, quantity) in QUANTITIES.iter().enumerate() {
            for seed in 0..50 {
                let smaller = none.with(at, quantity.least).draw(seed);
                assert_eq!(quantity.of(&smaller), quantity.least, "{}", quantity.name);
            }
        }
    }

    #[test]
    fn options_of_a_smaller_cluster_refer_only_to_its_nodes() {
        let mut overrides = Overrides::default();
        overrides.set("nodes=2").unwrap();
        for seed in 0..200 {
            let options = overrides.draw(seed);
            assert!(options.kills == 0 && options.deaf.is_none_or(|id| id <= options.nodes));
            assert_eq!(options.receiver_loss.len(), usize::from(options.nodes));
        }
        overrides.set_mode(Mode::Unreplicated);
        overrides.leave_out(&Simulation::of_registers(), "router").unwrap();
        assert_eq!(overrides.draw(1).nodes, 1);
    }
}
