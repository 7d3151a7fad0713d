//! The rows of the latest commits, which a lookup finds without searching the runs.
//!
//! Every write needs its row's old value, and a checkpoint drops the changed rows from the table's
//! memory. Each commit therefore builds a new cache from its own rows and those of the last one.
//! A cache never changes and belongs to its versions, so no commit can make it stale.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use super::file::bloom_hash;

/// Finding a longer value costs little more than copying it.
const VALUE_LEN_MAX: usize = 2 << 10;

/// A row starts with the lengths of its key and its value.
const HEADER_LEN: usize = 4;

/// The value length of a row that was deleted or is too long. It only hides the last cache's row.
const UNKNOWN: u16 = u16::MAX;

/// A row's share of `offsets` when that is emptiest.
const INDEX_BYTES: usize = 21;

#[derive(Default)]
pub(super) struct RowCache {
    /// Newest first.
    rows: Vec<u8>,
    /// By part of the key's hash. Of two keys with the same, one is simply not found.
    offsets: HashMap<u32, u32>,
}

struct Row<'a> {
    key: &'a [u8],
    value: Option<&'a [u8]>,
}

impl RowCache {
    /// `None` says nothing about the row. `hash` is its [`bloom_hash`].
    pub(super) fn get(&self, key: &[u8], hash: u64) -> Option<&[u8]> {
        let offset = *self.offsets.get(&(hash as u32))?;
        let (row, _) = split_row(&self.rows[offset as usize..])?;
        row.value.filter(|_| row.key == key)
    }
}

fn split_row(bytes: &[u8]) -> Option<(Row<'_>, &[u8])> {
    let (key_len, rest) = bytes.split_first_chunk()?;
    let (value_len, rest) = rest.split_first_chunk()?;
    let (key, rest) = rest.split_at(u16::from_ne_bytes(*key_len).into());
    match u16::from_ne_bytes(*value_len) {
        UNKNOWN => Some((Row { key, value: None }, rest)),
        len => {
            let (value, rest) = rest.split_at(len.into());
            let value = Some(value);
            Some((Row { key, value }, rest))
        }
    }
}

pub(super) struct RowCacheBuilder {
    cache: RowCache,
    bytes_left: usize,
    /// Some changes are missing, so any row of the last cache may be outdated.
    has_overflowed: bool,
}

impl RowCacheBuilder {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self {
            cache: RowCache::default(),
            bytes_left: bytes_max.min(u32::MAX.into()) as usize,
            has_overflowed: false,
        }
    }

    /// Adds a row unless its key has one already. A commit must pass all its changes, once each.
    pub(super) fn push(&mut self, key: &[u8], value: Option<&[u8]>) {
        // Such a key is in no cache, so there is nothing to hide.
        let Ok(key_len) = u16::try_from(key.len()) else {
            return;
        };
        let value = value.filter(|value| value.len() <= VALUE_LEN_MAX);
        let cost = INDEX_BYTES + HEADER_LEN + key.len() + value.map_or(0, <[u8]>::len);
        self.has_overflowed |= cost > self.bytes_left;
        if self.has_overflowed {
            return;
        }

        let RowCache { rows, offsets } = &mut self.cache;
        if let Entry::Vacant(entry) = offsets.entry(bloom_hash(key) as u32) {
            entry.insert(rows.len() as u32);
            self.bytes_left -= cost;
            rows.extend(key_len.to_ne_bytes());
            rows.extend(value.map_or(UNKNOWN, |it| it.len() as u16).to_ne_bytes());
            rows.extend_from_slice(key);
            rows.extend_from_slice(value.unwrap_or_default());
        }
    }

    /// Fills the remaining space with the newest rows of `last`.
    pub(super) fn finish(mut self, last: &RowCache) -> RowCache {
        let mut rows = &last.rows[..];
        while !self.has_overflowed
            && let Some((row, rest)) = split_row(rows)
        {
            if row.value.is_some() {
                self.push(row.key, row.value);
            }
            rows = rest;
        }
        self.cache.rows.shrink_to_fit();
        self.cache
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn get<'a>(cache: &'a RowCache, key: &[u8]) -> Option<&'a [u8]> {
        cache.get(key, bloom_hash(key))
    }

    #[test]
    fn a_row_is_the_newest_or_missing_and_none_is_missing_if_all_fit() {
        const AMPLE: u64 = 1 << 20;
        for bytes_max in [0, 100, 1_000, 10_000, AMPLE] {
            let mut cache = RowCache::default();
            let mut model = BTreeMap::new();
            for round in 0..200u8 {
                let mut builder = RowCacheBuilder::new(bytes_max);
                for key in 0..50u8 {
                    let random = bloom_hash(&[round, key]) as usize;
                    if !random.is_multiple_of(usize::from(round % 9) + 1) {
                        continue;
                    }
                    let lens = [None, Some(0), Some(9), Some(200), Some(VALUE_LEN_MAX + 1)];
                    let value = lens[(random >> 16) % lens.len()].map(|len| vec![round; len]);
                    builder.push(&[key], value.as_deref());
                    model.insert(key, value.filter(|value| value.len() <= VALUE_LEN_MAX));
                }
                cache = builder.finish(&cache);

                assert!(cache.rows.len() + cache.offsets.len() * INDEX_BYTES <= bytes_max as usize);
                for (key, value) in &model {
                    let found = get(&cache, &[*key]);
                    if found.is_some() || bytes_max == AMPLE {
                        assert_eq!(found, value.as_deref(), "{bytes_max}, round {round}");
                    }
                }
            }
        }
    }

    #[test]
    fn keys_with_the_same_hash_never_get_each_others_values() {
        let mut seen = HashMap::new();
        let keys = (0u32..).map(u32::to_be_bytes).find_map(|key| {
            let other = seen.insert(bloom_hash(&key) as u32, key)?;
            Some([key, other])
        });
        let [first, second] = keys.unwrap();

        let mut old = RowCacheBuilder::new(1_000);
        old.push(&second, Some(b"outdated"));
        let mut new = RowCacheBuilder::new(1_000);
        new.push(&first, Some(b"first"));
        new.push(&second, Some(b"second"));
        let cache = new.finish(&old.finish(&RowCache::default()));
        assert_eq!(get(&cache, &first), Some(&b"first"[..]));
        assert_eq!(get(&cache, &second), None);
    }
}
