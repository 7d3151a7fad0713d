//! Checks that each entry causes the right service calls, in order and with the right context.
//!
//! Comparing replicas with each other can't reveal a wrong call, because all of them would make the
//! same mistake. Instead, the first time that any replica executes an entry, the checker compares
//! its calls with those that a model predicts.
//!
//! See docs/internals/protocol/clusters.md#timelines and
//! docs/internals/protocol/services.md#timers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hovercraft_core::applier::{
    Applier, ApplyReport, Committed, Effect, MESSAGE_BYTES_MAX, MESSAGE_COST,
};
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::log::tick_entry::TickEntry;
use hovercraft_core::service::{AgreedClock, CLOCK_JUMP_MAX, is_alarm_timer};
use hovercraft_core::{LogIndex, QueryContext, Skip, UnixTime};
use r2p2::{Instant, invariant};

use super::bundled::OperationIndex;
use super::session_model::SessionModel;
use super::violation::{Result, Violation};
use crate::probe::{Action, RecordedCall};

/// Lies between the values that simulated operators use for `timing.lease_wait_s`.
const LEASE: Duration = Duration::from_secs(30);

/// The error describes the violated rule.
type RuleResult = std::result::Result<(), String>;

/// The first execution of an entry, or of one operation of a bundle.
pub(crate) struct Execution<'a> {
    pub(crate) operation: &'a Committed,
    pub(crate) effect: Effect,
    pub(crate) skip: Skip,
    pub(crate) calls: &'a [RecordedCall],
    pub(crate) applier: &'a Applier,
    pub(crate) apply_report: ApplyReport,
}

/// The first entry of a timeline.
#[derive(Clone, Copy, Debug)]
struct TimelineStart {
    index: LogIndex,
    log_time: Instant,
}

/// Models the clock, tokens, timers and events.
#[derive(Debug, Default)]
pub struct Calls {
    last_checked: Option<OperationIndex>,
    clock: AgreedClock,
    timeline_start: Option<TimelineStart>,
    last_token: u64,
    used_seeds: BTreeSet<u64>,
    /// Deadline and id of the next timer.
    next_timer: Option<(Instant, u64)>,
    /// Keyed by the ids of open sessions.
    events: BTreeMap<u64, EventProgress>,
    /// Total bytes of all events sent so far, including `MESSAGE_COST` for each.
    event_bytes: usize,
}

/// Numbers of a session's last acknowledged and last sent events.
#[derive(Debug, Default)]
struct EventProgress {
    acknowledged: u64,
    sent: u64,
}

impl Calls {
    /// Checks the service calls of `execution`, which `sessions` must already have processed.
    pub(crate) fn check_applied(
        &mut self,
        execution: &Execution<'_>,
        sessions: &SessionModel,
    ) -> Result {
        let Committed { index, part, .. } = *execution.operation;
        let operation_id = (index, part.position);
        let applier = execution.applier;
        let is_repeat = self.last_checked.is_some_and(|last| operation_id <= last);
        if is_repeat || !sessions.is_at(operation_id) {
            return Ok(());
        }

        if applier.settings().timeline.begins_at(index) {
            self.timeline_start = Some(TimelineStart {
                index,
                log_time: sessions.time(),
            });
        }

        // The state that a timeline inherits is unknown, so checking starts after the first entry.
        let is_first_entry = self.last_checked.replace(operation_id).is_none();
        if is_first_entry {
            self.clock = execution.apply_report.clock;
            self.next_timer = applier.timers().iter().next();
            return Ok(());
        }

        let checked = self
            .check_calls(execution, sessions)
            .and_then(|()| self.check_pending(execution, sessions));
        checked.map_err(|rule| {
            let calls: Vec<_> = execution
                .calls
                .iter()
                .map(|recorded| &recorded.call.action)
                .collect();
            Violation::WrongCalls {
                index,
                what: format!("{rule}; actual calls: {:.400}", format!("{calls:?}")),
            }
        })
    }

