//! Services whose requests and replies are values instead of bytes.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::codec::{Message, decode, decode_request, encode, encode_into};
use super::idempotency::IdempotencyTable;
use super::{Class, ClientId, Context, Partitions, QueryContext, Reply, SessionEnd, StateMachine};

/// A deterministic service: the trait that nearly every user implements. Every node of a group runs
/// one copy of it.
///
/// The group puts all requests of its clients into one log. Every node executes the writes of that
/// log in order, each on its own copy, and one node answers the client. A read is executed on one
/// node only.
///
/// The service itself is its state: snapshots contain the fields that serde serializes.
///
/// # Determinism
/// [`apply`](Self::apply) must compute its changes and its reply from three things only: the state,
/// the request and the [`Context`]. Copies that compute anything else diverge. In
/// particular `apply` must not use:
///
/// - a clock: use [`Context::now`](QueryContext::now);
/// - a random number generator with its own seed: use [`Context::seed`](QueryContext::seed);
/// - the iteration order of [`HashMap`](std::collections::HashMap) or `HashSet`, which differs in
///   every process: use a `BTreeMap` or `BTreeSet`;
/// - the environment: files, sockets, environment variables, thread ids or addresses in memory.
///
/// # Limits
/// An encoded request has at most `limits.request_max` bytes, and a reply `limits.reply_max`
/// (64 KiB each by default). Each call should return within a few milliseconds: the node executes
/// no other request meanwhile, unless the service is a [`ParallelService`](super::ParallelService).
/// A state of many megabytes should implement [`StateMachine`] instead, whose
/// [`view`](StateMachine::view) is written while the service continues.
pub trait Service: Serialize + DeserializeOwned + Send + 'static {
    /// A request of a client.
    type Request: Message;
    /// The reply to a request.
    type Reply: Message;
    /// A message that the service sends by itself. `()` if it sends nothing.
    type Event: Message;

    /// Version of the service's behaviour, see [`StateMachine::VERSION`].
    const VERSION: u32 = 1;

    /// Decides whether a request is a read or a write, by the request alone. If in doubt, return
    /// [`Class::Write`]: every node then executes it with [`apply`](Self::apply), which is always
    /// correct, but costs more.
    fn classify(request: &Self::Request) -> Class;

    /// Executes a write: changes the state and returns the reply.
    ///
    /// Every node calls this in log order, once for each write, and again for the newest writes
    /// after a restart. State and reply must be the same on every node.
    ///
    /// # Panics
    /// A panic would occur on every node, so the group stops before this request. It continues with
    /// a corrected program, or when an operator skips the entry (`cluster skip`).
    fn apply(&mut self, request: Self::Request, context: &mut Context<'_, Self::Event>) -> Self::Reply;

    /// Executes a read: returns the reply and changes nothing. Only the node that answers the
    /// client calls this. The state contains every write that was acknowledged before the client
    /// sent the read.
    ///
    /// # Panics
    /// A panic becomes an error for this client, and the node continues.
    fn query(&self, request: Self::Request, context: &QueryContext) -> Self::Reply;

    /// Handles a timer that the service has set with [`Context::set_timer`] and that is due. Every
    /// node calls this in the same order, before it executes the next write.
    fn timer(&mut self, id: u64, context: &mut Context<'_, Self::Event>) {
        let _ = (id, context);
    }

    /// Handles a new session. The client receives messages from now on.
    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_, Self::Event>) {
        let _ = (client, context);
    }

    /// Handles the end of a session. The client is gone, or continues with another id.
    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_, Self::Event>) {
        let _ = (client, reason, context);
    }

    /// Returns a hash of the state, which replicas compare; see [`StateMachine::state_hash`].
    fn state_hash(&self) -> Option<u64> {
        None
    }

    /// Returns the partitions that workers can borrow. Only [`Parallel`](super::Parallel) has any.
    #[doc(hidden)]
    fn partitions(&mut self) -> Option<&mut dyn Partitions> {
        None
    }
}

/// The state machine of a [`Service`]: decodes requests and encodes replies.
///
/// A client whose request cannot be decoded gets an error of the service, and the state does not
/// change. A write with an [idempotency key](super::with_key) is executed once, whichever clients
/// with the same client key send it.
#[derive(Clone, Debug, Default)]
pub struct Typed<S>(pub S, IdempotencyTable);

impl<S: Service> Typed<S> {
    /// Decodes the result of [`StateMachine::snapshot`].
    ///
    /// # Errors
    /// A sentence that says what is wrong with the bytes.
    pub fn from_snapshot(snapshot: &[u8]) -> Result<Self, String> {
        decode(snapshot).map(|(keys, service)| Self(service, keys))
    }
}

impl<S: Service> StateMachine for Typed<S> {
    const VERSION: u32 = S::VERSION;

    /// A request that cannot be decoded counts as a read, so that it gets no log entry.
    fn classify(request: &[u8]) -> Class {
        decode_request(request).map_or(Class::Read, |(request, _)| S::classify(&request))
    }

    fn apply(&mut self, context: &mut Context<'_>, request: &Bytes, reply: &mut Reply) {
        let (value, key) = match decode_request(request) {
            Ok(decoded) => decoded,
            Err(error) => return reply.fail(&error),
        };
        if key.is_some_and(|key| self.1.repeat(context, key, request, reply)) {
            return;
        }
        encode_into(&self.0.apply(value, &mut context.with_events()), reply);
        if let Some(key) = key {
            self.1.record(context, key, request, reply);
        }
    }

