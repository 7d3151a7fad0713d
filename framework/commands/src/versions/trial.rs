//! The current code of a service ([`Candidate`]), and its execution with a given version as the
//! active one ([`Trial`]).

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use history::subject::{Subject, Value, shorten};
use hovercraft_core::StateMachine;
use hovercraft_core::service::{Descriptor, Fit, Machine, Reply, Versions};
use rand::rngs::SmallRng;

use super::recording::{Fact, Step, fingerprint, time};
use crate::output::to_hex;
use crate::replica::{Call, Replica, Snapshot};

/// Number of copies of the service that must agree before a result counts as independent of
/// `HashMap` iteration order. Two map entries have the same order in all copies with a probability
/// of 2^-31.
pub(super) const COPIES: usize = 32;

/// Maximum length of a recorded reply, in bytes. No cluster allows longer replies.
const REPLY_MAX: usize = 16 << 20;

/// The text that is recorded as the result of a call that has panicked.
const PANIC: &str = "panic";

/// The current code of a service, type-erased, which is checked against recorded versions.
pub struct Candidate {
    new: Box<dyn Fn() -> Box<dyn Machine> + Send + Sync>,
    version: u32,
    draw: fn(&mut SmallRng) -> Result<Bytes, String>,
    request_text: fn(&[u8]) -> String,
    reply_text: fn(&[u8]) -> String,
    event_text: fn(&[u8]) -> String,
    state_value: fn(&[u8]) -> Option<Value>,
}

impl Candidate {
    /// Erases the type of a service. `new` creates its initial state.
    pub fn new<K: 'static, S: Subject<K> + 'static>(new: Arc<dyn Fn() -> S + Send + Sync>) -> Self {
        Self {
            new: Box::new(move || new().into_state_machine().into()),
            version: <S::Machine as StateMachine>::VERSION,
            draw: |rng| S::draw(rng).map(S::encode),
            request_text: S::request_text,
            reply_text: S::reply_text,
            event_text: S::event_text,
            state_value: S::state_value,
        }
    }

    /// The `VERSION` of the service.
    pub(super) fn version(&self) -> u32 {
        self.version
    }

    /// Returns the service versions that the code under test can execute, for a service called
    /// `name`.
    pub(super) fn versions(&self, name: &str) -> Result<Versions, String> {
        (self.new)().versions(name)
    }

    /// Draws a random value of the request type.
    pub(super) fn draw(&self, rng: &mut SmallRng) -> Result<Bytes, String> {
        (self.draw)(rng)
    }

    /// Formats an encoded request as text, using the types of the service's current code.
    pub(super) fn request_text(&self, request: &[u8]) -> String {
        (self.request_text)(request)
    }

    /// Decodes the state in a snapshot of the current version into a generic value. `None` for a
    /// `StateMachine`, whose state is raw bytes.
    pub(super) fn state_value(&self, snapshot: &Snapshot) -> Option<Value> {
        (self.state_value)(&snapshot.state)
    }
}

/// Runs a service's current code for a test, with a given version of the service set as the
/// cluster's active version. If the service panics, the panic is returned as an ordinary result.
pub(super) struct Trial<'a> {
    candidate: &'a Candidate,
    in_force: &'a Descriptor,
    /// Whether the current code's types can decode the replies and messages of the service version
    /// under test. If not, these are displayed as hex, because decoding them after a migration
    /// might show wrong values.
    knows_values: bool,
}

impl<'a> Trial<'a> {
    /// Creates a trial in which the current code of a service runs as the service version
    /// `in_force`. `own` describes the current code, which must be able to execute that version.
    pub(super) fn new(
        candidate: &'a Candidate,
        own: &Descriptor,
        in_force: &'a Descriptor,
    ) -> Self {
        Self {
            candidate,
            in_force,
            knows_values: matches!(in_force.client_hello().fit(own), Fit::Covered),
        }
    }

    /// Creates a replica with the initial state.
    pub(super) fn start(&self) -> Replica {
        let mut machine = (self.candidate.new)();
        machine.follow(self.in_force);
        Replica::new(machine)
    }

    /// Creates a replica from a snapshot.
    pub(super) fn restore(&self, snapshot: &Snapshot) -> Result<Replica, String> {
        let mut replica = self.start();
        catch(|| replica.restore(snapshot))?.map(|()| replica)
    }

