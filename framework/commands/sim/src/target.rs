//! The service whose clusters `sim` simulates.

use std::sync::OnceLock;

use hovercraft_commands::AnyApp;
use hovercraft_commands::catalog::{Catalog, catalog};
use hovercraft_commands::naming::program_name;
use hovercraft_commands::output::Failure;
use simulator::Simulation;
use simulator::swarm::{Case, Overrides};

/// The simulations of a program.
#[derive(Default)]
pub struct Simulations {
    /// The simulation that `sim` runs without `--app`. With `None` it is that of the first service.
    pub default: Option<Simulation>,
    /// Names of services, each with its simulation.
    pub of_apps: Vec<(String, Simulation)>,
}

/// The simulations that the `sim` command can run for this program's services. The parser of
/// `--app` needs them before any command runs.
static SIMULATIONS: OnceLock<Simulations> = OnceLock::new();

impl Simulations {
    /// Registers these simulations globally, as the ones that the `sim` command of this process can
    /// run.
    ///
    /// # Panics
    /// If it is called a second time in this process.
    pub fn install(self) {
        assert!(SIMULATIONS.set(self).is_ok(), "a process runs one program");
    }
}

/// Returns the simulation of the service with this name, or with `None` the default simulation.
fn simulation_of(app: Option<&str>) -> Option<&'static Simulation> {
    let simulations = SIMULATIONS.get()?;
    simulations
        .default
        .as_ref()
        .filter(|_| app.is_none())
        .or_else(|| {
            let app = app.or(catalog().default_app())?;
            simulations
                .of_apps
                .iter()
                .find(|(name, _)| name == app)
                .map(|(_, simulation)| simulation)
        })
}

/// Returns the services that have a simulation.
fn simulated() -> impl Iterator<Item = &'static AnyApp> {
    catalog()
        .apps
        .iter()
        .filter(|app| simulation_of(Some(&app.name)).is_some())
}

/// Returns the help of `--app`, whose default depends on the application.
fn app_help() -> String {
    let has_own_default = SIMULATIONS
        .get()
        .is_some_and(|simulations| simulations.default.is_some());
    let default = match catalog().default_app() {
        Some(app) if !has_own_default => app,
        _ => "a built-in test service",
    };
    format!("Service of the simulated clusters [default: {default}]")
}

/// Option that selects the service.
#[derive(clap::Args, Debug)]
pub(crate) struct TargetArgs {
    #[arg(long, help = app_help(), value_parser = Catalog::names(simulated()), hide = simulated().count() < 2)]
    app: Option<String>,
}

/// The simulation of the selected service, with the value of `--app` that selects it.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) simulation: &'a Simulation,
    app: Option<&'a str>,
}

impl TargetArgs {
    /// Returns the selected service.
    pub(crate) fn target(&self) -> Result<Target<'_>, Failure> {
        let app = self.app.as_deref();
        let simulation = simulation_of(app);
        let simulation =
            simulation.ok_or_else(|| Failure::usage("this program has no service to simulate"))?;
        Ok(Target { simulation, app })
    }
}

impl<'a> Target<'a> {
    /// Selects `simulation` as the service to simulate, as if no `--app` option was given.
    #[cfg(test)]
    pub(crate) const fn new(simulation: &'a Simulation) -> Self {
        Self {
            simulation,
            app: None,
        }
    }

    /// Returns the options that select the runs of a swarm besides its seed, with a space before
    /// each.
    pub(crate) fn swarm_options(&self, overrides: &Overrides) -> String {
        let app = self
            .app
            .map(|app| format!(" --app {app}"))
            .unwrap_or_default();
        format!("{app}{overrides}")
    }

    /// Returns the command that repeats a run.
    pub(crate) fn replay_command(&self, case: &Case) -> String {
        let app = self
            .app
            .map(|app| format!("--app {app} "))
            .unwrap_or_default();
        let command = format!(
            "{} sim replay {app}{}",
            program_name(),
            self.simulation.arguments(case)
        );
        #[cfg(feature = "mutations")]
        if let Some(mutation) = hovercraft_core::mutation::active() {
            return format!("{command} --mutation {mutation}");
        }
        command
    }
}

/// Returns a simulation for tests of the commands.
#[cfg(test)]
pub(crate) fn registers() -> Simulation {
    use simulator::rand::Rng;
    use simulator::rand::rngs::SmallRng;
    use simulator::registers::Request;
    use simulator::{Registers, check};

    let draw = |rng: &mut SmallRng, _: &_| Request::Add(0, rng.random_range(1..1 << 40)).encode();
    check(Registers::default).encoded_requests(draw).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_options_of_a_swarm_name_its_service() {
        let simulation = registers();
        let locks = Target {
            simulation: &simulation,
            app: Some("locks"),
        };
        assert_eq!(locks.swarm_options(&Overrides::default()), " --app locks");
        assert_eq!(
            Target::new(&simulation).swarm_options(&Overrides::default()),
            ""
        );
    }
}
