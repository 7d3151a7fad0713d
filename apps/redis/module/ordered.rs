//! Deterministic versions of the Redis commands that depend on the layout of hash tables or on
//! random numbers.
//!
//! Each result depends only on the values of the keys, not on their internal encoding. That
//! encoding differs between a replica that has loaded a snapshot and a replica that has not.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use crate::api::{self, Context, Value, parse};
use crate::events::{self, ALIAS, SCRATCH};
use crate::table::is_keyword;
use crate::{counts, random};

/// A reply, or the message of an error.
type Reply<T = Value> = Result<T, Vec<u8>>;

/// Maximum number of members in a small collection. `SPOP` sorts a small set, and a scan returns a
/// small collection in one step.
const SORTED_MAX: i64 = 128;

type Hash = unsafe extern "C" fn(*const u8, usize) -> u64;

/// The hash function of the server's hash tables. It is `Some` only for server versions that are
/// known to scan in the order of the bit-reversed hash.
static HASH: LazyLock<Option<Hash>> = LazyLock::new(|| {
    // SAFETY: this is the type of the first function up to version 8. The second is never called.
    let [hash, of_valkey] = [c"dictGenHashFunction", c"hashtableScan"]
        .map(|name| unsafe { api::symbol(api::ANYWHERE, name) });
    hash.filter(|_| api::version()[0] <= 8 && of_valkey.is_none())
});

pub(crate) fn execute(context: Context, name: &str, command: &[&[u8]]) -> Reply {
    let sorted = |command: &[&[u8]], width| context.call(command).map(|reply| rows(reply, width));
    Ok(match name {
        "smembers" | "sinter" | "sunion" | "sdiff" => Value::Set(sorted(command, 1)?.concat()),
        "keys" | "hkeys" => Value::Array(sorted(command, 1)?.concat()),
        "hgetall" => Value::Map(sorted(command, 2)?.concat()),
        "hvals" => Value::Array(
            sorted(&[b"hgetall", command[1]], 2)?
                .iter_mut()
                .filter_map(Vec::pop)
                .collect(),
        ),
        // The server would count expired keys that it has not removed yet.
        "dbsize" => Value::Integer(context.call(&[b"keys", b"*"])?.items().len() as i64),
        "randomkey" => first(choose(sorted(&[b"keys", b"*"], 1)?, 1).concat()),
        "scan" | "sscan" | "hscan" | "zscan" => {
            counts::without_misses(|| scan(context, name, command))?
        }
        "srandmember" | "hrandfield" | "zrandmember" => random_members(context, name, command)?,
        "spop" => pop(context, command)?,
        "sort" | "sort_ro" => sort(context, command)?,
        _ => Value::error("ERR syntax error"),
    })
}

/// Splits an array into rows of `width` items, and sorts the rows.
fn rows(array: Value, width: usize) -> Vec<Vec<Value>> {
    let mut rows: Vec<_> = array.items().chunks(width).map(<[Value]>::to_vec).collect();
    rows.sort_unstable();
    rows
}

fn first(items: Vec<Value>) -> Value {
    items.into_iter().next().unwrap_or(Value::Null)
}

/// Draws up to `count` distinct random rows. A negative `count` draws `-count` rows, and may draw a
/// row several times.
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

