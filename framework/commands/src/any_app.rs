//! The type-erased interface through which the commands use a service.

use std::sync::{Arc, LazyLock, OnceLock};

use bytes::Bytes;
use history::subject::Subject;
use hovercraft_config::{ClientOptions, ClusterConfig, Durability, LocalPorts};
use hovercraft_control::node::{Offline, ServiceFactory, StoredState, TrialService};
use hovercraft_core::service::schema::Schema;
use hovercraft_core::service::{ClientHello, Descriptor, Fit, Message, Method};
use hovercraft_core::{Class, NodeId, StateMachine};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _};

use crate::audit::{AuditForm, Auditor};
use crate::checked::CheckedLoad;
use crate::checked::recorded::Recorded;
use crate::checked::replay::Replay;
use crate::health::Finding;
use crate::json::{Aliases, Input, ParseError, schema_of, to_json};
use crate::methods::{JsonMethod, JsonMethods};
use crate::output::Failure;
use crate::replica::Replica;
use crate::requests::RequestGenerator;
use crate::runnable::Runnable;
use crate::versions::Candidate;

const SAMPLE_COUNT: usize = 200;

/// A subcommand that serves the service's clients over TCP.
#[derive(Clone, Copy, Debug)]
pub struct FrontEnd {
    /// Name of the subcommand.
    pub command: &'static str,
    /// Returns the command line of a client for the given port.
    pub client: fn(u16) -> String,
}

/// Creates a service's initial state with the resources that it needs, or says why it can't.
pub type Create<S> = Arc<dyn Fn(&ClusterConfig) -> Result<S, String> + Send + Sync>;

/// Creates the workload for `demo`, given the total number of operations to keep in flight.
pub type NewCheckedLoad = Box<dyn Fn(usize) -> Box<dyn CheckedLoad> + Send + Sync>;

/// Encoded requests for a named counter, which `bench failover` uses to detect lost or duplicated
/// writes.
#[derive(Clone, Debug)]
pub struct CounterRequests {
    /// Adds one to the counter and replies with its new value.
    pub increment: Bytes,
    /// Reads the counter.
    pub read: Bytes,
    /// Extracts the counter's value from either reply.
    pub value: fn(&Bytes) -> Option<i128>,
}

/// Converts between a service's text form and its wire encoding. Errors are messages for the user.
#[derive(Debug)]
pub struct Codec {
    /// Media type of the text form, such as `application/json`.
    pub media_type: &'static str,
    /// Classifies an encoded request.
    pub class: fn(&Bytes) -> Class,
    /// Adds an idempotency key to an encoded request, if the service supports them.
    pub with_key: fn(&[u8], &str) -> Option<Bytes>,
    /// Formats a reply as text.
    pub show_reply: fn(&Bytes) -> Result<Bytes, String>,
    /// Formats an event as text.
    pub show_event: fn(&Bytes) -> Result<Bytes, String>,
    /// The request, reply and event schemas, in that order, if the text form is JSON.
    pub schemas: LazyLock<Option<[Schema; 3]>>,
    parse: fn(Input<'_>) -> Result<Bytes, ParseError>,
    aliases: OnceLock<Aliases>,
    declared_methods: &'static [Method],
    methods: OnceLock<JsonMethods>,
}

impl Codec {
    /// Encodes a request given as text. Gives up early if it's certain to exceed `size_max` bytes.
    #[inline]
    pub fn parse(&self, text: &[u8], size_max: usize) -> Result<Bytes, ParseError> {
        let aliases = self.aliases.get_or_init(|| match &*self.schemas {
            Some([request, ..]) => Aliases::of(request),
            None => Aliases::default(),
        });
        (self.parse)(Input {
            text,
            aliases,
            size_max,
        })
    }

    /// Returns the service's methods, whose shapes refer to [`schemas`](Self::schemas).
    pub fn methods(&self) -> &JsonMethods {
        self.methods.get_or_init(|| {
            // Don't trace the schemas unless they're needed.
            if !self.declared_methods.is_empty()
                && let Some([request, reply, _]) = &*self.schemas
            {
                return JsonMethods::new(self.declared_methods, request, reply);
            }
            JsonMethods::default()
        })
    }
}

/// A JSON interface for a service whose requests and replies are raw bytes.
///
/// Callers may send either JSON or the service's own encoding. Anything that [looks like
/// text](AnyApp::codec_for) is treated as JSON, so an encoded request must never look like text.
/// Errors are messages for the user.
pub trait JsonForm {
    /// The JSON representation of a request.
    type Request: DeserializeOwned;
    /// The JSON representation of a reply.
    type Reply: Message;
    /// The JSON representation of an event.
    type Event: Message;

