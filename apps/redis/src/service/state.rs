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
use crate::listing::Reach;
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

/// The state in `redis/3` backups, whose listings have no order, and end with two sets of hosts.
pub(super) type StateV3 = State<Scripts, (BTreeMap<ClientId, SessionV3>, u64)>;
type SessionV3 = (Origin, Option<u64>, Option<ListingV3>);
type ListingV3 = (String, u64, Reach, u16, Vec<u16>, Vec<u16>);

impl<S: Into<Scripts>, F> State<S, F> {
    /// Converts an earlier format. Its front ends are dropped, because a restore ends all sessions.
    pub(super) fn upgrade(self) -> State {
        State {
            micros: self.micros,
            import: self.import,
            changes: self.changes,
            waiters: self.waiters,
            subscriptions: self.subscriptions,
            settings: self.settings,
            uploads: self.uploads,
            expiries: self.expiries,
            scripts: self.scripts.into(),
            lengths: self.lengths,
            wake_ups: self.wake_ups,
            front_ends: FrontEnds::default(),
            totals: self.totals,
            first_report_at: self.first_report_at,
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
