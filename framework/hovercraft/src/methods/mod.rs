//! The ways in which the clients that [`#[service]`](macro@crate::service) generates can call it.
//!
//! For a service `Counter`, the attribute generates `CounterClient` and `AsyncCounterClient`. Each
//! wraps a *channel*, which carries its calls:
//!
//! | To | Write | Channel |
//! |---|---|---|
//! | Call a cluster | `CounterClient::connect(&options)?` | [`Client`] |
//! | Call it from tasks | `AsyncCounterClient::connect(&options)?` | `AsyncClient` |
//! | Retry a write safely | `counter.idempotent("order-7")` | [`Idempotent`] |
//! | Wait for news | `counter.waiting()` | [`Waiting`] |
//! | Follow a read's latest value | `counter.watch()` | That of the client, in a [`Watch`] |
//! | Read an embedded node's replica | [`node.stale()`](crate::Node::stale) | [`Stale`] |
//! | Test the service | `CounterClient::from(Harness::new(Counter::default))` | [`Harness`] |
//! | Test it as another client | [`counter.in_session(ada)`](Harness::in_session) | [`InSession`] |
//!
//! A client dereferences to its channel, so `counter.position()` works too. If the service has a
//! method of the same name, write `(*counter).position()` for the channel's. A method called
//! `waiting` or `watch` wins too. Then write `CounterClient::from(Waiting::new(&mut *counter))` or
//! `CounterClientWatch::from(&mut *counter)`, and for an async client, pass `(*counter).clone()`.
//!
//! You only need the traits in this module for code that works with any channel, or to implement
//! your own, such as one that retries.

#[cfg(feature = "tokio")]
mod async_watch;
mod waiting;
mod watch;

use hovercraft_core::{Position, Service};

#[cfg(feature = "tokio")]
pub use self::async_watch::AsyncWatch;
pub use self::waiting::Waiting;
pub use self::watch::Watch;
use crate::testing::{Harness, Session};
use crate::{CallError, Client, Node};

/// A service with generated clients. [`#[service]`](macro@crate::service) implements this.
pub trait Methods: Service {
    /// The blocking client, on the channel `C`.
    type Client<C>: From<C>;
    /// The async client, on the channel `C`.
    type AsyncClient<C>: From<C>;
}

/// Carries the calls of a blocking client.
pub trait Channel<S: Service> {
    /// Sends `request` with an optional [idempotency key](Idempotent), and waits for the reply.
    ///
    /// # Errors
    /// Fails if there is no reply.
    fn send(&mut self, key: Option<&str>, request: &S::Request) -> Result<S::Reply, CallError>;
}

/// Carries the calls of an async client.
pub trait AsyncChannel<S: Service> {
    /// Like [`Channel::send`], but returns a future that borrows none of the arguments.
    fn send(
        &self,
        key: Option<&str>,
        request: &S::Request,
    ) -> impl Future<Output = Result<S::Reply, CallError>> + Send + use<Self, S>;
}

/// A channel that also carries writes. A client on any other channel has only the reads.
#[diagnostic::on_unimplemented(
    message = "`{Self}` only carries reads",
    note = "writes must go through the cluster, so use a client from `connect`"
)]
pub trait Writable {}

/// A channel that adds an idempotency key to a write, which is then executed only once.
///
/// A repetition gets the first reply, even if it comes from another process or the method returned
/// `Err`. [`Client::call_idempotent`] has the limits.
#[derive(Clone, Debug)]
pub struct Idempotent<C> {
    channel: C,
    key: String,
}

impl<C> Idempotent<C> {
    /// Wraps `channel`. The generated clients do this in their `idempotent` method.
    pub fn new(channel: C, key: &str) -> Self {
        Self {
            channel,
            key: key.to_owned(),
        }
    }
}

impl<S: Service, C: Channel<S>> Channel<S> for Idempotent<C> {
    fn send(&mut self, key: Option<&str>, request: &S::Request) -> Result<S::Reply, CallError> {
        self.channel.send(key.or(Some(&self.key)), request)
    }
}

