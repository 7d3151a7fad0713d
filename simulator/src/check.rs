//! Tests your own service in simulated clusters.
//!
//! [`check`] first takes random [walks](Check::walks) on one replica of the service. Then it runs
//! whole clusters in virtual time, with all of this crate's faults and checkers:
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
//! // In a #[test] function:
//! simulator::check(Accounts::default)
//!     .invariant(|accounts| accounts.0.iter().sum::<i64>() == 0)
//!     .runs(3);
//! ```
//!
//! # What is checked
//! You don't need a model of the service. A run fails if:
//!
//! - two replicas that executed the same log differ in a reply or in their state;
//! - a fresh instance of the service executes the same log differently, whether it starts from
//!   scratch or from a snapshot;
//! - a client receives a stale reply, or one that doesn't match the log;
//! - the service panics, or an [invariant](Check::invariant) is violated;
//! - a table key's encoding sorts differently from its `Ord`, or a failed transaction can't restore
//!   a field;
//! - the clients' history isn't consistent with the [model](Check::model), if you supply one;
//! - the cluster itself breaks one of its [rules](crate::checkers), or doesn't recover once the
//!   faults stop.
//!
//! When replicas differ, the message blames the service only if copies of it also differ outside
//! the cluster. A run doesn't fail because the cluster was slow or sent more than usual.
//!
//! # Long timers
//! Some runs skip hours or days while faults are being injected, and runs finish by firing any
//! pending timers, so there's no need to shorten leases and timers for a test.
//!
//! In half of the runs, timers fire up to 100 ms late, so that requests meet overdue ones.
//!
//! # Upgrades
//! [`Check::upgrade_from`] tests a rolling upgrade from the previous version of the service.
//!
//! # Nondeterministic services
//! Each instance of a `HashMap` iterates in a different order, so a run that fails for that reason
//! may pass when repeated with the same seed. The simulator therefore tries each run several times
//! while shrinking, and reports the log that exposes the difference.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::panic::Location;
use std::sync::Arc;

use bytes::Bytes;
use history::History;
use history::linearizability::{self, Model, Verdict as Linearizability};
use history::subject::Keys;
use r2p2::client::{Class, Outcome};
use rand::rngs::SmallRng;

pub use crate::probe::CallResult;
pub use history::subject::{Exercised, Subject, Value};
pub use hovercraft_core::service::{Bytewise, Valuewise};

pub use crate::swarm::service::executed::Executed;
pub use crate::swarm::service::observed::PLANNED_PANIC;
pub use crate::swarm::service::plan::SimulatedClient;
pub use crate::swarm::simulation::Simulation;

use crate::checkers::Violation;
use crate::swarm::service::operation::Operation;
use crate::swarm::service::plan::{Generator, Invariant, Plan};
use crate::swarm::{Options, Schemas, Verdict};

