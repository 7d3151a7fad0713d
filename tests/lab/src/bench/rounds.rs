//! The rounds of `against-redis`, `clients` and `http`: systems take turns at the same writes, and
//! each is compared with the first.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_bench::scale::gains::or_dash;
use hovercraft_bench::spread::Spread;
use hovercraft_bench::system::GroupArgs;
use hovercraft_bench::{json_report, parse_seconds};
use hovercraft_commands::args::{DurabilityArg, ModeArg};
use hovercraft_commands::cluster_files::ClusterFiles;
use hovercraft_commands::local::{self, LocalCluster};
use hovercraft_commands::output::{Failure, Table, group_digits, pluralize, say, tell};
use hovercraft_commands::processes::{Events, NodeCommand, Process};
use hovercraft_commands::reports;
use hovercraft_config::{ClientOptions, Durability};
use hovercraft_kv::Request;
use hovercraft_measure::latencies::Latencies;
use hovercraft_measure::machine::Machine;
use hovercraft_platform::process;
use serde::{Deserialize, Serialize};
use serde_json::json;

const RECORDS: u64 = 200_000;
pub(super) const VALUE: &str = "twenty-four bytes a pair";
/// Coprime to [`RECORDS`]. Writing the keys in order would favor an ordered store.
const KEY_STRIDE: u64 = 7919;

/// Returns each key once, in scattered order.
pub(super) fn keys() -> impl Iterator<Item = String> {
    (0..RECORDS).map(|number| format!("user{:012}", number * KEY_STRIDE % RECORDS))
}

/// Returns a request to `kv` for each of the [`keys`].
pub(super) fn sets() -> Vec<Bytes> {
    let set = |key: String| {
        let key = Bytes::from(key);
        let value = Bytes::from_static(VALUE.as_bytes());
        Request::Set { key, value }.encode()
    };
    keys().map(set).collect()
}

#[derive(clap::Args, Debug)]
pub(super) struct RoundsArgs {
    /// Number of rounds, 1 to 100.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = clap::value_parser!(u32).range(1..=100)
    )]
    rounds: u32,
    /// Which failures an acknowledged write survives.
    #[arg(long, value_enum, default_value = "sync")]
    pub(super) durability: DurabilityArg,
    /// Warm-up time before each measurement, in seconds. It also creates the records.
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, default_value = "2")]
    warm_up: Duration,
    /// Duration of each measurement, in seconds. It should span several checkpoints.
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, default_value = "10")]
    duration: Duration,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

