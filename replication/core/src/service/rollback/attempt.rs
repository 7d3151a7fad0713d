//! The state that a [`Rollback`](super::Rollback) shares with the transactions inside a call.

use super::Image;

/// One execution of a call. The default is for a call that no `Rollback` supervises.
#[derive(Debug, Default)]
pub(in crate::service) struct Attempt {
    pub(in crate::service) plan: Plan,
    /// Set until the service's generated `apply` has started its method.
    pub(in crate::service) is_method_next: bool,
    /// The number of transactions so far that can't restore their own state.
    pub(in crate::service) transactions: u32,
    pub(in crate::service) outcome: Outcome,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::service) struct Plan {
    /// Whether failed transactions leave their fields to the `Rollback`. If not, those that can
    /// decode their state take an image of it first.
    pub(in crate::service) defers: bool,
    /// The call ends where this transaction would begin. They count from 1, so 0 means none.
    pub(in crate::service) stops_at: u32,
    pub(in crate::service) is_supervised: bool,
}

impl Plan {
    pub(super) const FIRST: Self = Self {
        defers: true,
        stops_at: 0,
        is_supervised: true,
    };
    pub(super) const WITH_IMAGES: Self = Self {
        defers: false,
        ..Self::FIRST
    };
}

/// The changes that remain to be undone after a call has returned.
#[derive(Debug, Default)]
pub(in crate::service) enum Outcome {
    #[default]
    Done,
    /// The method has returned `Err`. During an audit, this has the state from before.
    Failed(Option<Box<Image>>),
    /// The call went on after a transaction that it could have restored from an image.
    NeedsImages,
    /// A transaction has failed that can't decode its state.
    Unrestored(Box<Unrestored>),
}

/// How things stood when the last such transaction failed. If they are the same after the call,
/// then undoing the transaction is the same as ending the call before it.
#[derive(Debug)]
pub(in crate::service) struct Unrestored {
    pub(in crate::service) transaction: u32,
    pub(in crate::service) identity: (usize, &'static str),
    pub(in crate::service) state: Image,
    pub(in crate::service) progress: Progress,
}

/// Tells the service from its fields, one of which may have the same address.
pub(in crate::service) fn identity_of<S: ?Sized>(state: &S) -> (usize, &'static str) {
    (std::ptr::from_ref(state).addr(), std::any::type_name::<S>())
}

/// How many changes a call has made, apart from those to plain fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::service) struct Progress {
    pub(in crate::service) rows: usize,
    pub(in crate::service) timers: usize,
    pub(in crate::service) events: usize,
}

/// Unwinds a call that has reached [`Plan::stops_at`], or [needs images](Outcome::NeedsImages).
pub(in crate::service) struct Stop;