    /// Checks the order of an entry's calls: session expiries, then a tick's timers or the request
    /// itself, and finally the remaining session callbacks.
    fn check_calls(&mut self, execution: &Execution<'_>, sessions: &SessionModel) -> RuleResult {
        let Execution {
            operation: Committed { entry, body, .. },
            effect,
            skip,
            applier,
            ..
        } = *execution;
        let now = sessions.time();
        let mut calls = execution.calls;
        let skips_callbacks = skip.contains(Skip::CALLBACKS);
        let (before, after) = if skips_callbacks {
            Default::default()
        } else {
            sessions.callbacks()
        };

        let tick_entry = match entry.kind {
            EntryKind::Tick => TickEntry::parse(body).unwrap_or_default(),
            _ => TickEntry::default(),
        };
        self.correct_clock(&tick_entry, now);
        if tick_entry.clock.is_some() {
            self.wake_alarms(execution, now);
        }

        let expired = calls.split_off(..before.len()).unwrap_or_default();
        invariant!(
            calls_match(expired, before),
            "expired sessions must be reported to the service first: {before:?}"
        );
        for recorded in expired {
            self.check_call(recorded, execution, sessions)?;
        }

        for position in 0..tick_entry.timers_max {
            let Some((_, id)) = self.next_timer.filter(|(deadline, _)| *deadline <= now) else {
                break;
            };
            if skips_callbacks || skip.contains(Skip::timer(position)) {
                break;
            }
            let fired = calls
                .split_off_first()
                .filter(|recorded| recorded.call.action == Action::Timer(id))
                .ok_or_else(|| format!("timer {id} is due and must fire next"))?;
            self.check_call(fired, execution, sessions)?;
        }

        self.acknowledge_events(&tick_entry, sessions);

        // The request's own call is checked on every node by `replies`.
        let request_calls = match effect {
            Effect::Wrote | Effect::Queried => 1,
            _ => 0,
        };
        let callbacks = calls.get(request_calls..).unwrap_or_default();
        invariant!(
            calls_match(callbacks, after),
            "the entry must cause exactly the callbacks {after:?}"
        );
        for recorded in calls {
            self.check_call(recorded, execution, sessions)?;
        }

        let may_drop_timer = tick_entry.timers_max > 0 && skip.affects(0) && !skips_callbacks;
        let timer = applier.timers().iter().next();
        invariant!(
            may_drop_timer || timer == self.next_timer,
            "only the service may change its timers"
        );
        self.next_timer = timer;
        Ok(())
    }

    fn correct_clock(&mut self, tick_entry: &TickEntry, now: Instant) {
        let Some(zero) = tick_entry.clock else { return };
        let is_monotonic = self.clock.zero != UnixTime::EPOCH && !tick_entry.may_go_back;
        let floor = if is_monotonic {
            self.time_of_day(now)
        } else {
            UnixTime::EPOCH
        };
        if floor <= zero + now.since(Instant::ZERO) + CLOCK_JUMP_MAX {
            self.clock = AgreedClock { zero, floor };
        }
    }

    /// A correction of the clock makes the timers of alarms due. The model knows only the next
    /// timer, so it takes the applier's word for whether there is one.
    fn wake_alarms(&mut self, Execution { calls, applier, .. }: &Execution<'_>, now: Instant) {
        let fired = calls
            .iter()
            .find_map(|recorded| match recorded.call.action {
                Action::Timer(id) => Some((now, id)),
                _ => None,
            });
        // The applier sees only which partition has a timer.
        let is_partitioned = applier.settings().service.partitions() > 0;
        let woken = fired
            .or(applier.timers().iter().next())
            .filter(|(at, id)| *at == now && (is_alarm_timer(*id) || is_partitioned));
        self.next_timer = self.next_timer.into_iter().chain(woken).min();
    }

    fn acknowledge_events(&mut self, tick_entry: &TickEntry, sessions: &SessionModel) {
        for update in &tick_entry.updates {
            if sessions.owner(update.client) == Some(update.key)
                && let Some(events) = self.events.get_mut(&update.client)
            {
                events.acknowledged = update.acknowledged.clamp(events.acknowledged, events.sent);
            }
        }
    }

    /// Checks a call's context, and records the timers and events it produced.
    fn check_call(
        &mut self,
        recorded: &RecordedCall,
        execution: &Execution<'_>,
        sessions: &SessionModel,
    ) -> RuleResult {
        self.check_context(&recorded.call.context, execution, sessions.time())?;

        let caller = match recorded.call.action {
            Action::Write(_) | Action::Read(_) => execution.operation.entry.request.session,
            _ => None,
        };
        let client = caller
            .map(|session| session.client)
            .filter(|client| sessions.is_announced(*client));
        let found = recorded.call.context.client().map(|client| client.0);
        invariant!(
            found == client,
            "the service must see client {client:?}, but saw {found:?}"
        );

        if !matches!(recorded.call.action, Action::Read(_)) {
            self.check_token(recorded, execution)?;
            self.next_timer = recorded.next_timer;
        }

        for (client, event) in &recorded.output.messages {
            if sessions.is_announced(client.0) {
                self.events.entry(client.0).or_default().sent += 1;
                self.event_bytes += event.len() + MESSAGE_COST;
            }
        }
        Ok(())
    }

