//! A service under test: random requests for it, and readable texts of its requests and replies.
//!
//! The simulator and the commands `demo` and `up` share [`Subject`]. It is not a part of the
//! simulator, so that these commands build without it.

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

/// A [`Service`] or a [`StateMachine`] that the simulator and `demo` can test.
///
/// Every implementor of either trait implements this one too. The parameter `Kind` only tells the
/// two cases apart, and the compiler infers it.
pub trait Subject<Kind>: IntoStateMachine<Kind> + Sized {
    /// A request of a client.
    type Request: 'static;
    /// The reply to a request.
    type Reply: 'static;

    /// Whether this is a [`Service`], whose types are known.
    #[doc(hidden)]
    const IS_TYPED: bool;

    /// Returns the service inside its state machine. `None` before a migration, while the previous
    /// service still holds the state.
    #[doc(hidden)]
    fn of(machine: &Self::Machine) -> Option<&Self>;

    /// Encodes a request.
    #[doc(hidden)]
    fn encode(request: Self::Request) -> Bytes;

    /// Decodes a request.
    #[doc(hidden)]
    fn request(bytes: &Bytes) -> Option<Self::Request>;

    /// Decodes a reply.
    #[doc(hidden)]
    fn reply(bytes: &Bytes) -> Option<Self::Reply>;

    /// Generates a random request, for tests that have no request generator of their own.
    ///
    /// # Errors
    /// A message that says why no random value of the request type can be generated.
    #[doc(hidden)]
    fn draw(rng: &mut SmallRng) -> Result<Self::Request, String>;

    /// Describes a request in a few words.
    #[doc(hidden)]
    fn request_text(bytes: &[u8]) -> String;

    /// Describes a reply in a few words.
    #[doc(hidden)]
    fn reply_text(bytes: &[u8]) -> String;

    /// Describes a message to a client in a few words.
    #[doc(hidden)]
    fn event_text(bytes: &[u8]) -> String;

    /// Decodes a reply into a generic value tree. `None` if its type is unknown or decoding fails.
    #[doc(hidden)]
    fn reply_value(bytes: &[u8]) -> Option<Value>;

    /// Decodes a message to a client into a generic value tree. `None` if its type is unknown or
    /// decoding fails.
    #[doc(hidden)]
    fn event_value(bytes: &[u8]) -> Option<Value>;

    /// Decodes the state in a snapshot into a generic value tree. `None` if its type is unknown or
    /// decoding fails.
    #[doc(hidden)]
    fn state_value(bytes: &[u8]) -> Option<Value>;
}

impl<S: Service> Subject<Valuewise> for S {
    type Request = <S as Service>::Request;
    type Reply = <S as Service>::Reply;

    const IS_TYPED: bool = true;

    fn of(machine: &Self::Machine) -> Option<&S> {
        machine.current()
    }

    fn encode(request: <S as Service>::Request) -> Bytes {
        encode(&request)
    }

    fn request(bytes: &Bytes) -> Option<<S as Service>::Request> {
        decode(bytes).ok()
    }

    fn reply(bytes: &Bytes) -> Option<<S as Service>::Reply> {
        decode(bytes).ok()
    }

    fn draw(rng: &mut SmallRng) -> Result<<S as Service>::Request, String> {
        random::value(rng)
    }

    fn request_text(bytes: &[u8]) -> String {
        text::<<S as Service>::Request>(bytes)
    }

    fn reply_text(bytes: &[u8]) -> String {
        text::<<S as Service>::Reply>(bytes)
    }

    fn event_text(bytes: &[u8]) -> String {
        text::<S::Event>(bytes)
    }

    fn reply_value(bytes: &[u8]) -> Option<Value> {
        decode::<<S as Service>::Reply>(bytes)
            .ok()
            .map(|value| Value::of(&value))
    }

    fn event_value(bytes: &[u8]) -> Option<Value> {
        decode::<S::Event>(bytes)
            .ok()
            .map(|value| Value::of(&value))
    }

    fn state_value(bytes: &[u8]) -> Option<Value> {
        Typed::<S>::from_snapshot(bytes)
            .ok()
            .map(|typed| Value::of(&typed.0))
    }
}

/// Maximum length of a random request for a [`StateMachine`], in bytes.
const DRAWN_MAX: usize = 40;

impl<M: StateMachine> Subject<Bytewise> for M {
    type Request = Bytes;
    type Reply = Bytes;

    const IS_TYPED: bool = false;

    fn of(machine: &M) -> Option<&M> {
        Some(machine)
    }

    fn encode(request: Bytes) -> Bytes {
        request
    }

    fn request(bytes: &Bytes) -> Option<Bytes> {
        Some(bytes.clone())
    }

    fn reply(bytes: &Bytes) -> Option<Bytes> {
        Some(bytes.clone())
    }

    fn draw(rng: &mut SmallRng) -> Result<Bytes, String> {
        let len = rng.random_range(0..=DRAWN_MAX);
        Ok((0..len).map(|_| rng.random::<u8>()).collect())
    }

    fn request_text(bytes: &[u8]) -> String {
        hexadecimal(bytes)
    }

    fn reply_text(bytes: &[u8]) -> String {
        hexadecimal(bytes)
    }

    fn event_text(bytes: &[u8]) -> String {
        hexadecimal(bytes)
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

/// Describes an encoded value.
fn text<T: Message>(bytes: &[u8]) -> String {
    decode::<T>(bytes).map_or_else(|_| hexadecimal(bytes), |value| Value::of(&value).short())
}

fn hexadecimal(bytes: &[u8]) -> String {
    let text: String = bytes
        .iter()
        .take(200)
        .map(|byte| format!("{byte:02x}"))
        .collect();
    if text.is_empty() {
        "nothing".to_owned()
    } else {
        shorten(&text)
    }
}
