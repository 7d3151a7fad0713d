//! Generates requests for a service under test, tracks what they reach, and formats its messages.
//!
//! This lives outside the simulator so that `demo`, `up` and `record` can be built without it.

mod exercised;
mod keys;
mod methods;
mod names;
mod random;
mod received;
mod retries;
mod value;

use bytes::Bytes;
use hovercraft_core::service::{
    Bytewise, IntoStateMachine, Message, Method, Typed, Valuewise, decode_request, decode_sent,
    encode_request,
};
use hovercraft_core::{Service, StateMachine};
use rand::RngExt;
use rand::rngs::SmallRng;

pub use self::exercised::Exercised;
pub use self::keys::{Keys, NamedKey};
pub use self::methods::Methods;
pub use self::random::Hints;
pub use self::received::Received;
pub use self::value::{Difference, Value, shorten};

/// A [`Service`] or [`StateMachine`] that the simulator and `demo` can test.
///
/// It's implemented for both automatically. `Kind` only disambiguates the two implementations, and
/// is inferred.
pub trait Subject<Kind>: IntoStateMachine<Kind> + Sized {
    /// The service's request type.
    type Request: 'static;
    /// The service's reply type.
    type Reply: 'static;

    #[doc(hidden)]
    const IS_TYPED: bool;

    /// Returns the service in `machine`, or `None` if its state hasn't been migrated from the
    /// previous service yet.
    #[doc(hidden)]
    fn from_machine(machine: &Self::Machine) -> Option<&Self>;

    #[doc(hidden)]
    fn encode(request: Self::Request) -> Bytes;

    #[doc(hidden)]
    fn decode_request(bytes: &Bytes) -> Option<Self::Request>;

    #[doc(hidden)]
    fn decode_reply(bytes: &Bytes) -> Option<Self::Reply>;

    /// Generates a random request, or explains why the type doesn't allow it.
    #[doc(hidden)]
    fn random_request(rng: &mut SmallRng) -> Result<Self::Request, String> {
        Self::random_request_with(rng, Hints::default())
    }

    /// Like `random_request`, but some arguments come from `hints`.
    #[doc(hidden)]
    fn random_request_with(rng: &mut SmallRng, hints: Hints<'_>) -> Result<Self::Request, String>;

    #[doc(hidden)]
    fn trace_methods() -> Methods;

    /// Formats a message briefly, as do `reply_text` and `event_text`.
    #[doc(hidden)]
    fn request_text(bytes: &[u8]) -> String;

    #[doc(hidden)]
    fn reply_text(bytes: &[u8]) -> String;

    #[doc(hidden)]
    fn event_text(bytes: &[u8]) -> String;

    /// Like `request_text`, but shows a method by its name in the source code.
    #[doc(hidden)]
    fn call_text(bytes: &[u8]) -> String {
        Self::request_text(bytes)
    }

    /// Like `reply_text`, but shows only what a method returned.
    #[doc(hidden)]
    fn result_text(bytes: &[u8]) -> String {
        Self::reply_text(bytes)
    }

    /// Decodes a reply into a tree, or returns `None` if it's untyped or malformed. Likewise for
    /// events and snapshots below.
    #[doc(hidden)]
    fn reply_value(bytes: &[u8]) -> Option<Value>;

    #[doc(hidden)]
    fn event_value(bytes: &[u8]) -> Option<Value>;

    #[doc(hidden)]
    fn state_value(bytes: &[u8]) -> Option<Value>;
}

// Messages are decoded as nodes and clients decode them. With `decode`, the user's crate would have
// to compile a second deserializer for each type.
impl<S: Service> Subject<Valuewise> for S {
    type Request = <S as Service>::Request;
    type Reply = <S as Service>::Reply;

    const IS_TYPED: bool = true;

    fn from_machine(machine: &Self::Machine) -> Option<&S> {
        machine.current()
    }

    fn encode(request: <S as Service>::Request) -> Bytes {
        encode_request(&request).unwrap_or_else(|error| panic!("cannot encode a request: {error}"))
    }

    fn decode_request(bytes: &Bytes) -> Option<<S as Service>::Request> {
        decode_request(bytes).map(|(request, _key)| request)
    }

    fn decode_reply(bytes: &Bytes) -> Option<<S as Service>::Reply> {
        decode_sent(bytes).ok()
    }

    fn random_request_with(
        rng: &mut SmallRng,
        hints: Hints<'_>,
    ) -> Result<<S as Service>::Request, String> {
        random::generate(rng, hints)
    }

    fn trace_methods() -> Methods {
        Methods::of::<S>()
    }

