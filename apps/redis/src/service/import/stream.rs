//! Turns a source's replication stream into commands for the servers.
//!
//! Our servers see an ordinary client rather than a master, so a few commands need rewriting. Those
//! that change no data are dropped.

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::request::DATABASES;
use crate::resp::{Blob, Parser, read, write};
use crate::table::{Kind, Spec, is_keyword};

/// Size limit for a command or transaction, like `client-query-buffer-limit`.
const HELD_MAX: usize = 1 << 30;
/// Overhead in bytes charged for each command in a transaction.
const OVERHEAD: usize = 64;

/// Writes that Redis 7.4 and later propagate, but that aren't in the command table.
const NEWER_WRITES: &str = "delex hgetdel hgetex hpersist hpexpireat hsetex msetex xackdel xdelex";

/// Why the cluster can't follow the source's stream any further.
#[derive(Debug, thiserror::Error)]
pub(in crate::service) enum StreamError {
    #[error("the source sent a malformed or oversized command: {reason}")]
    Malformed { reason: String },
    #[error("the source sent a transaction larger than {held_max} bytes")]
    TransactionTooLarge { held_max: usize },
    #[error("the source sent `{}`, which the cluster does not support", .name.escape_debug())]
    UnsupportedCommand { name: String },
    #[error(
        "the source selected database {}, but the cluster has only {DATABASES} databases",
        .db.escape_ascii()
    )]
    UnknownDatabase { db: Vec<u8> },
    #[error("`{}` from the source failed on the cluster: {reply:.200}", .name.escape_ascii())]
    CommandFailed { name: Vec<u8>, reply: String },
}

#[derive(Serialize, Deserialize, Clone, Debug)]
pub(in crate::service) struct Replicated {
    db: u8,
    command: Blob,
    micros: u64,
}

impl Replicated {
    pub(in crate::service) fn db(&self) -> u8 {
        self.db
    }

    pub(in crate::service) fn arguments(&self) -> Vec<&[u8]> {
        read::strings(&self.command).collect()
    }

    /// When the source ran it at the earliest, in microseconds since 1970. 0 if unknown.
    pub(in crate::service) fn micros(&self) -> u64 {
        self.micros
    }
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
struct Transaction {
    commands: Vec<Replicated>,
    /// Size in bytes, including [`OVERHEAD`].
    size: usize,
}

impl Transaction {
    fn push(&mut self, write: Replicated, held_max: usize) -> Result<(), StreamError> {
        self.size += write.command.len() + OVERHEAD;
        if self.size > held_max {
            return Err(StreamError::TransactionTooLarge { held_max });
        }
        self.commands.push(write);
        Ok(())
    }
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(in crate::service) struct Stream {
    db: u8,
    incomplete: Blob,
    parser: Parser,
    transaction: Option<Transaction>,
}

impl Stream {
    /// Returns the commands that `bytes` complete, never splitting a transaction.
    pub(super) fn feed(
        &mut self,
        bytes: &[u8],
        now_micros: u64,
    ) -> Result<Vec<Replicated>, StreamError> {
        self.feed_within(bytes, now_micros, HELD_MAX)
    }