/// Tests a service with random calls, first on one replica and then in simulated clusters.
///
/// `new` creates the initial state, which must be the same on every node. See the [module
/// documentation](self) for an example.
pub fn check<S, Kind>(new: impl Fn() -> S + Send + Sync + 'static) -> Check<S, Kind>
where
    S: Subject<Kind>,
{
    Check {
        plan: Plan::of::<S, Kind>(new),
        seed: 1,
        walks: None,
        kind: PhantomData,
    }
}

/// A simulation test for a service, created by [`check`].
#[must_use = "a check does nothing until you call `runs`"]
pub struct Check<S: Subject<Kind>, Kind> {
    plan: Plan,
    seed: u64,
    walks: Option<u64>,
    kind: PhantomData<fn() -> (S, Kind)>,
}

impl<S: Subject<Kind>, Kind> Check<S, Kind> {
    /// Sets how clients generate requests.
    ///
    /// `generate` receives a random number generator and the client that will send the request. To
    /// keep runs reproducible, it must not use any other source of randomness. By default, clients
    /// send random values of the request type, built from small numbers, short strings, the ids in
    /// earlier replies and events, and the names of the clients' [keys](SimulatedClient). A `u64`
    /// is usually a key's number if its name suggests that, as `key`, `tenant` and `user_id` do.
    pub fn requests(
        self,
        generate: impl Fn(&mut SmallRng, &SimulatedClient) -> S::Request + Send + Sync + 'static,
    ) -> Self {
        self.encoded_requests(move |rng, client| S::encode(generate(rng, client)))
    }

    /// Like [`requests`](Self::requests), but for requests that are already encoded.
    pub fn encoded_requests(
        mut self,
        generate: impl Fn(&mut SmallRng, &SimulatedClient) -> Bytes + Send + Sync + 'static,
    ) -> Self {
        let generate = Arc::new(generate);
        self.plan.new.clients = Some(Arc::new(move |_, _| {
            let generate = generate.clone();
            Box::new(move |rng, client| generate(rng, client))
        }));
        self.plan.has_oversized = true;
        self
    }

    /// Sets up stateful clients, such as ones that remember the orders they have placed.
    ///
    /// `new` receives a client's number and returns its request generator.
    pub fn clients(
        self,
        new: impl Fn(usize) -> Box<dyn FnMut(&mut SmallRng, &SimulatedClient) -> S::Request>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        let mut check = self.generators(move |_, number| {
            let mut generate = new(number);
            Box::new(move |rng, client| S::encode(generate(rng, client)))
        });
        check.plan.has_oversized = true;
        check
    }

    /// Names the keys of the clients that aren't operators, for a service that expects certain
    /// names. The default is `alice`, `bob` and `carol`. The operator's key is always `admin`.
    pub fn key_names(mut self, names: &[&str]) -> Self {
        self.plan.keys = Keys::new(names);
        self
    }

    /// Lets the seed decide whether a cluster has keys, so that most runs test the protocol without
    /// them. Generators must then ignore what a [`SimulatedClient`] says about keys.
    #[doc(hidden)]
    pub fn optional_keys(mut self) -> Self {
        self.plan.has_named_keys = false;
        self
    }

    /// Sets a factory for each client's generator of encoded requests, given the run's options and
    /// the client's number. The generators must produce oversized requests themselves.
    #[doc(hidden)]
    pub fn generators(
        mut self,
        new: impl Fn(&Options, usize) -> Generator + Send + Sync + 'static,
    ) -> Self {
        self.plan.new.clients = Some(Arc::new(new));
        self.plan.has_oversized = false;
        self
    }

    /// Overrides the probe requests sent once the faults stop, which by default are generated like
    /// any other request.
    #[doc(hidden)]
    pub fn probes(mut self, probe: fn(Class) -> Bytes) -> Self {
        self.plan.probe = Some(probe);
        self
    }

    /// Adds a condition that must hold after every write, timer and session callback.
    ///
    /// A panic also counts as a violation, so `holds` may use assertions.
    ///
    /// During an upgrade, the condition is checked on nodes running the new build. If there is a
    /// migration, checking starts only once the active version changes, because until then those
    /// nodes hold the old service's state.
    #[track_caller]
    pub fn invariant(mut self, holds: impl Fn(&S) -> bool + Send + Sync + 'static) -> Self {
        let caller = Location::caller();
        self.plan.new.invariants.push(Invariant {
            name: format!("the invariant at {}:{}", caller.file(), caller.line()),
            holds: Arc::new(move |machine| S::from_machine(machine.downcast()).is_none_or(&holds)),
        });
        self
    }

    /// Tests a rolling upgrade from the version of the service that `old` creates.
    ///
    /// Each run starts on the old build. While faults are being injected, nodes are upgraded in
    /// random order or all at once, and some are rolled back. By the end, the new version must be
    /// active. About half the clients are old and send random values of the old request type; for a
    /// `StateMachine`, they use the same generator as the new clients.
    ///
    /// Until the active version changes, both builds must classify requests the same way, produce
    /// the same replies and events, and read each other's snapshots. If `VERSION` wasn't raised,
    /// this applies forever. A [model](Self::model) must describe both versions, and is ignored if
    /// a migration changes the request or reply types incompatibly.
    ///
    /// # Panics
    /// If the new build would refuse to start in a cluster running the old one. The message shows
    /// how their types differ.
    #[track_caller]
    pub fn upgrade_from<Old, OldKind>(self, old: impl Fn() -> Old + Send + Sync + 'static) -> Self
    where
        Old: Subject<OldKind>,
    {
        self.upgrade_from_check(check(old))
    }

    /// Like [`upgrade_from`](Self::upgrade_from), but uses the requests and invariants of `old` for
    /// the old build. Its other settings are ignored.
    ///
    /// # Panics
    /// In the same cases as `upgrade_from`.
    #[track_caller]
    pub fn upgrade_from_check<Old: Subject<OldKind>, OldKind>(
        mut self,
        old: Check<Old, OldKind>,
    ) -> Self {
        let old = old.plan.new;
        if let Err(incompatibility) = self.plan.new.versions().check(old.versions().own()) {
            panic!("the new build is incompatible with the old one: {incompatibility}");
        }
        self.plan.old = Some(old);
        self
    }

    /// Checks that the replies are linearizable with respect to a model.
    ///
    /// A model is a simple, independent description of the service. Some ordering of the operations
    /// on it must explain every reply.
    pub fn model<M>(self) -> Self
    where
        M: Model<Op = S::Request, Ret = S::Reply> + 'static,
    {
        self.model_by_part::<M, ()>(|request| Some(((), request)), Some)
    }

    /// Like [`model`](Self::model), but for independent parts of the service, such as accounts.
    ///
    /// Checking each part's history is much cheaper than checking the whole. `split` maps a request
    /// to its part and the operation on that part, or to `None` to hide the request from the model.
    /// `reply` converts a reply to the model's type.
    pub fn model_by_part<M, Part>(
        mut self,
        split: impl Fn(S::Request) -> Option<(Part, M::Op)> + Send + Sync + 'static,
        reply: impl Fn(S::Reply) -> Option<M::Ret> + Send + Sync + 'static,
    ) -> Self
    where
        M: Model + 'static,
        Part: Ord + fmt::Debug + 'static,
    {
        let split = move |operation: &Operation| split(S::decode_request(&operation.request)?);
        let convert = move |bytes: &Bytes| reply(S::decode_reply(bytes)?);
        self.plan.has_sessionless_writes = false;
        self.plan
            .models
            .push(Arc::new(move |operations, indices, budget| {
                check_parts::<M, Part>(operations, indices, budget, &split, &convert)
            }));
        self
    }

    /// Allows sessionless writes even with a model, which must ignore them because they may take
    /// effect more than once.
    #[doc(hidden)]
    pub fn sessionless_writes(mut self) -> Self {
        self.plan.has_sessionless_writes = true;
        self
    }

    /// Sets a custom check of the executed calls, which describes the first error it finds.
    #[doc(hidden)]
    pub fn audit(mut self, audit: fn(&Executed) -> Option<String>) -> Self {
        self.plan.audit = audit;
        self
    }

    /// Tests `other` instead in runs whose options select `schemas`.
    #[doc(hidden)]
    pub fn or_typed(mut self, schemas: Schemas, other: Simulation) -> Self {
        self.plan.typed.push((schemas, other.plan()));
        self
    }

    /// Declares that a seed always produces the same run, so one attempt reproduces a failure.
    #[doc(hidden)]
    pub fn deterministic(mut self) -> Self {
        self.plan.is_deterministic = true;
        self
    }

    /// Sets functions that briefly describe requests and replies. Not needed for a [`Service`].
    ///
    /// [`Service`]: hovercraft_core::Service
    pub fn describe(mut self, request: fn(&[u8]) -> String, reply: fn(&[u8]) -> String) -> Self {
        self.plan.new.formatters.request = request;
        self.plan.new.formatters.reply = reply;
        self
    }

    /// Sets how many random walks precede the runs. The default is 20 for each run.
    ///
    /// A walk is a sequence of up to 100 steps on one replica: requests from several clients,
    /// pauses, timers that may be late, session ends, and restarts from a snapshot. It checks the
    /// service as a run does, but costs far less, so it finds most bugs in the service's logic
    /// first. With [`upgrade_from`](Self::upgrade_from), walks use only the new build, and start
    /// from its initial state.
    pub fn walks(mut self, count: u64) -> Self {
        self.walks = Some(count);
        self
    }

    /// Sets the seed from which each run's seed is derived. Defaults to 1.
    ///
    /// The same seed always produces the same clusters, faults and requests.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }
}

#[cfg(feature = "shell")]
impl<S: Subject<Kind>, Kind> Check<S, Kind> {
    /// Takes the [walks](Self::walks), and then executes `count` simulated runs, on all CPUs.
    ///
    /// Afterwards, prints a summary. If a method or a variant in its arguments never succeeded, or
    /// timers were set but never fired, that is a warning, which appears even if the test harness
    /// captures output.
    ///
    /// # Panics
    /// If a walk or run fails. The failure is shrunk, which takes up to a minute for a run. The
    /// message gives the reason, the calls that led to it, and a command to repeat them. For a run,
    /// it also has the path of an HTML diagram.
    #[track_caller]
    pub fn runs(self, count: u64) {
        crate::shell::assert_clean(&Simulation::from(&self), self.search(count));
    }

    /// Like [`runs`](Self::runs), but returns the first failure. Shrinking tries up to 2,000
    /// smaller walks or runs, however long they take.
    #[must_use = "use `runs` to panic if a run fails"]
    pub fn find(&self, count: u64) -> Option<crate::shell::Failure> {
        crate::shell::find(&Simulation::from(self), self.search(count))
    }

    fn search(&self, runs: u64) -> crate::shell::Search {
        const WALKS_PER_RUN: u64 = 20;
        crate::shell::Search {
            seed: self.seed,
            walks: self.walks.unwrap_or(runs.saturating_mul(WALKS_PER_RUN)),
            runs,
        }
    }
}

impl<S: Subject<Kind>, Kind> fmt::Debug for Check<S, Kind> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Check")
            .field("seed", &self.seed)
            .field("walks", &self.walks)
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

struct PartHistory<M: Model> {
    history: History<M::Op, M::Ret>,
    log_order: Vec<LoggedOperation>,
}

struct LoggedOperation {
    index: u64,
    is_read: bool,
    ticket: history::Ticket,
}

/// Partitions the history with `split`, and checks that each part is linearizable under `M`.
///
/// `indices` holds each operation's log index, if known. The checker tries the log's order first.
fn check_parts<M: Model, Part: Ord + fmt::Debug>(
    operations: &[Operation],
    indices: &[Option<u64>],
    budget: u64,
    split: &impl Fn(&Operation) -> Option<(Part, M::Op)>,
    convert: &impl Fn(&Bytes) -> Option<M::Ret>,
) -> Verdict {
    let mut parts = BTreeMap::<Part, PartHistory<M>>::new();
    for (operation, index) in operations.iter().zip(indices) {
        if operation.is_refused() {
            continue;
        }
        let Some((part, op)) = split(operation) else {
            continue;
        };

        let PartHistory { history, log_order } = parts.entry(part).or_insert_with(|| PartHistory {
            history: History::default(),
            log_order: Vec::new(),
        });

        let ticket = history.call(operation.client as u64, operation.submitted_at, op);
        match &operation.end {
            Some((at, Outcome::Ok(reply))) => match convert(reply) {
                Some(reply) => history.ret(ticket, *at, reply),
                None => history.record_executed(ticket, *at),
            },
            Some((at, Outcome::ReplyGone | Outcome::ServiceError(_))) => {
                history.record_executed(ticket, *at)
            }
            // Unknown outcome. Even if the session expired, an earlier copy may have executed.
            _ => {}
        }

        if let Some(index) = *index {
            log_order.push(LoggedOperation {
                index,
                is_read: operation.is_read,
                ticket,
            });
        }
    }

    let mut overall = Verdict::Clean;
    for (
        part,
        PartHistory {
            history,
            mut log_order,
        },
    ) in parts
    {
        // A read sees the write at its own index. The sort must be stable, so that reads at the
        // same index stay in call order.
        log_order.sort_by_key(|logged| (logged.index, logged.is_read));
        let order: Vec<_> = log_order.into_iter().map(|logged| logged.ticket).collect();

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
                overall = Verdict::Undecided(format!("part {part:?}: {verdict}"))
            }
        }
    }
    overall
}

