//! The interface between the replicated log and the user's code.
//!
//! | to write | implement | start |
//! |---|---|---|
//! | nearly every service | [`Service`], whose requests, replies and state are serde values | `S` |
//! | one with long requests | [`ParallelService`] in addition | [`Parallel<S>`] |
//! | one with its own encoding | [`StateMachine`], which handles bytes | `M` |
//! | one with both needs | [`ParallelMachine`] in addition | `Parallel<M, Bytewise>` |
//!
//! Each kind is an adapter to the next lower one. [`Parallel`] makes one service out of many
//! partitions, and [`Typed`] makes a state machine out of a service. At the bottom every state
//! machine becomes a `Box<dyn Machine>`, the only form that the applier knows ([`Machine`]).

mod adapter;
#[doc(hidden)]
pub mod audit;
mod codec;
mod context;
mod idempotency;
mod interface;
mod machine;
mod metrics;
mod nesting;
mod parallel;
mod partition_tokens;
mod reply;
pub mod schema;
pub(crate) mod table;
#[doc(hidden)]
pub mod time_use;
mod timeline;
mod timers;
mod typed;
mod version;
mod wall_clock;

use std::io::Read;

use bytes::Bytes;

pub use crate::snapshot::SnapshotView;
pub use r2p2::client::Class;
use table::Summary;

pub use adapter::Typed;
#[doc(hidden)]
pub use codec::decode_request;
pub use codec::{DecodeError, KEY_LEN_MAX, Message, decode, decode_message, encode, encoded_len};
pub(crate) use codec::{encode_behind, type_name, without_paths};
pub(crate) use context::{Caller, PartitionScope, Seed};
pub use context::{ClientId, Context, Effects, QueryContext, RecordedContext, SessionEnd};
pub use idempotency::{
    InvalidKey, KEY_BYTES_MAX, KEY_EXPIRY, KEY_OF_SESSION, KEYS_MAX, check_key, with_key,
};
pub use interface::Interface;
pub use machine::{Machine, is_read};
pub use metrics::{InvalidMetric, Labeled, MetricValue, Metrics};
pub use nesting::NESTING_MAX;
pub(crate) use parallel::{Access, Loan, PartitionSet};
pub use parallel::{
    Needs, PARTITIONS_MAX, Parallel, ParallelMachine, ParallelService, Partitions, Parts,
    partition_of,
};
#[doc(hidden)]
pub use partition_tokens::PartitionTokens;
pub use reply::Reply;
pub use schema::Schema;
pub use timeline::Timeline;
pub use timers::{MIGRATION_TIMER, TIMERS_MAX, Timers, TooManyTimers};
pub use typed::{Bytewise, IntoStateMachine, Service, Valuewise};
pub use version::{
    ClientHello, DESCRIPTOR_LEN_MAX, Descriptor, Fit, Incompatibility, Migration, Versions,
};
pub use wall_clock::{AgreedClock, UnixTime, UnixTimeError};

