//! Everything that a simulation knows about a service, in terms of bytes.

use std::fmt::Write;
use std::sync::Arc;

use bytes::Bytes;
use hovercraft_core::Class;
use hovercraft_core::service::Machine;
use r2p2::client::Kind;
use rand::rngs::SmallRng;
use subject::{Value, shorten};

use super::executed::{Action, Answer, Call, Done};
use super::operation::Operation;
use crate::swarm::options::Options;
use crate::swarm::verdict::Verdict;

/// A service under test, with its clients and checks.
#[derive(Clone)]
pub(crate) struct Plan {
    /// Creates the initial state.
    pub(crate) new: Arc<dyn Fn() -> Box<dyn Machine> + Send + Sync>,
    /// Decides whether a request is a read or a write.
    pub(crate) classify: fn(u32, &[u8]) -> Class,
    /// Creates the request generator of a client.
    pub(crate) clients: NewGenerator,
    /// Returns a request for the drill. Without it, the drill draws requests from `clients`.
    pub(crate) probe: Option<fn(Kind) -> Bytes>,
    pub(crate) invariants: Vec<Invariant>,
    pub(crate) models: Vec<Model>,
    /// Whether equal seeds are known to give equal runs.
    pub(crate) is_deterministic: bool,
    /// Whether the swarm makes some requests longer than nodes accept.
    pub(crate) has_oversized: bool,
    /// Whether clients without sessions may send writes. These may take effect more than once.
    pub(crate) has_sessionless_writes: bool,
    pub(crate) texts: Texts,
}

impl Plan {
    /// Draws a request of this kind. `None` if the generator hardly ever returns one.
    pub(crate) fn draw_kind(
        &self,
        kind: Kind,
        rng: &mut SmallRng,
        client: &mut SimulatedClient,
        generator: &mut Generator,
    ) -> Option<Bytes> {
        (0..DRAWS_MAX).map(|_| generator(rng, client)).find(|request| self.kind_of(request) == kind)
    }

    /// Returns whether the service reads or writes when it executes the request.
    pub(crate) fn kind_of(&self, request: &[u8]) -> Kind {
        match (self.classify)(0, request) {
            Class::Read => Kind::Read,
            Class::Write => Kind::Write,
        }
    }
}

/// Creates the generator of the client with this number.
type NewGenerator = Arc<dyn Fn(&Options, usize) -> Generator + Send + Sync>;

/// Draws the requests of one client.
pub(crate) type Generator = Box<dyn FnMut(&mut SmallRng, &mut SimulatedClient) -> Bytes>;

/// Compares the history of all clients with a model. Gets the operations, and the index at which
/// each was executed, if it was. The last argument limits the search for another order.
pub(crate) type Model = Arc<dyn Fn(&[Operation], &[Option<u64>], u64) -> Verdict + Send + Sync>;

/// A condition that always holds.
#[derive(Clone)]
pub(crate) struct Invariant {
    pub(crate) name: String,
    pub(crate) holds: Arc<Condition>,
}

type Condition = dyn Fn(&dyn Machine) -> bool + Send + Sync;

/// Functions that make bytes readable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Texts {
    pub(crate) request: fn(&[u8]) -> String,
    pub(crate) reply: fn(&[u8]) -> String,
    /// Describes a message to a client.
    pub(crate) event: fn(&[u8]) -> String,
    /// `None` if the structure of the state is unknown.
    pub(crate) state: fn(&[u8]) -> Option<Value>,
    /// Same for replies.
    pub(crate) reply_value: fn(&[u8]) -> Option<Value>,
}

/// A client in a simulation, as its request generator sees it.
#[derive(Debug)]
pub struct SimulatedClient {
    pub(crate) number: usize,
    pub(crate) has_session: bool,
    pub(crate) sent: u64,
    pub(crate) last_reply: Option<Bytes>,
    /// Randomness for properties of a request that do not change which requests are drawn.
    pub(crate) details: SmallRng,
}

impl SimulatedClient {
    /// Number of the client, from 0.
    pub fn number(&self) -> usize {
        self.number
    }

    /// Number of requests that the client has sent before this one.
    pub fn sent(&self) -> u64 {
        self.sent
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

/// Maximum number of requests that are drawn until one is of a certain kind.
const DRAWS_MAX: u32 = 200;

impl Texts {
    /// Describes a call of the service.
    pub(super) fn call(&self, call: &Call) -> String {
        match (&call.action, call.context.client()) {
            (Action::Write(request) | Action::Read(request), client) => {
                let request = shorten(&(self.request)(request));
                client.map_or_else(|| request.clone(), |client| format!("{request} of {client}"))
            }
            (Action::Timer(id), _) => format!("timer {id}"),
            (Action::SessionOpened(client), _) => format!("session of {client} opened"),
            (Action::SessionClosed(client, reason), _) => format!("session of {client} closed: {reason:?}"),
        }
    }

    /// Describes the result of a call.
    pub(super) fn done(&self, done: &Done) -> String {
        let mut text = self.answer(&done.answer);
        for (client, message) in &done.messages {
            // Writing to a string does not fail.
            _ = write!(text, ", message to {client}: {}", shorten(&(self.event)(message)));
        }
        text
    }

    /// Describes the answer to a request.
    pub(super) fn answer(&self, answer: &Answer) -> String {
        match answer {
            Answer::Reply(reply) => shorten(&(self.reply)(reply)),
            Answer::Refused(reason) => format!("not executed: {}", shorten(&String::from_utf8_lossy(reason))),
            Answer::Error(message) => format!("error: {}", shorten(&String::from_utf8_lossy(message))),
            Answer::TooLong => "a reply that is too long".to_owned(),
            Answer::None => "done".to_owned(),
        }
    }
}