    fn request_text(bytes: &[u8]) -> String {
        format_message(value_of::<<S as Service>::Request>(bytes), bytes)
    }

    fn call_text(bytes: &[u8]) -> String {
        format_request(
            value_of::<<S as Service>::Request>(bytes),
            bytes,
            S::METHODS,
        )
    }

    fn reply_text(bytes: &[u8]) -> String {
        format_message(value_of::<<S as Service>::Reply>(bytes), bytes)
    }

    fn result_text(bytes: &[u8]) -> String {
        format_reply(value_of::<<S as Service>::Reply>(bytes), bytes, S::METHODS)
    }

    fn event_text(bytes: &[u8]) -> String {
        format_message(value_of::<S::Event>(bytes), bytes)
    }

    fn reply_value(bytes: &[u8]) -> Option<Value> {
        value_of::<<S as Service>::Reply>(bytes)
    }

    fn event_value(bytes: &[u8]) -> Option<Value> {
        value_of::<S::Event>(bytes)
    }

    fn state_value(bytes: &[u8]) -> Option<Value> {
        let typed = Typed::<S>::from_snapshot(bytes).ok()?;
        Some(Value::of(&typed.service))
    }
}

const RANDOM_REQUEST_LEN_MAX: usize = 40;
const HEX_BYTES_MAX: usize = 200;

impl<M: StateMachine> Subject<Bytewise> for M {
    type Request = Bytes;
    type Reply = Bytes;

    const IS_TYPED: bool = false;

    fn from_machine(machine: &M) -> Option<&M> {
        Some(machine)
    }

    fn encode(request: Bytes) -> Bytes {
        request
    }

    fn decode_request(bytes: &Bytes) -> Option<Bytes> {
        Some(bytes.clone())
    }

    fn decode_reply(bytes: &Bytes) -> Option<Bytes> {
        Some(bytes.clone())
    }

    fn random_request_with(rng: &mut SmallRng, _: Hints<'_>) -> Result<Bytes, String> {
        let len = rng.random_range(0..=RANDOM_REQUEST_LEN_MAX);
        Ok((0..len).map(|_| rng.random::<u8>()).collect())
    }

    fn trace_methods() -> Methods {
        Methods::default()
    }

    fn request_text(bytes: &[u8]) -> String {
        format_hex(bytes)
    }

    fn reply_text(bytes: &[u8]) -> String {
        format_hex(bytes)
    }

    fn event_text(bytes: &[u8]) -> String {
        format_hex(bytes)
    }

    fn reply_value(_: &[u8]) -> Option<Value> {
        None
    }

    fn event_value(_: &[u8]) -> Option<Value> {
        None
    }

    fn state_value(_: &[u8]) -> Option<Value> {
        None
    }
}

fn value_of<T: Message>(bytes: &[u8]) -> Option<Value> {
    let message = decode_sent::<T>(bytes).ok()?;
    Some(Value::of(&message))
}

/// Shows a generated request as the call that it stands for, such as `add(amount: 5)`.
fn format_request(request: Option<Value>, bytes: &[u8], methods: &[Method]) -> String {
    let (variant, arguments): (&str, Vec<String>) = match &request {
        Some(Value::Leaf(variant)) => (variant.as_str(), Vec::new()),
        Some(Value::Struct(variant, fields)) => {
            let arguments = fields
                .iter()
                .map(|(name, value)| format!("{name}: {value}"));
            (*variant, arguments.collect())
        }
        _ => return format_message(request, bytes),
    };

    let is_called = |method: &&Method| method.forms.iter().any(|form| form.variant == variant);
    match methods.iter().find(is_called) {
        Some(method) => shorten(&format!("{}({})", method.name, arguments.join(", "))),
        None => format_message(request, bytes),
    }
}

/// Shows a generated reply as what the method returned, without the variant around it.
fn format_reply(reply: Option<Value>, bytes: &[u8], methods: &[Method]) -> String {
    match reply {
        Some(Value::Tuple(_, mut result)) if !methods.is_empty() => {
            format_message(result.pop(), bytes)
        }
        other => format_message(other, bytes),
    }
}

fn format_message(message: Option<Value>, bytes: &[u8]) -> String {
    match message {
        Some(value) => value.to_short_string(),
        None => format_hex(bytes),
    }
}

fn format_hex(bytes: &[u8]) -> String {
    if bytes.is_empty() {
        return "nothing".to_owned();
    }

    shorten(&hex::encode(&bytes[..bytes.len().min(HEX_BYTES_MAX)]))
}
