//! The traces that the processes of a node leave on its machine, beside the journal and the
//! snapshots. The next start finds them.

use hovercraft_core::config::StaleStore;
use hovercraft_core::start::{Data, Found, Identity, Write};
use hovercraft_core::{Incarnation, Node};

/// The identity in the store of a node, and the mark on that store.
#[derive(Debug, Default)]
pub(super) struct Traces {
    store: Option<Identity>,
    /// The mark of a stale store, or of damaged data.
    mark: Option<(Incarnation, Option<StaleStore>)>,
}

impl Traces {
    /// Returns the traces that a start reads. `broken` is the data that it finds in a store that a
    /// fault has broken.
    pub(super) fn found(&self, broken: Option<Data>) -> Found {
        Found { data: broken.unwrap_or_else(|| self.store.clone().map_or(Data::None, Data::Store)), mark: self.mark }
    }

    /// Returns the identity in the store.
    pub(super) fn identity(&self) -> Option<&Identity> {
        self.store.as_ref()
    }

    /// Carries out a write of a start.
    pub(super) fn write(&mut self, write: Write) {
        match write {
            Write::Mark(incarnation) => self.mark = Some((incarnation, None)),
            Write::SetAside(_) => self.store = None,
            Write::Store(identity) => self.store = Some(identity),
            Write::RemoveMark => self.mark = None,
        }
    }

    /// Sets or removes the mark of a stale store, as the process of `node` has done before its end.
    pub(super) fn follow(&mut self, node: &Node) {
        self.mark = node.stale_store().map(|proof| (node.me().incarnation(), Some(proof)));
    }
}
