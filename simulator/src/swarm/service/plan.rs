//! Everything that a simulation knows about a service, in terms of bytes.

use std::fmt::Write;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use history::subject::{Subject, Value, shorten};
use hovercraft_core::Class;
use hovercraft_core::service::{Fit, Machine, Versions};
use rand::rngs::SmallRng;

use super::age::Age;
use super::executed::{Executed, Replica};
use super::operation::Operation;
use crate::probe::{Action, Call, CallResult, Done};
use crate::swarm::options::{Options, Schemas};
use crate::swarm::verdict::Verdict;
use crate::world::SERVICE_NAME;

/// A service under test, with its clients and checks.
#[derive(Clone)]
pub(crate) struct Plan {
    /// The program under test.
    pub(crate) new: Build,
    /// The program with which the cluster begins, if it is upgraded.
    pub(crate) old: Option<Build>,
    /// Builds a request for the steady-state check, which follows the faults of a run. If `None`,
    /// that check generates requests like a client.
    pub(crate) probe: Option<fn(Class) -> Bytes>,
    pub(crate) models: Vec<Model>,
    /// Whether equal seeds are known to give equal runs.
    pub(crate) is_deterministic: bool,
    /// Whether the simulator makes some requests longer than nodes accept.
    pub(crate) has_oversized: bool,
    /// Whether clients without sessions may send writes. These may take effect more than once.
    pub(crate) has_sessionless_writes: bool,
    /// A custom check of the executed calls, specific to this service. It returns a description of
    /// the mistake, if any.
    pub(crate) audit: fn(&Executed) -> Option<String>,
    /// Plans for other services. Each replaces this plan in the runs whose options have its
    /// `Schemas`.
    pub(crate) typed: Vec<(Schemas, Arc<Self>)>,
}

impl Plan {
    /// Returns the plan for the service that `new` creates, with random requests and no checks of
    /// its own.
    pub(crate) fn of<S: Subject<K>, K>(new: impl Fn() -> S + Send + Sync + 'static) -> Self {
        let texts = Texts {
            request: S::request_text,
            reply: S::reply_text,
            event: S::event_text,
            state: S::state_value,
            reply_value: S::reply_value,
            event_value: S::event_value,
        };
        let new = Build {
            new: Arc::new(move || new().into_state_machine().into()),
            traced: Arc::default(),
            decodes: S::IS_TYPED.then_some(|request| S::request(request).is_some()),
            draw: draw::<S, K>,
            clients: None,
            invariants: Vec::new(),
            texts,
        };
        Self {
            new,
            old: None,
            probe: None,
            models: Vec::new(),
            is_deterministic: false,
            has_oversized: true,
            has_sessionless_writes: true,
            audit: |_| None,
            typed: Vec::new(),
        }
    }

    /// Returns the plan of the run with these options.
    pub(crate) fn of_run(&self, options: &Options) -> &Self {
        self.typed
            .iter()
            .find(|(schemas, _)| Some(*schemas) == options.service.schemas)
            .map_or(self, |(_, plan)| plan)
    }

    /// Returns a copy of this plan whose linearizability checks have a search budget of 0. They
    /// then accept only the order of the log.
    pub(crate) fn without_search(&self) -> Self {
        let limited = |model: Model| -> Model {
            Arc::new(move |operations, indices, _| model(operations, indices, 0))
        };
        Self {
            models: self.models.iter().cloned().map(limited).collect(),
            ..self.clone()
        }
    }

    /// Returns the programs of a run. The cluster begins with the first one.
    pub(crate) fn ages(&self) -> &'static [Age] {
        if self.old.is_some() {
            &[Age::Old, Age::New]
        } else {
            &[Age::New]
        }
    }

    pub(crate) fn build(&self, age: Age) -> &Build {
        self.old
            .as_ref()
            .filter(|_| age == Age::Old)
            .unwrap_or(&self.new)
    }

    /// Returns the program that defines a version of the service.
    pub(crate) fn build_of(&self, version: u32) -> &Build {
        self.build(if version < self.new.version() {
            Age::Old
        } else {
            Age::New
        })
    }

    /// Returns a replica with the initial state. The node id 0 stands for a copy outside the
    /// cluster.
    pub(super) fn replica(&self, node: u16, age: Age) -> Replica {
        Replica {
            node,
            is_restored: false,
            program: self.old.as_ref().map(|_| age),
            shares_layout: self.new.is_typed(),
        }
    }

    /// Returns the version with which the cluster begins.
    pub(crate) fn first_version(&self) -> u32 {
        self.build(Age::Old).version()
    }

    /// Returns whether `version` is that of the old program, which may therefore still run while
    /// `version` is in force.
    pub(crate) fn is_before_change(&self, version: u32) -> bool {
        self.old
            .as_ref()
            .is_some_and(|old| old.version() == version)
    }

    /// Returns whether the upgrade changes the interface of the service, so that clients of the old
    /// program cannot use the new one.
    pub(crate) fn changes_interface(&self) -> bool {
        let fit = |old: &Build| {
            old.versions()
                .own()
                .client_hello()
                .fit(self.new.versions().own())
        };
        self.old
            .as_ref()
            .is_some_and(|old| matches!(fit(old), Fit::Foreign(_)))
    }

    /// Returns the functions that describe the calls and the state of a version.
    pub(crate) fn texts(&self, version: u32) -> Texts {
        let own = self.build_of(version).texts;
        // Only the new program can name its new variants.
        if self.changes_interface() {
            own
        } else {
            Texts {
                state: own.state,
                ..self.new.texts
            }
        }
    }

    /// Creates the request generator for client `number`, which belongs to the program `age`.
    pub(crate) fn generator(&self, age: Age, options: &Options, number: usize) -> Generator {
        let build = self.build(age);
        // Random bytes hardly ever are requests of a state machine.
        let inherited = self.new.clients.as_ref().filter(|_| !build.is_typed());
        let draw = build.draw;
        match build.clients.as_ref().or(inherited) {
            Some(clients) => clients(options, number),
            None => Box::new(move |rng, _| draw(rng)),
        }
    }
}

