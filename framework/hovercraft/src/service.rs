//! Traits for generic services, expensive writes and custom encodings.
//!
//! Most services need only [the attribute](macro@crate::service) of the same name. These traits are
//! for those that don't use it:
//!
//! | If | Implement |
//! |---|---|
//! | The state is generic, or you need your own request and reply types | [`Service`] |
//! | Some writes take 50 µs or more | [`ParallelService`], in addition to `Service` |
//! | Requests have their own encoding, or another process executes them | [`StateMachine`], instead of `Service` |
//! | Both of the last two apply | [`ParallelMachine`], in addition to `StateMachine` |
//!
//! `hovercraft::main`, `Node::spawn`, the harness and the simulator accept any of these. Choose
//! before you create a cluster: the attribute has its own request and reply types, so moving a
//! service to it needs a [`Migration`]. In the source repository, `apps/locks` implements `Service`
//! by hand, `apps/examples/payments.rs` is partitioned, and `apps/redis` is a `StateMachine`.
//!
//! # A `Service` by hand
//!
//! Such a service has no generated clients. Pass a request to `call` or `call_idempotent` on a
//! `Client`, an `AsyncClient` or a `Harness`, or to `Node::read_stale` for a local read. The `call`
//! command and `POST /call` take the request as JSON. All of this also works with the enums that
//! the attribute generates.
//!
//! - **An `Err` in the reply rolls nothing back.** Run the whole write in `Context::transaction`,
//!   on `self` or on the `parts` of `apply_across`. With partitions, that doesn't restore plain
//!   fields (`docs/reference/limitations.md#failed-calls`).
//! - **New variants go at the end of their enum,** because a variant is encoded by its position.
//!   Append one wherever `docs/guide/upgrading.md` uses `#[since]`, also to add an argument, and
//!   use `#[serde(alias)]` for `#[was]`.
//! - **Never change `classify` or `needs` for an existing request.** The tests of recorded versions
//!   catch only the former.
//! - **Each partition** of a `ParallelService` gets its own call of `upgraded`.
//!
//! # Byte-level services
//!
//! A [`StateMachine`] and its clients (`Client<Bytes>`) work on raw bytes, and have no idempotency
//! keys. `call` and `submit` send writes, while `call_as` and `submit_as` take the class. For typed
//! clients, implement [`Interface`]. Decode requests with [`decode_message`], which rejects those
//! that are nested deeply enough to overflow the stack.
//!
//! For tables, use [`ByteTable`]. Pass the tables to [`encode`] in `snapshot`, and get them back
//! from [`decode`] in `restore`. When a node makes these calls, a table encodes to a few bytes.
//!
//! There are no schemas, so upgrades are up to you. Classify undecodable bytes as writes, and use
//! [`Reply::refuse`] for requests that the active version doesn't know. `set_active_version` tells
//! you which format of snapshots to read and write, and `upgrade` converts the state at the switch.
//!
//! If another process executes the requests, a round trip for each is slow, so set `IN_FLIGHT_MAX`
//! and send them in `begin`. Return that program's name and version from `engine`, use a
//! [`SnapshotView`] for its state, and call [`stop_node`] if it fails on only this machine.
//!
//! # Panics
//!
//! The traits' methods follow the same rules as the attribute's (`docs/guide/services.md#panics`):
//!
//! | A panic in | Counts as one in |
//! |---|---|
//! | `apply`, `needs` of a write, or `session_needs` | A write |
//! | `query`, or `needs` of a read | A read |
//! | `upgrade` or `set_active_version` | A migration |
//! | `classify`, on the leader | `Deserialize` of an argument |
//! | `prefetch`, `read_view`, `begin` or `cost` | A `#[prefetch]` function |
//! | `view` or `snapshot` | `Serialize` of the state |
//! | `restore` | `Deserialize` of the state |
//! | `engine` | `Default` |
//!
//! # Examples
//!
//! A [`StateMachine`] that keeps its data on disk, tested without a cluster:
//!
//! ```
//! use hovercraft::service::{BoxError, ByteTable, Bytes, Reply, StateMachine, decode, encode};
//! use hovercraft::testing::Harness;
//! use hovercraft::{Class, Context, QueryContext};
//!
//! /// A set of names. `+name` adds one, and `?name` looks one up.
//! #[derive(Default)]
//! struct Names(ByteTable);
//!
//! impl StateMachine for Names {
//!     fn classify(request: &[u8]) -> Class {
//!         if request.starts_with(b"?") { Class::Read } else { Class::Write }
//!     }
//!     fn apply(&mut self, request: &Bytes, _: &mut Context<'_>, reply: &mut Reply) {
//!         match request.strip_prefix(b"+") {
//!             Some(name) => _ = self.0.put(name, b""),
//!             None => reply.refuse("a request begins with + or ?"),
//!         }
//!     }
//!     fn query(&self, request: &Bytes, _: &QueryContext, reply: &mut Reply) {
//!         reply.write(if self.0.get(&request[1..]).is_some() { b"yes" } else { b"no" });
//!     }
//!     fn snapshot(&self) -> Vec<u8> {
//!         encode(&self.0).into()
//!     }
//!     fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
//!         self.0 = decode(snapshot)?;
//!         Ok(())
//!     }
//! }
//!
//! let mut names = Harness::new(Names::default);
//! names.call(b"+ada")?;
//! names.restart();
//! assert_eq!(names.call(b"?ada")?, "yes");
//! # Ok::<(), hovercraft::CallError>(())
//! ```
//!
//! A [`ParallelService`] that uses sessions. Requests for different rooms run concurrently:
//!
//! ```
//! use std::collections::BTreeMap;
//! use std::time::Duration;
//!
//! use hovercraft::service::{Needs, Parallel, ParallelService, partition_of};
//! use hovercraft::{Class, ClientId, Context, QueryContext, Service, SessionEnd};
//!
//! /// The client that has booked each room.
//! #[derive(Default, serde::Serialize, serde::Deserialize)]
//! struct Rooms {
//!     owners: BTreeMap<String, Option<ClientId>>,
//! }
//!
//! impl Service for Rooms {
//!     type Request = String;
//!     type Reply = bool;
//!     type Event = ();
//!
//!     fn classify(_: &String) -> Class {
//!         Class::Write
//!     }
//!     fn apply(&mut self, room: String, context: &mut Context) -> bool {
//!         *self.owners.entry(room).or_insert(context.client()) == context.client()
//!     }
//!     fn query(&self, room: String, _: &QueryContext) -> bool {
//!         self.owners.contains_key(&room)
//!     }
//!     fn session_closed(&mut self, client: ClientId, _: SessionEnd, _: &mut Context) {
//!         self.owners.retain(|_, owner| *owner != Some(client));
//!     }
//! }
//!
//! impl ParallelService for Rooms {
//!     const PARTITIONS: usize = 8;
//!
//!     fn cost(_: &String) -> Duration {
//!         Duration::from_micros(100)
//!     }
//!     fn needs(room: &String) -> Needs {
//!         Needs::one(partition_of(room))
//!     }
//! }
//!
//! let service = Parallel::<Rooms>::default();
//! assert_eq!(service.iter().count(), 8);
//! ```
//!
//! The [guide](crate#guide) has examples of requests that span partitions, and of a
//! [`MigratingTable`](crate::MigratingTable).

#[doc(no_inline)]
pub use bytes::Bytes;
#[doc(inline)]
pub use hovercraft_core::service::{
    AgreedClock, BoxError, Bytewise, DecodeError, Descriptor, Interface, IntoStateMachine,
    InvalidMetric, Labeled, MIGRATION_TIMER, Message, MetricValue, Metrics, Migration, NESTING_MAX,
    Needs, PARTITIONS_MAX, Parallel, ParallelMachine, ParallelService, Parts, Random, Reply,
    SnapshotView, StateMachine, TIMERS_MAX, Timeline, TooManyTimers, Typed, UnixTimeError,
    Valuewise, decode, decode_message, encode, encoded_len, is_alarm_timer, partition_of,
    stop_node,
};

#[doc(no_inline)]
pub use crate::Service;
#[doc(inline)]
pub use hovercraft_core::service::table::{ByteTable, Pairs, Range, StartsWith};
