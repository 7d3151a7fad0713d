//! Deterministic versions of commands that depend on hash table layout or randomness.
//!
//! Results depend only on values and not on their encoding, which can change when a replica loads a
//! snapshot.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use crate::api::{self, Context, Value, parse};
use crate::events::{self, EVENT_NAME_OVERRIDE, SCRATCH_KEY};
use crate::table::is_keyword;
use crate::{counts, random};

type Reply<T = Value> = Result<T, Vec<u8>>;

/// Collections up to this size are sorted by `SPOP` and scanned in a single step.
const SORTED_MAX: i64 = 128;

type Hash = unsafe extern "C" fn(*const u8, usize) -> u64;

/// The server's hash function, if this version is known to scan in bit-reversed hash order.
static HASH: LazyLock<Option<Hash>> = LazyLock::new(|| {
    // SAFETY: `Hash` is the type of `dictGenHashFunction` up to Redis 8, and `hashtableScan` is
    // never called.
    let [hash, valkey_scan] = [c"dictGenHashFunction", c"hashtableScan"]
        .map(|name| unsafe { api::symbol(api::RTLD_DEFAULT, name) });
    if api::version()[0] > 8 || valkey_scan.is_some() {
        return None;
    }
    hash
});

pub(crate) fn execute(context: Context, name: &str, command: &[&[u8]]) -> Reply {
    let sorted =
        |command: &[&[u8]], width| context.call(command).map(|reply| sorted_rows(reply, width));

    Ok(match name {
        "smembers" | "sinter" | "sunion" | "sdiff" => Value::Set(sorted(command, 1)?.concat()),
        "keys" | "hkeys" => Value::Array(sorted(command, 1)?.concat()),
        "hgetall" => Value::Map(sorted(command, 2)?.concat()),
        "hvals" => {
            let mut fields = sorted(&[b"hgetall", command[1]], 2)?;
            Value::Array(fields.iter_mut().filter_map(Vec::pop).collect())
        }
        // The server would count expired keys that it hasn't evicted yet.
        "dbsize" => Value::Integer(context.call(&[b"keys", b"*"])?.items().len() as i64),
        "randomkey" => first_or_null(choose(sorted(&[b"keys", b"*"], 1)?, 1).concat()),
        "scan" | "sscan" | "hscan" | "zscan" => {
            counts::without_misses(|| scan(context, name, command))?
        }
        "srandmember" | "hrandfield" | "zrandmember" => random_members(context, name, command)?,
        "spop" => pop_members(context, command)?,
        "sort" | "sort_ro" => sort(context, command)?,
        _ => Value::error("ERR syntax error"),
    })
}

fn sorted_rows(array: Value, width: usize) -> Vec<Vec<Value>> {
    let mut rows: Vec<_> = array.items().chunks(width).map(<[Value]>::to_vec).collect();
    rows.sort_unstable();
    rows
}

fn first_or_null(items: Vec<Value>) -> Value {
    items.into_iter().next().unwrap_or(Value::Null)
}

/// Picks up to `count` distinct rows at random, or `-count` rows with repeats if it's negative.
fn choose(mut rows: Vec<Vec<Value>>, count: i64) -> Vec<Vec<Value>> {
    if count < 0 && !rows.is_empty() {
        return (count..0)
            .map(|_| rows[random::below(rows.len())].clone())
            .collect();
    }

    (0..count.min(rows.len() as i64))
        .map(|_| rows.swap_remove(random::below(rows.len())))
        .collect()
}

struct ScanOptions<'a> {
    count: usize,
    pattern: &'a [u8],
    kind: Option<&'a [u8]>,
    has_values: bool,
}

