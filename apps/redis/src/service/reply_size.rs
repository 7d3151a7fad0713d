//! Finds out before a write whether its reply will fit. A write that removes data and cannot return
//! it would lose that data.

use crate::resp::{Command, read};

/// Returns read-only commands whose replies show how long the reply to `command` will be, if
/// `command` removes or replaces data. There is one read for each key that `command` may use.
/// Popping a single element needs no such check, because room for one element is always reserved.
pub(super) fn probes(command: &Command) -> Vec<Command> {
    let number = |at| read::number(command.argument(at)).filter(|number| *number > 0);
    let (keys, count, from_end) = match command.name {
        "getdel" | "getset" | "getex" => return vec![Command::of(&[b"get", command.argument(1)])],
        "set" if command.len() > 3 && command.has(3, "get") => {
            return vec![Command::of(&[b"get", command.argument(1)])];
        }
        "lpop" | "zpopmin" | "spop" => (1..2, number(2), false),
        "rpop" | "zpopmax" => (1..2, number(2), true),
        "lmpop" | "zmpop" | "blmpop" | "bzmpop" => {
            let first = 2 + usize::from(command.name.starts_with('b'));
            let end = first + number(first - 1).map_or(0, |keys| command.len().min(keys as usize));
            (
                first..end,
                number(end + 2),
                command.has(end, "right") || command.has(end, "max"),
            )
        }
        _ => return Vec::new(),
    };
    let Some(count) = count.filter(|count| *count > 1) else {
        return Vec::new();
    };
    let [start, stop] = if from_end {
        [-count, -1]
    } else {
        [0, count - 1]
    }
    .map(|at| at.to_string().into_bytes());
    let probe = |key| match command.name {
        // The same seed draws the same members.
        "spop" => Command::of(&[b"srandmember", key, command.argument(2)]),
        name if name.contains('z') => Command::of(&[b"zrange", key, &start, &stop, b"withscores"]),
        _ => Command::of(&[b"lrange", key, &start, &stop]),
    };
    command
        .arguments()
        .take(keys.end)
        .skip(keys.start)
        .map(probe)
        .collect()
}