impl RoundsArgs {
    /// Measures each of the named `systems` once per round, and prints the result. `front` is what
    /// the table calls the process in front of the servers.
    pub(super) fn compare<S: Copy>(
        &self,
        load: &str,
        front: &str,
        systems: &[(&str, S)],
        measure: impl Fn(S, &Events) -> Result<Sample, Failure>,
    ) -> Result<ExitCode, Failure> {
        hovercraft_platform::require_linux("measuring CPU time").map_err(Failure::usage)?;
        let machine = Machine::current();
        let events = Events::listen()?;

        let mut samples = vec![Vec::new(); systems.len()];
        for round in 1..=self.rounds {
            for (&(name, system), samples) in systems.iter().zip(&mut samples) {
                let sample = measure(system, &events)?;
                if events.take_stop() {
                    return Err(Failure::interrupted());
                }
                tell(format_args!(
                    "round {round} of {}: {name}: {} writes/s",
                    self.rounds,
                    group_digits(sample.rate as u64)
                ));
                samples.push(sample);
            }
        }

        let rows: Vec<_> = systems
            .iter()
            .zip(&samples)
            .map(|(&(name, _), rounds)| Row::new(name, rounds, &samples[0]))
            .collect();
        let load = format!(
            "{} records of {} B; {}; {load}; {} of {} s",
            group_digits(RECORDS),
            VALUE.len(),
            Durability::from(self.durability).name(),
            pluralize(self.rounds.into(), "round"),
            self.duration.as_secs_f64()
        );
        if self.json {
            let results = json!({ "load": load, "systems": rows });
            say(json_report(&machine, results));
        } else {
            say(format_args!("{machine}\n{load}\n\n{}", table(&rows, front)));
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Runs `load` for the warm-up and again for the measurement, and works out what a write costs
    /// the processes with the ids `front` and `servers`.
    pub(super) fn measure(
        &self,
        front: Option<u32>,
        servers: &[u32],
        cluster: Option<&KvCluster>,
        mut load: impl FnMut(Duration) -> Result<Answers, Failure>,
    ) -> Result<Sample, Failure> {
        if !self.warm_up.is_zero() {
            load(self.warm_up)?;
        }

        let entries = || cluster.map_or(Ok(0), KvCluster::entries);
        let entries_before = entries()?;
        let front_before = cpu_times(front.as_slice())?;
        let servers_before = cpu_times(servers)?;
        let answers = load(self.duration)?;
        let front_after = cpu_times(front.as_slice())?;
        let servers_after = cpu_times(servers)?;
        let new_entries = entries()?.saturating_sub(entries_before);
        if answers.writes == 0 {
            return Err(Failure::new("no write was answered").todo("Raise --duration."));
        }

        let writes = answers.writes as f64;
        let us_per_write = |before: &[Duration], after: &[Duration]| -> Vec<f64> {
            let spent = before.iter().zip(after);
            spent
                .map(|(before, after)| after.saturating_sub(*before).as_secs_f64() * 1e6 / writes)
                .collect()
        };
        let servers_us = us_per_write(&servers_before, &servers_after);
        Ok(Sample {
            rate: writes / answers.seconds,
            p50_us: answers.p50_us,
            p99_us: answers.p99_us,
            front_us: us_per_write(&front_before, &front_after).pop(),
            busiest_us: servers_us.iter().copied().reduce(f64::max),
            all_us: servers_us.iter().copied().reduce(|sum, us| sum + us),
            writes_per_entry: (new_entries > 0).then_some(writes / new_entries as f64),
        })
    }
}

fn cpu_times(pids: &[u32]) -> Result<Vec<Duration>, Failure> {
    pids.iter()
        .map(|&pid| process::cpu_time(pid).map_err(Failure::new))
        .collect()
}

/// The results of a load. Its latencies count from submission.
#[derive(Debug, Deserialize)]
pub(super) struct Answers {
    writes: u64,
    seconds: f64,
    p50_us: f64,
    p99_us: f64,
}

impl Answers {
    pub(super) fn new(writes: u64, elapsed: Duration, latencies: &Latencies) -> Self {
        let summary = latencies.summary();
        Self {
            writes,
            seconds: elapsed.as_secs_f64(),
            p50_us: summary.p50_us,
            p99_us: summary.p99_us,
        }
    }
}

/// One system's result in one round.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Sample {
    /// Writes per second.
    rate: f64,
    p50_us: f64,
    p99_us: f64,
    /// CPU time per write of the client or the HTTP server.
    front_us: Option<f64>,
    /// CPU time per write of the busiest server, and of all.
    busiest_us: Option<f64>,
    all_us: Option<f64>,
    writes_per_entry: Option<f64>,
}

#[derive(Debug, Serialize)]
struct Row<'a> {
    name: &'a str,
    /// The rate relative to the first system in the same round, because the speed of a shared
    /// machine drifts.
    ratio: Spread,
    rounds: &'a [Sample],
}

/// Selects a column of the table.
type Figure = fn(&Sample) -> Option<f64>;

impl<'a> Row<'a> {
    fn new(name: &'a str, rounds: &'a [Sample], baseline: &[Sample]) -> Self {
        let ratios: Vec<f64> = rounds
            .iter()
            .zip(baseline)
            .map(|(own, baseline)| own.rate / baseline.rate)
            .collect();
        Self {
            name,
            ratio: Spread::of(&ratios).expect("there is at least one round"),
            rounds,
        }
    }

