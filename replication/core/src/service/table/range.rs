use std::fmt;
use std::iter::Take;
use std::marker::PhantomData;

use super::Pairs;
use super::bytewise::Keep;
use super::key_codec::{decode_key, encode_key};
use crate::service::Message;
use crate::service::schema::Mapping;

/// Marks a key type that starts with `Prefix`, for
/// [`Table::with_prefix`](super::Table::with_prefix).
///
/// Tuples of up to five elements implement this for their first element and for each longer prefix.
/// For your own struct, implement it with the type of the first field, or a tuple of the leading
/// fields.
pub trait StartsWith<Prefix> {}

macro_rules! starts_with {
    ($($parts:ident),+: $($prefix:ty),+) => { starts_with!(@ ($($parts),+) $($prefix),+); };
    (@ ($($parts:ident),+) $prefix:ty $(, $rest:ty)*) => {
        impl<$($parts),+> StartsWith<$prefix> for ($($parts),+) {}
        starts_with!(@ ($($parts),+) $($rest),*);
    };
    (@ $parts:tt) => {};
}

starts_with!(A, B: A);
starts_with!(A, B, C: A, (A, B));
starts_with!(A, B, C, D: A, (A, B), (A, B, C));
starts_with!(A, B, C, D, E: A, (A, B), (A, B, C), (A, B, C, D));

/// A lazy, double-ended iterator over the rows of a table, in key order.
///
/// ```
/// # use hovercraft_core::service::table::Table;
/// let orders: Table<(String, u64), ()> =
///     (1..=5).map(|number| (("ada".to_owned(), number), ())).collect();
/// let page = |last| {
///     let rows = orders.with_prefix("ada").after(last).take(2);
///     Vec::from_iter(rows.map(|(key, ())| key))
/// };
/// let last = page(None).pop();
/// assert_eq!(page(last), [("ada".to_owned(), 3), ("ada".to_owned(), 4)]);
/// ```
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct Range<'a, K, V> {
    first: Source<'a, V>,
    /// Merged with `first`, such as rows in earlier layouts. No key occurs in two sources.
    others: Vec<Source<'a, V>>,
    key: PhantomData<fn() -> K>,
}

pub(super) struct Source<'a, V> {
    pairs: Pairs<'a>,
    mapping: Option<&'a Mapping>,
    decode: Decode<V>,
}

pub(super) type Decode<V> = fn(&[u8], Option<&Mapping>) -> V;

impl<'a, V> Source<'a, V> {
    pub(super) fn new(pairs: Pairs<'a>, mapping: Option<&'a Mapping>, decode: Decode<V>) -> Self {
        Self {
            pairs,
            mapping,
            decode,
        }
    }
}

impl<'a, K: Message, V> Range<'a, K, V> {
    pub(super) fn new(mut sources: impl Iterator<Item = Source<'a, V>>) -> Self {
        let first = sources.next().expect("every table has the active layout");
        Self {
            first,
            others: sources.collect(),
            key: PhantomData,
        }
    }

    /// Skips all rows up to and including `key`, or none if it is `None`.
    ///
    /// Pass the last key of a page to get the next page.
    pub fn after(self, key: impl Into<Option<K>>) -> Self {
        self.narrow(key.into(), Keep::After)
    }

    /// Skips all rows from `key` onwards, or none if it is `None`.
    ///
    /// Combine this with [`rev`](Iterator::rev) to page backwards.
    pub fn before(self, key: impl Into<Option<K>>) -> Self {
        self.narrow(key.into(), Keep::Before)
    }

    /// Yields at most `rows` rows like [`Iterator::take`], and reads no others from the table.
    ///
    /// This calls [`read_ahead`](Self::read_ahead) for you.
    pub fn take(self, rows: usize) -> Take<Self> {
        Iterator::take(self.read_ahead(rows), rows)
    }

    /// Hints that about `rows` rows will be consumed, from either end. This never affects results.
    ///
    /// A range reads its rows in batches, each of which costs a seek on disk. Without a hint, it
    /// starts with a small batch and then guesses larger ones. With a hint, it reads the expected
    /// rows at once, up to 256 rows or 1 MiB at a time.
    ///
    /// Use this if an adapter such as `rev` or `filter` comes before `take`, as in
    /// `orders.iter().read_ahead(10).rev().take(10)`.
    pub fn read_ahead(mut self, rows: usize) -> Self {
        for source in self.sources() {
            source.pairs.expect_rows(rows);
        }
        self
    }

    fn narrow(mut self, key: Option<K>, keep: Keep) -> Self {
        if let Some(key) = key.as_ref().map(encode_key) {
            for source in self.sources() {
                source.pairs.shrink_range(&key, keep);
            }
        }
        self
    }

    fn sources(&mut self) -> impl Iterator<Item = &mut Source<'a, V>> {
        std::iter::once(&mut self.first).chain(&mut self.others)
    }

    /// Returns the next row's encoded key, encoded length and decoded value.
    #[inline]
    pub(in crate::service) fn next_from(&mut self, is_reversed: bool) -> Option<(&[u8], usize, V)> {
        let source = if self.others.is_empty() {
            &mut self.first
        } else {
            self.next_source(is_reversed)?
        };

        let (row, page) = source.pairs.next_from(is_reversed)?;
        let value = row.value(page);
        Some((
            row.key(page),
            value.len(),
            (source.decode)(value, source.mapping),
        ))
    }

    fn next_source(&mut self, is_reversed: bool) -> Option<&mut Source<'a, V>> {
        self.sources()
            .filter_map(|source| {
                source.pairs.fill(is_reversed);
                source
                    .pairs
                    .peek_from(is_reversed)
                    .is_some()
                    .then_some(source)
            })
            .reduce(|best, other| {
                let is_less =
                    best.pairs.peek_from(is_reversed) < other.pairs.peek_from(is_reversed);
                if is_less == is_reversed { other } else { best }
            })
    }
}

impl<K: Message, V> Iterator for Range<'_, K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        self.next_from(false)
            .map(|(key, _, row)| (decode_key(key), row))
    }
}

impl<K: Message, V> DoubleEndedIterator for Range<'_, K, V> {
    fn next_back(&mut self) -> Option<(K, V)> {
        self.next_from(true)
            .map(|(key, _, row)| (decode_key(key), row))
    }
}

impl<K, V> fmt::Debug for Range<'_, K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Range").finish_non_exhaustive()
    }
}
