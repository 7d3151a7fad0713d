//! An entry causes exactly the calls of the service that the log demands, in their order and with
//! their context (docs/internals/protocol/clusters.md#time-of-day,
//! docs/internals/protocol/clusters.md#timelines, docs/internals/protocol/services.md#timers to
//! docs/internals/protocol/services.md#session-updates).
//!
//! All replicas make the same mistake here, so no comparison of replicas shows it. The checker
//! keeps its own account of the time of day, the tokens, the next timer and the unacknowledged
//! messages. It takes the sessions from [`super::session_model`], and follows the first execution
//! of each entry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hovercraft_core::applier::{
    Applier, ApplyReport, Committed, Effect, MESSAGE_BYTES_MAX, MESSAGE_COST,
};
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::log::tick_entry::TickEntry;
use hovercraft_core::service::AgreedClock;
use hovercraft_core::{LogIndex, QueryContext, UnixTime};
use r2p2::{Instant, invariant};

use super::bundled::Place;
use super::session_model::SessionModel;
use super::violation::{Result, Violation};
use crate::probe::{Action, Made};

/// Lease duration with which the checker calls `earlier_leases_end`. It lies between the values
/// that operators give to `timing.lease_wait_s`.
const LEASE: Duration = Duration::from_secs(30);

/// The result of a check. The error is the text of the violated rule.
type Holds = std::result::Result<(), String>;

/// The first execution of an entry, or of one operation of a bundle.
pub(crate) struct Execution<'a> {
    pub(crate) operation: &'a Committed,
    pub(crate) effect: Effect,
    /// Whether an operator has skipped the timers and callbacks of the entry.
    pub(crate) skips_callbacks: bool,
    pub(crate) calls: &'a [Made],
    /// The applier, in its state after this execution.
    pub(crate) applier: &'a Applier,
    pub(crate) apply_report: ApplyReport,
}

/// Checks the service calls that each entry causes. It models the clock, tokens, timers and
/// messages as of the last entry that any node has executed.
#[derive(Debug, Default)]
pub struct Calls {
    /// Log index and position in the bundle of the last checked operation; `None` before the first
    /// one.
    executed: Option<Place>,
    clock: AgreedClock,
    /// Index and log time of the first entry of the current timeline (the part of the log that this
    /// cluster has written).
    began: Option<(LogIndex, Instant)>,
    /// The token of the last call that could change the state.
    token: u64,
    /// The seeds of all such calls.
    seeds: BTreeSet<u64>,
    /// Time and id of the timer that fires next.
    timer: Option<(Instant, u64)>,
    /// Numbers of the last acknowledged and of the last sent message of each open session.
    messages: BTreeMap<u64, (u64, u64)>,
    /// Total size of all messages that the service has sent so far, in bytes, including
    /// `MESSAGE_COST` for each.
    message_bytes: usize,
}

impl Calls {
    /// Checks the service calls of `execution`. The session model `sessions` must already have
    /// processed it.
    pub(crate) fn applied(&mut self, execution: &Execution<'_>, sessions: &SessionModel) -> Result {
        let Committed { index, part, .. } = *execution.operation;
        let place = (index, part.position);
        let applier = execution.applier;
        if self.executed.is_some_and(|executed| place <= executed) || !sessions.is_after(place) {
            return Ok(());
        }
        if applier.settings().timeline.begins_at(index) {
            self.began = Some((index, sessions.time()));
        }
        // The checker knows nothing of the state that a timeline inherits, so it begins behind the
        // first entry.
        if self.executed.replace(place).is_none() {
            (self.clock, self.timer) =
                (execution.apply_report.clock, applier.timers().iter().next());
            return Ok(());
        }
        let checked = self
            .check_calls(execution, sessions)
            .and_then(|()| self.check_pending(execution, sessions));
        checked.map_err(|rule| {
            let calls: Vec<_> = execution
                .calls
                .iter()
                .map(|made| &made.call.action)
                .collect();
            Violation::WrongCalls {
                index,
                what: format!("{rule}; the calls are {:.400}", format!("{calls:?}")),
            }
        })
    }