    /// Checks that a mutating call has a fresh token and a unique seed.
    fn check_token(&mut self, recorded: &RecordedCall, execution: &Execution<'_>) -> RuleResult {
        let context = &recorded.call.context;
        if self.timeline_start.is_some() {
            let first_token = execution.applier.settings().timeline.first_token();
            invariant!(
                context.token() >= first_token,
                "a call's token must be from the current timeline"
            );
        }

        let previous_token = std::mem::replace(&mut self.last_token, context.token());
        invariant!(
            context.token() > previous_token,
            "tokens must increase with each call"
        );
        invariant!(
            self.used_seeds.insert(context.seed()),
            "each call must have a unique seed"
        );
        Ok(())
    }

    /// Checks the times, version, token and lease end that the service sees in `context`.
    fn check_context(
        &mut self,
        context: &QueryContext,
        execution: &Execution<'_>,
        now: Instant,
    ) -> RuleResult {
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
            "the service must see the entry's log time"
        );
        invariant!(
            context.wall_clock() == self.time_of_day(now),
            "the service must see the agreed time of day"
        );

        // Calls made for a settings entry may see either the old or the new settings.
        if entry.kind == EntryKind::Settings {
            return Ok(());
        }
        let Some(TimelineStart {
            index: first_index,
            log_time: started_at,
        }) = self.timeline_start
        else {
            return Ok(());
        };

        let timeline = applier.settings().timeline;
        invariant!(
            context.version() == applier.settings().service_version(),
            "the service must see the active version"
        );

        let reported_token =
            timeline.first_token() + (index - first_index) + apply_report.token_surplus;
        invariant!(
            context.token() <= reported_token || !part.is_last,
            "the report to the leader must cover all issued tokens"
        );

        let end = started_at + LEASE.max(Duration::from_secs(timeline.lease_wait_s()));
        let found = context.timeline().earlier_leases_end(LEASE);
        invariant!(
            found == end,
            "leases from earlier timelines must end at {end:?}, not at {found:?}"
        );
        Ok(())
    }

    /// Compares the model with the applier's retained events and its report to the leader.
    fn check_pending(&mut self, execution: &Execution<'_>, sessions: &SessionModel) -> RuleResult {
        let Execution {
            applier,
            apply_report,
            ..
        } = execution;

        self.events
            .retain(|client, _| sessions.owner(*client).is_some());
        let count: u64 = self
            .events
            .values()
            .map(|events| events.sent - events.acknowledged)
            .sum();
        let kept = applier.messages().0 as u64;
        let may_have_evicted = self.event_bytes > MESSAGE_BYTES_MAX;
        invariant!(
            kept == count || (kept < count && may_have_evicted),
            "the node must retain {count} unacknowledged events, but has {kept}"
        );

        let next_timer = self.next_timer.map(|(deadline, _)| deadline);
        let expected = ApplyReport {
            next_timer: next_timer.unwrap_or(Instant::FAR_FUTURE),
            next_expiry: sessions.next_expiry().unwrap_or(Instant::FAR_FUTURE),
            clock: self.clock,
            has_messages: count > 0,
            ..*apply_report
        };
        invariant!(
            *apply_report == expected,
            "the report to the leader must be {expected:?}, but is {apply_report:?}"
        );
        Ok(())
    }

    fn time_of_day(&self, now: Instant) -> UnixTime {
        let time = self.clock.zero + Duration::from_nanos(now.as_nanos());
        self.clock.floor.max(time)
    }
}

/// Returns whether `calls` is a permutation of `expected`, which must have no duplicates. A version
/// switch doesn't count, because the model only predicts session callbacks.
fn calls_match(calls: &[RecordedCall], expected: &[Action]) -> bool {
    let is_predicted = |recorded: &&RecordedCall| recorded.call.action != Action::Upgrade;
    calls.iter().filter(is_predicted).count() == expected.len()
        && expected
            .iter()
            .all(|action| calls.iter().any(|recorded| recorded.call.action == *action))
}
