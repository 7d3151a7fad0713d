//! Compares what the service did in each session with what its client saw. See
//! docs/internals/protocol/services.md#events.
//!
//! - A session opens once, writes only while open, and ends once.
//! - Its events arrive once and in order, unless they exceed a limit.
//! - It doesn't expire while its client relies on it, so leases are exclusive.
//! - The service learns of its end, and sees it as closed only if the client closed it.
//! - The service never sees an anonymous session.
//! - Log time and wall-clock time never decrease, and tokens increase.
//! - Each write has its own index and seed, even within a bundle.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use hovercraft_core::{Limits, LogIndex, QueryContext, SessionEnd};
use r2p2::client::Notification;
use r2p2::wire::MESSAGE_COST;

use crate::checkers::{Result, Violation};
use crate::probe::{Action, Call};
use crate::swarm::options::Options;
use crate::swarm::service::executed::{CallPosition, Logs, Record, lock};
use crate::{Party, World};

/// No event may be dropped for lack of space until all events total this many bytes.
const LOSSLESS_EVENT_BYTES: usize = 32 << 20;
/// Maximum clock drift under which leases hold, in parts per million.
const LEASE_DRIFT_MAX: u32 = 1_000;

#[derive(Debug, Default)]
pub(crate) struct Sessions {
    all: BTreeMap<u64, Session>,
    last_checked_call: Option<(CallPosition, QueryContext)>,
    last_write_context: Option<QueryContext>,
    event_bytes: usize,
    /// The lowest event size limit so far.
    event_len_max: usize,
    /// The applied index at the last comparison with a session table.
    compared_index: LogIndex,
    /// Clients that are incompatible with the new version, and so miss its events.
    outdated_clients: Vec<usize>,
}

#[derive(Debug, Default)]
struct Session {
    sent: Vec<Bytes>,
    /// Events that the application has received or missed.
    taken: usize,
    /// Whether the service knows of the session. An incompatible client may use it before that.
    is_opened: bool,
    has_ended: bool,
}

impl Sessions {
    pub(super) fn new(outdated: Vec<usize>) -> Self {
        Self {
            outdated_clients: outdated,
            event_len_max: Limits::default().reply_max,
            ..Self::default()
        }
    }

    pub(super) fn limit_messages(&mut self, len_max: usize) {
        self.event_len_max = self.event_len_max.min(len_max);
    }

    /// Checks the service calls and client events since the last check, and passes each event to
    /// `on_event` with the number of its client.
    pub(super) fn check(
        &mut self,
        options: &Options,
        world: &mut World,
        logs: &Logs,
        on_event: impl Fn(usize, &[u8]),
    ) -> Result {
        // Behind a router there are no sessions, and many logs.
        if options.router().is_some() {
            return Ok(());
        }
        let [log] = &logs.all()[..] else {
            return Ok(());
        };

        let from = self
            .last_checked_call
            .map_or(Bound::Unbounded, |(place, _)| Bound::Excluded(place));
        for (
            place,
            Record {
                call, output: done, ..
            },
        ) in lock(log).calls.range((from, Bound::Unbounded))
        {
            self.check_call(*place, call)?;
            match call.action {
                Action::SessionClosed(client, SessionEnd::Expired) => {
                    check_lease(options, world, client.0)?
                }
                Action::SessionClosed(client, SessionEnd::Closed)
                    if options.sessions.closes == 0.0 || options.sessions.abandons =>
                {
                    return Err(Violation::WrongSession {
                        what: format!("{client} has not closed its session"),
                    });
                }
                Action::SessionOpened(client) if options.sessions.anonymous => {
                    return Err(Violation::WrongSession {
                        what: format!("the service sees the anonymous {client}"),
                    });
                }
                _ => {}
            }

            for (client, message) in &done.messages {
                self.event_bytes += message.len() + MESSAGE_COST;
                if let Some(session) = self.all.get_mut(&client.0) {
                    session.sent.push(message.clone());
                }
            }
        }

        self.compare_with_table(world)?;
        for client in 0..options.clients.count() {
            for consumed in world.client_mut(client).take_events_with_sessions() {
                let is_outdated = self.outdated_clients.contains(&client);
                let session = consumed.session.unwrap_or_default();
                self.check_event(session, &consumed.event, is_outdated)?;
                if let Notification::Event { body, .. } = &consumed.event {
                    on_event(client, body);
                }
            }
        }
        Ok(())
    }