/// Generates a random encoded request, for tests that have no request generator of their own.
fn draw<S: Subject<K>, K>(rng: &mut SmallRng) -> Bytes {
    let drawn = S::draw(rng);
    S::encode(drawn.unwrap_or_else(|error| {
        panic!(
            "requests cannot be drawn at random: {error}. Draw them with `.requests(|rng, client| \
             …)`"
        )
    }))
}

/// One program of a service, with its clients and invariants.
#[derive(Clone)]
pub(crate) struct Build {
    /// Creates the initial state.
    new: Arc<dyn Fn() -> Box<dyn Machine> + Send + Sync>,
    /// The program's versions and request classifier, computed on first use. Tracing the types of
    /// the service takes time, so all runs share the result.
    traced: Arc<OnceLock<Traced>>,
    /// Returns whether the bytes decode as a request of a typed `Service`. `None` for a
    /// `StateMachine`, which decodes requests itself.
    decodes: Option<fn(&Bytes) -> bool>,
    /// Generates a random request, for tests that have no request generator of their own.
    draw: fn(&mut SmallRng) -> Bytes,
    /// Creates the request generator of a client, if the test has one.
    pub(crate) clients: Option<NewGenerator>,
    pub(crate) invariants: Vec<Invariant>,
    pub(crate) texts: Texts,
}

/// The versions of a program, and its function that tells reads from writes.
type Traced = (Arc<Versions>, fn(u32, &[u8]) -> Class);

impl Build {
    /// Creates the initial state.
    pub(crate) fn machine(&self) -> Box<dyn Machine> {
        (self.new)()
    }

    fn traced(&self) -> &Traced {
        self.traced.get_or_init(|| {
            let machine = self.machine();
            let versions = machine
                .versions(SERVICE_NAME)
                .unwrap_or_else(|error| panic!("{error}"));
            (Arc::new(versions), machine.classifier())
        })
    }

    /// Returns the versions that the program can execute.
    ///
    /// # Panics
    /// If the encoding cannot carry a type of the service.
    pub(crate) fn versions(&self) -> &Arc<Versions> {
        &self.traced().0
    }

    /// Returns the `VERSION` of the program.
    pub(crate) fn version(&self) -> u32 {
        self.versions().version()
    }

    /// Returns the function that tells reads from writes, for a version in force.
    pub(crate) fn classifier(&self) -> fn(u32, &[u8]) -> Class {
        self.traced().1
    }

    /// Returns whether the program is a [`Service`](hovercraft_core::Service).
    pub(crate) fn is_typed(&self) -> bool {
        self.decodes.is_some()
    }

    /// Returns whether the program is a `Service` and can decode `request`.
    pub(crate) fn knows(&self, request: &Bytes) -> bool {
        self.decodes.is_some_and(|decodes| decodes(request))
    }

    /// Describes a request of this program's clients.
    pub(crate) fn request_text(&self, request: &[u8]) -> String {
        shorten(&(self.texts.request)(request))
    }

    /// Draws requests from `generator` until one has this `class`. `None` if `DRAWS_MAX` attempts
    /// yield none.
    pub(crate) fn draw_kind(
        &self,
        class: Class,
        rng: &mut SmallRng,
        client: &mut SimulatedClient,
        generator: &mut Generator,
    ) -> Option<Bytes> {
        (0..DRAWS_MAX)
            .map(|_| generator(rng, client))
            .find(|request| self.class_of(request) == class)
    }

    /// Returns whether `request` is a read or a write under this program's own version.
    pub(crate) fn class_of(&self, request: &[u8]) -> Class {
        self.classifier()(self.version(), request)
    }
}

/// A function that creates a client's request generator, from the options of the run and the
/// client's number.
type NewGenerator = Arc<dyn Fn(&Options, usize) -> Generator + Send + Sync>;

