//! What a program offers, with the types of its services erased.

use std::ffi::OsString;
use std::process::ExitCode;

#[cfg(feature = "bench")]
use hovercraft_bench::workload::Workloads;
use hovercraft_commands::nested::Invocation;
use hovercraft_commands::{Catalog, Command};
#[cfg(feature = "sim")]
use hovercraft_sim::Simulations;

/// The services and commands of a program, with one field for each crate that implements commands.
#[derive(Default)]
pub(crate) struct Contents {
    pub(crate) catalog: Catalog,
    #[cfg(feature = "bench")]
    pub(crate) workloads: Workloads,
    #[cfg(feature = "sim")]
    pub(crate) simulations: Simulations,
}

impl Contents {
    /// Runs the command that `arguments` name. `name` is the name of the program.
    pub(crate) fn run_from(self, name: &str, arguments: Vec<OsString>) -> ExitCode {
        hovercraft_commands::run(name, self.install(), arguments)
    }

    /// Runs a command that a host's parser has recognized.
    pub(crate) fn run_nested(self, name: &str, invocation: &Invocation) -> ExitCode {
        hovercraft_commands::run_nested(name, self.install(), invocation)
    }

    /// Makes these the contents of this process, and returns the catalog with all commands.
    fn install(self) -> Catalog {
        hovercraft_engines::install();
        #[cfg(feature = "xdp")]
        crate::datapath::register_xdp();
        #[cfg(feature = "bench")]
        self.workloads.install();
        #[cfg(feature = "sim")]
        self.simulations.install();

        let mut catalog = self.catalog;
        for command in optional_commands() {
            // The program's own command replaces the standard one.
            if catalog
                .commands
                .iter()
                .all(|own| own.name() != command.name())
            {
                catalog.commands.push(command);
            }
        }
        catalog
    }
}

/// Returns the commands of the enabled features.
pub(crate) fn optional_commands() -> Vec<Command> {
    vec![
        #[cfg(feature = "http")]
        hovercraft_http::command(),
        #[cfg(feature = "top")]
        hovercraft_top::command(),
        #[cfg(feature = "sim")]
        hovercraft_sim::command(),
        #[cfg(feature = "bench")]
        hovercraft_bench::command(),
    ]
}
