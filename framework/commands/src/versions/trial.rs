use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use history::subject::{Hints, Methods, Subject, Value, shorten};
use hovercraft_core::StateMachine;
use hovercraft_core::service::{Descriptor, Fit, Machine, Reply, Timers, Versions};
use rand::rngs::SmallRng;

use super::recording::{Fact, Recording, TrialCall, fingerprint, format_time};
use crate::output::to_hex;
use crate::replica::{Call, Replica, Snapshot};

/// How many copies must agree before a result counts as independent of `HashMap` order. Two entries
/// have the same order in all copies with probability 2^-31.
pub(super) const COPIES: usize = 32;

/// No cluster allows larger replies.
const REPLY_MAX: usize = 16 << 20;

const PANIC: &str = "panic";

/// A service's current code, type-erased, to check against recorded versions.
pub struct Candidate {
    new_machine: Box<dyn Fn() -> Box<dyn Machine> + Send + Sync>,
    version: u32,
    random_request: fn(&mut SmallRng, Hints<'_>) -> Result<Bytes, String>,
    trace_methods: fn() -> Methods,
    request_text: fn(&[u8]) -> String,
    reply_text: fn(&[u8]) -> String,
    event_text: fn(&[u8]) -> String,
    reply_value: fn(&[u8]) -> Option<Value>,
    event_value: fn(&[u8]) -> Option<Value>,
    state_value: fn(&[u8]) -> Option<Value>,
}

impl Candidate {
    /// Erases a service's type. `new` creates its initial state.
    pub fn new<K: 'static, S: Subject<K> + 'static>(new: Arc<dyn Fn() -> S + Send + Sync>) -> Self {
        Self {
            new_machine: Box::new(move || new().into_state_machine().into()),
            version: <S::Machine as StateMachine>::VERSION,
            random_request: |rng, hints| S::random_request_with(rng, hints).map(S::encode),
            trace_methods: S::trace_methods,
            request_text: S::request_text,
            reply_text: S::reply_text,
            event_text: S::event_text,
            reply_value: S::reply_value,
            event_value: S::event_value,
            state_value: S::state_value,
        }
    }

    pub(super) fn version(&self) -> u32 {
        self.version
    }

    pub(super) fn versions(&self, name: &str) -> Result<Versions, String> {
        (self.new_machine)().versions(name)
    }

    pub(super) fn random_request(
        &self,
        rng: &mut SmallRng,
        hints: Hints<'_>,
    ) -> Result<Bytes, String> {
        (self.random_request)(rng, hints)
    }

    pub(super) fn reply_value(&self, reply: &[u8]) -> Option<Value> {
        (self.reply_value)(reply)
    }

    pub(super) fn event_value(&self, event: &[u8]) -> Option<Value> {
        (self.event_value)(event)
    }

    pub(super) fn trace_methods(&self) -> Methods {
        (self.trace_methods)()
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
    can_decode_values: bool,
}

impl<'a> Trial<'a> {
    /// Creates a trial. `current` describes the current code, which must be able to execute
    /// `active`.
    pub(super) fn new(
        candidate: &'a Candidate,
        current: &Descriptor,
        active: &'a Descriptor,
    ) -> Self {
        Self {
            candidate,
            active,
            can_decode_values: matches!(active.client_hello().fit(current), Fit::Covered),
        }
    }

    pub(super) fn new_replica(&self) -> Replica {
        let mut machine = (self.candidate.new_machine)();
        machine.set_active_version(self.active);
        Replica::new(machine)
    }

    pub(super) fn restore(&self, snapshot: &Snapshot) -> Result<Replica, String> {
        let mut replica = self.new_replica();
        catch_panic(|| replica.restore(snapshot))??;
        Ok(replica)
    }

    /// Executes `step` and returns its reply, events and timer changes.
    pub(super) fn execute(&self, replica: &mut Replica, step: &TrialCall) -> Vec<Fact> {
        self.execute_with_reply(replica, step).0
    }

    /// Like `execute`, but also returns the reply itself, unless the call has panicked.
    pub(super) fn execute_with_reply(
        &self,
        replica: &mut Replica,
        step: &TrialCall,
    ) -> (Vec<Fact>, Option<Reply>) {
        let mut timers_before = replica.effects().timers.clone();
        if let Call::Timer(id) = step.call {
            timers_before.cancel(id);
        }

        let context = step.context(self.active.version());
        let reply = match catch_panic(|| replica.execute(context, &step.call, REPLY_MAX)) {
            Ok(reply) => reply,
            Err(text) => {
                let exact = PANIC.to_owned();
                return (vec![Fact { exact, text }], None);
            }
        };

        let mut facts = Vec::new();
        if matches!(step.call, Call::Read(_) | Call::Write(_)) {
            facts.push(self.reply_fact(&reply));
        }
        facts.extend(self.effect_facts(replica, &timers_before));
        (facts, Some(reply))
    }

