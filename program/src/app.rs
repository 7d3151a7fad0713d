//! A service that a program runs, and what its commands need to know about it: [`App`].

use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use hovercraft_core::{Class, StateMachine};
use hovercraft_http::Codec;
use hovercraft_runtime::client::Kind;
use hovercraft_runtime::config::ClusterConfig;
use hovercraft_runtime::node::{self, StartError};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use simulator::Simulation;
use simulator::check::Subject;

use crate::any_app::{AnyApp, CounterRequests, FrontEnd, NewCheckedLoad, Start};
use crate::checked::CheckedLoad;
use crate::checked::recorded::{NewCopy, Recorded, Replica};
use crate::checked::replay::Replay;
use crate::runnable::Runnable;
use crate::workload::{Draw, Drawn, Workload};

/// A service that a program runs.
///
/// ```no_run
/// # use hovercraft_program::App;
/// # use simulator::Registers;
/// # fn main() -> std::process::ExitCode {
/// App::new("registers", Registers::default).suggest("status").run()
/// # }
/// ```
pub struct App<S, K> {
    pub(crate) name: String,
    about: String,
    new: Arc<dyn Fn() -> S + Send + Sync>,
    suggestion: Option<String>,
    requests: Option<DrawnRequests>,
    workloads: Vec<Box<dyn Workload>>,
    checked: Option<NewCheckedLoad>,
    counter: Option<fn(&str) -> CounterRequests>,
    simulation: Option<Box<dyn Simulation>>,
    configure: fn(&mut ClusterConfig),
    prepare: fn(&mut S, &ClusterConfig) -> Result<(), String>,
    front_end: Option<FrontEnd>,
    kind: PhantomData<fn(K)>,
}

/// Random requests, and what follows from them.
struct DrawnRequests {
    draw: Draw,
    /// The load of `demo` for nodes that record all writes.
    replay: NewCheckedLoad,
    /// Starts such a node. It is another instance of the whole node for the compiler, so only
    /// programs that need it have it.
    start: Start,
}

impl<K: 'static, S: Runnable<K> + 'static> App<S, K> {
    /// Creates the description of a service. `new` creates its initial state, which must be the
    /// same on every node. `name` appears in `--app` and in status reports.
    pub fn new(name: impl Into<String>, new: impl Fn() -> S + Send + Sync + 'static) -> Self {
        Self {
            name: name.into(),
            about: String::new(),
            new: Arc::new(new),
            suggestion: None,
            requests: None,
            workloads: Vec::new(),
            checked: None,
            counter: None,
            simulation: None,
            configure: |_| {},
            prepare: |_, _| Ok(()),
            front_end: None,
            kind: PhantomData,
        }
    }

    /// Sets the description in the help of `--app`.
    #[must_use]
    pub fn about(mut self, about: impl Into<String>) -> Self {
        self.about = about.into();
        self
    }

    /// Sets the command that `up` suggests when the cluster is ready, without the name of the
    /// program [default: `call` with a random request].
    #[must_use]
    pub fn suggest(mut self, arguments: impl Into<String>) -> Self {
        self.suggestion = Some(arguments.into());
        self
    }

    /// Sets the random requests that `demo`, `bench` and `sim` send. `draw` gets a random number
    /// generator and the number of the client.
    ///
    /// Without this method, [`run`](Self::run) sends random values of the request type. These are
    /// small numbers and short texts.
    #[must_use]
    pub fn requests(
        mut self,
        draw: impl Fn(&mut SmallRng, u64) -> <S as Subject<K>>::Request + Send + Sync + 'static,
    ) -> Self {
        let draw: Draw = Arc::new(move |rng, client| {
            let request = S::encode(draw(rng, client));
            (kind::<K, S>(&request), request)
        });
        let (new, load) = (Arc::clone(&self.new), Arc::clone(&draw));
        let replay = move |_| -> Box<dyn CheckedLoad> {
            let new = Arc::clone(&new);
            let replica = move || -> Box<dyn Replica> { Box::new(NewCopy::new(new().into_state_machine())) };
            Box::new(Replay::new(Arc::clone(&load), replica, S::request_text))
        };
        let (new, name) = (Arc::clone(&self.new), self.name.clone());
        let start = move |config: &ClusterConfig, node| {
            node::start(config, node, &name, Recorded::new(new().into_state_machine()))
        };
        self.requests = Some(DrawnRequests { draw, replay: Box::new(replay), start: Box::new(start) });
        self
    }

    /// Sets a function that adapts the configuration to the service, in `up` and in every node.
    #[must_use]
    pub fn configure(mut self, configure: fn(&mut ClusterConfig)) -> Self {
        self.configure = configure;
        self
    }

