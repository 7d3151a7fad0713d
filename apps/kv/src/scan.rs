//! Scans, which merge the keys of all partitions.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use bytes::Bytes;

use super::codec::{PAGE_MAX, Page, Response};

/// Merges the sorted key-value pairs of all `ranges`, and returns the first page of those with a
/// key before `end`. The page has at most `limit` pairs and `room` bytes.
pub(super) fn scan(
    ranges: impl Iterator<Item = impl Iterator<Item = (Bytes, Bytes)>>,
    end: Option<&Bytes>,
    limit: u64,
    room: usize,
) -> Response {
    if limit == 0 {
        return Response::Error("the limit of a scan must be at least 1".to_owned());
    }
    let mut page = Page::default();
    let mut len = Page::EMPTY_LEN;
    let mut pairs = merged(ranges).take_while(|(key, _)| end.is_none_or(|end| key < end)).peekable();
    while let Some((key, value)) = pairs.next() {
        let pair_len = Page::pair_len(&key, &value);
        // If the next pair does not fit, its key must still fit as `next`.
        let next_len = pairs.peek().map_or(0, |(next, _)| Page::next_len(next));
        if len + pair_len + next_len > room && page.pairs.is_empty() {
            // An empty page would make the client repeat the same request forever.
            return Response::Error(format!(
                "a pair of {pair_len} bytes does not fit into a reply of {room} bytes: get it by its key, or raise \
                 `limits.reply_max`"
            ));
        }
        if page.pairs.len() as u64 >= limit.min(PAGE_MAX) || len + pair_len + next_len > room {
            page.next = Some(key);
            break;
        }
        len += pair_len;
        page.pairs.push((key, value));
    }
    Response::Page(page)
}

/// The pairs of all ranges, in key order.
pub(super) fn merged(
    ranges: impl Iterator<Item = impl Iterator<Item = (Bytes, Bytes)>>,
) -> impl Iterator<Item = (Bytes, Bytes)> {
    let mut ranges: Vec<_> = ranges.collect();
    let heads = ranges.iter_mut().enumerate().filter_map(|(number, range)| Some(Reverse((range.next()?, number))));
    let mut heads: BinaryHeap<_> = heads.collect();
    std::iter::from_fn(move || {
        let mut least = heads.peek_mut()?;
        let number = least.0.1;
        let Reverse((pair, _)) = match ranges[number].next() {
            Some(next) => std::mem::replace(&mut *least, Reverse((next, number))),
            None => PeekMut::pop(least),
        };
        Some(pair)
    })
}
