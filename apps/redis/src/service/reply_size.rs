//! Predicts whether a write's reply will fit, since removed data that can't be returned is lost.

use crate::resp::{Command, read};

/// Returns reads, one per key, whose replies are as large as that of a `command` that removes data.
/// Popping a single element needs none, because space for one is always reserved.
pub(super) fn probes(command: &Command) -> Vec<Command> {
    let positive_argument =
        |index| read::number(command.argument(index)).filter(|number| *number > 0);
    let (keys, count, from_end) = match command.name {
        "getdel" | "getset" | "getex" => {
            return vec![Command::from_arguments(&[b"get", command.argument(1)])];
        }
        "set" if command.len() > 3 && command.has_keyword(3, "get") => {
            return vec![Command::from_arguments(&[b"get", command.argument(1)])];
        }
        "lpop" | "zpopmin" | "spop" => (1..2, positive_argument(2), false),
        "rpop" | "zpopmax" => (1..2, positive_argument(2), true),
        "lmpop" | "zmpop" | "blmpop" | "bzmpop" => {
            let first = if command.name.starts_with('b') { 3 } else { 2 };
            let end = first
                + positive_argument(first - 1).map_or(0, |keys| command.len().min(keys as usize));
            (
                first..end,
                positive_argument(end + 2),
                command.has_keyword(end, "right") || command.has_keyword(end, "max"),
            )
        }
        _ => return Vec::new(),
    };
    let Some(count) = count.filter(|count| *count > 1) else {
        return Vec::new();
    };

    let range = if from_end {
        [-count, -1]
    } else {
        [0, count - 1]
    };
    let [start, stop] = range.map(|index| index.to_string().into_bytes());
    let probe = |key| match command.name {
        // The same seed picks the same members.
        "spop" => Command::from_arguments(&[b"srandmember", key, command.argument(2)]),
        name if name.contains('z') => {
            Command::from_arguments(&[b"zrange", key, &start, &stop, b"withscores"])
        }
        _ => Command::from_arguments(&[b"lrange", key, &start, &stop]),
    };
    command
        .arguments()
        .take(keys.end)
        .skip(keys.start)
        .map(probe)
        .collect()
}
