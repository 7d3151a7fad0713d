//! A key-value store as a user of HovercRaft would write it. `peers typed up` runs its nodes.

use anyhow::Result;
use hovercraft::Table;
use serde::{Deserialize, Serialize};

use crate::load::Store;

#[derive(Default, Serialize, Deserialize)]
pub struct Records {
    values: Table<String, Vec<u8>>,
}

#[hovercraft::service]
impl Records {
    pub fn set(&mut self, key: String, value: Vec<u8>) {
        self.values.put(&key, &value);
    }

    pub fn value(&self, key: String) -> Option<Vec<u8>> {
        self.values.get(&key)
    }
}

impl Store for AsyncRecordsClient {
    async fn put(&mut self, key: String, value: Vec<u8>) -> Result<()> {
        Ok(self.set(key, value).await?)
    }

    async fn get(&mut self, key: String) -> Result<bool> {
        Ok(self.value(key).await?.is_some())
    }
}