    fn median(&self, figure: Figure) -> Option<f64> {
        let values: Vec<f64> = self.rounds.iter().filter_map(figure).collect();
        Spread::of(&values).map(|spread| spread.median)
    }
}

fn table(rows: &[Row<'_>], front: &str) -> Table {
    let column = |name: &str, decimals: usize, figure: Figure| (name.to_owned(), decimals, figure);
    let mut columns = vec![
        column("p50 µs", 0, |round| Some(round.p50_us)),
        column("p99 µs", 0, |round| Some(round.p99_us)),
        column(&format!("{front} µs"), 2, |round| round.front_us),
        column("busiest node µs", 2, |round| round.busiest_us),
        column("all nodes µs", 2, |round| round.all_us),
        column("writes per entry", 1, |round| round.writes_per_entry),
    ];
    columns.retain(|&(_, _, figure)| rows.iter().any(|row| row.median(figure).is_some()));

    let mut header = vec!["system", "writes/s", "ratio", "range"];
    header.extend(columns.iter().map(|(name, ..)| name.as_str()));
    let mut table = Table::new(&header);
    for row in rows {
        let rate = row.median(|round| Some(round.rate));
        let mut cells = vec![
            row.name.to_owned(),
            or_dash(rate.map(|rate| group_digits(rate as u64))),
            format!("{:.2}", row.ratio.median),
            format!("{:.2} to {:.2}", row.ratio.least, row.ratio.most),
        ];
        for &(_, decimals, figure) in &columns {
            let value = row.median(figure);
            cells.push(or_dash(value.map(|value| format!("{value:.decimals$}"))));
        }
        table.row(cells);
    }
    table
}

/// Node processes of the key-value store. Dropping it kills them.
#[derive(Debug)]
pub(super) struct KvCluster {
    cluster: LocalCluster,
    config_file: PathBuf,
}

impl KvCluster {
    /// Starts one unreplicated node, or a replicated cluster of several, and waits until it's
    /// ready.
    pub(super) fn start(
        nodes: u16,
        durability: DurabilityArg,
        may_spin: bool,
        events: &Events,
    ) -> Result<Self, Failure> {
        let mode = if nodes == 1 {
            ModeArg::Unreplicated
        } else {
            ModeArg::Hovercraft
        };
        let files = ClusterFiles::temporary()?;
        let config_file = files.config();
        let group = GroupArgs::new(mode, nodes, durability);
        let (mut config, ports) = group.config(None, &files)?;
        if !may_spin {
            config.spin_us = 0;
        }

        let command = NodeCommand::ThisBinary("kv");
        let mut cluster = LocalCluster::start(config, Some(ports), files, command)?;
        cluster
            .wait_ready(events)?
            .ok_or_else(Failure::interrupted)?;
        Ok(Self {
            cluster,
            config_file,
        })
    }

    pub(super) fn config_file(&self) -> &Path {
        &self.config_file
    }

    pub(super) fn client_options(&self) -> ClientOptions {
        self.cluster.client_options()
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.cluster.nodes.values().map(Process::pid).collect()
    }

    /// Returns how many requests have been given a log entry. A bundle is one request.
    fn entries(&self) -> Result<u64, Failure> {
        let ids: Vec<u16> = self.cluster.nodes.keys().copied().collect();
        let mut entries = 0;
        // Any node may have been the leader.
        for report in local::query_statuses(&self.client_options(), &ids) {
            entries += reports::counter(&report.map_err(Failure::new)?, "node.requests_ordered");
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_is_taken_within_each_round() {
        let sample = |rate| Sample {
            rate,
            p50_us: 1.0,
            p99_us: 2.0,
            front_us: None,
            busiest_us: None,
            all_us: None,
            writes_per_entry: None,
        };
        let baseline = [100.0, 200.0, 400.0].map(sample);
        let rounds = [300.0, 100.0, 400.0].map(sample);

        // The medians of the rates would give 1.5.
        let Spread {
            median,
            least,
            most,
        } = Row::new("system", &rounds, &baseline).ratio;
        assert_eq!([median, least, most], [1.0, 0.5, 3.0]);
    }
}