/// Executes `SCAN`, `SSCAN`, `HSCAN` or `ZSCAN` deterministically. Returns about `COUNT` elements,
/// ordered by position (the bit-reversed hash), or the whole of a small collection. The cursor
/// encodes the position at which the next page begins, so it does not depend on the table's size.
fn scan(context: Context, name: &str, command: &[&[u8]]) -> Reply {
    // The server checks the arguments.
    context.call(command)?;
    let (head, rest) = command.split_at(if name == "scan" { 1 } else { 2 });
    let from = parse::<u64>(rest[0])
        .ok_or("ERR invalid cursor")?
        .reverse_bits();
    let mut count = 10;
    let mut pattern = &b"*"[..];
    let mut kind = None;
    let mut has_values = true;
    let mut options = rest[1..].iter();
    while let Some(option) = options.next() {
        let mut value = || options.next().copied().unwrap_or_default();
        match option {
            _ if is_keyword(option, "count") => count = parse(value()).unwrap_or(count),
            _ if is_keyword(option, "match") => pattern = value(),
            _ if is_keyword(option, "type") => kind = Some(value()),
            _ => has_values = false,
        }
    }
    // Redis returns a small collection at once, and scripts rely on that.
    let whole_max = if name != "scan" && from == 0 {
        SORTED_MAX as usize
    } else {
        0
    };
    let mut found = Vec::<Placed>::new();
    let mut at = from;
    let (len, next) = loop {
        let (rows, next) = step(context, head, at, count)?;
        found.extend(rows);
        // Lua keeps only 53 bits of a number, so a cursor has only the first 32 of a position.
        let rounded = |at: usize| found[at].0 >> 32 << 32;
        let end = (count..found.len()).find(|at| rounded(*at) > rounded(count - 1).max(from));
        match end.filter(|_| found.len() > whole_max) {
            Some(end) => break (end, rounded(end)),
            None if next == 0 => break (found.len(), 0),
            None => at = next,
        }
    };
    found.truncate(len);
    let mut items = Vec::new();
    for (_, mut row) in found {
        let element = row[0].bytes();
        let has_kind = |kind: &[u8]| {
            context
                .call(&[b"type", element])
                .is_ok_and(|it| it.bytes().eq_ignore_ascii_case(kind))
        };
        if (pattern == b"*" || events::matches(pattern, element)) && kind.is_none_or(has_kind) {
            if name == "zscan" {
                // The two encodings print a score differently.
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

/// A scanned element, as (position, element followed by its value if it has one). The position is
/// the element's bit-reversed hash.
type Placed = (u64, Vec<Value>);

/// Runs one step of a Redis scan command, and returns the elements in a deterministic order. `head`
/// is the command name and its key, if any. `from` is the position (the bit-reversed cursor) at
/// which the step begins, and `count` is the `COUNT` hint. Also returns the position for the next
/// step, which is 0 at the end.
fn step(context: Context, head: &[&[u8]], from: u64, count: usize) -> Reply<(Vec<Placed>, u64)> {
    // Without the server's hash function, only all elements together have a known order.
    let (cursor, count) = if HASH.is_some() {
        (from.reverse_bits(), count.min(1 << 40))
    } else {
        (0, 1 << 40)
    };
    let [cursor, count] = [cursor.to_string(), count.to_string()];
    let mut reply = context
        .call(&[head, &[cursor.as_bytes(), b"count", count.as_bytes()]].concat())?
        .items();
    let next = parse::<u64>(reply[0].bytes()).unwrap_or(0).reverse_bits();
    let position = |bytes: &[u8]| match *HASH {
        // SAFETY: the function reads so many bytes.
        Some(hash) => unsafe { hash(bytes.as_ptr(), bytes.len()) }.reverse_bits(),
        None => bytes.iter().fold(1, |hash: u64, byte| {
            (hash.rotate_left(23) ^ u64::from(*byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
        }),
    };
    let width = if head[0].eq_ignore_ascii_case(b"hscan") || head[0].eq_ignore_ascii_case(b"zscan")
    {
        2
    } else {
        1
    };
    let found: BTreeSet<_> = (reply.swap_remove(1).items().chunks(width))
        .map(|row| (position(row[0].bytes()), row.to_vec()))
        .filter(|(at, _)| (from..=next.wrapping_sub(1)).contains(at))
        .collect();
    Ok((found.into_iter().collect(), next))
}

fn random_members(context: Context, name: &str, command: &[&[u8]]) -> Reply {
    let count = command.get(2).and_then(|count| parse(count));
    if count.is_some_and(|count| count < -crate::table::DRAWS_MAX) {
        return Err(format!("ERR {}", crate::table::TOO_MANY_DRAWS).into());
    }
    // The server checks the arguments.
    context.call(command)?;
    let all = match name {
        "srandmember" => {
            return draw(context, command[1], count.unwrap_or(1)).map(if count.is_some() {
                Value::Array
            } else {
                first
            });
        }
        "hrandfield" => rows(context.call(&[b"hgetall", command[1]])?, 2),
        _ => rows(
            context.call(&[b"zrange", command[1], b"0", b"-1", b"withscores"])?,
            2,
        ),
    };
    let Some(count) = count else {
        return Ok(first(choose(all, 1).concat()));
    };
    let shape = |mut row: Vec<Value>| {
        if name == "zrandmember" {
            row[1] = Value::Score(row[1].bytes().to_vec());
        }
        row.truncate(command.len() - 2);
        if row.len() == 2 && context.is_resp3() {
            vec![Value::Array(row)]
        } else {
            row
        }
    };
    Ok(Value::Array(
        choose(all, count).into_iter().flat_map(shape).collect(),
    ))
}

fn pop(context: Context, command: &[&[u8]]) -> Reply {
    let count = match command[2..] {
        [] => 1,
        [count] => parse(count)
            .filter(|count| *count >= 0)
            .ok_or("ERR value is out of range, must be positive")?,
        _ => return Err("ERR syntax error".into()),
    };
    let key = command[1];
    let members = draw(context, key, count)?;
    if !members.is_empty() {
        ALIAS.set(Some(b"spop"));
        call_with(context, b"srem", key, &members)?;
    }
    Ok(if command.len() == 2 {
        first(members)
    } else {
        Value::Set(members)
    })
}

/// Returns up to `count` distinct random members of the Redis set `key`, the same on every replica.
/// A negative `count` returns `-count` members, which may repeat.
fn draw(context: Context, key: &[u8], count: i64) -> Reply<Vec<Value>> {
    match *HASH {
        Some(_)
            if count >= 0
                && context.call(&[b"scard", key])? > Value::Integer(SORTED_MAX.max(count)) =>
        {
            neighbours(context, key, count as usize)
        }
        _ => Ok(choose(rows(context.call(&[b"smembers", key])?, 1), count).concat()),
    }
}

/// Returns members of the set `key` that follow a random position in the order of `SSCAN`. That
/// order is the same for every size of Redis's hash table, and the cost does not grow with the set.
fn neighbours(context: Context, key: &[u8], count: usize) -> Reply<Vec<Value>> {
    let mut members = Vec::new();
    let mut from = random::next();
    while members.len() < count {
        let (found, next) = step(context, &[b"sscan", key], from, 10)?;
        members.extend(found.into_iter().flat_map(|(_, row)| row));
        from = next;
    }
    members.truncate(count);
    Ok(members)
}

/// Executes `SORT` or `SORT_RO` deterministically. With `BY`, Redis leaves members of equal weight
/// in hash table order. So this function first copies the members into a temporary list, in a fixed
/// order.
fn sort(context: Context, command: &[&[u8]]) -> Reply {
    let key = command[1];
    let patterns: Vec<_> = command[2..]
        .windows(2)
        .filter(|pair| is_keyword(pair[0], "by"))
        .collect();
    let members = match context.call(&[b"type", key])?.bytes() {
        b"set" if !patterns.is_empty() => rows(context.call(&[b"smembers", key])?, 1).concat(),
        b"zset" if patterns.iter().any(|pair| pair[1].contains(&b'*')) => {
            context.call(&[b"zrange", key, b"0", b"-1"])?.items()
        }
        _ => return context.call(command),
    };
    call_with(context, b"rpush", SCRATCH, &members)?;
    let reply = context.call(&[&[command[0], SCRATCH], &command[2..]].concat());
    context.call(&[b"del", SCRATCH])?;
    reply
}

fn call_with(context: Context, name: &[u8], key: &[u8], members: &[Value]) -> Reply {
    context.call(
        &[name, key]
            .into_iter()
            .chain(members.iter().map(Value::bytes))
            .collect::<Vec<_>>(),
    )
}