    fn check_calls(&mut self, execution: &Execution<'_>, sessions: &SessionModel) -> Holds {
        let Execution {
            operation: Committed { entry, body, .. },
            effect,
            skips_callbacks,
            applier,
            ..
        } = *execution;
        let now = sessions.time();
        let mut calls = execution.calls;
        let (before, after) = if skips_callbacks {
            Default::default()
        } else {
            sessions.callbacks()
        };

        let expired = calls.split_off(..before.len()).unwrap_or_default();
        invariant!(
            are_calls(expired, before),
            "the service first learns of expired sessions: {before:?}"
        );
        expired
            .iter()
            .try_for_each(|made| self.follow(made, execution, sessions))?;
        while let Some((_, id)) = self.timer.filter(|(at, _)| *at <= now && !skips_callbacks) {
            let fired = calls
                .split_off_first()
                .filter(|made| made.call.action == Action::Timer(id));
            self.follow(
                fired.ok_or_else(|| format!("timer {id} is due, and fires next"))?,
                execution,
                sessions,
            )?;
        }

        if entry.kind == EntryKind::Tick {
            self.keep_up(&TickEntry::parse(body).unwrap_or_default(), sessions);
        }
        // The module `replies` checks the call of a request on every node.
        let is_request = usize::from(matches!(effect, Effect::Wrote | Effect::Queried));
        let callbacks = calls.get(is_request..).unwrap_or_default();
        invariant!(
            are_calls(callbacks, after),
            "the entry causes only the callbacks {after:?}"
        );
        calls
            .iter()
            .try_for_each(|made| self.follow(made, execution, sessions))?;

        let timer = applier.timers().iter().next();
        invariant!(
            skips_callbacks || timer == self.timer,
            "only the service changes its timers"
        );
        invariant!(
            timer.is_none_or(|(at, _)| at > now),
            "no timer is due after an entry"
        );
        self.timer = timer;
        Ok(())
    }

    /// Updates the checker's model with the clock correction and the message acknowledgements in a
    /// tick entry.
    fn keep_up(&mut self, tick_entry: &TickEntry, sessions: &SessionModel) {
        if let Some(zero) = tick_entry.clock {
            let stands_still = self.clock.zero != UnixTime::EPOCH && !tick_entry.goes_back;
            let floor = if stands_still {
                self.time_of_day(sessions.time())
            } else {
                UnixTime::EPOCH
            };
            self.clock = AgreedClock { zero, floor };
        }
        for update in tick_entry
            .updates
            .iter()
            .filter(|update| sessions.owner(update.client) == Some(update.key))
        {
            if let Some((acknowledged, sent)) = self.messages.get_mut(&update.client) {
                *acknowledged = update.acknowledged.clamp(*acknowledged, *sent);
            }
        }
    }

    /// Checks the context of a call, and records its timers and messages.
    fn follow(&mut self, made: &Made, execution: &Execution<'_>, sessions: &SessionModel) -> Holds {
        self.check_context(&made.call.context, execution, sessions.time())?;
        let caller = match made.call.action {
            Action::Write(_) | Action::Read(_) => execution.operation.entry.request.session,
            _ => None,
        };
        let client = caller
            .map(|session| session.client)
            .filter(|client| sessions.is_announced(*client));
        let found = made.call.context.client().map(|client| client.0);
        invariant!(
            found == client,
            "the service sees the client {client:?}, not {found:?}"
        );
        if !matches!(made.call.action, Action::Read(_)) {
            self.check_token(made, execution)?;
            self.timer = made.next_timer;
        }
        for (client, message) in made
            .done
            .messages
            .iter()
            .filter(|(client, _)| sessions.is_announced(client.0))
        {
            self.messages.entry(client.0).or_default().1 += 1;
            self.message_bytes += message.len() + MESSAGE_COST;
        }
        Ok(())
    }

