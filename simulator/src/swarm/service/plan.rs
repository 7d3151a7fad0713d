use std::fmt::Write;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use history::subject::{Hints, Keys, Methods, Received, Subject, Value, shorten};
use hovercraft_core::Class;
use hovercraft_core::service::{Fit, Machine, Versions};
use rand::rngs::SmallRng;

use super::age::Age;
use super::executed::{Executed, Replica, lock};
use super::operation::Operation;
use crate::probe::{Action, Call, CallOutput, CallResult};
use crate::swarm::options::{Options, Schemas};
use crate::swarm::verdict::Verdict;
use crate::world::SERVICE_NAME;

#[derive(Clone)]
pub(crate) struct Plan {
    pub(crate) new: Build,
    /// The binary that the cluster starts with, if there is an upgrade.
    pub(crate) old: Option<Build>,
    /// Whether some upgrades replace `old` with the new service in the previous format.
    pub(crate) has_format_upgrades: bool,
    /// Builds the steady-state check's requests. If `None`, they are generated as usual.
    pub(crate) probe: Option<fn(Class) -> Bytes>,
    pub(crate) models: Vec<Model>,
    pub(crate) keys: Keys,
    /// Whether clients have those keys. Otherwise the seed decides if they have any, and which.
    pub(crate) has_named_keys: bool,
    pub(crate) is_deterministic: bool,
    pub(crate) has_oversized: bool,
    /// Whether sessionless clients may send writes, which can take effect more than once.
    pub(crate) has_sessionless_writes: bool,
    /// A service-specific check of the executed calls, returning a description of any bug.
    pub(crate) audit: fn(&Executed) -> Option<String>,
    /// Replacement plans for runs with the given `Schemas`.
    pub(crate) typed: Vec<(Schemas, Arc<Self>)>,
}

impl Plan {
    pub(crate) fn of<S: Subject<K>, K>(new: impl Fn() -> S + Send + Sync + 'static) -> Self {
        let texts = Formatters {
            request: S::call_text,
            reply: S::result_text,
            event: S::event_text,
            state: S::state_value,
            reply_value: S::reply_value,
            event_value: S::event_value,
        };
        let new = Build {
            new_machine: Arc::new(move || new().into_state_machine().into()),
            traced: Arc::default(),
            decodes: S::IS_TYPED.then_some(|request| S::decode_request(request).is_some()),
            trace_methods: S::trace_methods,
            random_request: random_request::<S, K>,
            clients: None,
            invariants: Vec::new(),
            formatters: texts,
        };

        Self {
            new,
            old: None,
            has_format_upgrades: false,
            probe: None,
            models: Vec::new(),
            keys: Keys::default(),
            has_named_keys: true,
            is_deterministic: false,
            has_oversized: true,
            has_sessionless_writes: true,
            audit: |_| None,
            typed: Vec::new(),
        }
    }

    pub(crate) fn for_run(&self, options: &Options) -> &Self {
        self.typed
            .iter()
            .find(|(schemas, _)| Some(*schemas) == options.service.schemas)
            .map_or(self, |(_, plan)| plan)
    }

    pub(crate) fn without_search(&self) -> Self {
        let limited = |model: Model| -> Model {
            Arc::new(move |operations, indices, _| model(operations, indices, 0))
        };
        Self {
            models: self.models.iter().cloned().map(limited).collect(),
            ..self.clone()
        }
    }

