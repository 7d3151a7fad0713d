//! Compares what the service has done in each session with what its client has seen
//! (docs/internals/protocol/services.md#events,
//! docs/internals/protocol/services.md#session-updates). This works for any service.
//!
//! - A session is opened once, writes only while it is open, and ends once.
//! - Its application takes the messages once and in order, and misses only those that exceed a
//!   limit.
//! - It does not expire while its client relies on it. So leases are exclusive.
//! - The service learns of its end, and takes it for closed only if the client has closed it.
//! - The service never sees an anonymous session.
//! - Log time and the time of day never decrease, and tokens rise.
//! - Each write has an index and a seed of its own, also in a bundle
//!   (docs/internals/protocol/bundles.md).

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use hovercraft_core::{Limits, LogIndex, QueryContext, SessionEnd};
use r2p2::client::Event;
use r2p2::wire::MESSAGE_COST;

use crate::checkers::{Result, Violation};
use crate::probe::{Action, Call};
use crate::swarm::options::Options;
use crate::swarm::service::executed::{Logs, Place, lock};
use crate::{Party, World};

/// Total size of all service messages, in bytes, up to which the nodes have room for them. Up to
/// this size no message may be dropped for lack of room.
const KEPT_BYTES: usize = 32 << 20;
/// Maximum drift of clocks for which leases hold, in parts per million.
const LEASE_DRIFT_MAX: u32 = 1_000;

/// All sessions of a run.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    all: BTreeMap<u64, Session>,
    /// The last call of the service that was checked.
    last: Option<(Place, QueryContext)>,
    /// The context of the last write.
    written: Option<QueryContext>,
    bytes: usize,
    /// The lowest limit of a message's length that the cluster has had.
    len_max: usize,
    /// The applied index at which the open sessions were last compared with a session table.
    compared: LogIndex,
    /// Numbers of the clients that are incompatible with the new version of the service. They miss
    /// its messages.
    outdated: Vec<usize>,
}

#[derive(Debug, Default)]
struct Session {
    sent: Vec<Bytes>,
    /// Number of messages that the application has taken or missed.
    taken: usize,
    /// Whether the service has been told of this session. A client that is incompatible with the
    /// version in force may use its session before that.
    is_opened: bool,
    has_ended: bool,
}

impl Sessions {
    /// Creates the record of a run. `outdated` lists the clients that are incompatible with the new
    /// version of the service.
    pub(super) fn new(outdated: Vec<usize>) -> Self {
        Self {
            outdated,
            len_max: Limits::default().reply_max,
            ..Self::default()
        }
    }

    /// Records that the cluster may drop messages that are longer than `len_max` bytes.
    pub(super) fn limit_messages(&mut self, len_max: usize) {
        self.len_max = self.len_max.min(len_max);
    }

