//! The type-erased interface through which the commands use a service.

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use history::subject::Subject;
use hovercraft_config::ClientOptions;
use hovercraft_config::ClusterConfig;
use hovercraft_control::node::{Offline, ServiceFactory, StoredState, TrialService};
use hovercraft_core::service::schema::Schema;
use hovercraft_core::service::{ClientHello, Descriptor, Fit, Message};
use hovercraft_core::{Class, NodeId, StateMachine};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::audit::{AuditForm, Auditor};
use crate::checked::CheckedLoad;
use crate::checked::recorded::Recorded;
use crate::checked::replay::Replay;
use crate::health::Finding;
use crate::output::Failure;
use crate::replica::Replica;
use crate::requests::Draw;
use crate::runnable::{Runnable, from_text, to_json};
use crate::versions::Candidate;

/// Number of random requests among which `up` looks for a read to suggest.
const SAMPLES: usize = 200;

/// A subcommand of this program that runs a TCP server through which clients use the service.
#[derive(Clone, Copy, Debug)]
pub struct FrontEnd {
    /// Name of the subcommand that starts this front end, a server for clients on a TCP port.
    pub command: &'static str,
    /// Returns the command line of a client that connects to the front end at the given port.
    pub client: fn(u16) -> String,
}

/// Function that creates the workload of the `demo` command: the clients' requests, and the check
/// of the replies. Its argument is the number of operations that all clients together keep in
/// flight.
pub type NewCheckedLoad = Box<dyn Fn(usize) -> Box<dyn CheckedLoad> + Send + Sync>;

/// The requests that increment and read one named counter in the service. `bench failover` uses
/// them to detect writes that were lost or executed twice.
#[derive(Clone, Debug)]
pub struct CounterRequests {
    /// The encoded request that adds one to the counter. Its reply is the counter's new value.
    pub increment: Bytes,
    /// The request that reads the counter's value.
    pub read: Bytes,
    /// Decodes the counter's value from the reply to `increment` or `read`. Returns `None` if the
    /// reply holds no value.
    pub value: fn(&Bytes) -> Option<i128>,
}

/// Converts between the text that clients use and the bytes that nodes exchange. An error is a
/// sentence that says what is wrong with the input.
#[derive(Debug)]
pub struct Codec {
    /// Media type of the text form of requests and replies, such as `application/json`.
    pub media_type: &'static str,
    /// Converts the text of a request to the bytes that nodes exchange.
    pub parse: fn(&[u8]) -> Result<Bytes, String>,
    /// Tells whether an encoded request reads or writes.
    pub class: fn(&Bytes) -> Class,
    /// Adds an idempotency key to an encoded request. Returns `None` if the service has no such
    /// keys.
    pub with_key: fn(&[u8], &str) -> Option<Bytes>,
    /// Returns a reply as text.
    pub show_reply: fn(&Bytes) -> Result<Bytes, String>,
    /// Returns an event (a message that the service sends to a client on its own) as text.
    pub show_event: fn(&Bytes) -> Result<Bytes, String>,
    /// The schemas of the service's requests, replies and events, in this order. `None` unless this
    /// codec's text format is JSON.
    pub schemas: LazyLock<Option<[Schema; 3]>>,
}

/// A JSON interface for a service whose requests and replies are raw bytes. Its methods report an
/// error as a sentence that says what is wrong with the input.
///
/// Callers may send either JSON or the service's own encoding, and a request that [looks like
/// text](AnyApp::codec_for) is treated as JSON. A request in the service's own encoding must
/// therefore never look like text.
pub trait JsonForm {
    /// The JSON representation of a request.
    type Request: DeserializeOwned;
    /// The JSON representation of a reply.
    type Reply: Message;
    /// The JSON representation of an event (a message that the service sends to a client on its
    /// own).
    type Event: Message;