/// Any error that a service returns to HovercRaft, which reports its text. `?` converts every error
/// type to it, and `.into()` converts a text.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A deterministic state machine whose requests and replies are bytes. Every node of a group runs
/// one copy of it.
///
/// Implement [`Service`] instead, unless you need your own encoding or pass requests on to another
/// process.
///
/// The group puts all requests of its clients into one log. Every node executes the writes of that
/// log in order, each on its own copy, and one node answers the client. A read is executed on one
/// node only.
///
/// # Determinism
/// [`apply`](Self::apply) must compute its changes and its reply from three things only: the state,
/// the request and the [`Context`]. Copies that compute anything else diverge. In particular
/// `apply` must not use:
///
/// - a clock: use [`Context::now`](QueryContext::now);
/// - a random number generator with its own seed: use [`Context::seed`](QueryContext::seed);
/// - the iteration order of [`HashMap`](std::collections::HashMap) or `HashSet`, which differs in
///   every process: use a `BTreeMap` or `BTreeSet`;
/// - the environment: files, sockets, environment variables, thread ids or addresses in memory.
///
/// Replicas compare their replies to writes. With [`state_hash`](Self::state_hash) they also notice
/// differences that no such reply has shown yet.
///
/// # Threads
/// One thread at a time uses the service, but that may be a different thread later. While a call
/// runs, the node executes no other request. On a node with a single thread heartbeats and
/// elections wait for it too. The other nodes may suspect a leader after 35 ms of silence, so every
/// call should return well before that. A [`ParallelMachine`] executes long requests on worker
/// threads.
///
/// # Requests
/// Clients choose the bytes of a request. Any bytes can arrive, including an empty request, up to
/// the limit `limits.request_max` of the configuration (64 KiB by default).
pub trait StateMachine: Send + 'static {
    /// Version of the service's behaviour, counted from 1.
    ///
    /// Raise it whenever the same request in the same state would lead to another state or another
    /// reply. The nodes of a group can then be upgraded one by one:
    ///
    /// 1. Upgraded nodes keep the old behaviour, because
    ///    [`Context::version`](QueryContext::version) still names the old version. The code for
    ///    that version must therefore stay in the program.
    /// 2. When all members run the new program, the leader writes the new version into the log.
    ///    Every node changes its behaviour at this log entry.
    ///
    /// The version of a group never decreases. A node whose program is older than the group's
    /// version stops before it executes anything of the newer version. A new group starts with the
    /// version of its first leader. The code for an old version can be removed when no group uses
    /// it any longer. See `docs/guide/upgrading.md` in the source repository.
    const VERSION: u32 = 1;

    /// Maximum number of requests that have [begun](Self::begin) and are not complete.
    const IN_FLIGHT_MAX: usize = 0;

    /// Decides whether a request is a read or a write.
    ///
    /// The node that accepts the request calls this before the request has a position in the log,
    /// so the decision must depend on the bytes alone. For a request in the log that node is the
    /// leader, and all other nodes use its decision. The client has no influence on it
    /// (docs/internals/protocol/invariants.md#the-service-classifies-requests).
    ///
    /// If in doubt, return [`Class::Write`]. Every node then executes the request with
    /// [`apply`](Self::apply), which is always correct, but costs more.
    ///
    /// # Panics
    /// Must not panic: a panic stops the node, and the same request may then stop the next leader.
    fn classify(request: &[u8]) -> Class;

    /// Classifies a request as a read or a write, for a cluster that currently runs `version` of
    /// the service. Only a service that migrates its state from an earlier version needs to
    /// override this.
    #[doc(hidden)]
    fn classify_in(version: u32, request: &[u8]) -> Class {
        let _ = version;
        Self::classify(request)
    }

    /// Whether a write may run while the tables exceed the quota; see
    /// [`Service::allow_over_quota`].
    fn allow_over_quota(request: &[u8]) -> bool {
        let _ = request;
        false
    }

    /// Like [`allow_over_quota`](Self::allow_over_quota), while `version` is the active version.
    #[doc(hidden)]
    fn allow_over_quota_in(version: u32, request: &[u8]) -> bool {
        let _ = version;
        Self::allow_over_quota(request)
    }

    /// Writes the reply that is stored under the idempotency key of `request`, and returns whether
    /// there is one. Never executes the request.
    #[doc(hidden)]
    fn repeat_reply(&self, request: &[u8], context: &QueryContext, reply: &mut Reply) -> bool {
        let _ = (request, context, reply);
        false
    }

    /// Executes a write: changes the state and writes the reply.
    ///
    /// Every node calls this in log order, once for each write. If a client with a session
    /// retransmits a write, it is not executed again, and the client gets the first reply. Plain
    /// R2P2 clients have no sessions, so a late copy of their writes may be executed again.
    ///
    /// A durable node that restarts loads its newest snapshot, and executes the writes after it
    /// again.
    ///
    /// The reply must be the same on every node, since any of them may have to send it.
    ///
    /// # Panics
    /// The node logs the entry and the request. The panic would occur on every node, so no node
    /// executes anything after that entry. The group continues with a corrected program, or when an
    /// operator skips the entry with `hovercraft cluster skip`
    /// (docs/internals/protocol/divergence.md#panics).
    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply);

    /// Executes a read: writes the reply and changes nothing.
    ///
    /// Only the node that answers the client calls this. Its state then contains every write that
    /// was acknowledged before the client sent the read (linearizability). If the client
    /// retransmits the read, another node may execute it again on a later state. A local read has
    /// no client, and its state may be stale.
    ///
    /// # Panics
    /// A panic becomes an error reply with the panic's message, and the node continues.
    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply);

    /// Begins a request that completes later, and returns whether it has done so. A service that
    /// talks to another process can thus send a batch before it waits for the first reply.
    ///
    /// The node completes all requests that have begun, in order: it calls [`apply`](Self::apply)
    /// or [`query`](Self::query) with the same request and context. No other request, callback or
    /// snapshot comes in between. After a panic, the node restores the state instead.
    ///
    /// Replicas begin different requests early, and some none. That must change neither replies nor
    /// state, nor the [`state_hash`](Self::state_hash) between two requests. Return false for a
    /// request that may set a timer, because the timer could be due before the next request.
    ///
    /// # Panics
    /// A panic counts as false, so it must leave the state unchanged.
    fn begin(&mut self, request: &Bytes, context: &QueryContext, class: Class) -> bool {
        let _ = (request, context, class);
        false
    }

    /// Announces which table keys `request` is going to read, so that they can be loaded from disk
    /// in advance. See [`Service::prefetch`].
    fn prefetch(&self, request: &Bytes) {
        let _ = request;
    }

    /// Handles a timer that the service has set with [`Context::set_timer`] and that is due.
    ///
    /// Every node calls this in the same order, before the next entry of the log is executed. The
    /// context has the index and the time of that entry, and no client.
    ///
    /// # Panics
    /// As for [`apply`](Self::apply). If the operator skips the entry, the timers that are due with
    /// it are dropped.
    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        let _ = (id, context);
    }

    /// Handles a new session. The client receives messages from now on.
    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>) {
        let _ = (client, context);
    }

    /// Handles the end of a session. The client is gone, or continues with another id.
    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>) {
        let _ = (client, reason, context);
    }

    /// Returns a hash of the whole state, equal on all nodes that executed the same writes.
    ///
    /// Replicas compare it four times per second
    /// (docs/internals/protocol/divergence.md#replicas-that-differ), so it should be cheap: update
    /// it with each write. A node that restores a snapshot and gets another hash stops.
    ///
    /// With the default, `None`, replicas compare only their replies to writes.
    fn state_hash(&self) -> Option<u64> {
        None
    }

    /// Adds gauges and counters that describe the state; see [`Service::metrics`].
    fn metrics(&self, metrics: &mut Metrics) {
        let _ = metrics;
    }

    /// Returns the whole state as bytes, from which [`restore`](Self::restore) makes an equal
    /// state.
    ///
    /// Equal states must give equal bytes. During a rolling upgrade a node may restore a snapshot
    /// that an older or a newer program wrote.
    fn snapshot(&self) -> Vec<u8>;

    /// Replaces the state by the one that [`snapshot`](Self::snapshot) returned.
    ///
    /// A node calls this when it restarts, and when it is so far behind that the leader no longer
    /// has the log entries it needs.
    ///
    /// # Errors
    /// An error that says what is wrong with the bytes. The node stops and reports it, so the state
    /// may be anything afterwards. A panic counts as an error too.
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError>;

    /// Returns a view of the whole state as it is now. Another thread writes it to the disk while
    /// the service continues.
    ///
    /// The default calls [`snapshot`](Self::snapshot), and no request is executed until that
    /// returns. That suits a service whose large parts are [tables](crate::table::ByteTable). One
    /// with another large state should override this method and
    /// [`restore_from`](Self::restore_from): return a view that shares memory with the service, and
    /// copy only what changes meanwhile.
    fn view(&self) -> Box<dyn SnapshotView> {
        Box::new(self.snapshot())
    }

    /// Replaces the state by the one that a [`view`](Self::view) wrote. Must read `from` to its
    /// end.
    ///
    /// The default reads all bytes into memory and calls [`restore`](Self::restore).
    ///
    /// # Errors
    /// As for [`restore`](Self::restore). Errors of `from` may be returned in any form: the node
    /// keeps the original error and reports that one.
    fn restore_from(&mut self, from: &mut dyn Read) -> Result<(), BoxError> {
        let mut snapshot = Vec::new();
        from.read_to_end(&mut snapshot)?;
        self.restore(&snapshot)
    }

    /// Announces the service version of the state that this state machine is about to start from.
    /// It is called for the initial state before the first request, and before a snapshot is
    /// [restored](Self::restore). Version 0 stands for the version of this executable.
    ///
    /// If the snapshot format has changed between versions, remember the version, and write the old
    /// format until [`upgrade`](Self::upgrade) is called. Until then, each node can be rolled back
    /// to the old executable.
    fn follow(&mut self, in_force: &Descriptor) {
        let _ = in_force;
    }

    /// Upgrades the state to the higher version `to`. Every node calls this at the log entry that
    /// brings the version into force, so it must be deterministic. `context` has the time of that
    /// entry, and a token and a seed that no other call gets.
    ///
    /// # Errors
    /// An error that says what is wrong. It counts as a panic: no node executes anything after that
    /// entry until it has a corrected program.
    fn upgrade(&mut self, to: &Descriptor, context: &QueryContext) -> Result<(), BoxError> {
        let _ = (to, context);
        Ok(())
    }

    /// Returns the name of the external program that executes this service's requests, such as
    /// `Redis 7.0`. The name includes as much of the version as determines the program's behaviour.
    /// The default is the empty string.
    ///
    /// The cluster's first leader records its value in the log. A node with a different value
    /// refuses to start, to join, or to restore a backup. Its error message shows both values.
    fn engine(&self) -> String {
        String::new()
    }

    /// Describes the versions of the service `name` that this program can run. Only a wrapper
    /// around another state machine overrides this method, to pass the call on.
    ///
    /// # Errors
    /// A text that explains why no node can run the service.
    #[doc(hidden)]
    fn versions(name: &str) -> Result<Versions, String> {
        Ok(Versions::bytewise(name, Self::VERSION))
    }

    /// Returns a summary, with a hash, of the key-value tables of a [`Service`]. It covers only the
    /// tables that exist in the service version that the cluster runs. Returns `None` if the
    /// service has no tables, or if it computes its own state hash and `is_needed` is false.
    #[doc(hidden)]
    fn tables(&self, is_needed: bool) -> Option<Summary> {
        let _ = is_needed;
        None
    }

    /// Returns the partitions of a `Parallel` service, which the node lends to worker threads. Only
    /// a wrapper around such a service overrides this method, to pass the call on.
    #[doc(hidden)]
    fn partitions(&mut self) -> Option<&mut dyn Partitions> {
        None
    }
}

/// Prefix of the panic message that [`stop_node`] raises.
pub(crate) const LOCAL_FAILURE: &str = "the service cannot continue on this node";

/// Ends this node from within a write, a timer or a session callback, and reports `reason`.
///
/// Use it for a failure that only this node has, such as a child process that does not start. The
/// other nodes continue, and a restarted node executes the entry again. A panic would instead tell
/// the operator to skip the entry.
pub fn stop_node(reason: &str) -> ! {
    std::panic::resume_unwind(Box::new(format!("{LOCAL_FAILURE}: {reason}")))
}
