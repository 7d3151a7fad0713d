//! The replicated state outside of the server's RDB file.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::changes::Changes;
use super::expiries::Expiries;
use super::import::Import;
use super::reply_size;
use super::settings::Settings;
use super::subscriptions::Subscriptions;
use super::uploads::Uploads;
use super::waiters::Waiters;
use crate::request::{Job, LEN_MAX, Part, Request, comes_alone};
use crate::resp::{Blob, Command};
use crate::server::Batch;
use crate::table::Kind;

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct State {
    /// Time of the last write in microseconds since 1970.
    pub(super) micros: u64,
    pub(super) import: Import,
    pub(super) changes: Changes,
    pub(super) waiters: Waiters,
    pub(super) subscriptions: Subscriptions,
    pub(super) settings: Settings,
    pub(super) uploads: Uploads,
    pub(super) expiries: Expiries,
    /// The scripts in the server's cache.
    pub(super) scripts: BTreeSet<Blob>,
    /// Upper bound on the length of the arguments of all writes so far, in bytes.
    longest: usize,
}

impl State {
    /// Returns the batch that a server needs after it has loaded an RDB file.
    pub(super) fn setup(&self) -> Batch {
        let mut batch = Batch::new(self.micros, 0, true);
        self.settings.restore(&mut batch);
        self.subscriptions.restore(&mut batch);
        self.scripts.iter().for_each(|script| _ = batch.push(&[b"script", b"load", script]));
        batch
    }

    pub(super) fn is_plain(&self, request: &Request) -> bool {
        let is_plain =
            |parts: &[Part]| !self.may_overflow(parts) && parts.iter().all(|part| self.is_plain_job(&part.job));
        // With notifications, a write may set the timer for the next expiry.
        !request.is_write || (!self.settings.notifies_expiry() && is_plain(&request.parts))
    }

    /// Whether the replies may be too long for one entry, even if each has only one value.
    pub(super) fn may_overflow(&self, parts: &[Part]) -> bool {
        let commands = parts.iter().flat_map(|part| part.job.commands());
        let returns_values = |it: &&Command| {
            it.kind != Kind::Grow || matches!(it.name, "lmove" | "rpoplpush" | "georadius" | "georadiusbymember")
        };
        commands.filter(returns_values).count() * self.longest > LEN_MAX
    }

    pub(super) fn note_lengths(&mut self, parts: &[Part]) {
        let arguments = parts.iter().flat_map(|part| part.job.commands()).flat_map(Command::arguments);
        self.longest = arguments.map(|argument| argument.len().next_power_of_two()).fold(self.longest, usize::max);
    }

    pub(super) fn is_plain_job(&self, job: &Job) -> bool {
        match job {
            Job::Commands(commands) => commands.iter().all(|command| self.is_plain_command(command)),
            Job::Transaction(commands, watched) => {
                watched.is_empty() && commands.iter().all(|command| self.is_plain_command(command))
            }
            _ => false,
        }
    }

    pub(super) fn is_plain_command(&self, command: &Command) -> bool {
        let changes_scripts = command.name == "script|flush" || self.new_script(command).is_some();
        let is_longest = command.bytes.len() > self.longest && command.arguments().any(|it| it.len() > self.longest);
        !(comes_alone(command) || changes_scripts || is_longest || self.may_wake(command))
            && reply_size::probes(command).is_empty()
    }

    fn may_wake(&self, command: &Command) -> bool {
        if self.waiters.is_empty() || command.kind.is_read() {
            return false;
        }
        command.kind == Kind::Script
            || matches!(command.name, "flushall" | "flushdb" | "swapdb" | "debug|reload")
            || command.arguments().any(|argument| self.waiters.awaits(argument))
    }

    /// The script that the command may add to the cache.
    pub(super) fn new_script<'a>(&self, command: &'a Command) -> Option<&'a [u8]> {
        let script = match command.name {
            "eval" | "eval_ro" => command.argument(1),
            "script|load" => command.argument(2),
            _ => return None,
        };
        (!self.scripts.contains(script)).then_some(script)
    }
}
