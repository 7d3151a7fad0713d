//! A service for imports, whose rows must arrive with the ids 1, 2, 3 and so on.

use hovercraft::Table;
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Register {
    names: Table<u64, String>,
    received: u64,
    /// Rows that were repeated, or followed a missing one.
    misplaced: u64,
    is_closed: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Row {
    id: u64,
    name: String,
}

#[hovercraft::service]
impl Register {
    pub fn add_all(&mut self, rows: Vec<Row>) -> Result<(), String> {
        for Row { id, name } in rows {
            self.add(id, name)?;
        }
        Ok(())
    }

    pub fn add(&mut self, id: u64, name: String) -> Result<u64, String> {
        if self.is_closed || name.is_empty() {
            return Err(format!("row {id} is not welcome"));
        }
        self.received += 1;
        self.misplaced += u64::from(id != self.received);
        self.names.put(&id, &name);
        Ok(self.received)
    }

    pub fn set_closed(&mut self, is_closed: bool) {
        self.is_closed = is_closed;
    }

    /// Returns how many rows were received, and how many of them were misplaced.
    pub fn counts(&self) -> (u64, u64) {
        (self.received, self.misplaced)
    }
}
