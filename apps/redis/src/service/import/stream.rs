//! [`Stream`]: turns the replication stream of a source into commands for the servers.
//!
//! A server takes these commands from an ordinary client, and not from a master. So a few of them
//! need another form. Commands that change no data never reach a server.

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::request::DATABASES;
use crate::resp::{Blob, Parser, read, write};
use crate::table::{Kind, Spec, is_keyword};

/// Maximum length of a command or a transaction in bytes, as with `client-query-buffer-limit`.
const HELD_MAX: usize = 1 << 30;
/// Overhead in bytes that is counted for each command of a transaction, in addition to its length.
const COST: usize = 64;

/// Writes that Redis propagates from version 7.4 on, and that the table of commands lacks.
const NEWER: &str = "delex hgetdel hgetex hpersist hpexpireat hsetex msetex xackdel xdelex";

/// A write command from the replication stream of the source Redis.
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

    /// Returns a lower bound on the source Redis server's clock when it executed this command, in
    /// microseconds since 1970. Returns 0 if the command reveals no time.
    pub(in crate::service) fn micros(&self) -> u64 {
        self.micros
    }
}

/// Parser state of a replication stream: the input that cannot be executed yet, such as an open
/// transaction.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(in crate::service) struct Stream {
    db: u8,
    /// The bytes of a command that has not arrived completely.
    incomplete: Blob,
    parser: Parser,
    /// The commands queued since `MULTI`, and their size in bytes including a fixed overhead for
    /// each. `None` outside a transaction.
    transaction: Option<(Vec<Replicated>, usize)>,
}

impl Stream {
    /// Adds bytes of the replication stream, and returns the commands that are now complete. The
    /// commands of a transaction are returned together. `agreed` is the cluster's time in
    /// microseconds since 1970, which turns relative expiry times into absolute ones.
    pub(super) fn feed(&mut self, bytes: &[u8], agreed: u64) -> Result<Vec<Replicated>, String> {
        self.feed_within(bytes, agreed, HELD_MAX)
    }

    fn feed_within(
        &mut self,
        bytes: &[u8],
        agreed: u64,
        held_max: usize,
    ) -> Result<Vec<Replicated>, String> {
        // These conversions do not copy, so a long value costs time in proportion to its length.
        let mut input = BytesMut::from(Bytes::from(std::mem::take(&mut self.incomplete).0));
        input.extend_from_slice(bytes);
        let mut complete = Vec::new();
        let malformed =
            |error| format!("the source has sent a malformed or too long command: {error}");
        while let Some(command) = self.parser.next(&mut input, held_max).map_err(malformed)? {
            let arguments: Vec<_> = read::strings(&command).collect();
            let name = String::from_utf8_lossy(&arguments[0][..arguments[0].len().min(64)])
                .to_ascii_lowercase();
            match (&*name, &arguments[..]) {
                ("ping" | "replconf" | "script", _) => {}
                ("select", [_, db]) => {
                    let known = read::number(db)
                        .and_then(|db| u8::try_from(db).ok())
                        .filter(|db| *db < DATABASES);
                    self.db = known.ok_or_else(|| {
                        format!(
                            "the source writes to database {}, but a cluster has {DATABASES}",
                            db.escape_ascii()
                        )
                    })?;
                }
                ("multi", _) => _ = self.transaction.get_or_insert_default(),
                ("exec", _) => complete.extend(self.transaction.take().unwrap_or_default().0),
                _ if changes_data(&name, &arguments) => {
                    let command = Blob(adapt(&name, &arguments, agreed / 1000));
                    let write = Replicated {
                        db: self.db,
                        command,
                        micros: delivered_at(&name, &arguments),
                    };
                    let Some((queued, cost)) = &mut self.transaction else {
                        complete.push(write);
                        continue;
                    };
                    *cost += write.command.len() + COST;
                    if *cost > held_max {
                        return Err(format!(
                            "a transaction of the source is longer than {held_max} bytes"
                        ));
                    }
                    queued.push(write);
                }
                _ => {
                    return Err(format!(
                        "the source has sent `{}`, which a cluster does not take",
                        name.escape_debug()
                    ));
                }
            }
        }
        // An empty rest must not keep the memory of a long command.
        self.incomplete = if complete.is_empty() {
            Blob(input.into())
        } else {
            input[..].into()
        };
        Ok(complete)
    }
}