    /// Encodes a request.
    fn encode(request: Self::Request) -> Result<Bytes, String>;

    /// Decodes a reply.
    fn decode_reply(reply: &Bytes) -> Result<Self::Reply, String>;

    /// Decodes an event.
    fn decode_event(event: &Bytes) -> Result<Self::Event, String>;

    /// Decodes a write for `cluster log`, which prints the raw bytes if this returns `None`.
    fn audit_request(request: &Bytes) -> Option<impl Serialize>;

    /// Like [`audit_request`](Self::audit_request), for the reply.
    fn audit_reply(reply: &Bytes) -> Option<impl Serialize> {
        Self::decode_reply(reply).ok()
    }
}

/// A type-erased service, with everything the commands need to run it and talk to it.
pub struct AnyApp {
    /// Name in `--app` and in status reports.
    pub name: String,
    /// Description in the help of `--app`.
    pub about: String,
    /// Arguments of an example command that `up` suggests once the cluster is ready.
    pub suggestion: Option<String>,
    /// Creates the workload for `demo`, if the service supports it.
    pub checked: Option<NewCheckedLoad>,
    /// Builds the requests for the counter with the given name.
    pub counter: Option<fn(&str) -> CounterRequests>,
    /// Adjusts the configuration for this service. Called by `up` and by every node.
    pub configure: fn(&mut ClusterConfig),
    /// Service-specific checks of this machine, run by `doctor`.
    pub examine: fn() -> Vec<Finding>,
    /// A front end for `up` to start along with the nodes.
    pub front_end: Option<FrontEnd>,
    codec: Codec,
    json: Option<Codec>,
    audit_form: AuditForm,
    /// Generates random requests. `up` suggests one if `suggestion` is unset.
    pub requests: Option<RequestGenerator>,
    /// Whether `requests` is only the default, which `record` replaces with one that sees replies.
    pub has_default_requests: bool,
    /// The service as `record` runs it: called directly, without a node.
    pub candidate: Option<Candidate>,
    show_request: fn(&[u8]) -> Option<String>,
    client_hello: fn() -> Result<ClientHello, String>,
    pub(crate) factory: ServiceFactory,
    /// Creates a service that records its writes, if `demo` needs them for its check.
    pub(crate) recording_factory: Option<ServiceFactory>,
}

impl AnyApp {
    /// Erases a service's type. `create` returns its initial state, including any resources it
    /// needs, or the reason why the node can't start.
    pub fn new<K: 'static, S: Runnable<K> + 'static>(
        name: &str,
        create: impl Fn(&ClusterConfig) -> Result<S, String> + Send + Sync + 'static,
    ) -> Self {
        Self {
            name: name.to_owned(),
            about: String::new(),
            suggestion: None,
            checked: None,
            counter: None,
            configure: |_| {},
            examine: Vec::new,
            front_end: None,
            codec: Codec {
                class: classify::<K, S>,
                parse: S::parse,
                aliases: OnceLock::new(),
                show_reply: S::show_reply,
                show_event: S::show_event,
                with_key: S::with_key,
                schemas: LazyLock::new(S::schemas),
                media_type: S::MEDIA_TYPE,
                declared_methods: S::declared_methods(),
                methods: OnceLock::new(),
            },
            json: None,
            audit_form: S::audit_form(),
            requests: None,
            has_default_requests: false,
            candidate: None,
            show_request: S::show_request,
            client_hello: <S as Runnable<K>>::client_hello,
            factory: ServiceFactory::fallible(create),
            recording_factory: None,
        }
    }

