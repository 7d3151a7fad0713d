//! Deterministic forms of the commands that depend on the layout of hash tables or on chance.
//!
//! Each result depends only on the contents of the keys. Their encoding differs between a replica
//! that has loaded a snapshot and one that has not.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use crate::api::{self, Context, Value, parse};
use crate::events::{ALIAS, SCRATCH};
use crate::random;
use crate::table::is_keyword;

/// A reply, or the message of an error.
type Reply<T = Value> = Result<T, Vec<u8>>;

/// Number of members above which `SPOP` does not sort the set.
const SORTED_MAX: i64 = 128;

type Hash = unsafe extern "C" fn(*const u8, usize) -> u64;

/// The hash function of sets, in the versions whose `SSCAN` is known to follow its reversed bits.
static HASH: LazyLock<Option<Hash>> = LazyLock::new(|| {
    // SAFETY: this is the type of the function in version 7.
    unsafe { api::symbol(api::ANYWHERE, c"dictGenHashFunction") }.filter(|_| api::version()[0] == 7)
});

pub(crate) fn execute(context: Context, name: &str, command: &[&[u8]]) -> Reply {
    let sorted = |command: &[&[u8]], width| context.call(command).map(|reply| rows(reply, width));
    Ok(match name {
        "smembers" | "sinter" | "sunion" | "sdiff" => Value::Set(sorted(command, 1)?.concat()),
        "keys" | "hkeys" => Value::Array(sorted(command, 1)?.concat()),
        "hgetall" => Value::Map(sorted(command, 2)?.concat()),
        "hvals" => Value::Array(sorted(&[b"hgetall", command[1]], 2)?.iter_mut().filter_map(Vec::pop).collect()),
        // The server would count expired keys that it has not removed yet.
        "dbsize" => Value::Integer(context.call(&[b"keys", b"*"])?.items().len() as i64),
        "randomkey" => first(choose(sorted(&[b"keys", b"*"], 1)?, 1).concat()),
        "scan" | "sscan" | "hscan" | "zscan" => scan(context, name, command)?,
        "srandmember" | "hrandfield" | "zrandmember" => random_members(context, name, command)?,
        "spop" => pop(context, command)?,
        "sort" | "sort_ro" => sort(context, command)?,
        _ => Value::error("ERR syntax error"),
    })
}

/// Cuts an array into rows, and sorts them.
fn rows(array: Value, width: usize) -> Vec<Vec<Value>> {
    let mut rows: Vec<_> = array.items().chunks(width).map(<[Value]>::to_vec).collect();
    rows.sort_unstable();
    rows
}

fn first(items: Vec<Value>) -> Value {
    items.into_iter().next().unwrap_or(Value::Null)
}

/// Draws rows. With a negative count, a row may come several times.
fn choose(mut rows: Vec<Vec<Value>>, count: i64) -> Vec<Vec<Value>> {
    if count < 0 && !rows.is_empty() {
        return (count..0).map(|_| rows[random::below(rows.len())].clone()).collect();
    }
    (0..count.min(rows.len() as i64)).map(|_| rows.swap_remove(random::below(rows.len()))).collect()
}

/// Returns everything in one step, which the contract of `SCAN` permits.
fn scan(context: Context, name: &str, command: &[&[u8]]) -> Reply {
    // The server checks the arguments.
    context.call(command)?;
    let cursor = if name == "scan" { 1 } else { 2 };
    let mut whole = [command, &[b"count", b"100000000000000"]].concat();
    whole[cursor] = b"0";
    // Only `NOVALUES` and `NOSCORES` are options of one word.
    let has_pairs = matches!(name, "hscan" | "zscan") && command.len() % 2 == 1;
    let mut rows = rows(context.call(&whole)?.items().swap_remove(1), 1 + usize::from(has_pairs));
    rows.dedup();
    if name == "zscan" && has_pairs {
        // The two encodings print a score differently.
        for row in &mut rows {
            row[1] = context.call(&[b"zscore", command[1], row[0].bytes()])?;
        }
    }
    Ok(Value::Array(vec![Value::String(b"0".into()), Value::Array(rows.concat())]))
}

