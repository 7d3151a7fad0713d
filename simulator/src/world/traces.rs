//! The traces that the processes of a node leave on its machine, beside the journal and the
//! snapshots. The next start finds them.

use std::collections::BTreeSet;

use hovercraft_core::config::OldCopy;
use hovercraft_core::start::{Data, Found, Write};
use hovercraft_core::{Incarnation, MemberId, Membership, Mode, Node, NodeConfig};

/// The boot markers of a node in memory mode, or the identity in the store of a durable one.
#[derive(Debug, Default)]
pub(super) struct Traces {
    markers: BTreeSet<Incarnation>,
    /// The membership beside the boot markers.
    newest: Option<Membership>,
    /// The owner of the store, and the membership with which its log begins.
    store: Option<(MemberId, Membership)>,
    /// The mark of an old copy, or of damaged data.
    mark: Option<(Incarnation, Option<OldCopy>)>,
}

impl Traces {
    /// Returns the traces that a node with this configuration reads. `broken` is the data that a
    /// start finds in a store that a fault has broken.
    pub(super) fn found(&self, node: &NodeConfig, broken: Option<Data>) -> Found {
        if node.durable {
            let store = |(member, first)| Data::Store { member, membership: Some(first) };
            Found::Disk {
                data: broken.unwrap_or_else(|| self.store.clone().map_or(Data::None, store)),
                mark: self.mark,
            }
        } else if node.mode == Mode::Unreplicated {
            Found::Unreplicated
        } else {
            Found::Memory { last: self.markers.last().copied(), newest: self.newest.clone() }
        }
    }

    /// Carries out a write of a start. Returns whether it has succeeded.
    pub(super) fn write(&mut self, write: Write) -> bool {
        match write {
            Write::BootMarker(incarnation) => return self.markers.insert(incarnation),
            Write::Membership(membership) => self.newest = Some(membership),
            Write::Mark(incarnation) => self.mark = Some((incarnation, None)),
            Write::SetAside(_) => self.store = None,
            Write::Store { member, membership } => self.store = Some((member, membership)),
            Write::RemoveMark => self.mark = None,
        }
        true
    }

    /// Sets or removes the mark of an old copy, as the process of `node` has done before its end.
    pub(super) fn follow(&mut self, node: &Node) {
        self.mark = node.old_copy().map(|proof| (node.me().incarnation(), Some(proof)));
    }

    /// Removes the boot markers, and the membership beside them.
    pub(super) fn lose_markers(&mut self) {
        (self.markers, self.newest) = (BTreeSet::new(), None);
    }

    /// Removes everything in the data directory.
    pub(super) fn lose_data(&mut self) {
        (self.store, self.mark) = (None, None);
    }
}