impl<'a> ScanOptions<'a> {
    fn parse(arguments: &[&'a [u8]]) -> Self {
        let mut options = Self {
            count: 10,
            pattern: b"*",
            kind: None,
            has_values: true,
        };

        let mut arguments = arguments.iter().copied();
        while let Some(option) = arguments.next() {
            let mut value = || arguments.next().unwrap_or_default();
            if is_keyword(option, "count") {
                options.count = parse(value()).unwrap_or(options.count);
            } else if is_keyword(option, "match") {
                options.pattern = value();
            } else if is_keyword(option, "type") {
                options.kind = Some(value());
            } else {
                options.has_values = false;
            }
        }
        options
    }
}

/// Executes `SCAN`, `SSCAN`, `HSCAN` or `ZSCAN`.
///
/// Elements are ordered by *position*, their bit-reversed hash. The cursor encodes the next
/// position, so it doesn't depend on the table's size.
fn scan(context: Context, name: &str, command: &[&[u8]]) -> Reply {
    // Let the server validate the arguments.
    context.call(command)?;

    let (name_and_key, rest) = command.split_at(if name == "scan" { 1 } else { 2 });
    let start = parse::<u64>(rest[0])
        .ok_or("ERR invalid cursor")?
        .reverse_bits();
    let ScanOptions {
        count,
        pattern,
        kind,
        has_values,
    } = ScanOptions::parse(&rest[1..]);

    // Scripts rely on Redis returning a small collection in one step.
    let single_step_max = if name != "scan" && start == 0 {
        SORTED_MAX as usize
    } else {
        0
    };

    let mut found = Vec::<Element>::new();
    let mut position = start;
    let (len, next) = loop {
        let page = scan_page(context, name_and_key, position, count)?;
        found.extend(page.elements);

        // Lua numbers have only 53 bits, so a cursor keeps just the top 32 bits of a position, and
        // we can only stop where those change.
        let cursor_at = |index: usize| found[index].position >> 32 << 32;
        let end =
            (count..found.len()).find(|index| cursor_at(*index) > cursor_at(count - 1).max(start));
        match end {
            Some(end) if found.len() > single_step_max => break (end, cursor_at(end)),
            _ if page.next == 0 => break (found.len(), 0),
            _ => position = page.next,
        }
    };
    found.truncate(len);

    let mut items = Vec::new();
    for Element { mut row, .. } in found {
        let element = row[0].bytes();
        let has_kind = |kind: &[u8]| {
            context
                .call(&[b"type", element])
                .is_ok_and(|reply| reply.bytes().eq_ignore_ascii_case(kind))
        };
        if (pattern == b"*" || events::glob_matches(pattern, element)) && kind.is_none_or(has_kind)
        {
            if name == "zscan" {
                // The two encodings format scores differently.
                row[1] = context.call(&[b"zscore", command[1], element])?;
            }
            row.truncate(if has_values { 2 } else { 1 });
            items.extend(row);
        }
    }

    Ok(Value::Array(vec![
        Value::String(next.reverse_bits().to_string().into()),
        Value::Array(items),
    ]))
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Element {
    position: u64,
    /// The element, followed by its value if it has one.
    row: Vec<Value>,
}

struct Page {
    elements: Vec<Element>,
    /// Where the next page starts, or 0 at the end.
    next: u64,
}

/// Returns about `count` elements starting at position `from`, in order.
fn scan_page(context: Context, name_and_key: &[&[u8]], from: u64, count: usize) -> Reply<Page> {
    const ALL: usize = 1 << 40;
    // Without the server's hash function, we can only order the elements by fetching them all.
    let (cursor, count) = if HASH.is_some() {
        (from.reverse_bits(), count.min(ALL))
    } else {
        (0, ALL)
    };
    let cursor = cursor.to_string();
    let count = count.to_string();
    let mut reply = context
        .call(
            &[
                name_and_key,
                &[cursor.as_bytes(), b"count", count.as_bytes()],
            ]
            .concat(),
        )?
        .items();
    let next = parse::<u64>(reply[0].bytes()).unwrap_or(0).reverse_bits();

    let position_of = |bytes: &[u8]| match *HASH {
        // SAFETY: the function reads only `bytes.len()` bytes.
        Some(hash) => unsafe { hash(bytes.as_ptr(), bytes.len()) }.reverse_bits(),
        None => bytes.iter().fold(1, |hash: u64, byte| {
            (hash.rotate_left(23) ^ u64::from(*byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
        }),
    };
    let has_values = name_and_key[0].eq_ignore_ascii_case(b"hscan")
        || name_and_key[0].eq_ignore_ascii_case(b"zscan");
    let width = if has_values { 2 } else { 1 };

    let items = reply.swap_remove(1).items();
    let found: BTreeSet<_> = items
        .chunks(width)
        .map(|row| Element {
            position: position_of(row[0].bytes()),
            row: row.to_vec(),
        })
        .filter(|element| (from..=next.wrapping_sub(1)).contains(&element.position))
        .collect();
    Ok(Page {
        elements: found.into_iter().collect(),
        next,
    })
}

/// Executes `SRANDMEMBER`, `HRANDFIELD` or `ZRANDMEMBER` with the batch's random numbers.
fn random_members(context: Context, name: &str, command: &[&[u8]]) -> Reply {
    let count = command.get(2).and_then(|count| parse(count));
    if count.is_some_and(|count| count < -crate::table::DRAWS_MAX) {
        return Err(format!("ERR {}", crate::table::TOO_MANY_DRAWS).into());
    }

    context.call(command)?;

    let candidates = match name {
        "srandmember" => {
            let members = choose_from_set(context, command[1], count.unwrap_or(1))?;
            return Ok(match count {
                Some(_) => Value::Array(members),
                None => first_or_null(members),
            });
        }
        "hrandfield" => sorted_rows(context.call(&[b"hgetall", command[1]])?, 2),
        _ => sorted_rows(
            context.call(&[b"zrange", command[1], b"0", b"-1", b"withscores"])?,
            2,
        ),
    };
    let Some(count) = count else {
        return Ok(first_or_null(choose(candidates, 1).concat()));
    };

    let format_row = |mut row: Vec<Value>| {
        if name == "zrandmember" {
            row[1] = Value::Score(row[1].bytes().to_vec());
        }
        // Keep the second column only for `WITHVALUES` or `WITHSCORES`.
        row.truncate(command.len() - 2);
        if row.len() == 2 && context.is_resp3() {
            vec![Value::Array(row)]
        } else {
            row
        }
    };
    Ok(Value::Array(
        choose(candidates, count)
            .into_iter()
            .flat_map(format_row)
            .collect(),
    ))
}

/// Executes `SPOP` by choosing members deterministically and removing them with `SREM`.
fn pop_members(context: Context, command: &[&[u8]]) -> Reply {
    let count = match command[2..] {
        [] => 1,
        [count] => parse(count)
            .filter(|count| *count >= 0)
            .ok_or("ERR value is out of range, must be positive")?,
        _ => return Err("ERR syntax error".into()),
    };

    let key = command[1];
    let members = choose_from_set(context, key, count)?;
    if !members.is_empty() {
        EVENT_NAME_OVERRIDE.set(Some(b"spop"));
        call_with_members(context, b"srem", key, &members)?;
    }

    Ok(if command.len() == 2 {
        first_or_null(members)
    } else {
        Value::Set(members)
    })
}

/// Like [`choose`], but avoids reading a large set in full.
fn choose_from_set(context: Context, key: &[u8], count: i64) -> Reply<Vec<Value>> {
    if HASH.is_some()
        && count >= 0
        && context.call(&[b"scard", key])? > Value::Integer(SORTED_MAX.max(count))
    {
        return members_from_random_position(context, key, count as usize);
    }

    let members = sorted_rows(context.call(&[b"smembers", key])?, 1);
    Ok(choose(members, count).concat())
}

/// Returns the members that follow a random position in `SSCAN` order. Neither that order nor the
/// cost depends on the size of the hash table.
fn members_from_random_position(context: Context, key: &[u8], count: usize) -> Reply<Vec<Value>> {
    let mut members = Vec::new();
    let mut from = random::next();
    while members.len() < count {
        let page = scan_page(context, &[b"sscan", key], from, 10)?;
        members.extend(page.elements.into_iter().flat_map(|element| element.row));
        from = page.next;
    }

    members.truncate(count);
    Ok(members)
}

/// Executes `SORT` or `SORT_RO`.
///
/// With `BY`, Redis leaves ties in hash table order, so we sort a temporary list instead.
fn sort(context: Context, command: &[&[u8]]) -> Reply {
    let key = command[1];
    let by_options: Vec<_> = command[2..]
        .windows(2)
        .filter(|pair| is_keyword(pair[0], "by"))
        .collect();
    let members = match context.call(&[b"type", key])?.bytes() {
        b"set" if !by_options.is_empty() => {
            sorted_rows(context.call(&[b"smembers", key])?, 1).concat()
        }
        b"zset" if by_options.iter().any(|pair| pair[1].contains(&b'*')) => {
            context.call(&[b"zrange", key, b"0", b"-1"])?.items()
        }
        _ => return context.call(command),
    };

    call_with_members(context, b"rpush", SCRATCH_KEY, &members)?;
    let reply = context.call(&[&[command[0], SCRATCH_KEY], &command[2..]].concat());
    context.call(&[b"del", SCRATCH_KEY])?;
    reply
}

fn call_with_members(context: Context, name: &[u8], key: &[u8], members: &[Value]) -> Reply {
    let members = members.iter().map(Value::bytes);
    let command: Vec<_> = [name, key].into_iter().chain(members).collect();
    context.call(&command)
}
