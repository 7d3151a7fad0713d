//! The service whose clusters `sim` simulates.

use simulator::Simulation;
use simulator::swarm::Case;

use crate::catalog::{Catalog, catalog};
use crate::output::Failure;
use crate::words::program_name;

/// Option that selects the service.
#[derive(clap::Args, Debug)]
pub(super) struct TargetArgs {
    /// Service of the simulated clusters [default: the one with which this program tests itself].
    #[arg(long, value_parser = Catalog::names(catalog().simulated()), hide = catalog().simulated().count() < 2)]
    app: Option<String>,
}

/// A service, with the arguments that select it.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) simulation: &'a dyn Simulation,
    app: Option<&'a str>,
}

impl TargetArgs {
    /// Returns the selected service.
    pub(super) fn target(&self) -> Result<Target<'_>, Failure> {
        let app = self.app.as_deref();
        let simulation = catalog().simulation_of(app);
        let simulation = simulation.ok_or_else(|| Failure::usage("this program has no service to simulate"))?;
        Ok(Target { simulation, app })
    }
}

impl<'a> Target<'a> {
    /// Returns the service with which this program tests itself.
    #[cfg(any(test, feature = "mutations"))]
    pub(super) const fn new(simulation: &'a dyn Simulation) -> Self {
        Self { simulation, app: None }
    }

    /// Returns the command that repeats a run.
    pub(super) fn replay_command(&self, case: &Case) -> String {
        let app = self.app.map(|app| format!("--app {app} ")).unwrap_or_default();
        let command = format!("{} sim replay {app}{case}", program_name());
        #[cfg(feature = "mutations")]
        if let Some(mutation) = hovercraft_core::mutation::active() {
            return format!("{command} --mutation {mutation}");
        }
        command
    }
}
