//! How a node obtains a [view](super::Service::read_view) for a slow read.

use std::cell::Cell;
use std::fmt;

use bytes::Bytes;

use super::{QueryContext, Reply, Rules};
use crate::panics::catch;

/// Lets tables take part in a call of the service's `read_view`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Call {
    None,
    Running,
    /// A table had no view. The service's `None` alone would mean that the read is short.
    Refused(ViewRefusal),
}

/// Why a table has no view for now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ViewRefusal {
    /// An earlier view must be dropped first.
    Busy,
    /// The table has merged a part of its layers, and continues when it is asked again.
    Merging,
}

thread_local! {
    static CALL: Cell<Call> = const { Cell::new(Call::None) };
}

/// Executes one read on the view that it owns.
pub type ReadView = Box<dyn FnOnce(&Bytes, &QueryContext, &mut Reply) + Send>;

/// The arguments for executing a read immediately, if it turns out not to be slow.
pub type ShortRead<'a> = Option<(&'a QueryContext, &'a mut Reply)>;

/// What a service offers for a slow read.
pub enum ViewOffer {
    /// The read can run on this view.
    View(ReadView),
    /// The read must wait for one of its tables.
    Later(ViewRefusal),
}

impl ViewOffer {
    /// Calls a service's `read_view`. Returns `None` if the read is short, or the call panics.
    #[inline]
    pub(super) fn ask<V: Send + 'static>(
        read_view: impl FnOnce() -> Option<V>,
        query: fn(&V, &Bytes, &QueryContext, &mut Reply),
    ) -> Option<Self> {
        CALL.set(Call::Running);
        let view = catch(read_view);
        if let Call::Refused(refusal) = CALL.replace(Call::None) {
            return Some(Self::Later(refusal));
        }

        let view = view.ok()??;
        Some(Self::View(Box::new(move |request, context, reply| {
            let _rules = Rules::enter(context.format());
            query(&view, request, context, reply);
        })))
    }
}

impl fmt::Debug for ViewOffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::View(_) => "View",
            Self::Later(_) => "Later",
        })
    }
}

pub(super) fn record_refusal(refusal: ViewRefusal) {
    if is_taking_view() {
        CALL.set(Call::Refused(refusal));
    }
}

/// Whether this thread is in a service's `read_view`.
pub(super) fn is_taking_view() -> bool {
    CALL.get() != Call::None
}