    /// Sets a function that acquires the resources of a new copy of the service, such as another
    /// process. If it returns an error, the node reports that and does not start.
    #[must_use]
    pub fn prepare(mut self, prepare: fn(&mut S, &ClusterConfig) -> Result<(), String>) -> Self {
        self.prepare = prepare;
        self
    }

    /// Makes `up` start a [command](crate::Program::command) with the options
    /// `--config FILE --listen ADDRESS`. `client` gets the TCP port, and returns the command line
    /// that `up` suggests.
    #[must_use]
    pub fn front_end(mut self, command: &'static str, client: fn(u16) -> String) -> Self {
        self.front_end = Some(FrontEnd { command, client });
        self
    }

    /// Adds a workload for `bench`.
    #[must_use]
    pub fn workload(mut self, workload: impl Workload + 'static) -> Self {
        self.workloads.push(Box::new(workload));
        self
    }

    /// Sets the load of `demo`, with a check of its own. `new` gets the number of operations that
    /// all clients together keep in flight.
    #[must_use]
    pub fn checked<L: CheckedLoad + 'static>(mut self, new: impl Fn(usize) -> L + Send + Sync + 'static) -> Self {
        self.checked = Some(Box::new(move |in_flight| Box::new(new(in_flight))));
        self
    }

    /// Sets the counter that `bench failover` increments. The argument is the name of the counter.
    #[must_use]
    pub fn counter(mut self, counter: fn(&str) -> CounterRequests) -> Self {
        self.counter = Some(counter);
        self
    }

    /// Sets the simulation that `sim` runs, with invariants or a model. A test of the program can
    /// use the same one.
    ///
    /// Without this method, [`run`](Self::run) simulates the service with its
    /// [requests](Self::requests). A service that is only [part of a program](crate::Program::app)
    /// is not simulated then: each simulation is another instance of the whole simulator for the
    /// compiler.
    ///
    /// ```no_run
    /// # use hovercraft_program::App;
    /// # use simulator::Registers;
    /// # fn main() -> std::process::ExitCode {
    /// App::new("registers", Registers::default)
    ///     .simulation(simulator::check(Registers::default).invariant(|registers| registers.value(7) == 0))
    ///     .run()
    /// # }
    /// ```
    #[must_use]
    pub fn simulation(mut self, simulation: impl Simulation + 'static) -> Self {
        self.simulation = Some(Box::new(simulation));
        self
    }

    /// Adds random requests and a simulation, unless they are set.
    pub(crate) fn with_defaults(mut self) -> Self {
        // Some types have no random values. Then the commands that need requests say so.
        if self.requests.is_none() && S::draw(&mut SmallRng::seed_from_u64(0)).is_ok() {
            self = self.requests(|rng, _| S::draw(rng).unwrap_or_else(|why| panic!("no random request: {why}")));
        }
        let draw = self.requests.as_ref().map(|requests| Arc::clone(&requests.draw));
        self.simulation.get_or_insert_with(|| S::simulation(Arc::clone(&self.new), draw));
        self
    }

    pub(crate) fn erase(self) -> AnyApp {
        let Self { name, about, new, suggestion, requests, mut workloads, checked, counter, simulation, .. } = self;
        let Self { configure, prepare, front_end, .. } = self;
        let sample = requests.as_ref().map(|requests| Arc::clone(&requests.draw));
        let new_trial = {
            let new = Arc::clone(&new);
            move |config: &ClusterConfig| {
                let mut service = new();
                prepare(&mut service, config).map(|()| node::TrialService::new(service))
            }
        };
        let start = {
            let name = name.clone();
            move |config: &ClusterConfig, node| {
                let mut service = new();
                prepare(&mut service, config).map_err(StartError::Service)?;
                node::start(config, node, &name, service)
            }
        };
        let (mut replay, mut start_recording) = (None, None);
        if let Some(requests) = requests {
            workloads.push(Box::new(Drawn(requests.draw)));
            // Without a check of its own, a service is compared with its own log.
            if checked.is_none() {
                (replay, start_recording) = (Some(requests.replay), Some(requests.start));
            }
        }
        AnyApp {
            name,
            about,
            suggestion,
            sample,
            show_request: S::show_request,
            workloads,
            checked: checked.or(replay),
            counter,
            simulation,
            configure,
            front_end,
            start: Box::new(start),
            new_trial: Box::new(new_trial),
            start_recording,
            codec: Codec {
                kind: kind::<K, S>,
                parse: S::parse,
                show_reply: S::show_reply,
                show_event: S::show_event,
                with_key: S::with_key,
                schemas: S::schemas,
                media_type: S::MEDIA_TYPE,
            },
        }
    }
}

/// Whether the service reads or writes when it executes the request.
fn kind<K, S: Runnable<K>>(request: &Bytes) -> Kind {
    match <S::Machine as StateMachine>::classify(request) {
        Class::Read => Kind::Read,
        Class::Write => Kind::Write,
    }
}
