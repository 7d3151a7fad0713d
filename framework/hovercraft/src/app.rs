use std::ffi::OsString;
use std::fmt;
use std::marker::PhantomData;
use std::process::ExitCode;
use std::sync::Arc;

use history::subject::Subject;
#[cfg(feature = "bench")]
use hovercraft_bench::workload::{RandomWorkload, Workload};
use hovercraft_commands::any_app::{Create, FrontEnd};
use hovercraft_commands::{AnyApp, Runnable};
use hovercraft_config::ClusterConfig;
use hovercraft_core::service::BoxError;
use rand::SeedableRng;
use rand::rngs::SmallRng;
#[cfg(feature = "sim")]
use simulator::Simulation;

use crate::contents::Contents;
use crate::subcommand::Command;

/// A service with its settings for the command-line tools. [Run](Self::run) it alone, or add it to
/// a [`Program`](crate::Program) with other services.
///
/// ```no_run
/// # use hovercraft::App;
/// # #[derive(Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter { count: u64 }
/// # #[hovercraft::service]
/// # impl Counter { pub fn add(&mut self, n: u64) -> u64 { self.count += n; self.count } }
/// # fn main() -> std::process::ExitCode {
/// App::new("counter", Counter::default).suggest("status").run()
/// # }
/// ```
#[must_use = "an `App` does nothing until it runs, or is added to a `Program`"]
pub struct App<S, K> {
    app: AnyApp,
    new: Arc<dyn Fn() -> S + Send + Sync>,
    prepare: fn(&mut S, &ClusterConfig) -> Result<(), BoxError>,
    #[cfg(feature = "bench")]
    workloads: Vec<Box<dyn Workload>>,
    #[cfg(feature = "sim")]
    simulation: Option<Simulation>,
    kind: PhantomData<fn(K)>,
}

impl<K: 'static, S: Runnable<K> + 'static> App<S, K> {
    /// Creates an app for the service that `new` builds.
    ///
    /// `new` must return the same initial state on every node. `name` identifies the service in
    /// `--app` and in status reports.
    pub fn new(name: impl Into<String>, new: impl Fn() -> S + Send + Sync + 'static) -> Self {
        let new = Arc::new(new);
        let create = Arc::clone(&new);
        Self {
            app: AnyApp::new(&name.into(), move |_| Ok(create())),
            new,
            prepare: |_, _| Ok(()),
            #[cfg(feature = "bench")]
            workloads: Vec::new(),
            #[cfg(feature = "sim")]
            simulation: None,
            kind: PhantomData,
        }
    }

    /// Sets the description shown in the help for `--app`.
    pub fn about(mut self, about: impl Into<String>) -> Self {
        self.app.about = about.into();
        self
    }

    /// Sets the command that `up` suggests once the cluster is ready, without the binary's name.
    ///
    /// Defaults to `call` with a random request, preferably a read.
    pub fn suggest(mut self, arguments: impl Into<String>) -> Self {
        self.app.suggestion = Some(arguments.into());
        self
    }

    /// Sets the generator for the requests that `demo`, `bench`, `sim` and `record` send.
    ///
    /// `generate` receives a random number generator and the client's number. By default,
    /// [`run`](Self::run) generates random values of the request type, using small numbers and
    /// short strings.
    pub fn requests(
        mut self,
        generate: impl Fn(&mut SmallRng, u64) -> <S as Subject<K>>::Request + Send + Sync + 'static,
    ) -> Self {
        self.app.set_requests::<K, S>(generate);
        self
    }

    /// Sets a hook that adjusts the configuration for this service, in `up` and on every node.
    pub fn configure(mut self, configure: fn(&mut ClusterConfig)) -> Self {
        self.app.configure = configure;
        self
    }

    /// Sets a hook that acquires external resources, such as a child process, for each new instance
    /// of the service.
    ///
    /// If the hook fails, the node reports the error and doesn't start. It also runs for the
    /// instances that `record`, `demo`'s check and the default simulation create outside a node,
    /// several at a time. Those get the configuration of one in-memory node without keys.
    pub fn prepare(mut self, prepare: fn(&mut S, &ClusterConfig) -> Result<(), BoxError>) -> Self {
        self.prepare = prepare;
        self
    }

