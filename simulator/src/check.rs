//! Tests of your own service in simulated clusters.
//!
//! [`check`] runs the service on whole clusters in virtual time, with all faults and checkers of
//! this crate. A few lines make a test:
//!
//! ```
//! # use hovercraft_core::{Class, Context, QueryContext, Service};
//! # use serde::{Deserialize, Serialize};
//! #[derive(Default, Serialize, Deserialize)]
//! struct Accounts([i64; 4]);
//!
//! #[derive(Serialize, Deserialize)]
//! struct Transfer { from: usize, to: usize, amount: i64 }
//!
//! impl Service for Accounts {
//!     type Request = Transfer;
//!     type Reply = [i64; 4];
//!     type Event = ();
//!
//!     fn classify(_: &Transfer) -> Class {
//!         Class::Write
//!     }
//!     fn apply(&mut self, transfer: Transfer, _: &mut Context) -> [i64; 4] {
//!         self.0[transfer.from % 4] -= transfer.amount;
//!         self.0[transfer.to % 4] += transfer.amount;
//!         self.0
//!     }
//!     fn query(&self, _: Transfer, _: &QueryContext) -> [i64; 4] {
//!         self.0
//!     }
//! }
//!
//! // In a function with #[test]:
//! simulator::check(Accounts::default).invariant(|accounts| accounts.0.iter().sum::<i64>() == 0).runs(3);
//! ```
//!
//! # What is checked
//! No model of the service is needed. Each run fails if
//!
//! - two replicas that have executed the same log differ in a reply or in their state;
//! - a new copy of the service executes the same log differently, also if it begins with a
//!   snapshot;
//! - a client receives another reply than the log gives, or one that is out of date;
//! - the service panics, or an [invariant](Check::invariant) does not hold;
//! - a key of a table sorts otherwise than its `Ord`, or a failed transaction has changed a field
//!   that is not undone;
//! - a [model](Check::model), if there is one, does not explain the history of the clients;
//! - the cluster itself breaks one of its [rules](crate::checkers), or does not recover after the
//!   faults.
//!
//! # Long timers
//! Some runs let hours or days pass during the faults, and runs end by firing the timers that are
//! still pending. So leases and timers need no shorter durations for a test.
//!
//! # Upgrades
//! [`Check::upgrade_from`] tests a rolling upgrade from the previous version of the service.
//!
//! # Services that are not deterministic
//! The order of a `HashMap` differs in every copy of a service. So a run that fails because of it
//! may succeed when it is repeated with the same seed. The simulator repeats each run several times
//! while it looks for a smaller one, and reports the log that shows the difference.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::panic::Location;
use std::sync::Arc;

use bytes::Bytes;
use history::History;
use history::linearizability::{self, Model, Verdict as Linearizability};
use r2p2::client::{Class, Outcome};
use rand::rngs::SmallRng;

pub use crate::probe::CallResult;
pub use history::subject::{Subject, Value};
pub use hovercraft_core::service::{Bytewise, Valuewise};

pub use crate::swarm::service::executed::Executed;
pub use crate::swarm::service::exercised::Exercised;
pub use crate::swarm::service::observed::PLANNED_PANIC;
pub use crate::swarm::service::plan::SimulatedClient;
pub use crate::swarm::simulation::Simulation;

use crate::checkers::Violation;
use crate::swarm::service::operation::Operation;
use crate::swarm::service::plan::{Generator, Invariant, Plan};
use crate::swarm::{Options, Schemas, Verdict};