    /// Sets the generator of random requests.
    pub fn set_requests<K, S: Runnable<K>>(
        &mut self,
        generate: impl Fn(&mut SmallRng, u64) -> <S as Subject<K>>::Request + Send + Sync + 'static,
    ) {
        self.requests = Some(Arc::new(move |rng, client| {
            let request = S::encode(generate(rng, client));
            (classify::<K, S>(&request), request)
        }));
    }

    /// Makes `create` the source of every instance of the service, in nodes, `record` and `demo`.
    /// Call this last, because it uses the other settings.
    ///
    /// Unless the service has its own workload, `demo` sends the random requests and checks the
    /// replies by replaying what the nodes executed.
    pub fn set_create<K: 'static, S: Runnable<K> + 'static>(&mut self, create: &Create<S>) {
        let create_in_node = Arc::clone(create);
        self.factory = ServiceFactory::fallible(move |config| create_in_node(config));
        let new = self.standalone(create);
        self.candidate = Some(Candidate::new::<K, S>(Arc::clone(&new)));

        let (Some(generate), None) = (self.requests.clone(), &self.checked) else {
            return;
        };
        let create = Arc::clone(create);
        self.recording_factory = Some(ServiceFactory::fallible(move |config| {
            Ok(Recorded::new(create(config)?.into_state_machine()))
        }));
        self.checked = Some(Box::new(move |_| {
            let new = Arc::clone(&new);
            Box::new(Replay::new(
                Arc::clone(&generate),
                move || Replica::new(new().into_state_machine()),
                request_text::<K, S>,
                reply_text::<K, S>,
            ))
        }));
    }

    /// Returns a constructor for instances that belong to no cluster. It panics if `create` fails.
    pub fn standalone<S: 'static>(&self, create: &Create<S>) -> Arc<dyn Fn() -> S + Send + Sync> {
        let configure = self.configure;
        let config = LazyLock::new(move || standalone_config(configure));
        let create = Arc::clone(create);
        Arc::new(move || create(&config).unwrap_or_else(|why| panic!("{}", cannot_create(&why))))
    }

    /// Reports why a [standalone](Self::standalone) instance can't be created, if so.
    pub(crate) fn check_standalone(&self) -> Result<(), Failure> {
        TrialService::new(&self.factory, &standalone_config(self.configure))
            .map(drop)
            .map_err(|why| Failure::new(cannot_create(&why)))
    }

    /// Adds the JSON interface `F` to a service whose requests and replies are raw bytes.
    pub fn set_json<F: JsonForm>(&mut self) {
        self.audit_form = AuditForm::new(
            |request| to_json(&F::audit_request(request)?).ok(),
            |reply| to_json(&F::audit_reply(reply)?).ok(),
            |event| to_json(&F::decode_event(event).ok()?).ok(),
        );

        self.json = Some(Codec {
            media_type: "application/json",
            parse: |input| F::encode(input.read()?).map_err(ParseError::custom),
            aliases: OnceLock::new(),
            class: self.codec.class,
            with_key: self.codec.with_key,
            show_reply: |reply| to_json(&F::decode_reply(reply)?).map(Bytes::from),
            show_event: |event| to_json(&F::decode_event(event)?).map(Bytes::from),
            schemas: LazyLock::new(|| {
                Some([
                    Schema::of_text::<F::Request>(),
                    schema_of::<F::Reply>(),
                    schema_of::<F::Event>(),
                ])
            }),
            declared_methods: &[],
            methods: OnceLock::new(),
        });
    }

    /// Returns the JSON codec if one is set, or the service's default.
    pub fn codec(&self) -> &Codec {
        self.json.as_ref().unwrap_or(&self.codec)
    }

    /// Picks the codec for `request`.
    ///
    /// With a [`JsonForm`], a request is treated as JSON if it's empty, starts with a byte order
    /// mark, or its first non-whitespace byte is printable. Anything else is taken to be encoded
    /// already.
    pub fn codec_for(&self, request: &[u8]) -> &Codec {
        let is_text = request
            .trim_ascii_start()
            .first()
            .map_or(request.is_empty(), u8::is_ascii_graphic);
        // UTF-16 counts too, so that the error names it.
        let has_byte_order_mark = matches!(
            request,
            [0xef, 0xbb, 0xbf, ..] | [0xff, 0xfe, ..] | [0xfe, 0xff, ..]
        );

        if is_text || has_byte_order_mark {
            self.codec()
        } else {
            &self.codec
        }
    }

