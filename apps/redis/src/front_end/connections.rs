//! The connections of a front end, by their ids.

use std::collections::BTreeMap;

use super::connection::Connection;

/// A connection is taken out while it is served. Its place stays, so that no command changes the
/// tree.
#[derive(Debug, Default)]
pub(super) struct Connections(BTreeMap<u64, Option<Box<Connection>>>);

impl Connections {
    /// Number of connections, including those that are taken out.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Connection> {
        self.0.values().filter_map(Option::as_deref)
    }

    pub(super) fn put(&mut self, connection: Box<Connection>) {
        self.0.insert(connection.id, Some(connection));
    }

    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut Connection> {
        self.0.get_mut(&id)?.as_deref_mut()
    }

    pub(super) fn take(&mut self, id: u64) -> Option<Box<Connection>> {
        self.0.get_mut(&id)?.take()
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Box<Connection>> {
        self.take(id).inspect(|_| _ = self.0.remove(&id))
    }
}