    pub(crate) fn ages(&self) -> &'static [Age] {
        if self.old.is_some() {
            &[Age::Old, Age::New]
        } else {
            &[Age::New]
        }
    }

    pub(crate) fn build(&self, age: Age) -> &Build {
        match &self.old {
            Some(old) if age == Age::Old => old,
            _ => &self.new,
        }
    }

    pub(crate) fn build_of(&self, version: u32) -> &Build {
        self.build(if version < self.new.version() {
            Age::Old
        } else {
            Age::New
        })
    }

    pub(super) fn replica(&self, node: u16, age: Age) -> Replica {
        Replica {
            node,
            is_restored: false,
            program: self.old.as_ref().map(|_| age),
            shares_layout: self.new.is_typed(),
        }
    }

    pub(crate) fn first_version(&self) -> u32 {
        self.build(Age::Old).version()
    }

    /// Returns whether `version` is the old binary's, so that it may still be running.
    pub(crate) fn is_before_change(&self, version: u32) -> bool {
        self.old
            .as_ref()
            .is_some_and(|old| old.version() == version)
    }

    /// Returns whether old clients can't use the new binary.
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

    /// Returns whether the old version refuses new clients while it runs in format 1, as it does if
    /// their messages have marked fields.
    pub(crate) fn new_clients_need_format_2(&self) -> bool {
        self.old.as_ref().is_some_and(|old| {
            let active = old
                .versions()
                .own()
                .with_format(hovercraft_core::Format::FIRST);
            let client = self.new.versions().own().client_hello();
            matches!(client.fit_of_session(&active), Fit::Foreign(_))
        })
    }

    pub(crate) fn formatters(&self, version: u32) -> Formatters {
        let texts = self.build_of(version).formatters;
        // Only the new binary can name the new variants.
        if self.changes_interface() {
            texts
        } else {
            Formatters {
                state: texts.state,
                ..self.new.formatters
            }
        }
    }

    pub(crate) fn generator(&self, age: Age, options: &Options, number: usize) -> Generator {
        if let Some(clients) = self.custom_generator(age) {
            return clients(options, number);
        }

        let random_request = self.build(age).random_request;
        Box::new(move |rng, client| {
            let hints = Hints {
                keys: client.keys.all(),
                sender: Some(client.keys.of(client.number)),
                received: Some(&lock(&client.received)),
            };
            random_request(rng, hints)
        })
    }

    fn custom_generator(&self, age: Age) -> Option<&NewGenerator> {
        let build = self.build(age);
        // Random bytes are hardly ever valid requests for an untyped state machine.
        let inherited = if build.is_typed() {
            None
        } else {
            self.new.clients.as_ref()
        };
        build.clients.as_ref().or(inherited)
    }

    pub(super) fn call_text(&self, call: &Call) -> String {
        let context = &call.context;
        match &call.action {
            Action::Write(request) | Action::Read(request) => {
                let request = shorten(&(self.formatters(context.version()).request)(request));
                let request = self.keys.name_numbers(request);
                let name = context.client_key().and_then(|key| self.keys.name_of(key));
                match (context.client(), name) {
                    (Some(client), Some(name)) => format!("{request} of {client} ({name})"),
                    (Some(client), None) => format!("{request} of {client}"),
                    (None, Some(name)) => format!("{request} of an anonymous client ({name})"),
                    (None, None) => request,
                }
            }
            Action::Timer(id) => format!("timer {id}"),
            Action::Upgrade => format!("switch to version {}", context.version()),
            Action::SessionOpened(client) => format!("session of {client} opened"),
            Action::SessionClosed(client, reason) => {
                format!("session of {client} closed: {reason:?}")
            }
        }
    }

    /// Returns the name of the method that `call` executes, or `None` for a callback.
    pub(super) fn method_name(&self, call: &Call) -> Option<&str> {
        let (Action::Write(request) | Action::Read(request)) = &call.action else {
            return None;
        };
        let methods = self.build_of(call.context.version()).methods().table();
        Some(methods.names()[methods.method_of(request)?].as_str())
    }
}

fn random_request<S: Subject<K>, K>(rng: &mut SmallRng, hints: Hints<'_>) -> Bytes {
    let request = S::random_request_with(rng, hints).unwrap_or_else(|error| {
        panic!(
            "cannot generate random requests: {error}. Provide a generator with \
             `.requests(|rng, client| …)`"
        )
    });
    S::encode(request)
}