/// Whether a command from the replication stream is an ordinary write of data. The source Redis
/// must not control the cluster's servers in other ways.
fn changes_data(name: &str, arguments: &[&[u8]]) -> bool {
    match Spec::find(arguments[0], arguments.get(1).copied()) {
        Some(spec) => {
            matches!(spec.kind, Kind::Write | Kind::Grow)
                && !matches!(name, "config" | "debug" | "slowlog")
        }
        None => NEWER.split(' ').any(|newer| newer == name),
    }
}

/// Encodes a command from the replication stream of the Redis being imported. It is rewritten to
/// have the effect that it would have on a Redis replica at `now`, in milliseconds since 1970.
fn adapt(name: &str, arguments: &[&[u8]], now: u64) -> Vec<u8> {
    // Before version 7, a source sends times of expiry as durations. By the late clock of the copy
    // they would end earlier than at the source.
    let after = |duration: &[u8], unit: i64| match read::number(duration) {
        Some(duration) => duration
            .saturating_mul(unit)
            .saturating_add_unsigned(now)
            .to_string()
            .into_bytes(),
        None => duration.to_vec(),
    };
    let unit = if name.starts_with('p') { 1 } else { 1000 };
    let find = |from: usize, keyword| {
        (from..arguments.len()).find(|at| is_keyword(arguments[*at], keyword))
    };
    let replace = |at: usize, count: usize, by: &[&[u8]]| {
        write::array(
            &[
                &arguments[..at],
                by,
                arguments.get(at + count..).unwrap_or_default(),
            ]
            .concat(),
        )
    };
    match (name, arguments) {
        ("expire" | "pexpire", &[_, key, duration]) => {
            write::array(&[b"pexpireat", key, &after(duration, unit)])
        }
        ("setex" | "psetex", &[_, key, duration, value]) => {
            write::array(&[b"set", key, value, b"pxat", &after(duration, unit)])
        }
        ("set", _) => match [("ex", 1000), ("px", 1)]
            .into_iter()
            .find_map(|(word, unit)| Some((find(3, word)?, unit)))
        {
            Some((at, unit)) if at + 1 < arguments.len() => {
                replace(at, 2, &[b"pxat", &after(arguments[at + 1], unit)])
            }
            _ => write::array(arguments),
        },
        ("restore", &[_, _, duration, value, ..])
            if duration != b"0" && find(4, "absttl").is_none() =>
        {
            replace(2, 2, &[&after(duration, 1), value, b"absttl"])
        }
        // The source has made the trimming exact, and only a master may combine that with `LIMIT`.
        ("xadd" | "xtrim", _) => limit_option(arguments)
            .map_or_else(|| write::array(arguments), |at| replace(at, 2, &[])),
        _ => write::array(arguments),
    }
}

/// The position of `LIMIT` among the options of `XADD` or `XTRIM`.
fn limit_option(arguments: &[&[u8]]) -> Option<usize> {
    // The options end at the id of `XADD`, the first word with a digit that is no threshold.
    let mut at = 2;
    while !is_keyword(arguments.get(at)?, "limit") {
        if is_keyword(arguments[at], "maxlen") || is_keyword(arguments[at], "minid") {
            at += 1 + usize::from(matches!(*arguments.get(at + 1)?, b"=" | b"~"));
        } else if !arguments[at].iter().all(u8::is_ascii_alphabetic) {
            return None;
        }
        at += 1;
    }
    Some(at)
}

/// Returns the `TIME` argument of an `XCLAIM` command in microseconds since 1970; 0 if it is absent
/// or `name` is another command. A Redis server whose clock is behind that delivery time would
/// store its own time instead.
fn delivered_at(name: &str, arguments: &[&[u8]]) -> u64 {
    let mut options = arguments
        .windows(2)
        .skip(5)
        .take_while(|_| name == "xclaim");
    let millis = options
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
        let show =
            |it: &Replicated| format!("{}: {}", it.db, it.arguments().join(&b' ').escape_ascii());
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
        let cost = 2 * (encoded("DEL a").len() + COST);
        assert!(Stream::default().feed_within(&bytes, 0, cost).is_ok());
        assert!(Stream::default().feed_within(&bytes, 0, cost - 1).is_err());
    }
}