impl<S: Service, C: AsyncChannel<S>> AsyncChannel<S> for Idempotent<C> {
    fn send(
        &self,
        key: Option<&str>,
        request: &S::Request,
    ) -> impl Future<Output = Result<S::Reply, CallError>> + Send + use<S, C> {
        self.channel.send(key.or(Some(&self.key)), request)
    }
}

impl<C: Writable> Writable for Idempotent<C> {}

/// A channel for [local reads](Node::read_stale), which may be stale.
#[derive(Debug)]
pub struct Stale<'a, S> {
    node: &'a Node<S>,
    after: Position,
}

impl<'a, S> Stale<'a, S> {
    pub(crate) fn new(node: &'a Node<S>, after: Position) -> Self {
        Self { node, after }
    }
}

impl<S: Service> Channel<S> for Stale<'_, S> {
    fn send(&mut self, _: Option<&str>, request: &S::Request) -> Result<S::Reply, CallError> {
        self.node.blocking_read_stale_after(self.after, request)
    }
}

impl<'a, S: Service> AsyncChannel<S> for Stale<'a, S> {
    fn send(
        &self,
        _: Option<&str>,
        request: &S::Request,
    ) -> impl Future<Output = Result<S::Reply, CallError>> + Send + use<'a, S> {
        self.node.read_stale_after(self.after, request)
    }
}

/// A channel to a [`Harness`], in one of its sessions.
#[derive(Debug)]
pub struct InSession<'a, S> {
    harness: &'a mut Harness<S>,
    session: Session,
}

impl<'a, S> InSession<'a, S> {
    pub(crate) fn new(harness: &'a mut Harness<S>, session: Session) -> Self {
        Self { harness, session }
    }
}

impl<S: Service> Channel<S> for InSession<'_, S> {
    fn send(&mut self, key: Option<&str>, request: &S::Request) -> Result<S::Reply, CallError> {
        match key {
            Some(key) => self
                .harness
                .call_idempotent_from(self.session, key, request),
            None => self.harness.call_from(self.session, request),
        }
    }
}

impl<S> Writable for InSession<'_, S> {}

impl<S: Service> Channel<S> for Harness<S> {
    fn send(&mut self, key: Option<&str>, request: &S::Request) -> Result<S::Reply, CallError> {
        let session = self.session();
        InSession::new(self, session).send(key, request)
    }
}

impl<S> Writable for Harness<S> {}

impl<S: Service> Channel<S> for Client<S> {
    fn send(&mut self, key: Option<&str>, request: &S::Request) -> Result<S::Reply, CallError> {
        match key {
            Some(key) => self.call_idempotent(key, request),
            None => self.call(request),
        }
    }
}

impl<S> Writable for Client<S> {}

#[cfg(feature = "tokio")]
impl<S: Service> AsyncChannel<S> for crate::AsyncClient<S> {
    fn send(
        &self,
        key: Option<&str>,
        request: &S::Request,
    ) -> impl Future<Output = Result<S::Reply, CallError>> + Send + use<S> {
        self.call_with_key(key, request)
    }
}

#[cfg(feature = "tokio")]
impl<S> Writable for crate::AsyncClient<S> {}

impl<S: Service, C: Channel<S>> Channel<S> for &mut C {
    fn send(&mut self, key: Option<&str>, request: &S::Request) -> Result<S::Reply, CallError> {
        C::send(self, key, request)
    }
}

impl<C: Writable> Writable for &mut C {}

/// Expands to its first block if this crate has the `tokio` feature. A `cfg` in the generated code
/// would test the features of the user's crate instead.
#[cfg(feature = "tokio")]
#[doc(hidden)]
#[macro_export]
macro_rules! __if_tokio {
    ({ $($with:tt)* } else { $($without:tt)* }) => { $($with)* };
}

#[cfg(not(feature = "tokio"))]
#[doc(hidden)]
#[macro_export]
macro_rules! __if_tokio {
    ({ $($with:tt)* } else { $($without:tt)* }) => { $($without)* };
}