/// Tests a service in simulated clusters. `new` creates its initial state, which must be the same
/// on every node.
///
/// See the [module documentation](self).
pub fn check<S, Kind>(new: impl Fn() -> S + Send + Sync + 'static) -> Check<S, Kind>
where
    S: Subject<Kind>,
{
    Check {
        plan: Plan::of::<S, Kind>(new),
        seed: 1,
        kind: PhantomData,
    }
}

/// A test of a service in simulated clusters, see [`check`].
#[must_use = "a check does nothing before `runs`"]
pub struct Check<S: Subject<Kind>, Kind> {
    plan: Plan,
    seed: u64,
    kind: PhantomData<fn() -> (S, Kind)>,
}

impl<S: Subject<Kind>, Kind> Check<S, Kind> {
    /// Sets the requests of the clients. `draw` gets random numbers and the client that will send
    /// the request.
    ///
    /// It must use no other random numbers, so that a run can be repeated. Without this method,
    /// clients send random values of the request type. These are small numbers and short texts.
    pub fn requests(
        self,
        draw: impl Fn(&mut SmallRng, &SimulatedClient) -> S::Request + Send + Sync + 'static,
    ) -> Self {
        self.encoded_requests(move |rng, client| S::encode(draw(rng, client)))
    }

    /// Sets the requests of the clients in their encoded form. See [`requests`](Self::requests).
    pub fn encoded_requests(
        mut self,
        draw: impl Fn(&mut SmallRng, &SimulatedClient) -> Bytes + Send + Sync + 'static,
    ) -> Self {
        let draw = Arc::new(draw);
        self.plan.new.clients = Some(Arc::new(move |_, _| {
            let draw = draw.clone();
            Box::new(move |rng, client| draw(rng, client))
        }));
        self.plan.has_oversized = true;
        self
    }

    /// Sets the requests of clients that remember something, such as the orders that they have
    /// placed. `new` gets the number of a client, and returns the function that draws its requests.
    pub fn clients(
        self,
        new: impl Fn(usize) -> Box<dyn FnMut(&mut SmallRng, &SimulatedClient) -> S::Request>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        let mut check = self.generators(move |_, number| {
            let mut draw = new(number);
            Box::new(move |rng, client| S::encode(draw(rng, client)))
        });
        check.plan.has_oversized = true;
        check
    }

    /// Sets the function that creates each client's generator of encoded requests, from the options
    /// of the run and the client's number. These generators must produce the oversized requests
    /// themselves.
    #[doc(hidden)]
    pub fn generators(
        mut self,
        new: impl Fn(&Options, usize) -> Generator + Send + Sync + 'static,
    ) -> Self {
        self.plan.new.clients = Some(Arc::new(new));
        self.plan.has_oversized = false;
        self
    }

    /// Sets the function that builds the probe requests, which are sent after all faults have
    /// ended. By default, probes are generated like all other requests.
    #[doc(hidden)]
    pub fn probes(mut self, probe: fn(Class) -> Bytes) -> Self {
        self.plan.probe = Some(probe);
        self
    }

    /// Adds a condition that must hold after every write, timer and session callback. A panic
    /// counts as a violation too, so the function may contain assertions.
    ///
    /// During an upgrade it is tested on nodes with the new program. With a migration, it is tested
    /// only after the version has changed: until then these nodes hold the state of the previous
    /// service.
    #[track_caller]
    pub fn invariant(mut self, holds: impl Fn(&S) -> bool + Send + Sync + 'static) -> Self {
        let place = Location::caller();
        self.plan.new.invariants.push(Invariant {
            name: format!("the invariant at {}:{}", place.file(), place.line()),
            holds: Arc::new(move |machine| S::of(machine.downcast()).is_none_or(&holds)),
        });
        self
    }

    /// Tests a rolling upgrade from the program that `old` creates.
    ///
    /// Each run begins with the old program. While all faults happen, the nodes get the new program
    /// in random order or all at once, and some go back. In the end the new version must be in
    /// force. About half of the clients are old ones, and send random values of the old request
    /// type. Old clients of a `StateMachine` draw their requests like the new ones.
    ///
    /// Until the version changes, both programs must classify requests alike, give the same replies
    /// and messages, and read each other's snapshots. If `VERSION` was not raised, that holds for
    /// ever. A [model](Self::model) must describe both versions. It is ignored if a migration
    /// changes the types of requests or replies incompatibly.
    ///
    /// # Panics
    /// If the new program would refuse to start in a cluster of the old one. The message shows the
    /// difference between their types.
    #[track_caller]
    pub fn upgrade_from<Old, OldKind>(self, old: impl Fn() -> Old + Send + Sync + 'static) -> Self
    where
        Old: Subject<OldKind>,
    {
        self.upgrade_from_check(check(old))
    }

    /// Does the same as [`upgrade_from`](Self::upgrade_from), with the requests and invariants that
    /// `old` has for the old program. Its models and its seed are ignored.
    ///
    /// # Panics
    /// Like `upgrade_from`.
    #[track_caller]
    pub fn upgrade_from_check<Old: Subject<OldKind>, OldKind>(
        mut self,
        old: Check<Old, OldKind>,
    ) -> Self {
        let old = old.plan.new;
        if let Err(incompatibility) = self.plan.new.versions().check(old.versions().own()) {
            panic!("the new program cannot take over from the old one: {incompatibility}");
        }
        self.plan.old = Some(old);
        self
    }

    /// Compares the replies with a model: an independent, simple description of the same service.
    /// Some order of the operations must explain all replies (linearizability).
    pub fn model<M>(self) -> Self
    where
        M: Model<Op = S::Request, Ret = S::Reply> + 'static,
    {
        self.model_by_part::<M, ()>(|request| Some(((), request)), Some)
    }

    /// Compares the replies with a model of a part of the service, such as one account. Histories
    /// of parts are much easier to check than that of the whole.
    ///
    /// `split` returns the part to which a request belongs, and the operation on it. The model does
    /// not know requests for which it returns `None`. `reply` converts a reply.
    pub fn model_by_part<M, Part>(
        mut self,
        split: impl Fn(S::Request) -> Option<(Part, M::Op)> + Send + Sync + 'static,
        reply: impl Fn(S::Reply) -> Option<M::Ret> + Send + Sync + 'static,
    ) -> Self
    where
        M: Model + 'static,
        Part: Ord + fmt::Debug + 'static,
    {
        let read = move |operation: &Operation| split(S::request(&operation.request)?);
        let answer = move |bytes: &Bytes| reply(S::reply(bytes)?);
        self.plan.has_sessionless_writes = false;
        self.plan
            .models
            .push(Arc::new(move |operations, indices, budget| {
                compare::<M, Part>(operations, indices, budget, &read, &answer)
            }));
        self
    }

    /// Lets clients without sessions send writes even if the test has a model. The model must
    /// ignore these writes, because they may take effect more than once.
    #[doc(hidden)]
    pub fn sessionless_writes(mut self) -> Self {
        self.plan.has_sessionless_writes = true;
        self
    }

    /// Sets a custom check of the executed calls. `audit` returns a description of the first
    /// mistake, or `None`.
    #[doc(hidden)]
    pub fn audit(mut self, audit: fn(&Executed) -> Option<String>) -> Self {
        self.plan.audit = audit;
        self
    }

    /// Makes each run whose options have these `schemas` test the service of `other` instead.
    #[doc(hidden)]
    pub fn or_typed(mut self, schemas: Schemas, other: Simulation) -> Self {
        self.plan.typed.push((schemas, other.plan()));
        self
    }

    /// Declares that equal seeds always give equal runs, so that one run suffices to reproduce a
    /// failure.
    #[doc(hidden)]
    pub fn deterministic(mut self) -> Self {
        self.plan.is_deterministic = true;
        self
    }

    /// Sets functions that describe requests and replies in a few words. A [`Service`] needs none.
    ///
    /// [`Service`]: hovercraft_core::Service
    pub fn describe(mut self, request: fn(&[u8]) -> String, reply: fn(&[u8]) -> String) -> Self {
        (self.plan.new.texts.request, self.plan.new.texts.reply) = (request, reply);
        self
    }

    /// Sets the seed from which the seeds of all runs derive [default: 1]. The same seed always
    /// gives the same clusters, faults and requests.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }
}

#[cfg(feature = "shell")]
impl<S: Subject<Kind>, Kind> Check<S, Kind> {
    /// Executes `count` simulated runs on all processors, and prints the request variants and
    /// callbacks that never ran. A variant, or a timer that was set but never fired, is reported
    /// even if the test harness captures the output.
    ///
    /// # Panics
    /// If a run fails. The message contains the reason, the executed log, the command that repeats
    /// the run, and the path of a page with a diagram. They describe the smallest run with the same
    /// failure that was found within a minute.
    #[track_caller]
    pub fn runs(self, count: u64) {
        crate::shell::assert_clean(&Simulation::from(&self), self.seed, count);
    }

    /// Executes `count` simulated runs on all processors, and returns the first failure. Shrinking
    /// the failed run takes up to a minute.
    #[must_use = "use `runs` to panic if a run fails"]
    pub fn find(&self, count: u64) -> Option<crate::shell::Failure> {
        crate::shell::find(&Simulation::from(self), self.seed, count)
    }
}

impl<S: Subject<Kind>, Kind> fmt::Debug for Check<S, Kind> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Check")
            .field("seed", &self.seed)
            .finish_non_exhaustive()
    }
}