    fn query(&self, context: &QueryContext, request: &Bytes, reply: &mut Reply) {
        match decode_request(request) {
            Ok((request, _)) => encode_into(&self.0.query(request, context), reply),
            Err(error) => reply.fail(&error),
        }
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        self.0.timer(id, &mut context.with_events());
    }

    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>) {
        self.0.session_opened(client, &mut context.with_events());
    }

    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>) {
        self.0.session_closed(client, reason, &mut context.with_events());
    }

    fn state_hash(&self) -> Option<u64> {
        self.0.state_hash()
    }

    fn partitions(&mut self) -> Option<&mut dyn Partitions> {
        self.0.partitions()
    }

    fn snapshot(&self) -> Vec<u8> {
        encode(&(&self.1, &self.0)).into()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), String> {
        *self = Self::from_snapshot(snapshot)?;
        Ok(())
    }
}

/// A [`Service`] or a [`StateMachine`]: what a node can run.
///
/// `Kind` is [`Valuewise`] for a service and [`Bytewise`] for a state machine. It only keeps the
/// two blanket implementations apart, and the compiler infers it.
pub trait IntoStateMachine<Kind> {
    /// The state machine that executes the log.
    type Machine: StateMachine;

    /// Returns the state machine.
    fn into_state_machine(self) -> Self::Machine;
}

/// Marks types that implement [`Service`], see [`IntoStateMachine`].
#[derive(Debug)]
pub enum Valuewise {}

/// Marks types that implement [`StateMachine`], see [`IntoStateMachine`].
#[derive(Debug)]
pub enum Bytewise {}

impl<S: Service> IntoStateMachine<Valuewise> for S {
    type Machine = Typed<S>;

    fn into_state_machine(self) -> Typed<S> {
        Typed(self, IdempotencyTable::default())
    }
}

impl<M: StateMachine> IntoStateMachine<Bytewise> for M {
    type Machine = M;

    fn into_state_machine(self) -> M {
        self
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;
    use crate::service::{Effects, KEY_REUSED, with_key};

    #[derive(Default, Serialize, Deserialize)]
    struct Stock(BTreeMap<String, u32>);

    #[derive(Serialize, Deserialize)]
    enum Request {
        Add(String, u32),
        Count(String),
    }

    impl Service for Stock {
        type Request = Request;
        type Reply = u32;
        type Event = ();

        fn classify(request: &Request) -> Class {
            if matches!(request, Request::Count(_)) { Class::Read } else { Class::Write }
        }

        fn apply(&mut self, request: Request, _: &mut Context<'_>) -> u32 {
            let Request::Add(name, count) = request else { return 0 };
            let all = self.0.entry(name).or_default();
            *all += count;
            *all
        }

        fn query(&self, request: Request, _: &QueryContext) -> u32 {
            let Request::Count(name) = request else { return 0 };
            self.0.get(&name).copied().unwrap_or_default()
        }
    }

    fn apply(stock: &mut Typed<Stock>, request: &[u8]) -> Reply {
        let (mut effects, mut reply) = (Effects::default(), Reply::new(100));
        let request = Bytes::copy_from_slice(request);
        stock.apply(&mut Context::new(QueryContext::at(1), &mut effects), &request, &mut reply);
        reply
    }

    #[test]
    fn values_are_decoded_executed_and_encoded() {
        let mut stock = Stock::default().into_state_machine();
        let request = encode(&Request::Add("bolt".into(), 300));
        assert_eq!(Typed::<Stock>::classify(&request), Class::Write);
        apply(&mut stock, &request);
        assert_eq!(decode(apply(&mut stock, &request).as_bytes()), Ok(600u32));

        let mut copy = Typed::<Stock>::default();
        copy.restore(&stock.snapshot()).unwrap();
        let mut reply = Reply::new(100);
        copy.query(&QueryContext::at(2), &encode(&Request::Count("bolt".into())), &mut reply);
        assert_eq!(decode(reply.as_bytes()), Ok(600u32));
    }

    #[test]
    fn a_repeated_key_repeats_the_reply_also_after_a_restart() {
        let mut stock = Typed::<Stock>::default();
        let request = with_key(&encode(&Request::Add("bolt".into(), 300)), "order 7");
        assert_eq!(Typed::<Stock>::classify(&request), Class::Write);
        for _ in 0..2 {
            assert_eq!(decode(apply(&mut stock, &request).as_bytes()), Ok(300u32));
        }
        let mut restarted = Typed::<Stock>::default();
        restarted.restore(&stock.snapshot()).unwrap();
        assert_eq!(decode(apply(&mut restarted, &request).as_bytes()), Ok(300u32));
        let another = with_key(&encode(&Request::Add("bolt".into(), 300)), "order 8");
        assert_eq!(decode(apply(&mut restarted, &another).as_bytes()), Ok(600u32));
        let reused = apply(&mut restarted, &with_key(&encode(&Request::Add("nut".into(), 1)), "order 8"));
        assert!(reused.failed() && reused.as_bytes() == KEY_REUSED.as_bytes());
        assert!(restarted.0.0.len() == 1);
    }

    #[test]
    fn malformed_requests_are_reads_that_return_an_error() {
        let mut stock = Typed::<Stock>::default();
        let long = [&encode(&Request::Count("bolt".into()))[..], b"!"].concat();
        for malformed in [&[9][..], &[], &[0, 200], &long] {
            assert_eq!(Typed::<Stock>::classify(malformed), Class::Read);
            let reply = apply(&mut stock, malformed);
            assert!(reply.failed());
            assert!(std::str::from_utf8(reply.as_bytes()).unwrap().contains("Request"), "{reply:?}");
        }
        assert!(stock.0.0.is_empty());
        assert!(copy_of_garbage().is_err());
    }

    fn copy_of_garbage() -> Result<(), String> {
        Typed::<Stock>::default().restore(&[1, 255])
    }
}