/// Support for the generated code.
#[doc(hidden)]
pub mod __private {
    use std::marker::PhantomData;

    pub use hovercraft_core::service::marks::{Field, Unknown, touch};
    pub use hovercraft_core::service::{Form, Method};
    pub use serde;

    use crate::client::CallErrorKind;
    use crate::{CallError, Context, Executed, QueryContext, Service};

    /// Runs a write that returns `T`, and reports a failure if that is a `Result`.
    ///
    /// The macro only sees how the type is spelled, which may be an alias. So rustc decides: it
    /// prefers the inherent `run` below, and falls back on [`Infallible::run`].
    #[derive(Debug)]
    pub struct Write<T>(PhantomData<T>);

    impl<T, E> Write<Result<T, E>> {
        #[inline]
        pub fn run<S: Service>(
            state: &mut S,
            context: &mut Context<'_, S::Event>,
            write: impl FnOnce(&mut S, &mut Context<'_, S::Event>) -> Result<T, E>,
        ) -> Result<T, E> {
            context.fallible_method(state, write)
        }
    }

    pub trait Infallible<T> {
        #[inline]
        fn run<S: Service>(
            state: &mut S,
            context: &mut Context<'_, S::Event>,
            write: impl FnOnce(&mut S, &mut Context<'_, S::Event>) -> T,
        ) -> T {
            context.begin_method();
            write(state, context)
        }
    }

    impl<T> Infallible<T> for Write<T> {}

    /// A type that a method can borrow as an argument. This exists for its error message.
    #[diagnostic::on_unimplemented(
        message = "`&{Self}` can't be an argument",
        note = "clients copy it into a request, so it needs `Clone`, `Serialize` and `Deserialize`",
        note = "if this is the context, put it last, as `&QueryContext` or `&mut Context<'_>`"
    )]
    pub trait BorrowedArgument {}

    #[diagnostic::do_not_recommend]
    impl<T: ToOwned<Owned: serde::Serialize> + ?Sized> BorrowedArgument for T {}

    #[inline]
    pub fn copy_argument<T: BorrowedArgument + ToOwned + ?Sized>(argument: &T) -> T::Owned {
        argument.to_owned()
    }

    /// A type in which a method can take the context `C`. A coercion would do the same, but its
    /// error couldn't say why the macro passes a context.
    #[diagnostic::on_unimplemented(
        message = "`{Self}` is in the place of the context, which is `{C}`",
        note = "a last parameter that is `&mut` or `&QueryContext` receives the context, whose \
                second type parameter is the service's `type Event`",
        note = "if this is an argument that clients pass, take it by value"
    )]
    pub trait ContextParameter<C> {
        fn pass(context: C) -> Self;
    }

    #[diagnostic::do_not_recommend]
    impl<'a, 'b, E> ContextParameter<&'a mut Context<'b, E>> for &'a mut Context<'b, E> {
        fn pass(context: Self) -> Self {
            context
        }
    }

    #[diagnostic::do_not_recommend]
    impl<'a, 'b, E> ContextParameter<&'a mut Context<'b, E>> for &'a Context<'b, E> {
        fn pass(context: &'a mut Context<'b, E>) -> Self {
            context
        }
    }

    #[diagnostic::do_not_recommend]
    impl<'a, E> ContextParameter<&'a mut Context<'_, E>> for &'a QueryContext {
        fn pass(context: &'a mut Context<'_, E>) -> Self {
            context
        }
    }

    #[diagnostic::do_not_recommend]
    impl<'a> ContextParameter<&'a QueryContext> for &'a QueryContext {
        fn pass(context: Self) -> Self {
            context
        }
    }

    pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
        *value == T::default()
    }

    #[cold]
    pub fn wrong_reply() -> CallError {
        let reason = "the reply belongs to another method";
        CallError::new(CallErrorKind::InvalidReply, Executed::Yes, reason)
    }
}
