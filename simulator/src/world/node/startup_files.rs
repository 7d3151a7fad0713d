//! What a node leaves on disk for its next start, besides the WAL and snapshots.

use hovercraft_admin::start::{DataDirState, Mark, Write};
use hovercraft_core::Node;
use hovercraft_core::storage::{Data, Identity};

#[derive(Debug, Default)]
pub(super) struct StartupFiles {
    store: Option<Identity>,
    mark: Option<Mark>,
}

impl StartupFiles {
    /// What the next start finds.
    ///
    /// `broken` replaces the identity if a fault has broken the store.
    pub(super) fn read(&self, broken: Option<Data>) -> DataDirState {
        DataDirState {
            data: broken.unwrap_or_else(|| self.store.clone().map_or(Data::None, Data::Store)),
            mark: self.mark,
        }
    }

    pub(super) fn identity(&self) -> Option<&Identity> {
        self.store.as_ref()
    }

    pub(super) fn write(&mut self, write: Write) {
        match write {
            Write::Mark(incarnation) => self.mark = Some(Mark::damaged(incarnation)),
            Write::SetAside(_) => self.store = None,
            Write::Store(identity) => self.store = Some(identity),
            Write::RemoveMark => self.mark = None,
        }
    }

    /// Updates the stale-store marker as `node`'s process would have before exiting.
    pub(super) fn update_stale_marker(&mut self, node: &Node) {
        self.mark = node
            .stale_store()
            .map(|proof| Mark::stale(node.me().incarnation(), proof));
    }
}
