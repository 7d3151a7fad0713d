//! What a program offers, with the types of its services erased.

use std::process::ExitCode;

#[cfg(feature = "bench")]
use hovercraft_bench::workload::Workloads;
use hovercraft_commands::{Catalog, Command};
#[cfg(feature = "sim")]
use hovercraft_sim::Simulations;

/// The services and commands of a program, with one field for each crate that implements commands.
pub(crate) struct Contents {
    pub(crate) catalog: Catalog,
    #[cfg(feature = "bench")]
    pub(crate) workloads: Workloads,
    #[cfg(feature = "bench")]
    pub(crate) bench_command: fn(Workloads) -> Command,
    #[cfg(feature = "sim")]
    pub(crate) simulations: Simulations,
}

impl Contents {
    pub(crate) fn new() -> Self {
        Self {
            catalog: Catalog::default(),
            #[cfg(feature = "bench")]
            workloads: Workloads::default(),
            #[cfg(feature = "bench")]
            bench_command: hovercraft_bench::command,
            #[cfg(feature = "sim")]
            simulations: Simulations::default(),
        }
    }

    /// Adds the commands of the enabled features, and runs the one that the arguments of this
    /// process name. `name` is the name of the program.
    pub(crate) fn run(mut self, name: String) -> ExitCode {
        hovercraft_engines::install();
        let optional: Vec<Command> = vec![
            #[cfg(feature = "http")]
            hovercraft_http::command(),
            #[cfg(feature = "top")]
            hovercraft_top::command(),
            #[cfg(feature = "sim")]
            hovercraft_sim::command(self.simulations),
            #[cfg(feature = "bench")]
            (self.bench_command)(self.workloads),
        ];
        self.catalog.commands.extend(optional);
        hovercraft_commands::run(name, self.catalog, std::env::args_os().collect())
    }
}