    /// Checks that a call which can change the state has its own token and seed. The calls of a
    /// parallel service only get theirs inside its partitions, where the swarm's services check
    /// them.
    fn check_token(&mut self, made: &Made, execution: &Execution<'_>) -> Holds {
        let context = &made.call.context;
        if self.began.is_some() {
            let first_token = execution.applier.settings().timeline.first_token();
            invariant!(
                context.token() >= first_token,
                "a call takes a token of the current timeline"
            );
        }
        if made.has_partitions {
            return Ok(());
        }

        let last = std::mem::replace(&mut self.token, context.token());
        invariant!(
            context.token() > last,
            "each call has a higher token than the one before"
        );
        invariant!(
            self.seeds.insert(context.seed()),
            "each call has its own seed"
        );
        Ok(())
    }

    fn check_context(
        &mut self,
        context: &QueryContext,
        execution: &Execution<'_>,
        now: Instant,
    ) -> Holds {
        let Execution {
            operation: Committed {
                index, entry, part, ..
            },
            applier,
            apply_report,
            ..
        } = *execution;
        invariant!(
            context.now() == now,
            "the service sees the log time of the entry"
        );
        invariant!(
            context.wall_clock() == self.time_of_day(now),
            "the service sees the agreed time of day"
        );
        // The calls of a settings entry see the former settings or the new ones.
        let Some((first, began)) = self.began.filter(|_| entry.kind != EntryKind::Settings) else {
            return Ok(());
        };
        let timeline = applier.settings().timeline;
        invariant!(
            context.version() == applier.settings().service_version(),
            "the service sees the version in force"
        );
        let reported = timeline.first_token() + (index - first) + apply_report.token_surplus;
        invariant!(
            context.token() <= reported || !part.is_last,
            "the leader learns how far the tokens have come"
        );
        let end = began + LEASE.max(Duration::from_secs(timeline.lease_wait_s()));
        let found = context.timeline().earlier_leases_end(LEASE);
        invariant!(
            found == end,
            "the leases of earlier timelines end at {end:?}, not at {found:?}"
        );
        Ok(())
    }

    /// Compares the checker's model with the number of unacknowledged messages that the applier
    /// keeps, and with the applier's report to the leader.
    fn check_pending(
        &mut self,
        Execution {
            applier,
            apply_report,
            ..
        }: &Execution<'_>,
        sessions: &SessionModel,
    ) -> Holds {
        self.messages
            .retain(|client, _| sessions.owner(*client).is_some());
        let count: u64 = self
            .messages
            .values()
            .map(|(acknowledged, sent)| sent - acknowledged)
            .sum();
        let kept = applier.messages().0 as u64;
        let is_kept = kept == count || kept < count && self.message_bytes > MESSAGE_BYTES_MAX;
        invariant!(
            is_kept,
            "the nodes keep the {count} unacknowledged messages, not {kept}"
        );
        let due = self
            .timer
            .map(|(at, _)| at)
            .into_iter()
            .chain(sessions.next_expiry())
            .min();
        let expected = ApplyReport {
            due: due.unwrap_or(Instant::FAR_FUTURE),
            clock: self.clock,
            has_messages: count > 0,
            has_timers: self.timer.is_some(),
            ..*apply_report
        };
        invariant!(
            *apply_report == expected,
            "the leader learns {expected:?}, not {apply_report:?}"
        );
        Ok(())
    }

    fn time_of_day(&self, now: Instant) -> UnixTime {
        self.clock
            .floor
            .max(self.clock.zero + Duration::from_nanos(now.as_nanos()))
    }
}

/// Returns whether `calls` are exactly the `expected` ones, in any order. `expected` must have no
/// duplicates.
fn are_calls(calls: &[Made], expected: &[Action]) -> bool {
    calls.len() == expected.len()
        && expected
            .iter()
            .all(|action| calls.iter().any(|made| made.call.action == *action))
}