#[derive(Clone)]
pub(crate) struct Build {
    new_machine: Arc<dyn Fn() -> Box<dyn Machine> + Send + Sync>,
    /// Shared by all runs, because tracing the service's types is slow.
    traced: Arc<OnceLock<Traced>>,
    /// Checks whether a request decodes. `None` for a `StateMachine`, which decodes its own.
    decodes: Option<fn(&Bytes) -> bool>,
    trace_methods: fn() -> Methods,
    random_request: fn(&mut SmallRng, Hints<'_>) -> Bytes,
    pub(crate) clients: Option<NewGenerator>,
    pub(crate) invariants: Vec<Invariant>,
    pub(crate) formatters: Formatters,
}

struct Traced {
    versions: Arc<Versions>,
    classifier: fn(u32, &[u8]) -> Class,
    methods: Methods,
}

impl Build {
    pub(crate) fn machine(&self) -> Box<dyn Machine> {
        (self.new_machine)()
    }

    fn traced(&self) -> &Traced {
        self.traced.get_or_init(|| {
            let machine = self.machine();
            let versions = machine
                .versions(SERVICE_NAME)
                .and_then(Versions::into_flawless)
                .unwrap_or_else(|error| panic!("{error}"));
            Traced {
                versions: Arc::new(versions),
                classifier: machine.classifier(),
                methods: (self.trace_methods)(),
            }
        })
    }

    /// Panics if one of the service's types can't be encoded.
    pub(crate) fn versions(&self) -> &Arc<Versions> {
        &self.traced().versions
    }

    pub(crate) fn version(&self) -> u32 {
        self.versions().version()
    }

    pub(crate) fn classifier(&self) -> fn(u32, &[u8]) -> Class {
        self.traced().classifier
    }

    pub(super) fn methods(&self) -> &Methods {
        &self.traced().methods
    }

    pub(crate) fn is_typed(&self) -> bool {
        self.decodes.is_some()
    }

    pub(crate) fn can_decode(&self, request: &Bytes) -> bool {
        self.decodes.is_some_and(|decodes| decodes(request))
    }

    pub(crate) fn request_text(&self, request: &[u8]) -> String {
        shorten(&(self.formatters.request)(request))
    }

    pub(crate) fn generate_of_class(
        &self,
        class: Class,
        rng: &mut SmallRng,
        client: &mut SimulatedClient,
        generator: &mut Generator,
    ) -> Option<Bytes> {
        (0..GENERATION_ATTEMPTS_MAX)
            .map(|_| generator(rng, client))
            .find(|request| self.class_of(request) == class)
    }

    pub(crate) fn class_of(&self, request: &[u8]) -> Class {
        self.classifier()(self.version(), request)
    }
}

type NewGenerator = Arc<dyn Fn(&Options, usize) -> Generator + Send + Sync>;

pub(crate) type Generator = Box<dyn FnMut(&mut SmallRng, &mut SimulatedClient) -> Bytes>;

/// Checks a history against a model, given the operations, their execution indices and a search
/// budget.
pub(crate) type Model = Arc<dyn Fn(&[Operation], &[Option<u64>], u64) -> Verdict + Send + Sync>;

/// A condition that must hold after every write, timer and session callback.
#[derive(Clone)]
pub(crate) struct Invariant {
    pub(crate) name: String,
    pub(crate) holds: Arc<Condition>,
}

type Condition = dyn Fn(&dyn Machine) -> bool + Send + Sync;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Formatters {
    pub(crate) request: fn(&[u8]) -> String,
    pub(crate) reply: fn(&[u8]) -> String,
    pub(crate) event: fn(&[u8]) -> String,
    /// This and the following decoders return `None` if the structure is unknown.
    pub(crate) state: fn(&[u8]) -> Option<Value>,
    pub(crate) reply_value: fn(&[u8]) -> Option<Value>,
    pub(crate) event_value: fn(&[u8]) -> Option<Value>,
}

/// A simulated client, as seen by its request generator.
///
/// Every client has a named key. Client 0 has the key `admin`, which is the only one with operator
/// rights. The next ones have `alice`, `bob` and `carol`, or the names that you
/// [choose](crate::Check::key_names), and then the keys repeat.
#[derive(Debug)]
pub struct SimulatedClient {
    pub(crate) number: usize,
    pub(crate) keys: Keys,
    pub(crate) has_session: bool,
    pub(crate) age: Age,
    pub(crate) version: u32,
    pub(crate) sent: u64,
    pub(crate) last_reply: Option<Bytes>,
    /// Shared by the clients of one run, because one may need an id that another has created.
    pub(crate) received: Arc<Mutex<Received>>,
    pub(crate) details: SmallRng,
}

impl SimulatedClient {
    pub(crate) fn on_reply(&mut self, plan: &Plan, reply: Bytes) {
        self.remember(plan, plan.build(self.age).formatters.reply_value, &reply);
        self.last_reply = Some(reply);
    }