    /// Checks all calls of the service and all events of clients since the last check.
    pub(super) fn check(&mut self, options: &Options, world: &mut World, logs: &Logs) -> Result {
        // Behind a router there are no sessions, and many logs.
        let (None, [log]) = (options.router(), &logs.all()[..]) else {
            return Ok(());
        };
        let from = self
            .last
            .map_or(Bound::Unbounded, |(place, _)| Bound::Excluded(place));
        for (place, (call, done, _)) in lock(log).calls.range((from, Bound::Unbounded)) {
            self.called(*place, call)?;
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
                self.bytes += message.len() + MESSAGE_COST;
                self.all
                    .entry(client.0)
                    .and_modify(|session| session.sent.push(message.clone()));
            }
        }
        self.compare_with_table(world, !lock(log).skipped.is_empty())?;
        for client in 0..options.clients.count() {
            for (_, session, event) in world.client_mut(client).take_events_with_sessions() {
                self.taken(
                    session.unwrap_or_default(),
                    &event,
                    self.outdated.contains(&client),
                )?;
            }
        }
        Ok(())
    }

    /// Checks that the service has been told of the end of each session that has left the session
    /// table. That is not required if an entry `was_skipped`, because the callbacks of that entry
    /// are dropped.
    fn compare_with_table(&mut self, world: &World, was_skipped: bool) -> Result {
        let last = self.last.map_or(0, |((index, _), _)| index);
        let is_ahead = |applied| {
            applied > self.compared && world.checkers().numbers().last_of(applied) >= last
        };
        let mut appliers = (1..=world.hosts()).filter_map(|id| world.applier(id));
        let Some(applier) = appliers.find(|of| is_ahead(of.applied()) && of.halted().is_none())
        else {
            return Ok(());
        };
        self.compared = applier.applied();
        for (id, session) in self
            .all
            .iter_mut()
            .filter(|(_, session)| session.is_opened && !session.has_ended)
        {
            session.has_ended = applier.sessions().owner(*id).is_none();
            if session.has_ended && !was_skipped {
                let what = format!(
                    "session {id} has ended before index {}, unknown to the service",
                    self.compared
                );
                return Err(Violation::WrongSession { what });
            }
        }
        Ok(())
    }

    /// Returns the context of the last call of the service.
    pub(crate) fn last_context(&self) -> Option<QueryContext> {
        self.last.map(|(_, context)| context)
    }

    /// Returns the number of messages that the service has sent to a session.
    pub(crate) fn sent(&self, id: u64) -> usize {
        self.all.get(&id).map_or(0, |session| session.sent.len())
    }

    /// Returns how many of the first `count` messages to session `id` its application has not taken
    /// yet. Returns 0 if the session has ended.
    pub(crate) fn lacks(&self, id: u64, count: usize) -> usize {
        self.all
            .get(&id)
            .filter(|session| !session.has_ended)
            .map_or(0, |session| count.saturating_sub(session.taken))
    }

    fn called(
        &mut self,
        place: Place,
        Call {
            action, context, ..
        }: &Call,
    ) -> Result {
        let index = context.index();
        if let Some((_, last)) = self.last.replace((place, *context))
            && (context.now() < last.now()
                || index > last.index() && context.token() <= last.token()
                || last.clock().is_set() && context.wall_clock() < last.wall_clock())
        {
            return Err(Violation::TimeDecreases { index });
        }
        if matches!(action, Action::Write(_))
            && let Some(last) = self.written.replace(*context)
            && (index <= last.index() || context.seed() == last.seed())
        {
            return Err(Violation::ContextShared { index });
        }
        let (client, ends) = match (action, context.client()) {
            (Action::SessionOpened(client), _)
                if std::mem::replace(
                    &mut self.all.entry(client.0).or_default().is_opened,
                    true,
                ) =>
            {
                return Err(Violation::WrongSession {
                    what: format!("{client} is opened again at index {index}"),
                });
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
        session.has_ended = ends;
        Ok(())
    }

    fn taken(&mut self, id: u64, event: &Event, is_outdated: bool) -> Result {
        let Session { sent, taken, .. } = self.all.entry(id).or_default();
        let may_miss = |at: usize| {
            let is_displaced = is_outdated || self.bytes > KEPT_BYTES;
            sent.get(at)
                .is_some_and(|message| is_displaced || message.len() > self.len_max)
        };
        match event {
            Event::SessionEnded | Event::ContactLost { .. } => {}
            Event::Message { number, body }
                if *number == *taken as u64 + 1 && sent.get(*taken) == Some(body) =>
            {
                *taken += 1
            }
            Event::Missed { count } if (*taken..*taken + *count as usize).all(may_miss) => {
                *taken += *count as usize
            }
            _ => {
                let event = format!("{event:?}");
                let sent = sent.len();
                let what = format!(
                    "after {taken} of {sent} messages, the client of session {id} takes \
                     {event:.80}"
                );
                return Err(Violation::WrongMessage { what });
            }
        }
        Ok(())
    }
}

/// Checks that no client relies on a session that has expired, if all clocks are as good as
/// documented.
fn check_lease(options: &Options, world: &World, session: u64) -> Result {
    let faults = world.observer().faults();
    let are_clocks_good = options.clocks.drift_ppm_max <= LEASE_DRIFT_MAX
        && faults.clock_jumps + faults.clock_stalls == 0;
    // With a wrong policy, a client takes direct reads for ordered ones.
    if !are_clocks_good
        || options.clients.policy.is_some()
        || options.sessions.own_expiry > Some(options.sessions.expiry)
    {
        return Ok(());
    }
    for (number, client) in world
        .clients()
        .iter()
        .enumerate()
        .filter(|(_, client)| client.core().session() == Some(session))
    {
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
