//! A service that a program runs, and what its commands need to know about it: [`App`].

use std::ffi::OsString;
use std::fmt;
use std::marker::PhantomData;
use std::process::ExitCode;
use std::sync::Arc;

use history::subject::Subject;
#[cfg(feature = "bench")]
use hovercraft_bench::workload::{Drawn, Workload};
use hovercraft_commands::any_app::FrontEnd;
use hovercraft_commands::versions::Candidate;
use hovercraft_commands::{AnyApp, Runnable};
use hovercraft_config::ClusterConfig;
use hovercraft_core::service::BoxError;
use rand::SeedableRng;
use rand::rngs::SmallRng;
#[cfg(feature = "sim")]
use simulator::Simulation;

use crate::contents::Contents;
use crate::subcommand::Command;

/// A service that a program runs.
///
/// ```no_run
/// # use hovercraft::App;
/// # use simulator::Registers;
/// # fn main() -> std::process::ExitCode {
/// App::new("registers", Registers::default).suggest("status").run()
/// # }
/// ```
#[must_use = "an `App` does nothing until it runs, or is added to a `Program`"]
pub struct App<S, K> {
    app: AnyApp,
    new: Arc<dyn Fn() -> S + Send + Sync>,
    #[cfg(feature = "bench")]
    workloads: Vec<Box<dyn Workload>>,
    #[cfg(feature = "sim")]
    simulation: Option<Simulation>,
    kind: PhantomData<fn(K)>,
}

impl<K: 'static, S: Runnable<K> + 'static> App<S, K> {
    /// Creates the description of a service. `new` creates its initial state, which must be the
    /// same on every node. `name` appears in `--app` and in status reports.
    pub fn new(name: impl Into<String>, new: impl Fn() -> S + Send + Sync + 'static) -> Self {
        let new = Arc::new(new);
        let create = Arc::clone(&new);
        let mut app = AnyApp::new(&name.into(), move |_| Ok(create()));
        app.candidate = Some(Candidate::new::<K, S>(new.clone()));
        Self {
            app,
            new,
            #[cfg(feature = "bench")]
            workloads: Vec::new(),
            #[cfg(feature = "sim")]
            simulation: None,
            kind: PhantomData,
        }
    }

    /// Sets the description in the help of `--app`.
    pub fn about(mut self, about: impl Into<String>) -> Self {
        self.app.about = about.into();
        self
    }

    /// Sets the command that `up` suggests when the cluster is ready, without the name of the
    /// program [default: `call` with a random request, a read if possible].
    pub fn suggest(mut self, arguments: impl Into<String>) -> Self {
        self.app.suggestion = Some(arguments.into());
        self
    }

    /// Sets the random requests that `demo`, `bench`, `sim` and `record` send. `draw` gets a random
    /// number generator and the number of the client.
    ///
    /// Without this method, [`run`](Self::run) sends random values of the request type. These are
    /// small numbers and short texts.
    pub fn requests(
        mut self,
        draw: impl Fn(&mut SmallRng, u64) -> <S as Subject<K>>::Request + Send + Sync + 'static,
    ) -> Self {
        self.app.set_requests(Arc::clone(&self.new), draw);
        self
    }

    /// Sets a function that adapts the configuration to the service, in `up` and in every node.
    pub fn configure(mut self, configure: fn(&mut ClusterConfig)) -> Self {
        self.app.configure = configure;
        self
    }

    /// Sets a function that acquires the resources of a new copy of the service, such as another
    /// process. If it returns an error, the node reports that and does not start.
    pub fn prepare(mut self, prepare: fn(&mut S, &ClusterConfig) -> Result<(), BoxError>) -> Self {
        let new = Arc::clone(&self.new);
        self.app.set_create(move |config| {
            let mut service = new();
            prepare(&mut service, config)
                .map(|()| service)
                .map_err(|error| error.to_string())
        });
        self
    }

    /// Makes `up`, the command that starts a local cluster, also start a front end: a proxy to
    /// which clients connect over TCP. To do so, `up` runs this program's
    /// [command](crate::Program::command) named `command`, with the options
    /// `--config FILE --listen ADDRESS`. The function `client` takes the proxy's TCP port, and
    /// returns the client command line that `up` suggests to the user.
    pub fn front_end(mut self, command: &'static str, client: fn(u16) -> String) -> Self {
        self.app.front_end = Some(FrontEnd { command, client });
        self
    }

