//! The replicated state that isn't in the RDB file.

use std::collections::{BTreeMap, BTreeSet};

use hovercraft::{Class, ClientId};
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
use crate::request::{Job, Origin, Part, Request, must_run_alone};
use crate::resp::{Blob, Command};
use crate::server::Batch;
use crate::table::Kind;

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct State<S = Scripts, F = FrontEnds> {
    /// Time of the last write, in microseconds since 1970.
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
    /// Time of the first report from any front end, for `uptime_in_seconds`.
    pub(super) first_report_at: Option<u64>,
}

/// The state in `redis/2` backups, which don't distinguish `EVAL` from `SCRIPT LOAD` scripts.
pub(super) type StateV2 = State<BTreeSet<Blob>, (BTreeMap<ClientId, Origin>, u64)>;

impl From<StateV2> for State {
    fn from(old: StateV2) -> Self {
        Self {
            micros: old.micros,
            import: old.import,
            changes: old.changes,
            waiters: old.waiters,
            subscriptions: old.subscriptions,
            settings: old.settings,
            uploads: old.uploads,
            expiries: old.expiries,
            scripts: old.scripts.into(),
            lengths: old.lengths,
            wake_ups: old.wake_ups,
            front_ends: FrontEnds::default(),
            totals: old.totals,
            first_report_at: old.first_report_at,
        }
    }
}

impl State {
    pub(super) fn setup_batch(&self) -> Batch {
        let mut batch = Batch::new(self.micros, 0, Class::Write);
        self.settings.restore(&mut batch);
        self.subscriptions.restore(&mut batch);
        self.scripts.restore(&mut batch);
        batch
    }

    pub(super) fn is_plain(&self, request: &Request) -> bool {
        if !request.is_write {
            return true;
        }

        // With expiry notifications, any write may have to set the timer.
        !self.settings.notifies_expiry()
            && !self.lengths.may_overflow(&request.parts)
            && request
                .parts
                .iter()
                .all(|part| self.is_plain_job(&part.job))
    }

    pub(super) fn status(&self, index: u64) -> Status {
        let [memory_max, busy_millis] = self.settings.limits();
        Status {
            index,
            memory_max,
            busy_millis,
            scripts: self.scripts.len() as u64,
            listings_changed_at: self.front_ends.changed_at(),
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
            command.name == "script|flush" || self.scripts.uncached_script(command).is_some();
        !must_run_alone(command)
            && !changes_scripts
            && !self.lengths.is_exceeded_by(command)
            && !self.may_wake(command)
            && reply_size::probes(command).is_empty()
    }

    /// Whether `command` may change a key that a client is blocked on.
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
                .any(|argument| self.waiters.is_awaited(argument))
    }

    pub(super) fn touch_scripts(&mut self, parts: &[Part]) {
        for command in parts.iter().flat_map(|part| part.job.commands()) {
            self.scripts.touch(command);
        }
    }
}