    pub(crate) fn on_event(&self, plan: &Plan, event: &[u8]) {
        self.remember(plan, plan.build(self.age).formatters.event_value, event);
    }

    fn remember(&self, plan: &Plan, decode: fn(&[u8]) -> Option<Value>, message: &[u8]) {
        // Decoding takes time, and only the default generator needs it.
        if plan.custom_generator(self.age).is_none()
            && let Some(value) = decode(message)
        {
            lock(&self.received).add(&value, self.keys.of(self.number));
        }
    }

    /// Returns the client's number, starting at 0.
    pub fn number(&self) -> usize {
        self.number
    }

    /// Returns the name of the client's key.
    pub fn key_name(&self) -> &str {
        self.keys.of(self.number).name()
    }

    /// Returns the number that the service sees as the client's
    /// [`client_key`](hovercraft_core::QueryContext::client_key).
    pub fn key(&self) -> u64 {
        self.keys.of(self.number).number()
    }

    /// Returns whether the service sees the client as an
    /// [operator](hovercraft_core::QueryContext::is_operator).
    pub fn is_operator(&self) -> bool {
        self.keys.of(self.number).is_operator()
    }

    /// Picks one of the clients' key names, for example to grant it access. It may be this
    /// client's own.
    pub fn random_key_name(&self, rng: &mut SmallRng) -> &str {
        self.keys.random(rng).name()
    }

    /// Like [`random_key_name`](Self::random_key_name), but returns the key's number.
    pub fn random_key(&self, rng: &mut SmallRng) -> u64 {
        self.keys.random(rng).number()
    }

    /// Returns whether the client has a session.
    #[doc(hidden)]
    pub fn has_session(&self) -> bool {
        self.has_session
    }

    /// Returns a second RNG for request details, which doesn't affect which requests are generated.
    #[doc(hidden)]
    pub fn details(&mut self) -> &mut SmallRng {
        &mut self.details
    }

    /// Returns how many requests the client has sent so far.
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// Returns the cluster's active service version, which changes during an
    /// [upgrade](crate::Check::upgrade_from).
    pub fn service_version(&self) -> u32 {
        self.version
    }

    /// Returns the client's latest successful reply from a typed service, or `None` if there is
    /// none yet or it isn't a `T`.
    ///
    /// A client may have several requests in flight, so this isn't always the reply to its latest
    /// request.
    pub fn last_reply<T: serde::de::DeserializeOwned>(&self) -> Option<T> {
        hovercraft_core::service::decode_sent(self.last_reply.as_ref()?).ok()
    }

    /// Returns the client's latest successful reply as bytes.
    pub fn last_reply_bytes(&self) -> Option<&Bytes> {
        self.last_reply.as_ref()
    }
}

const GENERATION_ATTEMPTS_MAX: u32 = 200;

impl Formatters {
    pub(super) fn output(&self, done: &CallOutput) -> String {
        let mut text = self.answer(&done.result);
        for (client, message) in &done.messages {
            _ = write!(
                text,
                ", message to {client}: {}",
                shorten(&(self.event)(message))
            );
        }
        text
    }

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