    /// Adds a workload for `bench`.
    #[cfg(feature = "bench")]
    pub fn workload(mut self, workload: impl Workload + 'static) -> Self {
        self.workloads.push(Box::new(workload));
        self
    }

    /// Sets the simulation that `sim` runs, with invariants or a model. A test of the program can
    /// use the same one.
    ///
    /// Without this method, [`run`](Self::run) simulates the service with its
    /// [requests](Self::requests). A service that is only [part of a program](crate::Program::app)
    /// is not simulated then.
    ///
    /// ```no_run
    /// # use hovercraft::App;
    /// # use simulator::Registers;
    /// # fn main() -> std::process::ExitCode {
    /// App::new("registers", Registers::default)
    ///     .simulation(simulator::check(Registers::default).invariant(|registers| registers.value(7) == 0))
    ///     .run()
    /// # }
    /// ```
    #[cfg(feature = "sim")]
    pub fn simulation(mut self, simulation: impl Into<Simulation>) -> Self {
        self.simulation = Some(simulation.into());
        self
    }

    /// Runs a command-line program with only this service, under the service's name. Returns the
    /// exit code.
    ///
    /// # Panics
    /// If a program has already run in this process.
    pub fn run(self) -> ExitCode {
        self.run_from(std::env::args_os())
    }

    /// Like [`run`](Self::run), with the given arguments. See
    /// [`Program::run_from`](crate::Program::run_from).
    ///
    /// # Panics
    /// If a program has already run in this process.
    pub fn run_from(self, arguments: impl IntoIterator<Item = impl Into<OsString>>) -> ExitCode {
        let name = self.app.name.clone();
        self.into_contents()
            .run_from(&name, arguments.into_iter().map(Into::into).collect())
    }

    /// Runs a [`Command`] from your own parser with this service, and returns its exit code. See
    /// [`Program::run_command`](crate::Program::run_command).
    ///
    /// # Panics
    /// If a program has already run in this process.
    pub fn run_command(self, command: Command) -> ExitCode {
        let name = self.app.name.clone();
        self.into_contents()
            .run_nested(&name, &command.into_invocation())
    }

    /// Returns the contents of a program with only this service, with default requests and a
    /// default simulation.
    fn into_contents(mut self) -> Contents {
        // Some types have no random values. Then the commands that need requests say so.
        if self.app.requests.is_none() && S::draw(&mut SmallRng::seed_from_u64(0)).is_ok() {
            self = self.requests(|rng, _| {
                S::draw(rng).unwrap_or_else(|why| panic!("no random request: {why}"))
            });
        }
        #[cfg(feature = "sim")]
        if self.simulation.is_none() {
            let new = Arc::clone(&self.new);
            let check = simulator::check::<S, K>(move || new());
            self.simulation = Some(Simulation::from(match self.app.requests.clone() {
                None => check,
                Some(draw) => {
                    check.encoded_requests(move |rng, client| draw(rng, client.number() as u64).1)
                }
            }));
        }

        let mut contents = Contents::default();
        self.add_to(&mut contents);
        contents
    }

    /// Erases the type of the service, and adds it to a program.
    pub(crate) fn add_to(self, contents: &mut Contents) {
        #[cfg(feature = "bench")]
        {
            let drawn = self
                .app
                .requests
                .clone()
                .map(|draw| -> Box<dyn Workload> { Box::new(Drawn(draw)) });
            let workloads = self.workloads.into_iter().chain(drawn);
            contents
                .workloads
                .of_apps
                .extend(workloads.map(|workload| (self.app.name.clone(), workload)));
        }
        #[cfg(feature = "sim")]
        if let Some(simulation) = self.simulation {
            contents
                .simulations
                .of_apps
                .push((self.app.name.clone(), simulation));
        }
        contents.catalog.apps.push(self.app);
    }
}

impl<S, K> fmt::Debug for App<S, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("App")
            .field("name", &self.app.name)
            .finish_non_exhaustive()
    }
}

impl<S, K> App<S, K> {
    pub(crate) const fn erased_mut(&mut self) -> &mut AnyApp {
        &mut self.app
    }
}
