//! CPU placement and scheduling options.

use std::time::Duration;

use hovercraft_commands::args::FanOutArg;
use hovercraft_commands::output::Failure;
use hovercraft_measure::generator::Options;
use hovercraft_platform::{has_linux, thread};

const CORES_MAX: usize = 1024;
const DEFAULT_SPIN_US: u64 = 20;

/// Where and how the nodes and the load run.
#[derive(clap::Args, Clone, Debug)]
pub struct PlacementArgs {
    /// Cores for nodes and load, such as 0, 0-1 or 0,2. With a single core, idle threads do not
    /// spin.
    #[arg(long, value_name = "CORES", value_parser = parse_cores, help_heading = "Where")]
    pub(crate) pin: Option<Cores>,
    /// Cores for the nodes; overrides --pin.
    #[arg(long, value_name = "CORES", value_parser = parse_cores, help_heading = "Where")]
    pub(crate) pin_nodes: Option<Cores>,
    /// Cores for the load; overrides --pin.
    #[arg(long, value_name = "CORES", value_parser = parse_cores, help_heading = "Where")]
    pub(crate) pin_load: Option<Cores>,
    /// How long an idle thread of a node or of the load polls for work before it blocks, in µs
    /// [default: 20; 0 if everything is on one core].
    #[arg(long, value_name = "US", help_heading = "Where")]
    pub(crate) spin_us: Option<u64>,
    /// Run the network threads of nodes and load with real-time priority; needs root or
    /// CAP_SYS_NICE.
    #[arg(long, help_heading = "Where")]
    pub(crate) realtime: bool,
    /// How a request reaches all nodes [default: multicast if it works on this machine, else
    /// unicast].
    #[arg(long, value_enum, help_heading = "Where")]
    pub(crate) fan_out: Option<FanOutArg>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Cores(Vec<usize>);

impl PlacementArgs {
    /// Returns the nodes' cores; empty means any.
    pub fn node_cores(&self) -> Vec<usize> {
        self.pin_nodes
            .as_ref()
            .or(self.pin.as_ref())
            .map_or_else(Vec::new, |cores| cores.0.clone())
    }

    /// Returns the load generator's cores; empty means any.
    pub fn load_cores(&self) -> Vec<usize> {
        self.pin_load
            .as_ref()
            .or(self.pin.as_ref())
            .map_or_else(Vec::new, |cores| cores.0.clone())
    }

    pub(crate) fn apply_to_generator(&self, options: Options) -> Options {
        Options {
            cores: self.load_cores(),
            realtime: self.realtime,
            spin: self.spin(),
            ..options
        }
    }

    /// How long idle threads poll before they block.
    pub fn spin(&self) -> Duration {
        let shares_one_core =
            self.node_cores().len() == 1 && self.node_cores() == self.load_cores();
        let default_us = if shares_one_core || !has_linux() {
            0
        } else {
            DEFAULT_SPIN_US
        };
        Duration::from_micros(self.spin_us.unwrap_or(default_us))
    }

    /// Runs `start` pinned to the nodes' cores, so that the processes it spawns inherit them.
    pub fn on_node_cores<T>(&self, start: impl FnOnce() -> T) -> Result<T, Failure> {
        thread::on_cores(&self.node_cores(), start).map_err(|error| {
            let hint = if has_linux() {
                "Choose cores that this machine has; `nproc` prints how many there are."
            } else {
                "Leave out the --pin options."
            };
            Failure::new(format!("cannot run on the chosen cores: {error}")).todo(hint)
        })
    }

    pub(crate) fn pinned_to_one_core(&self) -> Self {
        let first_core = match self.node_cores().first() {
            Some(&core) => core,
            None => thread::cores()
                .ok()
                .and_then(|cores| cores.first().copied())
                .unwrap_or(0),
        };
        Self {
            pin: Some(Cores(vec![first_core])),
            pin_nodes: None,
            pin_load: None,
            spin_us: None,
            ..self.clone()
        }
    }

    /// Describes the placement in one line.
    pub fn describe(&self) -> String {
        let describe_cores = |cores: &[usize]| {
            let cores: Vec<_> = cores.iter().map(usize::to_string).collect();
            if cores.is_empty() {
                "any core".to_owned()
            } else {
                format!("core {}", cores.join(", "))
            }
        };

        let nodes = describe_cores(&self.node_cores());
        let load = describe_cores(&self.load_cores());
        let spin = self.spin().as_micros();
        let priority = if self.realtime {
            " with real-time priority"
        } else {
            ""
        };
        if nodes == load {
            format!("everything on {nodes}{priority}, spinning {spin} µs")
        } else {
            format!("nodes on {nodes}, load on {load}{priority}, spinning {spin} µs")
        }
    }
}

/// Parses a list of cores and ranges, such as `0,2-3`.
fn parse_cores(text: &str) -> Result<Cores, String> {
    let invalid = || format!("{text:?} is not a list of cores; expected one such as 0, 0-1 or 0,2");
    let mut cores = Vec::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first: usize = first.trim().parse().map_err(|_| invalid())?;
        let last: usize = last.trim().parse().map_err(|_| invalid())?;
        if first > last || last >= CORES_MAX {
            return Err(invalid());
        }
        cores.extend(first..=last);
    }
    Ok(Cores(cores))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_of_cores_are_parsed() {
        assert_eq!(parse_cores("0"), Ok(Cores(vec![0])));
        assert_eq!(parse_cores("0-2,5"), Ok(Cores(vec![0, 1, 2, 5])));
        for wrong in ["", "x", "2-1", "-1", "0,", "99999"] {
            assert!(parse_cores(wrong).is_err(), "{wrong}");
        }
    }
}