    /// Encodes a request for the nodes.
    fn encode(request: Self::Request) -> Result<Bytes, String>;
    /// Decodes a reply of the nodes.
    fn decode_reply(reply: &Bytes) -> Result<Self::Reply, String>;
    /// Decodes an event: a message that the service sends to a client outside of a reply.
    fn decode_event(event: &Bytes) -> Result<Self::Event, String>;

    /// Decodes a write for `cluster log`. With `None`, the command prints its bytes.
    fn audit_request(request: &Bytes) -> Option<impl Serialize>;
    /// Decodes the reply to a write for `cluster log`. With `None`, the command prints its bytes.
    fn audit_reply(reply: &Bytes) -> Option<impl Serialize> {
        Self::decode_reply(reply).ok()
    }
}

/// A type-erased service, with everything that the program's commands need to run it and to talk to
/// it.
pub struct AnyApp {
    /// Name in `--app` and in status reports.
    pub name: String,
    /// Description in the help of `--app`.
    pub about: String,
    /// Arguments of an example command, which the subcommand `up` suggests to the user once the
    /// cluster is ready.
    pub suggestion: Option<String>,
    /// Creates the requests that `demo` sends and the check of their replies. `None` if the service
    /// does not support `demo`.
    pub checked: Option<NewCheckedLoad>,
    /// Builds the requests that increment and read a named counter in the service. The command
    /// `bench failover` uses them to detect lost or duplicated writes.
    pub counter: Option<fn(&str) -> CounterRequests>,
    /// Adjusts the cluster configuration to the needs of the service. The `up` command and every
    /// node call it.
    pub configure: fn(&mut ClusterConfig),
    /// Checks whether this machine meets the service's requirements, for the command `doctor`.
    pub examine: fn() -> Vec<Finding>,
    /// The service's front end, if any: a command of this program that serves clients on a TCP
    /// port. The `up` command starts it together with the nodes.
    pub front_end: Option<FrontEnd>,
    /// The default conversion of requests and replies to and from text. It depends on the trait
    /// that the service implements.
    codec: Codec,
    /// The [`JsonForm`] of a service that exchanges bytes.
    json: Option<Codec>,
    audit_form: AuditForm,
    /// Generator of random requests to the service. The command `up` shows one such request as an
    /// example, unless the field `suggestion` provides an example.
    pub requests: Option<Draw>,
    /// The service in the form that the `record` command uses. That command calls the service's
    /// code directly, without a node or external resources.
    pub candidate: Option<Candidate>,
    show_request: fn(&[u8]) -> Option<String>,
    client_hello: fn() -> Result<ClientHello, String>,
    pub(crate) factory: ServiceFactory,
    /// Creates a service that records all its writes, so that `demo` can check them afterwards.
    /// `None` if `demo` does not need that.
    pub(crate) recording_factory: Option<ServiceFactory>,
}

