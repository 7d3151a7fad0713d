use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bytes::Bytes;

use super::codec::{PAGE_MAX, Page, Response};

/// Returns the first page of the merged `ranges`, limited to `limit` rows and `bytes_max` bytes.
pub(super) fn scan(
    ranges: impl Iterator<Item = impl Iterator<Item = (Bytes, Bytes)>>,
    limit: u64,
    bytes_max: usize,
) -> Response {
    if limit == 0 {
        return Response::Error("the limit of a scan must be at least 1".to_owned());
    }

    let mut page = Page::default();
    let mut page_len = Page::EMPTY_LEN;
    let mut pairs = merge_sorted(ranges).peekable();
    while let Some((key, value)) = pairs.next() {
        if page.pairs.len() as u64 >= limit.min(PAGE_MAX) {
            page.next = Some(key);
            break;
        }

        let pair_len = Page::pair_len(&key, &value);
        // Reserve space for the following key, in case it has to become `next`.
        let next_len = pairs.peek().map_or(0, |(next, _)| Page::next_len(next));
        if page_len + pair_len + next_len > bytes_max {
            if page.pairs.is_empty() {
                // An empty page would make the client repeat the same request forever.
                return Response::Error(format!(
                    "a pair of {pair_len} bytes does not fit into a reply of {bytes_max} bytes: \
                             get it by its key, or raise `limits.reply_max`"
                ));
            }
            page.next = Some(key);
            break;
        }

        page_len += pair_len;
        page.pairs.push((key, value));
    }

    Response::Page(page)
}

/// Merges sorted ranges lazily, advancing a range only when the next row is requested.
pub(super) fn merge_sorted(
    ranges: impl Iterator<Item = impl Iterator<Item = (Bytes, Bytes)>>,
) -> impl Iterator<Item = (Bytes, Bytes)> {
    let mut ranges: Vec<_> = ranges.collect();
    let mut heads = BinaryHeap::with_capacity(ranges.len());
    // Indexes of the ranges that have no row in `heads`: all at first, then the one whose row was
    // just returned.
    let mut to_advance = 0..ranges.len();

    std::iter::from_fn(move || {
        for index in to_advance.by_ref() {
            if let Some(pair) = ranges[index].next() {
                heads.push(Reverse((pair, index)));
            }
        }

        let Reverse((pair, index)) = heads.pop()?;
        to_advance = index..index + 1;
        Some(pair)
    })
}