    fn feed_within(
        &mut self,
        bytes: &[u8],
        now_micros: u64,
        held_max: usize,
    ) -> Result<Vec<Replicated>, StreamError> {
        // These conversions don't copy, which keeps the cost of a large value linear.
        let mut input = BytesMut::from(Bytes::from(std::mem::take(&mut self.incomplete).0));
        input.extend_from_slice(bytes);

        let mut complete = Vec::new();
        while let Some(command) = self
            .parser
            .next_command(&mut input, held_max)
            .map_err(|reason| StreamError::Malformed { reason })?
        {
            let arguments: Vec<_> = read::strings(&command).collect();
            let name = String::from_utf8_lossy(&arguments[0][..arguments[0].len().min(64)])
                .to_ascii_lowercase();
            match (&*name, &arguments[..]) {
                ("ping" | "replconf" | "script", _) => {}
                ("select", [_, db]) => self.db = parse_database(db)?,
                ("multi", _) => _ = self.transaction.get_or_insert_default(),
                ("exec", _) => {
                    complete.extend(self.transaction.take().unwrap_or_default().commands)
                }
                _ if changes_data(&name, &arguments) => {
                    let write = Replicated {
                        db: self.db,
                        command: Blob(rewrite(&name, &arguments, now_micros / 1000)),
                        micros: delivered_at(&name, &arguments),
                    };
                    match &mut self.transaction {
                        Some(transaction) => transaction.push(write, held_max)?,
                        None => complete.push(write),
                    }
                }
                _ => return Err(StreamError::UnsupportedCommand { name }),
            }
        }

        // Don't let the remainder pin a large command's buffer.
        self.incomplete = if complete.is_empty() {
            Blob(input.into())
        } else {
            input[..].into()
        };
        Ok(complete)
    }
}

fn parse_database(db: &[u8]) -> Result<u8, StreamError> {
    match read::number(db).and_then(|db| u8::try_from(db).ok()) {
        Some(db) if db < DATABASES => Ok(db),
        _ => Err(StreamError::UnknownDatabase { db: db.to_vec() }),
    }
}

/// Whether this is an ordinary write. The source mustn't control our servers in any other way.
fn changes_data(name: &str, arguments: &[&[u8]]) -> bool {
    match Spec::find(arguments[0], arguments.get(1).copied()) {
        Some(spec) => {
            matches!(spec.kind, Kind::Write | Kind::Grow)
                && !matches!(name, "config" | "debug" | "slowlog")
        }
        None => NEWER_WRITES.split(' ').any(|newer| newer == name),
    }
}

/// Rewrites a command to have the effect that it would have on a real replica at `now_millis`.
fn rewrite(name: &str, arguments: &[&[u8]], now_millis: u64) -> Vec<u8> {
    // Before Redis 7, expiry times are relative, and the copy's lagging clock would shorten them.
    let to_absolute = |duration: &[u8], unit_millis: i64| match read::number(duration) {
        Some(duration) => duration
            .saturating_mul(unit_millis)
            .saturating_add_unsigned(now_millis)
            .to_string()
            .into_bytes(),
        None => duration.to_vec(),
    };
    let unit_millis = if name.starts_with('p') { 1 } else { 1000 };
    let find_keyword = |from: usize, keyword| {
        (from..arguments.len()).find(|index| is_keyword(arguments[*index], keyword))
    };
    let splice = |index: usize, count: usize, replacement: &[&[u8]]| {
        let rest = arguments.get(index + count..).unwrap_or_default();
        write::array(&[&arguments[..index], replacement, rest].concat())
    };
    match (name, arguments) {
        ("expire" | "pexpire", &[_, key, duration]) => {
            write::array(&[b"pexpireat", key, &to_absolute(duration, unit_millis)])
        }
        ("setex" | "psetex", &[_, key, duration, value]) => write::array(&[
            b"set",
            key,
            value,
            b"pxat",
            &to_absolute(duration, unit_millis),
        ]),
        ("set", _) => match [("ex", 1000), ("px", 1)]
            .into_iter()
            .find_map(|(word, unit_millis)| Some((find_keyword(3, word)?, unit_millis)))
        {
            Some((index, unit_millis)) if index + 1 < arguments.len() => splice(
                index,
                2,
                &[b"pxat", &to_absolute(arguments[index + 1], unit_millis)],
            ),
            _ => write::array(arguments),
        },
        ("restore", &[_, _, duration, value, ..])
            if duration != b"0" && find_keyword(4, "absttl").is_none() =>
        {
            splice(2, 2, &[&to_absolute(duration, 1), value, b"absttl"])
        }
        // The source has made the trim exact, and only a master may combine that with `LIMIT`.
        ("xadd" | "xtrim", _) => match limit_option(arguments) {
            Some(index) => splice(index, 2, &[]),
            None => write::array(arguments),
        },
        _ => write::array(arguments),
    }
}

/// Finds `LIMIT` among the options of `XADD` or `XTRIM`.
fn limit_option(arguments: &[&[u8]]) -> Option<usize> {
    // Options end at `XADD`'s id, the first non-alphabetic word that isn't a threshold.
    let mut index = 2;
    while !is_keyword(arguments.get(index)?, "limit") {
        if is_keyword(arguments[index], "maxlen") || is_keyword(arguments[index], "minid") {
            let has_operator = matches!(*arguments.get(index + 1)?, b"=" | b"~");
            index += if has_operator { 2 } else { 1 };
        } else if !arguments[index].iter().all(u8::is_ascii_alphabetic) {
            return None;
        }
        index += 1;
    }
    Some(index)
}

/// Returns the `TIME` of an `XCLAIM` in microseconds since 1970, or 0. The server's clock must have
/// reached it, or the server would store its own time instead.
fn delivered_at(name: &str, arguments: &[&[u8]]) -> u64 {
    if name != "xclaim" {
        return 0;
    }

    let millis = arguments
        .windows(2)
        .skip(5)
        .find(|pair| is_keyword(pair[0], "time"))
        .and_then(|pair| read::number(pair[1]));
    millis
        .and_then(|millis| u64::try_from(millis).ok())
        .unwrap_or(0)
        .saturating_mul(1000)
}

#[cfg(test)]
mod tests {
    use hovercraft::service::{decode, encode};

