//! Scans, which merge the keys of all partitions.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bytes::Bytes;

use super::codec::{PAGE_MAX, Page, Response};

/// Merges the sorted key-value pairs of all `ranges`, and returns the first page. It has at most
/// `limit` pairs and `bytes_max` bytes.
pub(super) fn scan(
    ranges: impl Iterator<Item = impl Iterator<Item = (Bytes, Bytes)>>,
    limit: u64,
    bytes_max: usize,
) -> Response {
    if limit == 0 {
        return Response::Error("the limit of a scan must be at least 1".to_owned());
    }
    let mut page = Page::default();
    let mut len = Page::EMPTY_LEN;
    let mut pairs = merged(ranges).peekable();
    while let Some((key, value)) = pairs.next() {
        if page.pairs.len() as u64 >= limit.min(PAGE_MAX) {
            page.next = Some(key);
            break;
        }

        let pair_len = Page::pair_len(&key, &value);
        // If the next pair does not fit, its key must still fit as `next`.
        let next_len = pairs.peek().map_or(0, |(next, _)| Page::next_len(next));
        if len + pair_len + next_len > bytes_max && page.pairs.is_empty() {
            // An empty page would make the client repeat the same request forever.
            return Response::Error(format!(
                "a pair of {pair_len} bytes does not fit into a reply of {bytes_max} bytes: get \
                 it by its key, or raise `limits.reply_max`"
            ));
        }
        if len + pair_len + next_len > bytes_max {
            page.next = Some(key);
            break;
        }
        len += pair_len;
        page.pairs.push((key, value));
    }
    Response::Page(page)
}

/// The pairs of all ranges, in key order. A range advances only when the next pair is asked for.
pub(super) fn merged(
    ranges: impl Iterator<Item = impl Iterator<Item = (Bytes, Bytes)>>,
) -> impl Iterator<Item = (Bytes, Bytes)> {
    let mut ranges: Vec<_> = ranges.collect();
    let mut heads = BinaryHeap::with_capacity(ranges.len());
    let mut without_head = 0..ranges.len();
    std::iter::from_fn(move || {
        for number in without_head.by_ref() {
            heads.extend(ranges[number].next().map(|pair| Reverse((pair, number))));
        }
        let Reverse((pair, number)) = heads.pop()?;
        without_head = number..number + 1;
        Some(pair)
    })
}
