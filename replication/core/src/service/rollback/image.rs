//! Copies of a value's plain data, for putting it back later.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::service::table::{ByteTable, scope};
use crate::service::{Encoding, decode};

/// An encoded value, with handles to its tables instead of their rows.
#[derive(Debug)]
pub(in crate::service) struct Image {
    bytes: Vec<u8>,
    tables: Vec<ByteTable>,
}

impl Image {
    pub(in crate::service) fn of<T: Serialize + ?Sized>(value: &T) -> Result<Self, String> {
        let (bytes, tables) = scope::collect(|| Encoding::VERBATIM.encode(value));
        let bytes = bytes.map_err(|why| why.to_string())?;
        Ok(Self { bytes, tables })
    }

    /// The result has the original tables, with whatever rows they hold now.
    pub(in crate::service) fn decode<T: DeserializeOwned>(&self) -> Result<T, String> {
        let handles = self.tables.iter().map(ByteTable::clone_handle).collect();
        scope::provide(handles, || decode(&self.bytes)).map_err(scope::take_saved_error)
    }

    /// Approximates the work of encoding or decoding it, in bytes.
    pub(super) fn cost(&self) -> usize {
        self.bytes.len() + 32 * self.tables.len()
    }

    pub(super) fn tables(&self) -> &[ByteTable] {
        &self.tables
    }
}

impl PartialEq for Image {
    fn eq(&self, other: &Self) -> bool {
        let mut pairs = self.tables.iter().zip(&other.tables);
        self.bytes == other.bytes
            && self.tables.len() == other.tables.len()
            && pairs.all(|(ours, theirs)| ours.ptr_eq(theirs))
    }
}
