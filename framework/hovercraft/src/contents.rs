use std::ffi::OsString;
use std::process::ExitCode;

#[cfg(feature = "bench")]
use hovercraft_bench::workload::Workloads;
use hovercraft_commands::nested::Invocation;
use hovercraft_commands::{Catalog, Command};
#[cfg(feature = "sim")]
use hovercraft_sim::Simulations;

#[derive(Default)]
pub(crate) struct Contents {
    pub(crate) catalog: Catalog,
    #[cfg(feature = "bench")]
    pub(crate) workloads: Workloads,
    #[cfg(feature = "sim")]
    pub(crate) simulations: Simulations,
}

impl Contents {
    pub(crate) fn run_from(self, name: &str, arguments: Vec<OsString>) -> ExitCode {
        hovercraft_commands::run(name, self.install(), arguments)
    }

    pub(crate) fn run_nested(self, name: &str, invocation: &Invocation) -> ExitCode {
        hovercraft_commands::run_nested(name, self.install(), invocation)
    }

    /// Installs the process-wide registrations, and returns the full catalog of commands.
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
            // A custom command overrides the built-in one of the same name.
            let is_overridden = catalog
                .commands
                .iter()
                .any(|custom| custom.name() == command.name());
            if !is_overridden {
                catalog.commands.push(command);
            }
        }
        catalog
    }
}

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