#[cfg(test)]
mod tests {
    use r2p2::Instant;

    use super::*;
    use crate::swarm::service::age::Age;

    /// A byte list. A request appends its bytes, or reads the list if it's empty.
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

    /// An operation invoked at `call` that completes 1 ns later.
    fn operation(client: usize, call: u64, request: &[u8], outcome: Outcome) -> Operation {
        Operation {
            client,
            has_session: true,
            age: Age::New,
            version: 1,
            is_read: request.is_empty(),
            request: Bytes::copy_from_slice(request),
            submitted_at: Instant::from_nanos(call),
            end: Some((Instant::from_nanos(call + 1), outcome)),
            index: None,
            receipt: None,
        }
    }

    #[test]
    fn reads_without_an_index_do_not_spoil_the_proof_by_log_order() {
        // The log orders six concurrent appends in reverse.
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

        // Replies to sessionless reads carry no index.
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
        let verdict = |indices: &[Option<u64>]| {
            check_parts::<List, ()>(&operations, indices, 0, &read, &answer)
        };
        assert_eq!(verdict(&indices), Verdict::Clean);

        let without_order = verdict(&vec![None; operations.len()]);
        assert!(
            matches!(without_order, Verdict::Undecided(_)),
            "the search has no budget: {without_order:?}"
        );
    }
}