impl<S: Subject<Kind>, Kind> From<Check<S, Kind>> for Simulation {
    fn from(check: Check<S, Kind>) -> Self {
        Self::from(&check)
    }
}

impl<S: Subject<Kind>, Kind> From<&Check<S, Kind>> for Simulation {
    fn from(check: &Check<S, Kind>) -> Self {
        Self::new(check.plan.clone())
    }
}

/// Splits the history into the parts of the service that `read` returns, and checks each part for
/// linearizability against the model `M`.
fn compare<M: Model, Part: Ord + fmt::Debug>(
    operations: &[Operation],
    indices: &[Option<u64>],
    budget: u64,
    read: &impl Fn(&Operation) -> Option<(Part, M::Op)>,
    answer: &impl Fn(&Bytes) -> Option<M::Ret>,
) -> Verdict {
    let mut parts = BTreeMap::<Part, (History<M::Op, M::Ret>, Vec<_>)>::new();
    for (operation, index) in operations
        .iter()
        .zip(indices)
        .filter(|(operation, _)| !operation.is_refused())
    {
        let Some((part, op)) = read(operation) else {
            continue;
        };
        let (history, order) = parts.entry(part).or_default();
        let ticket = history.call(operation.client as u64, operation.call, op);
        match &operation.end {
            Some((at, Outcome::Ok(reply))) => match answer(reply) {
                Some(reply) => history.ret(ticket, *at, reply),
                None => history.executed(ticket, *at),
            },
            Some((at, Outcome::ReplyGone | Outcome::ServiceError(_))) => {
                history.executed(ticket, *at)
            }
            // The outcome is unknown. Also if the session has expired, an earlier copy may have
            // been executed before.
            _ => {}
        }
        // A read sees the write at its own index.
        order.extend(index.map(|index| (index, operation.is_read, ticket)));
    }
    let mut undecided = Verdict::Clean;
    for (part, (history, mut order)) in parts {
        // Reads at the same index must stay in the order of their calls.
        order.sort_by_key(|(index, is_read, _)| (*index, *is_read));
        let order: Vec<_> = order.into_iter().map(|(.., ticket)| ticket).collect();
        let verdict = linearizability::check_in_order::<M>(&history, &order, budget).verdict;
        match verdict {
            Linearizability::Linearizable => {}
            Linearizability::NotLinearizable(_) => {
                return Verdict::Safety(Violation::NotLinearizable {
                    part: format!("{part:?}"),
                    verdict: verdict.to_string(),
                });
            }
            Linearizability::Undecided(_) => {
                undecided = Verdict::Undecided(format!("part {part:?}: {verdict}"))
            }
        }
    }
    undecided
}

