//! The interface between the replicated log and your code.
//!
//! | Your service | Implement | Run |
//! |---|---|---|
//! | Uses serde types for requests, replies and state, as most do | [`Service`] | `S` |
//! | Also has slow writes | [`ParallelService`] as well | [`Parallel<S>`] |
//! | Has its own encoding | [`StateMachine`], which works on bytes | `M` |
//! | Has its own encoding and slow writes | [`ParallelMachine`] as well | `Parallel<M, Bytewise>` |
//!
//! [`Parallel`] combines partitions into one service, [`Typed`] adapts a service to a state
//! machine, and the node runs that as a boxed [`Machine`].

mod adapter;
mod alarms;
#[doc(hidden)]
pub mod audit;
mod codec;
mod context;
#[doc(hidden)]
pub mod data;
pub(crate) mod error_code;
pub(crate) mod events;
mod idempotency;
mod interface;
#[doc(hidden)]
pub mod json;
mod machine;
mod methods;
mod metrics;
mod parallel;
mod random;
mod read_view;
mod reply;
mod rollback;
pub mod schema;
mod state_view;
pub mod table;
#[doc(hidden)]
pub mod time_use;
mod timeline;
mod timers;
#[doc(hidden)]
pub mod trail;
mod typed;
mod version;
#[doc(hidden)]
pub mod wakes;
mod wall_clock;

use std::io::Read;
use std::time::Duration;

use bytes::Bytes;

pub use crate::snapshot::SnapshotView;
pub use r2p2::client::Class;
pub use table::ByteTable;
use table::Summary;

pub use adapter::Typed;
pub use alarms::Alarms;
pub use codec::{
    DecodeError, KEY_LEN_MAX, Message, NESTING_MAX, Since, decode, decode_message, encode,
    encoded_len,
};
#[doc(hidden)]
pub use codec::{EncodeError, decode_request, decode_sent, encode_request, encode_row_as_sent};
pub(crate) use codec::{Encoding, Rules, encode_row, type_name, without_paths};
pub(crate) use context::{Caller, Seed};
pub use context::{ClientId, Context, Effects, QueryContext, RecordedContext, SessionEnd};
pub use idempotency::{
    InvalidKey, KEY_BYTES_MAX, KEY_EXPIRY, KEY_LIFETIME_MIN, KEY_OF_SESSION, KeyUsage, check_key,
    with_key,
};
pub use interface::Interface;
pub use machine::{Machine, is_read};
#[doc(hidden)]
pub use methods::{Form, Method, MethodTable};
pub use metrics::{InvalidMetric, Labeled, MetricValue, Metrics};
pub(crate) use parallel::{Access, Loan, PartitionSet};
pub use parallel::{
    Needs, PARTITIONS_MAX, Parallel, ParallelMachine, ParallelService, Partitions, Parts,
    partition_of,
};
pub use random::Random;
#[doc(hidden)]
pub use read_view::{ReadView, ShortRead, ViewOffer, ViewRefusal};
pub use reply::Reply;
#[doc(hidden)]
pub use rollback::marks;
pub use schema::Schema;
pub use timeline::Timeline;
pub use timers::{MIGRATION_TIMER, TIMERS_MAX, Timers, TooManyTimers, is_alarm_timer};
pub use typed::{Bytewise, IntoStateMachine, Service, Valuewise};
pub use version::{
    ClientHello, DESCRIPTOR_LEN_MAX, Descriptor, Fit, Incompatibility, Migration, Versions,
};
pub use wall_clock::{AgreedClock, CLOCK_JUMP_MAX, UnixTime, UnixTimeError};

