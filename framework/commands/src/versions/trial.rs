//! Runs a service's current code under a given active version.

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

/// Copies that must agree before a result counts as independent of `HashMap` order. Two entries
/// have the same order in all of them with probability 2^-31.
pub(super) const COPIES: usize = 32;

/// No cluster allows larger replies.
const REPLY_MAX: usize = 16 << 20;

/// Recorded as the result of a call that panicked.
const PANIC: &str = "panic";

/// A service's current code, type-erased, to check against recorded versions.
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
    /// Erases a service's type. `new` creates its initial state.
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

    pub(super) fn version(&self) -> u32 {
        self.version
    }

    /// Returns the versions that this code can execute.
    pub(super) fn versions(&self, name: &str) -> Result<Versions, String> {
        (self.new)().versions(name)
    }

    /// Generates a random value of the request type.
    pub(super) fn draw(&self, rng: &mut SmallRng) -> Result<Bytes, String> {
        (self.draw)(rng)
    }

    pub(super) fn request_text(&self, request: &[u8]) -> String {
        (self.request_text)(request)
    }

    /// Decodes a snapshot of the current version. `None` for a `StateMachine`, whose state is
    /// opaque.
    pub(super) fn state_value(&self, snapshot: &Snapshot) -> Option<Value> {
        (self.state_value)(&snapshot.state)
    }
}

/// Runs the current code under a given active version, turning panics into results.
pub(super) struct Trial<'a> {
    candidate: &'a Candidate,
    active: &'a Descriptor,
    /// Whether the current types can decode the active version's replies and events. If not,
    /// they're shown as hex, since decoding them across a migration could be misleading.
    knows_values: bool,
}

impl<'a> Trial<'a> {
    /// `own` describes the current code, which must be able to execute `active`.
    pub(super) fn new(candidate: &'a Candidate, own: &Descriptor, active: &'a Descriptor) -> Self {
        Self {
            candidate,
            active,
            knows_values: matches!(active.client_hello().fit(own), Fit::Covered),
        }
    }

    pub(super) fn start(&self) -> Replica {
        let mut machine = (self.candidate.new)();
        machine.follow(self.active);
        Replica::new(machine)
    }

    pub(super) fn restore(&self, snapshot: &Snapshot) -> Result<Replica, String> {
        let mut replica = self.start();
        catch(|| replica.restore(snapshot))??;
        Ok(replica)
    }

    /// Executes `step` and returns its reply, events and timer changes.
    pub(super) fn execute(&self, replica: &mut Replica, step: &Step) -> Vec<Fact> {
        // A step's token mustn't depend on where the replay started.
        replica.reset_tokens();
        let mut before = replica.effects().timers.clone();
        if let Call::Timer(id) = step.call {
            before.cancel(id);
        }

        let context = step.context(self.active.version());
        let reply = match catch(|| replica.execute(context, &step.call, REPLY_MAX)) {
            Ok(reply) => reply,
            Err(text) => {
                return vec![Fact {
                    exact: PANIC.to_owned(),
                    text,
                }];
            }
        };

        let mut facts = Vec::new();
        if matches!(step.call, Call::Read(_) | Call::Write(_)) {
            facts.push(self.reply_fact(&reply));
        }
        for (client, message) in replica.effects().messages.iter() {
            facts.push(Fact {
                exact: format!("message {} {}", client.0, fingerprint(message)),
                text: self.show(self.candidate.event_text, message),
            });
        }

        let after = &replica.effects().timers;
        let cancelled = before
            .iter()
            .filter(|(_, id)| after.get(*id).is_none())
            .map(|(_, id)| format!("cancel {id}"));
        let set = after
            .iter()
            .filter(|(at, id)| before.get(*id) != Some(*at))
            .map(|(at, id)| format!("set {id} {}", time(at)));
        facts.extend(cancelled.chain(set).map(|exact| Fact {
            exact,
            text: String::new(),
        }));
        facts
    }

    fn reply_fact(&self, reply: &Reply) -> Fact {
        let bytes = reply.as_bytes();
        let sentence = || shorten(&format!("{:?}", String::from_utf8_lossy(bytes)));
        let (exact, text) = if reply.refused() {
            // A refusal's text usually comes from this library, so it isn't the service's
            // behaviour.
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

    /// Whether two snapshots hold the same state.
    ///
    /// A `HashMap` serializes in arbitrary order, so snapshots with the same bytes in a different
    /// order also match, but only if a round trip shows the serialization to be unstable.
    pub(super) fn is_same_state(&self, one: &Snapshot, other: &Snapshot) -> bool {
        let loses_order = |snapshot: &Snapshot| {
            let copy = || self.restore(snapshot).and_then(|replica| write(&replica));
            (0..COPIES).any(|_| copy().is_ok_and(|copy| copy.state != snapshot.state))
        };
        one.state == other.state
            || (has_same_bytes(one, other) && (loses_order(one) || loses_order(other)))
    }
}

/// Whether two states contain the same bytes, in any order.
pub(super) fn has_same_bytes(one: &Snapshot, other: &Snapshot) -> bool {
    let sorted = |snapshot: &Snapshot| {
        let mut bytes = snapshot.state.clone();
        bytes.sort_unstable();
        bytes
    };
    sorted(one) == sorted(other)
}

pub(super) fn write(replica: &Replica) -> Result<Snapshot, String> {
    catch(|| replica.snapshot())?
        .map_err(|why| format!("the service cannot write a snapshot: {why}"))
}

/// Returns the panic message among `facts`, if any.
pub(super) fn panic_among(facts: &[Fact]) -> Option<&str> {
    facts
        .iter()
        .find(|fact| fact.exact == PANIC)
        .map(|fact| fact.text.as_str())
}

/// Calls the service, converting a panic into an error.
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