#[cfg(test)]
mod tests {
    use r2p2::Instant;

    use super::*;
    use crate::swarm::service::age::Age;

    /// A list of bytes. A request appends its bytes, and an empty one reads the list.
    struct List;

    impl Model for List {
        type Op = Bytes;
        type Ret = Bytes;
        type State = Vec<u8>;

        fn init() -> Vec<u8> {
            Vec::new()
        }

        fn step(list: &Vec<u8>, request: &Bytes, reply: Option<&Bytes>) -> Option<Vec<u8>> {
            if request.is_empty() && reply.is_some_and(|reply| reply != list) {
                return None;
            }
            Some([&list[..], &request[..]].concat())
        }
    }

    /// Returns an operation that is called at the time `call`, and ends 1 ns later.
    fn operation(client: usize, call: u64, request: &[u8], outcome: Outcome) -> Operation {
        Operation {
            client,
            has_session: true,
            age: Age::New,
            version: 1,
            is_read: request.is_empty(),
            request: Bytes::copy_from_slice(request),
            call: Instant::from_nanos(call),
            end: Some((Instant::from_nanos(call + 1), outcome)),
            index: None,
        }
    }

    #[test]
    fn reads_without_an_index_do_not_spoil_the_proof_by_log_order() {
        // The log has six concurrent appends in the reverse order of their calls.
        let mut operations = vec![operation(0, 0, b"", Outcome::Ok(Bytes::new()))];
        let mut indices = vec![Some(0)];
        for number in 1..=6 {
            operations.push(operation(
                number.into(),
                10,
                &[number],
                Outcome::Ok(Bytes::new()),
            ));
            indices.push(Some(7 - u64::from(number)));
        }
        operations.push(operation(
            0,
            20,
            b"",
            Outcome::Ok(Bytes::from_static(&[6, 5, 4, 3, 2, 1])),
        ));
        indices.push(Some(6));

        // The reply to a sessionless read names no index.
        operations.push(operation(
            0,
            30,
            b"",
            Outcome::Ok(Bytes::from_static(&[6, 5, 4, 3, 2, 1])),
        ));
        operations.push(operation(0, 40, b"", Outcome::Unknown));
        indices.extend([None, None]);

        let read = |operation: &Operation| Some(((), operation.request.clone()));
        let answer = |reply: &Bytes| Some(reply.clone());
        let verdict =
            |indices: &[Option<u64>]| compare::<List, ()>(&operations, indices, 0, &read, &answer);
        assert_eq!(verdict(&indices), Verdict::Clean);

        let without_order = verdict(&vec![None; operations.len()]);
        assert!(
            matches!(without_order, Verdict::Undecided(_)),
            "the search has no budget: {without_order:?}"
        );
    }
}
