//! The traces that the processes of a node leave on its machine, beside the journal and the
//! snapshots. The next start finds them.

use hovercraft_admin::start::{Found, Write};
use hovercraft_core::config::StaleStore;
use hovercraft_core::storage::{Data, Identity};
use hovercraft_core::{Incarnation, Node};

/// What a node's processes leave for the next start: the member identity in its store, and a marker
/// that declares the store outdated or damaged.
#[derive(Debug, Default)]
pub(super) struct Traces {
    store: Option<Identity>,
    /// Marker that the store is stale (has returned to an earlier state) or damaged: the
    /// incarnation that it concerns, and the evidence for a stale store.
    mark: Option<(Incarnation, Option<StaleStore>)>,
}

impl Traces {
    /// Returns the identity and the marker that the next start finds. If a fault has broken the
    /// store, `broken` is what the start finds instead of the identity.
    pub(super) fn found(&self, broken: Option<Data>) -> Found {
        Found {
            data: broken.unwrap_or_else(|| self.store.clone().map_or(Data::None, Data::Store)),
            mark: self.mark,
        }
    }

    /// Returns the identity in the store.
    pub(super) fn identity(&self) -> Option<&Identity> {
        self.store.as_ref()
    }

    /// Applies a write that a node makes during its startup.
    pub(super) fn write(&mut self, write: Write) {
        match write {
            Write::Mark(incarnation) => self.mark = Some((incarnation, None)),
            Write::SetAside(_) => self.store = None,
            Write::Store(identity) => self.store = Some(identity),
            Write::RemoveMark => self.mark = None,
        }
    }

    /// Sets or removes the marker of a stale store (one that has returned to an earlier state), as
    /// the process of `node` would have before it ended.
    pub(super) fn follow(&mut self, node: &Node) {
        self.mark = node
            .stale_store()
            .map(|proof| (node.me().incarnation(), Some(proof)));
    }
}