/// Draws the requests of one client.
pub(crate) type Generator = Box<dyn FnMut(&mut SmallRng, &mut SimulatedClient) -> Bytes>;

/// A function that checks the history of all clients against a model. It takes the operations, the
/// index at which each was executed (if it was), and the budget of the linearizability search.
pub(crate) type Model = Arc<dyn Fn(&[Operation], &[Option<u64>], u64) -> Verdict + Send + Sync>;

/// A named condition that must hold for the state of the service after every write, timer and
/// session callback.
#[derive(Clone)]
pub(crate) struct Invariant {
    pub(crate) name: String,
    pub(crate) holds: Arc<Condition>,
}

type Condition = dyn Fn(&dyn Machine) -> bool + Send + Sync;

/// Functions that turn the encoded requests, replies, messages and state of a service into readable
/// form.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Texts {
    pub(crate) request: fn(&[u8]) -> String,
    pub(crate) reply: fn(&[u8]) -> String,
    /// Describes a message to a client.
    pub(crate) event: fn(&[u8]) -> String,
    /// Decodes a snapshot into a value tree. Returns `None` if the structure of the state is
    /// unknown.
    pub(crate) state: fn(&[u8]) -> Option<Value>,
    /// Decodes a reply into a value tree. Returns `None` if its structure is unknown.
    pub(crate) reply_value: fn(&[u8]) -> Option<Value>,
    /// Decodes a message to a client into a value tree. Returns `None` if its structure is unknown.
    pub(crate) event_value: fn(&[u8]) -> Option<Value>,
}

/// A client in a simulation, as its request generator sees it.
#[derive(Debug)]
pub struct SimulatedClient {
    pub(crate) number: usize,
    pub(crate) has_session: bool,
    /// The program whose requests the client sends.
    pub(crate) age: Age,
    pub(crate) version: u32,
    pub(crate) sent: u64,
    pub(crate) last_reply: Option<Bytes>,
    pub(crate) details: SmallRng,
}

impl SimulatedClient {
    /// Number of the client, from 0.
    pub fn number(&self) -> usize {
        self.number
    }

    /// Whether the client has a session.
    #[doc(hidden)]
    pub fn has_session(&self) -> bool {
        self.has_session
    }

    /// Returns a second random generator, for details of a request. Using it does not change which
    /// requests are drawn.
    #[doc(hidden)]
    pub fn details(&mut self) -> &mut SmallRng {
        &mut self.details
    }

    /// Number of requests that the client has sent so far.
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// Version of the service that is in force in the cluster. It changes during an
    /// [upgrade](crate::Check::upgrade_from).
    pub fn service_version(&self) -> u32 {
        self.version
    }

    /// The last successful reply to this client, for a typed service. `None` before the first one,
    /// and if the reply is not of this type.
    ///
    /// A client may have several requests in flight, so this is not always the reply to its last
    /// request.
    pub fn last_reply<T: serde::de::DeserializeOwned>(&self) -> Option<T> {
        hovercraft_core::service::decode(self.last_reply.as_ref()?).ok()
    }

    /// The last successful reply to this client as bytes.
    pub fn last_reply_bytes(&self) -> Option<&Bytes> {
        self.last_reply.as_ref()
    }
}

/// Maximum number of requests that are drawn until one is of a certain class.
const DRAWS_MAX: u32 = 200;

impl Texts {
    /// Describes a call of the service.
    pub(super) fn call(&self, call: &Call) -> String {
        match (&call.action, call.context.client()) {
            (Action::Write(request) | Action::Read(request), client) => {
                let request = shorten(&(self.request)(request));
                client.map_or_else(
                    || request.clone(),
                    |client| format!("{request} of {client}"),
                )
            }
            (Action::Timer(id), _) => format!("timer {id}"),
            (Action::SessionOpened(client), _) => format!("session of {client} opened"),
            (Action::SessionClosed(client, reason), _) => {
                format!("session of {client} closed: {reason:?}")
            }
        }
    }

    /// Describes the result of a call.
    pub(super) fn done(&self, done: &Done) -> String {
        let mut text = self.answer(&done.answer);
        for (client, message) in &done.messages {
            // Writing to a string does not fail.
            _ = write!(
                text,
                ", message to {client}: {}",
                shorten(&(self.event)(message))
            );
        }
        text
    }

    /// Describes the reply to a request.
    pub(super) fn answer(&self, answer: &CallResult) -> String {
        match answer {
            CallResult::Reply(reply) => shorten(&(self.reply)(reply)),
            CallResult::Refused(reason) => format!(
                "not executed: {}",
                shorten(&String::from_utf8_lossy(reason))
            ),
            CallResult::Error(message) => {
                format!("error: {}", shorten(&String::from_utf8_lossy(message)))
            }
            CallResult::TooLong => "a reply that is too long".to_owned(),
            CallResult::None => "done".to_owned(),
        }
    }
}