/// A service's type-erased error. Create one from any error with `?`, or from a string with
/// `.into()`.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A deterministic state machine that works on raw bytes.
///
/// Prefer [`Service`] unless you need your own encoding or forward requests to another process.
///
/// Every node runs a replica. Writes go through a shared log, so all replicas execute them in the
/// same order, and one replica answers the client. A read runs on a single replica.
///
/// # Determinism
/// [`apply`](Self::apply) must depend only on the state, the request and the [`Context`], or the
/// replicas will diverge. In particular, avoid:
///
/// - clocks: use [`Context::now`](QueryContext::now);
/// - random number generators from other crates: use [`Context::random`];
/// - iterating over a [`HashMap`](std::collections::HashMap) or `HashSet`, whose order differs
///   between processes: use a `BTreeMap` or `BTreeSet`;
/// - `f64::ln`, `sin`, `powf` and the like, whose last digit can differ between platforms, unlike
///   that of arithmetic and `sqrt`;
/// - the environment: files, sockets, environment variables, thread ids and memory addresses.
///
/// Replicas detect divergence by comparing their replies to writes. Implement
/// [`state_hash`](Self::state_hash) to also catch differences that haven't surfaced in a reply yet.
///
/// # Threads
/// Calls never overlap, but they may come from different threads. A slow call delays every other
/// request, and on a single-threaded node also heartbeats and elections. Peers may suspect a leader
/// after 35 ms of silence, so return well within that, or use worker threads: implement
/// [`read_view`](Self::read_view) for slow reads, and [`ParallelMachine`] for slow writes.
///
/// # Requests
/// Requests are untrusted input. Expect arbitrary bytes, from an empty request up to the configured
/// `limits.request_max` (64 KiB by default).
pub trait StateMachine: Send + 'static {
    /// The version of the service's behaviour, starting at 1.
    ///
    /// Increment it whenever the same request and state would produce a different state or reply.
    /// You can then upgrade a cluster one node at a time:
    ///
    /// 1. Upgraded nodes keep the old behaviour while [`Context::version`](QueryContext::version)
    ///    returns the old version, so the new binary must still implement it.
    /// 2. Once all members run the new binary, the leader logs the new version, and every node
    ///    switches at that entry.
    ///
    /// A new cluster starts at the version of its first leader, and never goes back to a lower one.
    /// A node whose binary is too old for the active version stops instead of executing its
    /// entries. You can remove the code for a version once no cluster uses it. See
    /// `docs/guide/upgrading.md` in the source repository.
    const VERSION: u32 = 1;

    /// The maximum number of requests that have [begun](Self::begin) but not yet completed.
    const IN_FLIGHT_MAX: usize = 0;

    /// Names the operations in metrics and logs, by a request's first byte. See
    /// [`MethodTable::by_first_byte`].
    #[doc(hidden)]
    const OPERATIONS: &'static [(u8, &'static str)] = &[];

    /// Decides whether a request is a read or a write.
    ///
    /// This runs before the request has a position in the log, so it must depend on the bytes
    /// alone. For a logged request, the leader decides and all other nodes follow; the client has
    /// no say (docs/internals/protocol/invariants.md#the-service-classifies-requests).
    ///
    /// If in doubt, return [`Class::Write`]. That is always correct but more expensive, because
    /// every node then [applies](Self::apply) the request.
    ///
    /// # Panics
    /// If this panics on the leader, every replica refuses the request.
    fn classify(request: &[u8]) -> Class;

    /// Like [`classify`](Self::classify), while `version` is active. Only migrations need this.
    #[doc(hidden)]
    fn classify_in(version: u32, request: &[u8]) -> Class {
        let _ = version;
        Self::classify(request)
    }

    /// Returns whether a write may run while the tables are over quota. See
    /// [`Service::allow_over_quota`].
    fn allow_over_quota(request: &[u8]) -> bool {
        let _ = request;
        false
    }

    /// Like [`allow_over_quota`](Self::allow_over_quota), while `version` is active.
    #[doc(hidden)]
    fn allow_over_quota_in(version: u32, request: &[u8]) -> bool {
        let _ = version;
        Self::allow_over_quota(request)
    }

    /// Writes the reply cached under the request's idempotency key, without executing the request.
    /// Returns `false` if there is none.
    #[doc(hidden)]
    fn repeat_reply(&self, request: &[u8], context: &QueryContext, reply: &mut Reply) -> bool {
        let _ = (request, context, reply);
        false
    }

    /// Whether the write or callback that has just panicked was undone, so that the state is
    /// usable.
    #[doc(hidden)]
    fn has_rolled_back(&self) -> bool {
        false
    }

    /// Has the same effect as a write that panics and is [undone](Self::has_rolled_back).
    #[doc(hidden)]
    fn omit(&mut self, request: &Bytes, context: &QueryContext) {
        let _ = (request, context);
    }

    /// Tells the service how long the node has just spent executing.
    #[doc(hidden)]
    fn record_busy_time(&mut self, duration: Duration) {
        let _ = duration;
    }

    /// Reports on the idempotency keys, for the node's metrics.
    #[doc(hidden)]
    fn key_usage(&self) -> KeyUsage {
        KeyUsage::default()
    }

    /// Executes a write, updating the state and filling in `reply`.
    ///
    /// Every node calls this once per write, in log order. The reply must be the same everywhere,
    /// because any node may have to send it.
    ///
    /// If a client with a session retransmits a write, it gets the original reply and the write is
    /// not executed again. Plain R2P2 clients have no session, so a late duplicate of their write
    /// may run twice.
    ///
    /// After a restart, a durable node loads its latest snapshot and replays the writes that follow
    /// it.
    ///
    /// # Panics
    /// The client gets an error, and each node reloads its snapshot and replays the log without the
    /// request (docs/internals/protocol/panics.md).
    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply);

    /// Executes a read, filling in `reply`.
    ///
    /// Only the node that answers the client calls this. Reads are linearizable: the state includes
    /// every write that was acknowledged before the client sent the read. A retransmitted read may
    /// run again, on another node and a later state. A local read has no client and may see stale
    /// state.
    ///
    /// # Panics
    /// The client gets an error, the node logs the message and keeps running.
    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply);

    /// Returns a copy of the state if `request` is a slow read, so that a worker thread can
    /// [query](Self::query) the copy while writes continue. See [`Service::read_view`].
    ///
    /// A read that has [begun](Self::begin) gets no view.
    fn read_view(&self, request: &[u8]) -> Option<Self>
    where
        Self: Sized,
    {
        let _ = request;
        None
    }

    /// Offers a view for a slow read, and executes any other read if `short` is given. Wrappers
    /// override this so that they decode the request only once.
    #[doc(hidden)]
    fn view_or_query(&self, request: &Bytes, short: ShortRead<'_>) -> Option<ViewOffer>
    where
        Self: Sized,
    {
        let offer = ViewOffer::ask(|| self.read_view(request), Self::query);
        if let (None, Some((context, reply))) = (&offer, short) {
            self.query(request, context, reply);
        }
        offer
    }

    /// Starts a request that completes later, and returns whether it did. This lets a service that
    /// talks to another process pipeline its requests.
    ///
    /// The node completes started requests in order, by calling [`apply`](Self::apply) or
    /// [`query`](Self::query) with the same request and context. No other request, callback or
    /// snapshot runs in between. After a panic, the node restores the state instead.
    ///
    /// Replicas differ in which requests they start early, if any, so doing so must not affect the
    /// replies, the state, or the [`state_hash`](Self::state_hash) between requests.
    ///
    /// # Panics
    /// A panic is treated as `false`, so it must leave the state unchanged.
    fn begin(&mut self, request: &Bytes, context: &QueryContext, class: Class) -> bool {
        let _ = (request, context, class);
        false
    }

    /// Prefetches the table keys that `request` will read. See [`Service::prefetch`].
    fn prefetch(&self, request: &Bytes) {
        let _ = request;
    }

    /// Prefetches the table keys that the due timer `id` will read. See
    /// [`Service::prefetch_timer`].
    fn prefetch_timer(&self, id: u64) {
        let _ = id;
    }

    /// Called when a timer set with [`Context::set_timer`] fires.
    ///
    /// Timers fire in log entries of their own, in the same order on every node. The context
    /// carries that entry's index and time, and has no client. Requests may run while a timer is
    /// overdue.
    ///
    /// # Panics
    /// As in [`apply`](Self::apply), the call is undone. The timer fires again later.
    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        let _ = (id, context);
    }

    /// Called when a client opens a session. From then on, it can receive events.
    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>) {
        let _ = (client, context);
    }

    /// Called when a session ends. If the client comes back, it has a new id.
    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>) {
        let _ = (client, reason, context);
    }

    /// Returns a hash of the whole state, which must be equal on all nodes that have executed the
    /// same writes.
    ///
    /// Replicas compare hashes four times per second
    /// (docs/internals/protocol/divergence.md#replicas-that-differ), so keep this cheap by updating
    /// the hash incrementally. A node also checks the hash after restoring a snapshot, and stops on
    /// a mismatch.
    ///
    /// With the default, `None`, replicas compare only their replies to writes.
    fn state_hash(&self) -> Option<u64> {
        None
    }

    /// Reports gauges and counters that describe the state. See [`Service::metrics`].
    fn metrics(&self, metrics: &mut Metrics) {
        let _ = metrics;
    }

    /// Serializes the whole state for [`restore`](Self::restore).
    ///
    /// Equal states must produce equal bytes. During a rolling upgrade, a node may restore a
    /// snapshot written by an older or newer binary.
    fn snapshot(&self) -> Vec<u8>;

    /// Replaces the state with one serialized by [`snapshot`](Self::snapshot).
    ///
    /// A node calls this when it restarts, or when it lags so far behind that the leader has
    /// discarded the entries it needs.
    ///
    /// # Errors
    /// Return an error if the bytes are invalid. The node reports it and stops, so the state
    /// doesn't have to be left consistent. A panic is treated as an error.
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError>;

    /// Returns a point-in-time view of the state, which a background thread writes to disk while
    /// the service keeps running.
    ///
    /// The default calls [`snapshot`](Self::snapshot), which blocks requests until it returns. That
    /// is fine if most of your data is in [tables](crate::service::table::ByteTable). For other
    /// large state, return a copy-on-write view, and override [`restore_from`](Self::restore_from)
    /// as well.
    fn view(&self) -> Box<dyn SnapshotView> {
        Box::new(self.snapshot())
    }

    /// Replaces the state with one written by a [`view`](Self::view). Must read `from` to the end.
    ///
    /// The default reads all bytes into memory and calls [`restore`](Self::restore).
    ///
    /// # Errors
    /// Same as [`restore`](Self::restore). You may wrap or replace an I/O error from `from`,
    /// because the node reports the original.
    fn restore_from(&mut self, from: &mut dyn Read) -> Result<(), BoxError> {
        let mut snapshot = Vec::new();
        from.read_to_end(&mut snapshot)?;
        self.restore(&snapshot)
    }

    /// Tells the state machine which version its next state belongs to.
    ///
    /// This is called for the initial state before the first request, and again before each
    /// [restore](Self::restore). Version 0 means this binary's own version.
    ///
    /// If your snapshot format has changed, remember the version and keep writing the old format
    /// until [`upgrade`](Self::upgrade) is called, so that nodes can still be rolled back to the
    /// old binary.
    fn set_active_version(&mut self, active: &Descriptor) {
        let _ = active;
    }

    /// Upgrades the state to the newer version `to`.
    ///
    /// Every node calls this at the log entry that activates the version, so it must be
    /// deterministic. `context` carries that entry's time, and a token and seed of its own, and can
    /// set timers and send events. `to` may be lower than [`VERSION`](Self::VERSION), and this must
    /// then have the same effect as in the binary of that version.
    ///
    /// # Errors
    /// An error is treated like a panic: no node executes anything after that entry until it runs a
    /// fixed binary.
    fn upgrade(&mut self, to: &Descriptor, context: &mut Context<'_>) -> Result<(), BoxError> {
        let _ = (to, context);
        Ok(())
    }

    /// Returns the name of the external engine that executes requests, such as
    /// `Redis 7.0 for x86_64`. Empty by default.
    ///
    /// Include as much of the engine's version as affects its behaviour, and the CPU architecture
    /// if that does too. The cluster's first leader records the name in the log. A node with a
    /// different one refuses to start, join or restore a backup, and so does a replay. Both report
    /// the two names.
    fn engine(&self) -> String {
        String::new()
    }

    /// Describes the versions of the service `name` that this binary can run. Only wrappers
    /// override this.
    #[doc(hidden)]
    fn versions(name: &str) -> Result<Versions, String> {
        Ok(Versions::bytewise(name, Self::VERSION))
    }

    /// Summarizes and hashes the tables that exist in the active version of a [`Service`]. Returns
    /// `None` if there are none, or if the service hashes its own state and `is_needed` is false.
    #[doc(hidden)]
    fn tables(&self, is_needed: bool) -> Option<Summary> {
        let _ = is_needed;
        None
    }

    /// Encodes the plain fields of a [`Service`] in the active version's layout, for comparison
    /// with other replicas. Returns `None` if the service hashes its own state.
    #[doc(hidden)]
    fn plain_fields(&self) -> Option<Vec<u8>> {
        None
    }

    /// Shows the state for the `data` command, as of `context`.
    #[doc(hidden)]
    fn data(&self, detail: data::Detail, context: &QueryContext) -> Result<data::Data<'_>, String> {
        let _ = (detail, context);
        Err("the service is a `StateMachine`, whose state only its own requests can show".into())
    }

    /// Describes the methods of the active version. Only wrappers override this.
    #[doc(hidden)]
    fn methods(&self) -> MethodTable {
        MethodTable::by_first_byte(Self::OPERATIONS)
    }

    /// Returns the partitions of a `Parallel` service. Only wrappers override this.
    #[doc(hidden)]
    fn partitions(&mut self) -> Option<&mut dyn Partitions> {
        None
    }
}

pub(crate) const LOCAL_FAILURE: &str = "the service cannot continue on this node";

/// Stops this node from within a write, timer or session callback, and reports `reason`.
///
/// Use this for failures local to one node, such as a child process that won't start. The other
/// nodes keep running, and this one retries the entry when it restarts. A panic, by contrast, fails
/// the call on all nodes.
///
/// In any other method, this acts like a panic. In `query`, for example, it only fails the read.
pub fn stop_node(reason: &str) -> ! {
    std::panic::resume_unwind(Box::new(format!("{LOCAL_FAILURE}: {reason}")))
}