    use super::*;

    fn encoded(lines: &str) -> Vec<u8> {
        lines
            .lines()
            .flat_map(|line| write::array(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()))
            .collect()
    }

    fn show(commands: Vec<Replicated>) -> String {
        let show = |write: &Replicated| {
            format!(
                "{}: {}",
                write.db,
                write.arguments().join(&b' ').escape_ascii()
            )
        };
        commands.iter().map(show).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn a_transaction_comes_whole_wherever_the_stream_is_cut_and_restored() {
        let bytes =
            encoded("PING\nSELECT 3\nMULTI\nSET a 1\nSELECT 4\nDEL b\nEXEC\nREPLCONF GETACK *");
        for cut in 0..bytes.len() {
            let mut stream = Stream::default();
            let first = show(stream.feed(&bytes[..cut], 0).unwrap());
            let second = show(
                decode::<Stream>(&encode(&stream))
                    .unwrap()
                    .feed(&bytes[cut..], 0)
                    .unwrap(),
            );
            assert!(first.is_empty() || second.is_empty());
            assert_eq!(first + &second, "3: SET a 1, 4: DEL b");
        }
    }

    #[test]
    fn commands_get_the_form_that_an_ordinary_client_needs() {
        for (sent, executed) in [
            ("EXPIRE a 2", "pexpireat a 7000"),
            ("PSETEX a 2 v", "set a v pxat 5002"),
            ("SET ex px NX EX 2", "SET ex px NX pxat 7000"),
            ("SET a v PXAT 9", "SET a v PXAT 9"),
            ("RESTORE a 2 v REPLACE", "RESTORE a 5002 v absttl REPLACE"),
            ("RESTORE a 2 v ABSTTL", "RESTORE a 2 v ABSTTL"),
            (
                "XADD s NOMKSTREAM MAXLEN = 5 LIMIT 9 1-1 a b",
                "XADD s NOMKSTREAM MAXLEN = 5 1-1 a b",
            ),
            ("XADD s MAXLEN 5 1-1 limit 9", "XADD s MAXLEN 5 1-1 limit 9"),
            ("XTRIM s MINID = 1-1 LIMIT 9", "XTRIM s MINID = 1-1"),
        ] {
            assert_eq!(
                show(Stream::default().feed(&encoded(sent), 5_000_000).unwrap()),
                format!("0: {executed}")
            );
        }
    }

    #[test]
    fn a_source_cannot_control_the_servers() {
        for line in [
            "SHUTDOWN",
            "hc.save /",
            "CONFIG SET dir /",
            "DEBUG RELOAD",
            "EVAL 1 0",
            "BLPOP a 0",
            "SELECT 16",
        ] {
            assert!(Stream::default().feed(&encoded(line), 0).is_err(), "{line}");
        }
    }

    #[test]
    fn a_transaction_may_fill_the_limit_but_not_exceed_it() {
        let bytes = encoded("MULTI\nDEL a\nDEL b");
        let cost = 2 * (encoded("DEL a").len() + OVERHEAD);
        assert!(Stream::default().feed_within(&bytes, 0, cost).is_ok());
        assert!(Stream::default().feed_within(&bytes, 0, cost - 1).is_err());
    }
}