    /// Switches from the end of an `earlier` history to the active version, and returns the events,
    /// the timer changes and a fingerprint of the state.
    pub(super) fn switch_from(&self, earlier: &'a Recording) -> Result<Vec<Fact>, String> {
        let last_part = earlier.parts.last().expect("a recording has a part");
        let before = Self {
            active: &earlier.descriptor,
            ..*self
        };
        let mut replica = before.restore(&last_part.snapshot)?;
        let context = earlier.upgrade_context(self.active.version());
        catch_panic(|| replica.upgrade(self.active, context))??;

        let mut facts = self.effect_facts(&replica, &last_part.snapshot.timers);
        // A `StateMachine` may change its snapshots without a new version.
        if self.active.is_typed() {
            let mut state = take_snapshot(&replica)?.state;
            // A `HashMap` serializes in arbitrary order.
            state.sort_unstable();
            facts.push(Fact {
                exact: format!("result {}", fingerprint(&state)),
                text: String::new(),
            });
        }
        Ok(facts)
    }

    /// Describes the events and timer changes of the replica's last call.
    fn effect_facts(&self, replica: &Replica, timers_before: &Timers) -> Vec<Fact> {
        let mut facts = Vec::new();
        for (client, message) in replica.effects().messages.iter() {
            facts.push(Fact {
                exact: format!("message {} {}", client.0, fingerprint(message)),
                text: self.show(self.candidate.event_text, message),
            });
        }

        let timers_after = &replica.effects().timers;
        let cancelled = timers_before
            .iter()
            .filter(|(_, id)| timers_after.get(*id).is_none())
            .map(|(_, id)| format!("cancel {id}"));
        let set = timers_after
            .iter()
            .filter(|(at, id)| timers_before.get(*id) != Some(*at))
            .map(|(at, id)| format!("set {id} {}", format_time(at)));
        facts.extend(cancelled.chain(set).map(|exact| Fact {
            exact,
            text: String::new(),
        }));
        facts
    }

    fn reply_fact(&self, reply: &Reply) -> Fact {
        let bytes = reply.as_bytes();
        let quoted_text = || shorten(&format!("{:?}", String::from_utf8_lossy(bytes)));
        let (exact, text) = if reply.refused() {
            // A refusal's text usually comes from this library, so it isn't the service's
            // behaviour.
            ("refused".to_owned(), quoted_text())
        } else if reply.failed() {
            (format!("error {}", fingerprint(bytes)), quoted_text())
        } else {
            (
                format!("reply {}", fingerprint(bytes)),
                self.show(self.candidate.reply_text, bytes),
            )
        };
        Fact { exact, text }
    }

    fn show(&self, to_text: fn(&[u8]) -> String, value: &[u8]) -> String {
        if self.can_decode_values {
            to_text(value)
        } else {
            shorten(&to_hex(value))
        }
    }

    /// Whether two snapshots hold the same state.
    ///
    /// A `HashMap` serializes in arbitrary order, so snapshots with the same bytes in a different
    /// order also match, but only if a round trip shows the serialization to be unstable.
    pub(super) fn is_same_state(&self, one: &Snapshot, other: &Snapshot) -> bool {
        let has_unstable_order = |snapshot: &Snapshot| {
            let copy = || {
                self.restore(snapshot)
                    .and_then(|replica| take_snapshot(&replica))
            };
            (0..COPIES).any(|_| copy().is_ok_and(|copy| copy.state != snapshot.state))
        };
        one.state == other.state
            || (has_same_bytes(one, other)
                && (has_unstable_order(one) || has_unstable_order(other)))
    }
}

/// Compares the bytes regardless of their order.
pub(super) fn has_same_bytes(one: &Snapshot, other: &Snapshot) -> bool {
    let sorted = |snapshot: &Snapshot| {
        let mut bytes = snapshot.state.clone();
        bytes.sort_unstable();
        bytes
    };
    sorted(one) == sorted(other)
}

pub(super) fn take_snapshot(replica: &Replica) -> Result<Snapshot, String> {
    catch_panic(|| replica.snapshot())?
        .map_err(|why| format!("the service cannot write a snapshot: {why}"))
}

pub(super) fn find_panic(facts: &[Fact]) -> Option<&str> {
    facts
        .iter()
        .find(|fact| fact.exact == PANIC)
        .map(|fact| fact.text.as_str())
}

pub(super) fn catch_panic<T>(call: impl FnOnce() -> T) -> Result<T, String> {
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
