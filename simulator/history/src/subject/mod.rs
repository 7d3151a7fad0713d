//! Generates requests for a service under test, and formats its messages.
//!
//! This lives outside the simulator so that `demo` and `up` can be built without it.

mod random;
mod value;

use bytes::Bytes;
use hovercraft_core::service::{
    Bytewise, IntoStateMachine, Message, Typed, Valuewise, decode, encode,
};
use hovercraft_core::{Service, StateMachine};
use rand::Rng;
use rand::rngs::SmallRng;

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
    fn random_request(rng: &mut SmallRng) -> Result<Self::Request, String>;

    /// Formats a message briefly, as do `reply_text` and `event_text`.
    #[doc(hidden)]
    fn request_text(bytes: &[u8]) -> String;

    #[doc(hidden)]
    fn reply_text(bytes: &[u8]) -> String;

    #[doc(hidden)]
    fn event_text(bytes: &[u8]) -> String;

    /// Decodes a reply into a tree, or returns `None` if it's untyped or malformed. Likewise for
    /// events and snapshots below.
    #[doc(hidden)]
    fn reply_value(bytes: &[u8]) -> Option<Value>;

    #[doc(hidden)]
    fn event_value(bytes: &[u8]) -> Option<Value>;

    #[doc(hidden)]
    fn state_value(bytes: &[u8]) -> Option<Value>;
}

impl<S: Service> Subject<Valuewise> for S {
    type Request = <S as Service>::Request;
    type Reply = <S as Service>::Reply;

    const IS_TYPED: bool = true;

    fn from_machine(machine: &Self::Machine) -> Option<&S> {
        machine.current()
    }

    fn encode(request: <S as Service>::Request) -> Bytes {
        encode(&request)
    }

    fn decode_request(bytes: &Bytes) -> Option<<S as Service>::Request> {
        decode(bytes).ok()
    }

    fn decode_reply(bytes: &Bytes) -> Option<<S as Service>::Reply> {
        decode(bytes).ok()
    }

    fn random_request(rng: &mut SmallRng) -> Result<<S as Service>::Request, String> {
        random::generate(rng)
    }

    fn request_text(bytes: &[u8]) -> String {
        format_message::<<S as Service>::Request>(bytes)
    }

    fn reply_text(bytes: &[u8]) -> String {
        format_message::<<S as Service>::Reply>(bytes)
    }

    fn event_text(bytes: &[u8]) -> String {
        format_message::<S::Event>(bytes)
    }

    fn reply_value(bytes: &[u8]) -> Option<Value> {
        let reply = decode::<<S as Service>::Reply>(bytes).ok()?;
        Some(Value::of(&reply))
    }

    fn event_value(bytes: &[u8]) -> Option<Value> {
        let event = decode::<S::Event>(bytes).ok()?;
        Some(Value::of(&event))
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

    fn random_request(rng: &mut SmallRng) -> Result<Bytes, String> {
        let len = rng.random_range(0..=RANDOM_REQUEST_LEN_MAX);
        Ok((0..len).map(|_| rng.random::<u8>()).collect())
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

fn format_message<T: Message>(bytes: &[u8]) -> String {
    match decode::<T>(bytes) {
        Ok(value) => Value::of(&value).to_short_string(),
        Err(_) => format_hex(bytes),
    }
}

fn format_hex(bytes: &[u8]) -> String {
    if bytes.is_empty() {
        return "nothing".to_owned();
    }

    let text: String = bytes
        .iter()
        .take(HEX_BYTES_MAX)
        .map(|byte| format!("{byte:02x}"))
        .collect();
    shorten(&text)
}