    /// Executes the service call of `step` on `replica`, and returns its results: the reply,
    /// messages to clients, and changes of timers.
    pub(super) fn execute(&self, replica: &mut Replica, step: &Step) -> Vec<Fact> {
        // Each step has its own index, so its token must not depend on where the replay has
        // started.
        replica.reset_tokens();
        let mut before = replica.effects().timers.clone();
        if let Call::Timer(id) = step.call {
            before.cancel(id);
        }
        let reply = match catch(|| {
            replica.execute(step.context(self.in_force.version()), &step.call, REPLY_MAX)
        }) {
            Ok(reply) => reply,
            Err(text) => {
                return vec![Fact {
                    exact: PANIC.to_owned(),
                    text,
                }];
            }
        };
        let reply =
            matches!(step.call, Call::Read(_) | Call::Write(_)).then(|| self.reply_fact(&reply));
        let messages = &replica.effects().messages;
        let after = &replica.effects().timers;
        let messages = messages.iter().map(|(client, message)| Fact {
            exact: format!("message {} {}", client.0, fingerprint(message)),
            text: self.show(self.candidate.event_text, message),
        });
        let cancelled = before
            .iter()
            .filter(|(_, id)| after.get(*id).is_none())
            .map(|(_, id)| format!("cancel {id}"));
        let set = after.iter().filter(|(at, id)| before.get(*id) != Some(*at));
        let timers = cancelled.chain(set.map(|(at, id)| format!("set {id} {}", time(at))));
        reply
            .into_iter()
            .chain(messages)
            .chain(timers.map(|exact| Fact {
                exact,
                text: String::new(),
            }))
            .collect()
    }

    fn reply_fact(&self, reply: &Reply) -> Fact {
        let bytes = reply.as_bytes();
        let sentence = || shorten(&format!("{:?}", String::from_utf8_lossy(bytes)));
        let (exact, text) = if reply.refused() {
            // The text of a refusal is usually that of this library, and no behaviour of the
            // service.
            ("refused".to_owned(), sentence())
        } else if reply.failed() {
            (format!("error {}", fingerprint(bytes)), sentence())
        } else {
            (
                format!("reply {}", fingerprint(bytes)),
                self.show(self.candidate.reply_text, bytes),
            )
        };
        Fact { exact, text }
    }

    fn show(&self, text: fn(&[u8]) -> String, value: &[u8]) -> String {
        if self.knows_values {
            text(value)
        } else {
            shorten(&to_hex(value))
        }
    }

    /// Whether two snapshots contain the same service state.
    ///
    /// Identical snapshots do. But a state may contain a `HashMap`, whose entries are serialized in
    /// arbitrary order. So two snapshots with the same bytes in a different order also count as
    /// equal, provided that the serialization is unstable. It is unstable if restoring one of the
    /// snapshots and serializing it again gives different bytes.
    pub(super) fn is_same_state(&self, one: &Snapshot, other: &Snapshot) -> bool {
        let loses_order = |snapshot: &Snapshot| {
            let copy = || self.restore(snapshot).and_then(|replica| write(&replica));
            (0..COPIES).any(|_| copy().is_ok_and(|copy| copy.state != snapshot.state))
        };
        one.state == other.state
            || (has_same_bytes(one, other) && (loses_order(one) || loses_order(other)))
    }
}

/// Whether the serialized states in two snapshots contain the same bytes, ignoring their order.
pub(super) fn has_same_bytes(one: &Snapshot, other: &Snapshot) -> bool {
    let sorted = |snapshot: &Snapshot| {
        let mut bytes = snapshot.state.clone();
        bytes.sort_unstable();
        bytes
    };
    sorted(one) == sorted(other)
}

/// Takes a snapshot.
pub(super) fn write(replica: &Replica) -> Result<Snapshot, String> {
    catch(|| replica.snapshot())?
        .map_err(|why| format!("the service cannot write a snapshot: {why}"))
}

/// Returns the message of the panic among the results of a call, if there is one.
pub(super) fn panic_among(facts: &[Fact]) -> Option<&str> {
    facts
        .iter()
        .find(|fact| fact.exact == PANIC)
        .map(|fact| fact.text.as_str())
}

/// Calls the service. The error describes its panic.
pub(super) fn catch<T>(call: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|panic| {
        let message = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or(panic.downcast_ref::<&str>().copied());
        format!(
            "the service panics: {}",
            shorten(message.unwrap_or("no message"))
        )
    })
}