    /// Decodes writes only if this build is compatible with the service version `active`.
    pub(crate) fn auditor(&self, active: &Descriptor) -> Auditor {
        // Across a migration, the same bytes may decode to a request that was never sent.
        let is_compatible =
            (self.client_hello)().is_ok_and(|hello| !matches!(hello.fit(active), Fit::Foreign(_)));
        Auditor::new(if is_compatible {
            self.audit_form
        } else {
            AuditForm::OPAQUE
        })
    }

    /// Adds the service's name and message types to `options`, so that a cluster running a
    /// different service rejects the client. Fails if one of the types can't be encoded.
    pub fn add_service_identity(&self, options: &mut ClientOptions) -> Result<(), Failure> {
        options.interface = (self.client_hello)().map_err(Failure::new)?;
        options.service = Some(self.name.clone());
        Ok(())
    }

    pub(crate) fn offline_config(&self, config: &ClusterConfig) -> ClusterConfig {
        let mut config = config.clone();
        (self.configure)(&mut config);
        // Don't generate a key file as a side effect of the service asking for the keys.
        if !matches!(config.key_source().peek(), Ok(Some(_))) {
            config.insecure = true;
        }
        config
    }

    pub(crate) fn offline(&self, config: &ClusterConfig) -> Offline {
        Offline::new(self.offline_config(config), &self.name, &self.factory)
    }

    /// Returns the first of `apps` that can load `node`'s stored state. If an app's name matches
    /// the stored service, only that app is tried.
    pub(crate) fn find_app_that_loads<'a>(
        apps: impl IntoIterator<Item = &'a Self>,
        config: &ClusterConfig,
        node: NodeId,
        state: &mut StoredState,
    ) -> Result<(&'a Self, Arc<Descriptor>), String> {
        let apps = Vec::from_iter(apps);
        let matching_app = state
            .active_version()
            .and_then(|stored| apps.iter().copied().find(|app| app.name == stored.name()));
        let candidates = matching_app.map_or(apps, |app| vec![app]);

        let mut first_error = None;
        for app in candidates {
            let config = app.offline_config(config);
            let loaded = TrialService::new(&app.factory, &config)
                .and_then(|service| state.try_with(&config, node, &app.name, service));
            match loaded {
                Ok(descriptor) => return Ok((app, descriptor)),
                Err(error) => {
                    first_error.get_or_insert(format!("service {}: {error}", app.name));
                }
            }
        }

        Err(first_error.unwrap_or_else(|| "this binary has no such service".to_owned()))
    }

    pub(crate) fn suggested_command(&self) -> String {
        self.suggestion
            .clone()
            .or_else(|| self.method_call())
            .or_else(|| self.sample_call())
            .unwrap_or_else(|| "status".to_owned())
    }

    /// Returns a `call` of a read that needs no arguments, or else one that lists the methods.
    fn method_call(&self) -> Option<String> {
        let methods = self.codec().methods().all();
        let is_simple = |it: &&JsonMethod| it.class() == Class::Read && !it.requires_arguments();
        match methods.iter().find(is_simple) {
            Some(method) => Some(format!("call {}", method.name())),
            None => (!methods.is_empty()).then(|| "call".to_owned()),
        }
    }

    /// Returns a `call` with a short random request. Prefers a read, since the cluster may hold
    /// real data.
    fn sample_call(&self) -> Option<String> {
        const MAX_TEXT_LEN: usize = 100;

        let generate = self.requests.as_ref()?;
        let mut rng = SmallRng::seed_from_u64(1);
        let samples = (0..SAMPLE_COUNT).filter_map(|_| {
            let (class, request) = generate(&mut rng, 0);
            let text = (self.show_request)(&request)?;
            let is_easy_to_type = text.len() < MAX_TEXT_LEN && !text.contains('\'');
            is_easy_to_type.then_some((class, text))
        });
        let (_, text) = samples.min_by_key(|(class, _)| *class != Class::Read)?;

        let is_word = text.chars().all(char::is_alphanumeric);
        Some(if is_word {
            format!("call {text}")
        } else {
            format!("call '{text}'")
        })
    }
}