    /// Makes `up` also start a front end, which is a proxy that clients connect to over TCP.
    ///
    /// `up` runs the [custom command](crate::Program::command) `command` with
    /// `--config FILE --listen ADDRESS`. Given the proxy's port, `client` returns a command line to
    /// suggest to the user.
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

    /// Sets the simulation that `sim` runs, to add invariants or a model. Your tests can share the
    /// same one.
    ///
    /// By default, [`run`](Self::run) simulates the service with its [requests](Self::requests).
    /// There is no default for an app that is [added to a `Program`](crate::Program::app).
    ///
    /// ```no_run
    /// # use hovercraft::{App, simulator::check};
    /// # #[derive(Default, serde::Serialize, serde::Deserialize)]
    /// # struct Counter { count: u64 }
    /// # #[hovercraft::service]
    /// # impl Counter { pub fn add(&mut self, n: u64) -> u64 { self.count += n; self.count } }
    /// # fn main() -> std::process::ExitCode {
    /// App::new("counter", Counter::default)
    ///     .simulation(check(Counter::default).invariant(|counter| counter.count < 1_000_000))
    ///     .run()
    /// # }
    /// ```
    #[cfg(feature = "sim")]
    pub fn simulation(mut self, simulation: impl Into<Simulation>) -> Self {
        self.simulation = Some(simulation.into());
        self
    }

    /// Runs the command line for this service alone, under its name, and returns the exit code.
    ///
    /// # Panics
    /// Panics if an `App` or `Program` has already run in this process.
    pub fn run(self) -> ExitCode {
        self.run_from(std::env::args_os())
    }

    /// Like [`Program::run_from`](crate::Program::run_from), for this service alone.
    ///
    /// # Panics
    /// Panics if an `App` or `Program` has already run in this process.
    pub fn run_from(self, arguments: impl IntoIterator<Item = impl Into<OsString>>) -> ExitCode {
        let name = self.app.name.clone();
        self.into_contents()
            .run_from(&name, arguments.into_iter().map(Into::into).collect())
    }

    /// Like [`Program::run_command`](crate::Program::run_command), for this service alone.
    ///
    /// # Panics
    /// Panics if an `App` or `Program` has already run in this process.
    pub fn run_command(self, command: Command) -> ExitCode {
        let name = self.app.name.clone();
        self.into_contents()
            .run_nested(&name, &command.into_invocation())
    }

    /// Wraps this app as the only service, filling in the default requests and simulation.
    fn into_contents(mut self) -> Contents {
        // This comes first, because only the simulator's own default knows the clients' keys.
        #[cfg(feature = "sim")]
        if self.simulation.is_none() {
            let new = self.app.standalone(&self.create());
            let check = simulator::check::<S, K>(move || new());
            let check = match self.app.requests.clone() {
                Some(generate) => check.encoded_requests(move |rng, client| {
                    let (_, request) = generate(rng, client.number() as u64);
                    request
                }),
                None => check,
            };
            self.simulation = Some(check.into());
        }

        // Not every request type can be generated. In that case, the commands that need requests
        // report an error.
        if self.app.requests.is_none() && S::random_request(&mut SmallRng::seed_from_u64(0)).is_ok()
        {
            self = self.requests(|rng, _| {
                S::random_request(rng).unwrap_or_else(|why| panic!("no random request: {why}"))
            });
            self.app.has_default_requests = true;
        }

        let mut contents = Contents::default();
        self.add_to(&mut contents);
        contents
    }

    fn create(&self) -> Create<S> {
        let new = Arc::clone(&self.new);
        let prepare = self.prepare;
        Arc::new(move |config| {
            let mut service = new();
            prepare(&mut service, config).map_err(|error| error.to_string())?;
            Ok(service)
        })
    }

    /// Erases the service's type and adds it to `contents`.
    pub(crate) fn add_to(mut self, contents: &mut Contents) {
        self.app.set_create::<K, S>(&self.create());

        #[cfg(feature = "bench")]
        {
            let workloads = &mut contents.workloads.by_app;
            for workload in self.workloads {
                workloads.push((self.app.name.clone(), workload));
            }
            if let Some(generate) = self.app.requests.clone() {
                workloads.push((self.app.name.clone(), Box::new(RandomWorkload(generate))));
            }
        }

        #[cfg(feature = "sim")]
        if let Some(simulation) = self.simulation {
            contents
                .simulations
                .by_app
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