    /// Checks that the service knows of every session that has ended.
    fn compare_with_table(&mut self, world: &World) -> Result {
        let last = self.last_checked_call.map_or(0, |((index, _), _)| index);
        let is_ahead = |applied| {
            applied > self.compared_index
                && world.checkers().numbers().last_number_at(applied) >= last
        };
        let mut appliers = (1..=world.hosts()).filter_map(|id| world.applier(id));
        let Some(applier) =
            appliers.find(|applier| is_ahead(applier.applied()) && applier.halted().is_none())
        else {
            return Ok(());
        };

        self.compared_index = applier.applied();
        for (id, session) in &mut self.all {
            if !session.is_opened || session.has_ended {
                continue;
            }
            session.has_ended = applier.sessions().owner(*id).is_none();
            if session.has_ended {
                let what = format!(
                    "session {id} has ended before index {}, unknown to the service",
                    self.compared_index
                );
                return Err(Violation::WrongSession { what });
            }
        }
        Ok(())
    }

    pub(crate) fn sent(&self, id: u64) -> usize {
        self.all.get(&id).map_or(0, |session| session.sent.len())
    }

    pub(crate) fn undelivered(&self, id: u64, count: usize) -> usize {
        self.all
            .get(&id)
            .filter(|session| !session.has_ended)
            .map_or(0, |session| count.saturating_sub(session.taken))
    }

    /// Checks that a call's time, token and seed follow those of earlier calls, and that its
    /// session is open.
    fn check_call(&mut self, place: CallPosition, call: &Call) -> Result {
        let Call {
            action, context, ..
        } = call;
        let index = context.index();
        if let Some((_, last)) = self.last_checked_call.replace((place, *context)) {
            let log_time_decreases = context.now() < last.now();
            let token_stalls = index > last.index() && context.token() <= last.token();
            let wall_clock_decreases =
                last.clock().is_set() && context.wall_clock() < last.wall_clock();
            if log_time_decreases || token_stalls || wall_clock_decreases {
                return Err(Violation::TimeDecreases { index });
            }
        }

        if matches!(action, Action::Write(_))
            && let Some(last) = self.last_write_context.replace(*context)
            && (index <= last.index() || context.seed() == last.seed())
        {
            return Err(Violation::ContextShared { index });
        }

        let (client, ends_session) = match (action, context.client()) {
            (Action::SessionOpened(client), _) => {
                let session = self.all.entry(client.0).or_default();
                if session.is_opened {
                    return Err(Violation::WrongSession {
                        what: format!("{client} is opened again at index {index}"),
                    });
                }
                session.is_opened = true;
                return Ok(());
            }
            (Action::SessionClosed(client, _), _) => (*client, true),
            (Action::Write(_), Some(client)) => (client, false),
            _ => return Ok(()),
        };

        let Some(session) = self
            .all
            .get_mut(&client.0)
            .filter(|session| session.is_opened && !session.has_ended)
        else {
            return Err(Violation::WrongSession {
                what: format!("{client} acts at index {index}, but is not open"),
            });
        };
        session.has_ended = ends_session;
        Ok(())
    }

    /// Checks that session `id` receives the next event that was sent, or misses only events that
    /// may be dropped.
    fn check_event(&mut self, id: u64, event: &Notification, is_outdated: bool) -> Result {
        let Session { sent, taken, .. } = self.all.entry(id).or_default();
        let may_miss = |at: usize| {
            let is_displaced = is_outdated || self.event_bytes > LOSSLESS_EVENT_BYTES;
            sent.get(at)
                .is_some_and(|message| is_displaced || message.len() > self.event_len_max)
        };

        match event {
            Notification::SessionEnded | Notification::ContactLost { .. } => {}
            Notification::Event { number, body }
                if *number == *taken as u64 + 1 && sent.get(*taken) == Some(body) =>
            {
                *taken += 1
            }
            Notification::Missed { count } if (*taken..*taken + *count as usize).all(may_miss) => {
                *taken += *count as usize
            }
            _ => {
                let event = format!("{event:?}");
                let sent = sent.len();
                let what = format!(
                    "after {taken} of {sent} messages, the client of session {id} received \
                     {event:.80}"
                );
                return Err(Violation::WrongMessage { what });
            }
        }
        Ok(())
    }
}

/// Checks that no client relies on an expired session, provided clocks are as good as documented.
fn check_lease(options: &Options, world: &World, session: u64) -> Result {
    let faults = world.observer().faults();
    let are_clocks_good = options.clocks.drift_ppm_max <= LEASE_DRIFT_MAX
        && faults.clock_jumps + faults.clock_stalls == 0;
    // With a wrong policy, a client mistakes direct reads for ordered ones.
    if !are_clocks_good
        || options.clients.policy.is_some()
        || options.sessions.own_expiry > Some(options.sessions.expiry)
    {
        return Ok(());
    }

    for (number, client) in world.clients().iter().enumerate() {
        if client.core().session() != Some(session) {
            continue;
        }
        let left = client
            .session_until()
            .unwrap_or_default()
            .since(world.local_now(Party::Client(number)));
        if !left.is_zero() {
            let what = format!(
                "session {session} has expired, but client {number} relies on it for {left:?} more"
            );
            return Err(Violation::WrongSession { what });
        }
    }
    Ok(())
}
