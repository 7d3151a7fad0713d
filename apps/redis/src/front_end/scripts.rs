//! Tracks scripts in flight, for `BUSY` and `SCRIPT KILL`.
//!
//! A client can't be allowed to stop a script, because each replica would stop it at a different
//! point. Instead, every replica kills a script after the same fixed amount of work. `SCRIPT KILL`
//! only waits for the script to end, and reports the outcome.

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
    /// How long a script runs before other commands get `BUSY`. By default they just wait.
    busy_threshold: Option<Duration>,
    by_connection: BTreeMap<u64, Script>,
}

#[derive(Debug)]
struct Script {
    started_at: Instant,
    kill_command: &'static str,
    killers: Vec<u64>,
}

#[derive(PartialEq, Eq, Debug)]
pub(super) struct Killers {
    pub(super) connections: Vec<u64>,
    pub(super) reply: Vec<u8>,
}

impl Scripts {
    pub(super) fn set_threshold(&mut self, millis: u64) {
        self.busy_threshold = match millis {
            0 => None,
            _ => Some(Duration::from_millis(millis)),
        };
    }

    pub(super) fn begin(&mut self, connection: u64, job: &Job, started: Instant) {
        let kill_command = |command: &Command| match command.name {
            "eval" | "evalsha" | "eval_ro" | "evalsha_ro" => Some("script|kill"),
            "fcall" | "fcall_ro" => Some("function|kill"),
            _ => None,
        };
        if let Some(kill) = job.commands().iter().find_map(kill_command) {
            let script = Script {
                started_at: started,
                kill_command: kill,
                killers: Vec::new(),
            };
            self.by_connection.insert(connection, script);
        }
    }

    /// Returns `BUSY` if the command would wait behind a script that's over the threshold.
    pub(super) fn check_busy(&self, name: &str, kind: Kind, now: Instant) -> Result<(), String> {
        let Some(threshold) = self.busy_threshold else {
            return Ok(());
        };

        let is_local =
            kind == Kind::Connection && !matches!(name, "exec" | "script|kill" | "function|kill");
        if is_local || name == "function|stats" {
            return Ok(());
        }

        let busy = self
            .by_connection
            .values()
            .find(|script| now.since(script.started_at) >= threshold);
        let Some(script) = busy.filter(|script| script.kill_command != name) else {
            return Ok(());
        };

        let kill = script.kill_command.replace('|', " ").to_uppercase();
        Err(format!(
            "BUSY Redis is busy running a script. You can only call {kill}."
        ))
    }

    pub(super) fn may_become_busy(&self) -> bool {
        self.busy_threshold.is_some() && !self.by_connection.is_empty()
    }

    pub(super) fn add_killer(&mut self, killer: u64) -> Result<(), &'static str> {
        let oldest = self
            .by_connection
            .values_mut()
            .min_by_key(|script| script.started_at)
            .ok_or(NOT_BUSY)?;
        oldest.killers.push(killer);
        Ok(())
    }

    /// Stops tracking a connection's script, and returns the connections that were waiting to kill
    /// it.
    pub(super) fn end(&mut self, connection: u64, output: &[u8]) -> Option<Killers> {
        let connections = self.by_connection.remove(&connection)?.killers;
        if connections.is_empty() {
            return None;
        }

        let was_killed = output.windows(KILLED.len()).any(|text| text == KILLED);
        let reply = if was_killed {
            write::OK.into()
        } else {
            write::error(NOT_BUSY)
        };
        Some(Killers { connections, reply })
    }

    pub(super) fn check_invariants(&self) {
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
        Job::Commands(Pipeline::One(Command::from_arguments(&[
            name.as_bytes(),
            b"x",
            b"0",
        ])))
    }

    #[test]
    fn busy_needs_a_threshold_and_spares_the_command_that_kills() {
        let mut scripts = Scripts::default();
        scripts.begin(1, &job("eval"), START);
        assert!(
            scripts
                .check_busy("get", Kind::Read, START + 1000 * MILLI)
                .is_ok()
        );

        scripts.set_threshold(10);
        assert!(
            scripts
                .check_busy("get", Kind::Read, START + 9 * MILLI)
                .is_ok()
        );
        let permit = |name| {
            scripts
                .check_busy(name, Kind::Connection, START + 10 * MILLI)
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
        assert_eq!(scripts.add_killer(8), Err(NOT_BUSY));

        scripts.begin(3, &job("eval"), START);
        scripts.begin(2, &job("fcall"), START + MILLI);
        scripts.add_killer(8).unwrap();
        scripts.check_invariants();
        assert_eq!(
            scripts.end(3, b"-ERR Script killed by user\r\n"),
            Some(Killers {
                connections: vec![8],
                reply: write::OK.into()
            })
        );

        scripts.add_killer(9).unwrap();
        assert_eq!(
            scripts.end(2, b":1\r\n"),
            Some(Killers {
                connections: vec![9],
                reply: write::error(NOT_BUSY)
            })
        );
    }
}
