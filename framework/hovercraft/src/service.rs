//! Traits beyond [`Service`], for expensive writes and custom encodings.
//!
//! Most services need only [the attribute](macro@crate::service) of the same name. These traits are
//! for those that don't use it (`docs/guide/trait.md`):
//!
//! | If | Implement |
//! |---|---|
//! | Some writes take 50 µs or more | [`ParallelService`], in addition to `Service` |
//! | Requests have their own encoding | [`StateMachine`], instead of `Service` |
//! | Both apply | [`ParallelMachine`], in addition to `StateMachine` |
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
    Valuewise, decode, decode_message, encode, encoded_len, partition_of, stop_node,
};

#[doc(no_inline)]
pub use crate::Service;
#[doc(inline)]
pub use hovercraft_core::table::{ByteTable, Pairs, Range, StartsWith};
