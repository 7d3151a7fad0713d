//! Tracks the scripts in flight, for `BUSY` and `SCRIPT KILL`.
//!
//! No client can stop a script, because the replicas would stop at different points. Instead, the
//! replicas kill a script after a fixed amount of work. `SCRIPT KILL` waits for the script to end,
//! and reports whether it was killed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hovercraft::Instant;

use crate::request::Job;
use crate::resp::{Command, write};
use crate::table::Kind;

const NOT_BUSY: &str = "NOTBUSY No scripts in execution right now.";
const KILLED: &[u8] = b"Script killed by user";

#[derive(Debug, Default)]
pub(super) struct Scripts {
    /// Running time of a script after which other commands get `BUSY`. With `None`, the default,
    /// they wait as they do during a failover.
    threshold: Option<Duration>,
    by_connection: BTreeMap<u64, Script>,
}

#[derive(Debug)]
struct Script {
    began: Instant,
    /// Name of the command that kills this kind of script.
    kill: &'static str,
    /// Connections whose `SCRIPT KILL` or `FUNCTION KILL` waits for the end of this script.
    killers: Vec<u64>,
}

impl Scripts {
    /// Sets the time after which a script makes other commands fail with `BUSY`. 0 turns that off.
    pub(super) fn set_threshold(&mut self, millis: u64) {
        self.threshold = (millis > 0).then(|| Duration::from_millis(millis));
    }

    /// Starts tracking the script, if any, among the commands (`job`) that `connection` is sending
    /// to the cluster. The tracking serves `BUSY` errors and `SCRIPT KILL`.
    pub(super) fn begin(&mut self, connection: u64, job: &Job, began: Instant) {
        let kill = |command: &Command| match command.name {
            "eval" | "evalsha" | "eval_ro" | "evalsha_ro" => Some("script|kill"),
            "fcall" | "fcall_ro" => Some("function|kill"),
            _ => None,
        };
        if let Some(kill) = job.commands().iter().find_map(kill) {
            self.by_connection.insert(
                connection,
                Script {
                    began,
                    kill,
                    killers: Vec::new(),
                },
            );
        }
    }

    /// Checks whether the command `name` may proceed. Returns Redis's `BUSY` error if the command
    /// would have to wait for a script that has already been running for too long.
    pub(super) fn permit(&self, name: &str, kind: Kind, now: Instant) -> Result<(), String> {
        let is_local =
            kind == Kind::Connection && !matches!(name, "exec" | "script|kill" | "function|kill");
        let Some(threshold) = self
            .threshold
            .filter(|_| !is_local && name != "function|stats")
        else {
            return Ok(());
        };
        let busy = self
            .by_connection
            .values()
            .find(|script| now.since(script.began) >= threshold);
        let Some(script) = busy.filter(|script| script.kill != name) else {
            return Ok(());
        };
        let kill = script.kill.replace('|', " ").to_uppercase();
        Err(format!(
            "BUSY Redis is busy running a script. You can only call {kill}."
        ))
    }

    pub(super) fn may_become_busy(&self) -> bool {
        self.threshold.is_some() && !self.by_connection.is_empty()
    }

    /// Makes the connection `killer` wait for the oldest script. Fails if no script is in flight.
    pub(super) fn await_end(&mut self, killer: u64) -> Result<(), &'static str> {
        let oldest = self
            .by_connection
            .values_mut()
            .min_by_key(|script| script.began);
        oldest
            .map(|script| script.killers.push(killer))
            .ok_or(NOT_BUSY)
    }

    /// Records that the commands that `connection` had in flight have completed, with the replies
    /// `output`. Other connections may be waiting in `SCRIPT KILL` for a script among those
    /// commands. If so, returns their ids and the reply to send them.
    pub(super) fn end(&mut self, connection: u64, output: &[u8]) -> Option<(Vec<u64>, Vec<u8>)> {
        let killers = self
            .by_connection
            .remove(&connection)
            .filter(|script| !script.killers.is_empty())?
            .killers;
        let was_killed = output.windows(KILLED.len()).any(|text| text == KILLED);
        Some((
            killers,
            if was_killed {
                write::OK.into()
            } else {
                write::error(NOT_BUSY)
            },
        ))
    }

    /// Panics if a connection waits for more than one Lua script. A connection waits for a script
    /// if it has sent that script, or has sent `SCRIPT KILL` for it.
    pub(super) fn check(&self) {
        let mut waiting: BTreeSet<_> = self.by_connection.keys().collect();
        assert!(
            self.by_connection
                .values()
                .flat_map(|script| &script.killers)
                .all(|killer| waiting.insert(killer))
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::Pipeline;

    const START: Instant = Instant::ZERO;
    const MILLI: Duration = Duration::from_millis(1);

    fn job(name: &str) -> Job {
        Job::Commands(Pipeline::One(Command::of(&[name.as_bytes(), b"x", b"0"])))
    }

    #[test]
    fn busy_needs_a_threshold_and_spares_the_command_that_kills() {
        let mut scripts = Scripts::default();
        scripts.begin(1, &job("eval"), START);
        assert!(
            scripts
                .permit("get", Kind::Read, START + 1000 * MILLI)
                .is_ok()
        );
        scripts.set_threshold(10);
        assert!(scripts.permit("get", Kind::Read, START + 9 * MILLI).is_ok());
        let permit = |name| {
            scripts
                .permit(name, Kind::Connection, START + 10 * MILLI)
                .is_ok()
        };
        assert_eq!(
            ["select", "script|kill", "function|kill", "exec"].map(permit),
            [true, true, false, false]
        );
    }

    #[test]
    fn a_kill_waits_for_the_oldest_script_and_reports_how_it_ended() {
        let mut scripts = Scripts::default();
        scripts.begin(1, &job("set"), START);
        assert_eq!(scripts.await_end(8), Err(NOT_BUSY));
        scripts.begin(3, &job("eval"), START);
        scripts.begin(2, &job("fcall"), START + MILLI);
        scripts.await_end(8).unwrap();
        scripts.check();
        assert_eq!(
            scripts.end(3, b"-ERR Script killed by user\r\n"),
            Some((vec![8], write::OK.into()))
        );
        scripts.await_end(9).unwrap();
        assert_eq!(
            scripts.end(2, b":1\r\n"),
            Some((vec![9], write::error(NOT_BUSY)))
        );
    }
}
