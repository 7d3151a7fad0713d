//! The replicated state outside of the server's RDB file.

use std::collections::{BTreeMap, BTreeSet};

use hovercraft::ClientId;
use serde::{Deserialize, Serialize};

use super::changes::Changes;
use super::expiries::Expiries;
use super::front_ends::FrontEnds;
use super::import::Import;
use super::lengths::Lengths;
use super::reply_size;
use super::scripts::Scripts;
use super::settings::Settings;
use super::subscriptions::Subscriptions;
use super::uploads::Uploads;
use super::waiters::Waiters;
use super::wake_ups::WakeUps;
use crate::counters::Totals;
use crate::notice::Status;
use crate::request::{Job, Origin, Part, Request, comes_alone};
use crate::resp::{Blob, Command};
use crate::server::Batch;
use crate::table::Kind;

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct State<S = Scripts, F = FrontEnds> {
    /// Time of the last write in microseconds since 1970.
    pub(super) micros: u64,
    pub(super) import: Import,
    pub(super) changes: Changes,
    pub(super) waiters: Waiters,
    pub(super) subscriptions: Subscriptions,
    pub(super) settings: Settings,
    pub(super) uploads: Uploads,
    pub(super) expiries: Expiries,
    pub(super) scripts: S,
    pub(super) lengths: Lengths,
    pub(super) wake_ups: WakeUps,
    pub(super) front_ends: F,
    pub(super) totals: Totals,
    /// Time at which the service first received statistics from any of the processes that accept
    /// Redis connections, in microseconds since 1970.
    pub(super) began: Option<u64>,
}

/// The state in backups of the format `redis/2`, which does not record whether a script came from
/// `EVAL` or from `SCRIPT LOAD`.
pub(super) type StateV2 = State<BTreeSet<Blob>, (BTreeMap<ClientId, Origin>, u64)>;

impl From<StateV2> for State {
    fn from(old: StateV2) -> Self {
        let State {
            micros,
            import,
            changes,
            waiters,
            subscriptions,
            settings,
            uploads,
            expiries,
            ..
        } = old;
        let State {
            scripts,
            lengths,
            wake_ups,
            totals,
            began,
            ..
        } = old;
        let scripts = scripts.into();
        let front_ends = FrontEnds::default();
        Self {
            micros,
            import,
            changes,
            waiters,
            subscriptions,
            settings,
            uploads,
            expiries,
            scripts,
            lengths,
            wake_ups,
            front_ends,
            totals,
            began,
        }
    }
}

impl State {
    /// Returns the commands that restore the settings, subscriptions and scripts in a Redis server
    /// after it has loaded an RDB file.
    pub(super) fn setup(&self) -> Batch {
        let mut batch = Batch::new(self.micros, 0, true);
        self.settings.restore(&mut batch);
        self.subscriptions.restore(&mut batch);
        self.scripts.restore(&mut batch);
        batch
    }

    pub(super) fn is_plain(&self, request: &Request) -> bool {
        let is_plain = |parts: &[Part]| {
            !self.lengths.may_overflow(parts)
                && parts.iter().all(|part| self.is_plain_job(&part.job))
        };
        // With notifications, a write may set the timer for the next expiry.
        !request.is_write || (!self.settings.notifies_expiry() && is_plain(&request.parts))
    }

    /// Returns the status for the front ends, the proxies to which Redis clients connect, and
    /// labels it with the log index `index`. It contains the memory and time limits, the number of
    /// scripts, and the log index of the last change to the list of front ends.
    pub(super) fn status(&self, index: u64) -> Status {
        let [memory_max, busy_millis] = self.settings.limits();
        let scripts = self.scripts.len() as u64;
        let listings_changed_at = self.front_ends.changed_at();
        Status {
            index,
            memory_max,
            busy_millis,
            scripts,
            listings_changed_at,
        }
    }

    pub(super) fn is_plain_job(&self, job: &Job) -> bool {
        match job {
            Job::Commands(commands) => commands
                .iter()
                .all(|command| self.is_plain_command(command)),
            Job::Transaction(commands, watched) => {
                watched.is_empty()
                    && commands
                        .iter()
                        .all(|command| self.is_plain_command(command))
            }
            _ => false,
        }
    }

    pub(super) fn is_plain_command(&self, command: &Command) -> bool {
        let changes_scripts =
            command.name == "script|flush" || self.scripts.missing(command).is_some();
        !(comes_alone(command)
            || changes_scripts
            || self.lengths.is_exceeded_by(command)
            || self.may_wake(command))
            && reply_size::probes(command).is_empty()
    }

    fn may_wake(&self, command: &Command) -> bool {
        if self.waiters.is_empty() || command.kind.is_read() {
            return false;
        }
        command.kind == Kind::Script
            || matches!(
                command.name,
                "flushall" | "flushdb" | "swapdb" | "debug|reload"
            )
            || command
                .arguments()
                .any(|argument| self.waiters.awaits(argument))
    }

    /// Marks the cached Lua scripts that the commands in `parts` call as recently used. Each part
    /// holds commands from one connection, and all parts belong to one write that runs as a single
    /// batch.
    pub(super) fn note_scripts(&mut self, parts: &[Part]) {
        parts
            .iter()
            .flat_map(|part| part.job.commands())
            .for_each(|command| self.scripts.note_use(command));
    }
}