fn standalone_config(configure: fn(&mut ClusterConfig)) -> ClusterConfig {
    let mut config = ClusterConfig::local(1, &LocalPorts::default());
    config.durability = Some(Durability::Memory);
    configure(&mut config);
    // Don't generate a key file as a side effect of the service asking for the keys.
    config.insecure = true;
    config
}

fn cannot_create(why: &str) -> String {
    format!("cannot create the service outside a cluster: {why}")
}

fn request_text<K, S: Runnable<K>>(request: &[u8]) -> String {
    S::show_request(request).unwrap_or_else(|| S::request_text(request))
}

fn reply_text<K, S: Runnable<K>>(reply: &[u8]) -> String {
    let reply = Bytes::copy_from_slice(reply);
    match S::show_reply(&reply) {
        Ok(json) if S::MEDIA_TYPE == "application/json" => {
            String::from_utf8_lossy(&json).into_owned()
        }
        _ => format!("{reply:?}"),
    }
}

fn classify<K, S: Runnable<K>>(request: &Bytes) -> Class {
    let request = &request[..];
    // Treat a request that makes `classify` panic as a write, because only the cluster can confirm
    // that it has no effect.
    std::panic::catch_unwind(|| <S::Machine as StateMachine>::classify(request))
        .unwrap_or(Class::Write)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use hovercraft_core::service::{Typed, Versions, encode};
    use hovercraft_core::{Context, QueryContext, Service};
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Serialize, Deserialize)]
    enum Request {
        Reset,
        Show,
    }

    #[derive(Default, Serialize, Deserialize)]
    struct Stock(u32);

    impl Service for Stock {
        type Request = Request;
        type Reply = Vec<u32>;
        type Event = ();

        fn classify(request: &Request) -> Class {
            if matches!(request, Request::Show) {
                Class::Read
            } else {
                Class::Write
            }
        }

        fn apply(&mut self, _: Request, _: &mut Context<'_>) -> Vec<u32> {
            vec![std::mem::take(&mut self.0)]
        }

        fn query(&self, _: Request, _: &QueryContext) -> Vec<u32> {
            vec![self.0]
        }
    }

    #[test]
    fn a_read_is_suggested_if_there_is_one() {
        let suggestion = |read_at: u32| {
            let drawn = AtomicU32::new(0);
            let mut app = AnyApp::new("stock", |_| Ok(Stock::default()));
            app.set_requests::<_, Stock>(move |_, _| {
                if drawn.fetch_add(1, Ordering::Relaxed) == read_at {
                    Request::Show
                } else {
                    Request::Reset
                }
            });
            app.suggested_command()
        };
        assert_eq!(suggestion(50), "call Show");
        assert_eq!(suggestion(u32::MAX), "call Reset");
    }

    /// A version in which the encoding of `Reset` means something else.
    #[derive(Default, Serialize, Deserialize)]
    struct Level(u32);

    impl Service for Level {
        type Request = u32;
        type Reply = Vec<u32>;
        type Event = ();

        fn classify(_: &u32) -> Class {
            Class::Write
        }

        fn apply(&mut self, level: u32, _: &mut Context<'_>) -> Vec<u32> {
            vec![std::mem::replace(&mut self.0, level)]
        }

        fn query(&self, _: u32, _: &QueryContext) -> Vec<u32> {
            vec![self.0]
        }
    }

    #[test]
    fn a_write_of_an_incompatible_version_is_not_misread() {
        let app = AnyApp::new("stock", |_| Ok(Stock::default()));
        let shown = |versions: Versions| {
            app.auditor(versions.own())
                .format_request(&encode(&0_u32))
                .json
        };
        assert_eq!(
            shown(Typed::<Stock>::versions("stock").unwrap()),
            r#""Reset""#
        );
        assert_eq!(
            shown(Typed::<Level>::versions("stock").unwrap()),
            r#"{"hex":"00"}"#
        );
    }

    #[test]
    fn replies_are_shown_as_json() {
        assert_eq!(reply_text::<_, Stock>(&encode(&vec![3_u32, 4])), "[3,4]");
        assert_eq!(
            reply_text::<_, Stock>(b"\x09"),
            r#"b"\t""#,
            "this is not a reply of the service"
        );
    }
}
