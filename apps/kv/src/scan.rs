use bytes::Bytes;
use hovercraft::service::ByteTable;

use super::codec::{PAGE_MAX, Page, Response};

/// Returns how many rows of `table` [`first_page`] will read, if they have the average size and
/// none has expired.
pub(super) fn expected_rows(table: &ByteTable, limit: u64, bytes_max: usize) -> usize {
    let average_size = table.size().checked_div(table.len()).unwrap_or(0);
    let pair_len = Page::pair_len(&[], &[]) + average_size as usize;
    // A full reply ends at the row that doesn't fit, which is known only after peeking at the next.
    let rows_by_size = bytes_max / pair_len + 2;
    // The row after the limit becomes `next`.
    let rows_by_limit = limit.min(PAGE_MAX) as usize + 1;
    rows_by_limit.min(rows_by_size)
}

/// Returns the first page of `pairs`, limited to `limit` rows and `bytes_max` bytes.
pub(super) fn first_page(
    pairs: impl Iterator<Item = (Bytes, Bytes)>,
    limit: u64,
    bytes_max: usize,
) -> Response {
    if limit == 0 {
        return Response::Error("the limit of a scan must be at least 1".to_owned());
    }

    let mut page = Page::default();
    let mut page_len = Page::EMPTY_LEN;
    let mut pairs = pairs.peekable();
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
