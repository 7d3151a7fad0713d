//! Scripts in flight, for `BUSY` and `SCRIPT KILL`.
//!
//! No client can stop a script, because the replicas would stop at different points. They kill it
//! themselves after a fixed amount of work. `SCRIPT KILL` waits for the end, and reports how it
//! came.

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::Instant;

use super::FrontEnd;
use super::dispatch::{Handled, NOT_AN_INTEGER, Step};
use crate::request::Job;
use crate::resp::{Command, read, write};
use crate::table::Kind;

const NOT_BUSY: &str = "NOTBUSY No scripts in execution right now.";
const KILLED: &[u8] = b"Script killed by user";

#[derive(Debug, Default)]
pub(super) struct Scripts {
    /// Time after which other commands get `BUSY`. By default they wait, as during a failover.
    threshold: Option<Duration>,
    by_connection: BTreeMap<u64, Script>,
}

#[derive(Debug)]
struct Script {
    began: Instant,
    /// Name of the command that concerns this kind of script.
    kill: &'static str,
    /// Connections that have sent that command.
    killers: Vec<u64>,
}

impl Scripts {
    pub(super) fn set_threshold(&mut self, millis: &[u8]) -> Handled {
        let millis = read::number(millis).ok_or(NOT_AN_INTEGER)?;
        self.threshold = (millis > 0).then(|| Duration::from_millis(millis as u64));
        Ok(Step::ok())
    }

    pub(super) fn begin(&mut self, connection: u64, job: &Job, began: Instant) {
        let kill = |command: &Command| match command.name {
            "eval" | "evalsha" | "eval_ro" | "evalsha_ro" => Some("script|kill"),
            "fcall" | "fcall_ro" => Some("function|kill"),
            _ => None,
        };
        if let Some(kill) = job.commands().iter().find_map(kill) {
            self.by_connection.insert(connection, Script { began, kill, killers: Vec::new() });
        }
    }

    pub(super) fn permit(&self, name: &str, kind: Kind, now: Instant) -> Result<(), String> {
        let is_local = kind == Kind::Connection && !matches!(name, "exec" | "script|kill" | "function|kill");
        let Some(threshold) = self.threshold.filter(|_| !is_local && name != "function|stats") else { return Ok(()) };
        let busy = self.by_connection.values().find(|script| now.since(script.began) >= threshold);
        let Some(script) = busy.filter(|script| script.kill != name) else { return Ok(()) };
        let kill = script.kill.replace('|', " ").to_uppercase();
        Err(format!("BUSY Redis is busy running a script. You can only call {kill}."))
    }

    pub(super) fn may_become_busy(&self) -> bool {
        self.threshold.is_some() && !self.by_connection.is_empty()
    }

    pub(super) fn await_end(&mut self, killer: u64) -> Result<(), &'static str> {
        let oldest = self.by_connection.values_mut().min_by_key(|script| script.began);
        oldest.map(|script| script.killers.push(killer)).ok_or(NOT_BUSY)
    }
}

impl FrontEnd {
    /// Notes that the part of a connection has ended with this output.
    pub(super) fn end_script(&mut self, connection: u64, output: &[u8]) {
        for killer in self.scripts.by_connection.remove(&connection).into_iter().flat_map(|script| script.killers) {
            let was_killed = output.windows(KILLED.len()).any(|text| text == KILLED);
            let reply = if was_killed { write::OK.into() } else { write::error(NOT_BUSY) };
            self.with(killer, |front_end, killer| front_end.complete(killer, 1, &reply));
        }
    }
}
