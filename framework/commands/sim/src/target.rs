use std::sync::OnceLock;

use hovercraft_commands::AnyApp;
use hovercraft_commands::catalog::{Catalog, catalog};
use hovercraft_commands::naming::binary_name;
use hovercraft_commands::output::Failure;
use simulator::Simulation;
use simulator::swarm::{Case, Overrides};

/// The simulations that a binary offers.
#[derive(Default)]
pub struct Simulations {
    /// What `sim` runs without `--app`. Defaults to the first service's simulation.
    pub default: Option<Simulation>,
    /// The simulation of each service, by name.
    pub by_app: Vec<(String, Simulation)>,
}

/// Global, because the `--app` parser needs it before any command runs.
static SIMULATIONS: OnceLock<Simulations> = OnceLock::new();

impl Simulations {
    /// Makes these simulations available to the `sim` command.
    ///
    /// # Panics
    /// Panics if called more than once in a process.
    pub fn install(self) {
        assert!(
            SIMULATIONS.set(self).is_ok(),
            "simulations are already installed"
        );
    }
}

/// Returns the named service's simulation, or the default one.
fn simulation_of(app: Option<&str>) -> Option<&'static Simulation> {
    let simulations = SIMULATIONS.get()?;
    if app.is_none()
        && let Some(default) = &simulations.default
    {
        return Some(default);
    }

    let app = app.or(catalog().default_app())?;
    simulations
        .by_app
        .iter()
        .find(|(name, _)| name == app)
        .map(|(_, simulation)| simulation)
}

fn simulated_apps() -> impl Iterator<Item = &'static AnyApp> {
    catalog()
        .apps
        .iter()
        .filter(|app| simulation_of(Some(&app.name)).is_some())
}

fn app_help() -> String {
    let has_own_default = SIMULATIONS
        .get()
        .is_some_and(|simulations| simulations.default.is_some());
    let default = match catalog().default_app() {
        Some(app) if !has_own_default => app,
        _ => "a built-in test service",
    };
    format!("Service to simulate [default: {default}]")
}

#[derive(clap::Args, Debug)]
pub(crate) struct TargetArgs {
    #[arg(
        long,
        help = app_help(),
        value_parser = Catalog::app_parser(simulated_apps()),
        hide = simulated_apps().count() < 2
    )]
    app: Option<String>,
}

#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) simulation: &'a Simulation,
    app: Option<&'a str>,
}

impl TargetArgs {
    pub(crate) fn target(&self) -> Result<Target<'_>, Failure> {
        let app = self.app.as_deref();
        let simulation = simulation_of(app)
            .ok_or_else(|| Failure::usage("this binary has no service to simulate"))?;
        Ok(Target { simulation, app })
    }
}

impl<'a> Target<'a> {
    #[cfg(test)]
    pub(crate) const fn new(simulation: &'a Simulation) -> Self {
        Self {
            simulation,
            app: None,
        }
    }

    /// Formats the options that identify a swarm, apart from its seed, each with a leading space.
    pub(crate) fn swarm_options(&self, overrides: &Overrides) -> String {
        let app = self
            .app
            .map(|app| format!(" --app {app}"))
            .unwrap_or_default();
        format!("{app}{overrides}")
    }

    pub(crate) fn replay_command(&self, case: &Case) -> String {
        let app = self
            .app
            .map(|app| format!("--app {app} "))
            .unwrap_or_default();
        let command = format!(
            "{} sim replay {app}{}",
            binary_name(),
            self.simulation.arguments(case)
        );

        #[cfg(feature = "mutations")]
        if let Some(mutation) = hovercraft_core::mutation::active() {
            return format!("{command} --mutation {mutation}");
        }
        command
    }
}

#[cfg(test)]
pub(crate) fn registers() -> Simulation {
    use simulator::rand::RngExt;
    use simulator::rand::rngs::SmallRng;
    use simulator::registers::Request;
    use simulator::{Registers, check};

    let draw = |rng: &mut SmallRng, _: &_| Request::Add(0, rng.random_range(1..1 << 40)).encode();
    check(Registers::default)
        .optional_keys()
        .encoded_requests(draw)
        .into()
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
