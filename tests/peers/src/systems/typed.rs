//! A key-value store as a user of HovercRaft would write it. `peers typed up` runs its nodes.

use anyhow::Result;
use hovercraft::Table;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::load::Store;

#[derive(Default, Serialize, Deserialize)]
pub struct Records {
    /// serde would encode a `Vec<u8>` byte by byte.
    values: Table<String, ByteBuf>,
}

#[hovercraft::service]
impl Records {
    pub fn set(&mut self, key: String, value: ByteBuf) {
        self.values.put(&key, &value);
    }

    pub fn value(&self, key: String) -> Option<ByteBuf> {
        self.values.get(&key)
    }
}

impl Store for AsyncRecordsClient {
    async fn put(&mut self, key: String, value: Vec<u8>) -> Result<()> {
        Ok(self.set(key, value.into()).await?)
    }

    async fn get(&mut self, key: String) -> Result<bool> {
        Ok(self.value(key).await?.is_some())
    }
}