fn random_members(context: Context, name: &str, command: &[&[u8]]) -> Reply {
    // The server checks the arguments.
    context.call(command)?;
    let count = command.get(2).and_then(|count| parse(count));
    let all = match name {
        "srandmember" => {
            return draw(context, command[1], count.unwrap_or(1)).map(if count.is_some() {
                Value::Array
            } else {
                first
            });
        }
        "hrandfield" => rows(context.call(&[b"hgetall", command[1]])?, 2),
        _ => rows(context.call(&[b"zrange", command[1], b"0", b"-1", b"withscores"])?, 2),
    };
    let Some(count) = count else { return Ok(first(choose(all, 1).concat())) };
    let shape = |mut row: Vec<Value>| {
        if name == "zrandmember" {
            row[1] = Value::Score(row[1].bytes().to_vec());
        }
        row.truncate(command.len() - 2);
        if row.len() == 2 && context.is_resp3() { vec![Value::Array(row)] } else { row }
    };
    Ok(Value::Array(choose(all, count).into_iter().flat_map(shape).collect()))
}

fn pop(context: Context, command: &[&[u8]]) -> Reply {
    let count = match command[2..] {
        [] => 1,
        [count] => parse(count).filter(|count| *count >= 0).ok_or("ERR value is out of range, must be positive")?,
        _ => return Err("ERR syntax error".into()),
    };
    let key = command[1];
    let members = draw(context, key, count)?;
    if !members.is_empty() {
        ALIAS.set(Some(b"spop"));
        call_with(context, b"srem", key, &members)?;
    }
    Ok(if command.len() == 2 { first(members) } else { Value::Set(members) })
}

/// Draws members of a set.
fn draw(context: Context, key: &[u8], count: i64) -> Reply<Vec<Value>> {
    match *HASH {
        Some(hash) if count >= 0 && context.call(&[b"scard", key])? > Value::Integer(SORTED_MAX.max(count)) => {
            neighbours(context, key, count as usize, hash)
        }
        _ => Ok(choose(rows(context.call(&[b"smembers", key])?, 1), count).concat()),
    }
}

/// Returns the members that follow a random position in the order of `SSCAN`. That order is the
/// same for every size of the table, and the cost does not grow with the set.
fn neighbours(context: Context, key: &[u8], count: usize, hash: Hash) -> Reply<Vec<Value>> {
    let (mut members, mut from) = (Vec::new(), random::next());
    while members.len() < count {
        let mut reply = context.call(&[b"sscan", key, from.reverse_bits().to_string().as_bytes()])?.items();
        let next = parse::<u64>(reply[0].bytes()).unwrap_or(0).reverse_bits();
        // SAFETY: the function reads so many bytes.
        let position = |bytes: &[u8]| unsafe { hash(bytes.as_ptr(), bytes.len()) }.reverse_bits();
        let found = reply.swap_remove(1).items().into_iter().map(|member| (position(member.bytes()), member));
        let found: BTreeSet<_> = found.filter(|(at, _)| (from..=next.wrapping_sub(1)).contains(at)).collect();
        members.extend(found.into_iter().map(|(_, member)| member));
        from = next;
    }
    members.truncate(count);
    Ok(members)
}

/// With `BY`, members of equal weight keep the order of their hash table. So this sorts a list of
/// them.
fn sort(context: Context, command: &[&[u8]]) -> Reply {
    let key = command[1];
    let patterns: Vec<_> = command[2..].windows(2).filter(|pair| is_keyword(pair[0], "by")).collect();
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
    context.call(&[name, key].into_iter().chain(members.iter().map(Value::bytes)).collect::<Vec<_>>())
}