impl AnyApp {
    /// Erases the type of a service. `create` returns its initial state, with all resources that it
    /// needs, or the reason why the node cannot start.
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
                class: class::<K, S>,
                parse: S::parse,
                show_reply: S::show_reply,
                show_event: S::show_event,
                with_key: S::with_key,
                schemas: LazyLock::new(S::schemas),
                media_type: S::MEDIA_TYPE,
            },
            json: None,
            audit_form: S::audit_form(),
            requests: None,
            candidate: None,
            show_request: S::show_request,
            client_hello: <S as Runnable<K>>::client_hello,
            factory: ServiceFactory::fallible(create),
            recording_factory: None,
        }
    }

    /// Sets `draw` as the generator of random requests for the service; `new` creates the service's
    /// initial state. The `demo` command sends these requests, and checks the replies by replaying
    /// what the nodes have executed. It does not use them if the service has a [load of its
    /// own](Self::set_checked).
    pub fn set_requests<K: 'static, S: Runnable<K> + 'static>(
        &mut self,
        new: Arc<dyn Fn() -> S + Send + Sync>,
        draw: impl Fn(&mut SmallRng, u64) -> <S as Subject<K>>::Request + Send + Sync + 'static,
    ) {
        let draw: Draw = Arc::new(move |rng, client| {
            let request = S::encode(draw(rng, client));
            (class::<K, S>(&request), request)
        });
        self.requests = Some(Arc::clone(&draw));
        let has_own_load = self.checked.is_some() && self.recording_factory.is_none();
        if has_own_load {
            return;
        }
        let new_recorded = Arc::clone(&new);
        self.recording_factory = Some(ServiceFactory::new(move || {
            Recorded::new(new_recorded().into_state_machine())
        }));
        self.checked = Some(Box::new(move |_| {
            let new = Arc::clone(&new);
            let replica = move || Replica::new(new().into_state_machine());
            Box::new(Replay::new(
                Arc::clone(&draw),
                replica,
                request_text::<K, S>,
                reply_text::<K, S>,
            ))
        }));
    }

    /// Adds a JSON interface to a service whose requests and replies are raw bytes. `F` converts
    /// between the two forms.
    pub fn set_json<F: JsonForm>(&mut self) {
        self.audit_form = AuditForm::new(
            |request| to_json(&F::audit_request(request)?).ok(),
            |reply| to_json(&F::audit_reply(reply)?).ok(),
        );
        self.json = Some(Codec {
            media_type: "application/json",
            parse: |text| F::encode(from_text(text)?),
            class: self.codec.class,
            with_key: self.codec.with_key,
            show_reply: |reply| to_json(&F::decode_reply(reply)?).map(Bytes::from),
            show_event: |event| to_json(&F::decode_event(event)?).map(Bytes::from),
            schemas: LazyLock::new(|| {
                Some([
                    Schema::of_text::<F::Request>(),
                    Schema::of_text::<F::Reply>(),
                    Schema::of_text::<F::Event>(),
                ])
            }),
        });
    }

    /// Returns the codec for requests and replies: the JSON codec if one is set, otherwise the
    /// service's default.
    pub fn codec(&self) -> &Codec {
        self.json.as_ref().unwrap_or(&self.codec)
    }

    /// Returns the codec for this request. With a [`JsonForm`], a request counts as JSON if it is
    /// empty or starts with a byte order mark, or if its first byte after any white space is
    /// printable. Otherwise it counts as already encoded.
    pub fn codec_for(&self, request: &[u8]) -> &Codec {
        let is_text = request
            .trim_ascii_start()
            .first()
            .map_or(request.is_empty(), u8::is_ascii_graphic);
        if is_text || request.starts_with("\u{feff}".as_bytes()) {
            self.codec()
        } else {
            &self.codec
        }
    }

    /// Returns the formatter for writes that were executed while the version `active` was active.
    pub(crate) fn auditor(&self, active: &Descriptor) -> Auditor {
        // Across a migration, the same bytes may decode to a request that was never sent.
        let is_compatible =
            (self.client_hello)().is_ok_and(|own| !matches!(own.fit(active), Fit::Foreign(_)));
        Auditor::new(if is_compatible {
            self.audit_form
        } else {
            AuditForm::OPAQUE
        })
    }

    /// Adds this service's name and message types to the client's `options`. The client presents
    /// them to the cluster, which refuses its requests if it runs a different service.
    ///
    /// # Errors
    /// One of the service's types cannot be encoded.
    pub fn introduce(&self, options: &mut ClientOptions) -> Result<(), Failure> {
        options.interface = (self.client_hello)().map_err(Failure::new)?;
        options.service = Some(self.name.clone());
        Ok(())
    }

    /// Sets the workload that the `demo` command runs against the cluster. This workload verifies
    /// the replies itself, so the nodes need not record their writes for verification.
    pub fn set_checked(&mut self, new: NewCheckedLoad) {
        (self.checked, self.recording_factory) = (Some(new), None);
    }

    /// Replaces the function `create` that [`new`](Self::new) was given.
    pub fn set_create<K: 'static, S: Runnable<K> + 'static>(
        &mut self,
        create: impl Fn(&ClusterConfig) -> Result<S, String> + Send + Sync + 'static,
    ) {
        self.factory = ServiceFactory::fallible(create);
    }

    /// Adapts `config` for a copy of this service that runs without a node.
    pub(crate) fn offline_config(&self, config: &ClusterConfig) -> ClusterConfig {
        let mut config = config.clone();
        (self.configure)(&mut config);
        // A service that asks for the keys must not create them.
        config.insecure |= !matches!(config.key_source().peek(), Ok(Some(_)));
        config
    }

    /// Prepares to run this service on backups.
    pub(crate) fn offline(&self, config: &ClusterConfig) -> Offline {
        Offline::new(self.offline_config(config), &self.name, &self.factory)
    }

    /// Returns the first of `apps` that can load `state`, the stored state of `node`. Also returns
    /// the description of that app's service: its name, version and type schemas. If an app has the
    /// same name as the service in `state`, only that app is tried.
    ///
    /// # Errors
    /// No app can load the state. The text gives the reason for the first app that was tried.
    pub(crate) fn first_to_load<'a>(
        apps: impl IntoIterator<Item = &'a Self>,
        config: &ClusterConfig,
        node: NodeId,
        state: &mut StoredState,
    ) -> Result<(&'a Self, Arc<Descriptor>), String> {
        let apps = Vec::from_iter(apps);
        let named = state
            .in_force()
            .and_then(|stored| apps.iter().copied().find(|app| app.name == stored.name()));
        let mut first_error = None;
        for app in named.map_or(apps, |app| vec![app]) {
            let config = app.offline_config(config);
            match TrialService::new(&app.factory, &config)
                .and_then(|service| state.try_with(&config, node, &app.name, service))
            {
                Ok(own) => return Ok((app, own)),
                Err(error) => {
                    _ = first_error.get_or_insert(format!("service {}: {error}", app.name))
                }
            }
        }
        Err(first_error.unwrap_or_else(|| "this program has no such service".to_owned()))
    }

    /// Returns the arguments of a command that the user can try on a new cluster, such as `call`
    /// with a sample request.
    pub(crate) fn suggest(&self) -> String {
        self.suggestion
            .clone()
            .or_else(|| self.sample_call())
            .unwrap_or_else(|| "status".to_owned())
    }

    /// Returns a `call` with a short random request. It prefers a read, because the cluster may
    /// have real data.
    fn sample_call(&self) -> Option<String> {
        let draw = self.requests.as_ref()?;
        let mut rng = SmallRng::seed_from_u64(1);
        let samples = (0..SAMPLES).filter_map(|_| {
            let (class, request) = draw(&mut rng, 0);
            let text = (self.show_request)(&request)
                .filter(|text| text.len() < 100 && !text.contains('\''))?;
            Some((class, text))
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

/// Formats a request for a message, as JSON if it has that form.
fn request_text<K, S: Runnable<K>>(request: &[u8]) -> String {
    S::show_request(request).unwrap_or_else(|| S::request_text(request))
}

/// Formats a reply for a message, as JSON if it has that form.
fn reply_text<K, S: Runnable<K>>(reply: &[u8]) -> String {
    let reply = Bytes::copy_from_slice(reply);
    match S::show_reply(&reply) {
        Ok(json) if S::MEDIA_TYPE == "application/json" => {
            String::from_utf8_lossy(&json).into_owned()
        }
        _ => format!("{reply:?}"),
    }
}

/// Whether the service reads or writes when it executes the request.
fn class<K, S: Runnable<K>>(request: &Bytes) -> Class {
    let request = &request[..];
    // After a panic only the cluster can say that the request has no effect.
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
            app.set_requests(Arc::new(Stock::default), move |_, _| {
                if drawn.fetch_add(1, Ordering::Relaxed) == read_at {
                    Request::Show
                } else {
                    Request::Reset
                }
            });
            app.suggest()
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
        let shown = |versions: Versions| app.auditor(versions.own()).request(&encode(&0_u32)).json;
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
