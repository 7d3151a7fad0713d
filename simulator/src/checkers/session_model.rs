//! The session table decides as docs/internals/protocol/sessions.md says. This is a second, simple
//! implementation of these rules. It reads the log, and predicts the effect of every entry, the
//! contents of the table, and the callbacks of the service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hovercraft_core::applier::Effect;
use hovercraft_core::log::entry::{Entry, EntryKind};
use hovercraft_core::log::tick_entry::TickEntry;
use hovercraft_core::service::{ClientHello, Descriptor, Fit};
use hovercraft_core::session::{Lookup, SessionLimits, SessionTable};
use hovercraft_core::{ClientId, LogIndex, SessionEnd};
use r2p2::wire::SessionTerms;
use r2p2::{Address, Instant};

use super::bundled::Place;
use super::violation::{Result, Violation};
use crate::probe::Action;

/// Minimum expiry time that a client can choose.
const OWN_EXPIRY_MIN: Duration = Duration::from_millis(100);

/// If the reply cache has always had this many free bytes, it cannot have evicted a reply.
const ROOM_MIN: usize = 16 << 20;

/// A reference model of the session table: all sessions after the last entry that any node has
/// executed.
#[derive(Debug, Default)]
pub struct SessionModel {
    executed: Place,
    /// Log time (the leader's timestamp in entries) after the last executed entry.
    time: Instant,
    /// The cluster's session expiry time after the last entry; `None` before the first entry.
    expiry: Option<Duration>,
    sessions: BTreeMap<u64, Session>,
    /// The version of the service in force.
    service: Arc<Descriptor>,
    /// Whether the sessions were inherited from an earlier cluster by a restore or recovery. The
    /// model does not know such sessions.
    is_inherited: bool,
    /// The session callbacks that the last entry must cause. The first `expired` of them come
    /// before the entry's timers.
    callbacks: Vec<Action>,
    expired: usize,
    /// Whether the cache may have evicted a reply.
    was_full: bool,
}

#[derive(Debug)]
struct Session {
    /// Number of the key of the client that opened the session.
    owner: u32,
    /// Address of the client in the last entry that used the session.
    address: Address,
    is_anonymous: bool,
    /// Whether the service has learnt of the session.
    is_announced: bool,
    /// Index and log time of the last entry that used the session.
    used: (LogIndex, Instant),
    /// Idle time after which the session expires, unless the cluster's expiry time is shorter.
    expiry: Duration,
    first_unacked: u64,
    written: BTreeSet<u64>,
    /// The client's ClientHello; `None` if that was malformed.
    client: Option<ClientHello>,
    fit: Fit,
}

impl Session {
    /// Marks the session `id` as known to the service, and returns the `SessionOpened` callback.
    /// `None` if the service already knows it, or if the session is anonymous or its client is
    /// incompatible.
    fn announce(&mut self, id: u64) -> Option<Action> {
        let is_due =
            !self.is_announced && !self.is_anonymous && !matches!(self.fit, Fit::Foreign(_));
        self.is_announced |= is_due;
        is_due.then_some(Action::SessionOpened(ClientId(id)))
    }

    /// Returns the callback for the end of the session `id`, if the service knows the session.
    fn end(&self, id: u64, reason: SessionEnd) -> Option<Action> {
        self.is_announced
            .then_some(Action::SessionClosed(ClientId(id), reason))
    }
}

impl SessionModel {
    /// Creates the model for a cluster that inherits the entries up to `last`. It predicts nothing
    /// until a later entry begins a timeline, and so ends all sessions.
    pub fn after(last: LogIndex) -> Self {
        Self {
            executed: (last, u8::MAX),
            is_inherited: true,
            ..Self::default()
        }
    }

    /// Initialises the service version in force from the settings of a node, unless an entry has
    /// set a version. In mode `unreplicated` no entry ever does.
    pub fn start_with(&mut self, service: &Arc<Descriptor>) {
        if self.service.version() == 0 && service.version() == 0 {
            self.service = Arc::clone(service);
        }
    }

    /// Checks again whether the typed client of each session is compatible with the service,
    /// because the version `new` comes into force. Ends the sessions for which that cannot be
    /// decided.
    fn change_version(&mut self, new: Arc<Descriptor>) {
        let former = std::mem::replace(&mut self.service, new);
        let new = &self.service;
        let former_client = former.client_hello();
        if former_client == new.client_hello() {
            return;
        }
        self.sessions.retain(|id, session| {
            let Some(client) = session.client.as_ref().filter(|client| client.is_typed()) else {
                return true;
            };
            let is_exact = ClientHello::is_of(client.fingerprint(), new);
            let can_be_judged =
                is_exact || session.fit == Fit::Covered && former.is_typed() && new.is_typed();
            // The table has only a fingerprint. It must never trust a client that does not fit.
            session.fit = match client.fit(new) {
                Fit::Covered | Fit::Ahead if !is_exact => former_client.fit(new),
                fit => fit,
            };
            self.callbacks.extend(if can_be_judged {
                session.announce(*id)
            } else {
                session.end(*id, SessionEnd::Evicted)
            });
            can_be_judged
        });
    }

    /// Checks the effect of an entry that a node has executed. `body` is that of the entry. Only
    /// the first execution at each place counts; [`super::at_most_once`] checks that other nodes
    /// reach the same effect.
    ///
    /// # Errors
    /// The entry had another effect than the rules demand.
    pub fn applied(
        &mut self,
        limits: &SessionLimits,
        place @ (index, _): Place,
        (entry, body): (&Entry, &[u8]),
        effect: Effect,
    ) -> Result {
        if place <= self.executed {
            return Ok(());
        }
        self.executed = place;
        let begins = || {
            hovercraft_core::Settings::parse(body).is_some_and(|new| new.timeline.begins_at(index))
        };
        self.is_inherited = self.is_inherited && !(entry.kind == EntryKind::Settings && begins());
        if self.is_inherited {
            return Ok(());
        }
        self.time = self.time.max(entry.time);
        let time = self.time;
        // An entry that changes the expiry time ends sessions by the old one and by the new one.
        let before = self
            .expiry
            .replace(limits.session_expiry)
            .unwrap_or(Duration::MAX);
        self.callbacks.clear();
        self.end_all(SessionEnd::Expired, |_, session| {
            time.since(session.used.1) >= session.expiry.min(before)
        });
        self.expired = self.callbacks.len();
        let expected = match (entry.kind, entry.request.session) {
            (EntryKind::SessionOpen, _) => {
                let owner = entry.request.key;
                while self.sessions.len() >= limits.sessions_max {
                    self.evict(owner);
                }
                let SessionTerms {
                    expiry: own,
                    is_anonymous,
                } = SessionTerms::of(entry.request.session);
                let expiry = if own.is_zero() {
                    Duration::MAX
                } else {
                    own.max(OWN_EXPIRY_MIN)
                };
                let client = ClientHello::parse(body);
                let fit = client
                    .as_ref()
                    .map_or(Fit::Foreign(String::new()), |client| {
                        client.fit(&self.service)
                    });
                let mut new = Session {
                    owner,
                    address: entry.request.client,
                    is_anonymous,
                    is_announced: false,
                    used: (index, time),
                    expiry,
                    first_unacked: 0,
                    written: BTreeSet::new(),
                    client,
                    fit,
                };
                self.callbacks.extend(new.announce(index));
                self.sessions.insert(index, new);
                Effect::SessionOpened
            }
            (EntryKind::Request, Some(request)) => {
                let executed = match (
                    entry.read_only,
                    entry.request.only_reads || entry.request.is_refused,
                ) {
                    (true, _) => Effect::ReadElsewhere,
                    // The model does not know the idempotency keys.
                    (false, true) if entry.request.is_over_quota && effect == Effect::Duplicate => {
                        effect
                    }
                    (false, true) => Effect::Refused,
                    (false, false) => Effect::Wrote,
                };
                let owned = |session: &&mut Session| session.owner == entry.request.key;
                match self.sessions.get_mut(&request.client).filter(owned) {
                    None => Effect::Expired,
                    Some(session) => {
                        (session.used, session.address) = ((index, time), entry.request.client);
                        session.first_unacked = session.first_unacked.max(request.first_unacked);
                        let first = session.first_unacked;
                        session.written = session.written.split_off(&first);
                        match request.seq {
                            seq if seq < first => Effect::BelowWindow,
                            seq if seq - first >= limits.seq_window => Effect::AboveWindow,
                            seq if session.written.contains(&seq) => Effect::Duplicate,
                            seq if matches!(session.fit, Fit::Foreign(_)) => {
                                session.written.insert(seq);
                                Effect::Refused
                            }
                            seq => {
                                if !entry.read_only {
                                    session.written.insert(seq);
                                }
                                executed
                            }
                        }
                    }
                }
            }
            (EntryKind::Settings, _) => {
                while self.sessions.len() > limits.sessions_max {
                    let oldest = self
                        .sessions
                        .iter()
                        .min_by_key(|(_, session)| session.used.0)
                        .map(|(id, _)| *id);
                    self.end_all(SessionEnd::Evicted, |id, _| Some(id) == oldest);
                }
                self.end_all(SessionEnd::Expired, |_, session| {
                    time.since(session.used.1) >= limits.session_expiry
                });
                let hovercraft_core::Settings {
                    revoked,
                    timeline,
                    service,
                    ..
                } = hovercraft_core::Settings::parse(body).unwrap_or_default();
                self.end_all(SessionEnd::Evicted, |_, session| {
                    revoked.contains(&session.owner) || timeline.begins_at(index)
                });
                self.change_version(service);
                return Ok(());
            }
            (EntryKind::Tick, _) => {
                for update in TickEntry::parse(body).unwrap_or_default().updates {
                    let owned = |session: &&mut Session| session.owner == update.key;
                    let Some(session) = self.sessions.get_mut(&update.client).filter(owned) else {
                        continue;
                    };
                    (session.used, session.address) = ((index, time), update.address);
                    if let Some(reason) = update.end {
                        self.end_all(reason, |id, _| id == update.client);
                    }
                }
                return Ok(());
            }
            _ => return Ok(()),
        };
        let found = if effect == Effect::Queried {
            Effect::ReadElsewhere
        } else {
            effect
        };
        if found == expected {
            Ok(())
        } else {
            Err(Violation::WrongEffect {
                index,
                entry: Box::new(*entry),
                found,
                expected,
            })
        }
    }

    /// Compares the session table that a node has after `entry`, the operation at `place`, with the
    /// model.
    ///
    /// # Errors
    /// A session has ended too early or too late, or the table's record of it differs from the
    /// model.
    pub fn compare(
        &mut self,
        place @ (index, _): Place,
        entry: &Entry,
        table: &SessionTable,
    ) -> Result {
        if !self.is_after(place) {
            return Ok(());
        }
        let wrong = |what: String| {
            Err(Violation::WrongSession {
                what: format!("after index {index}, {what}"),
            })
        };
        if table.len() != self.sessions.len() {
            return wrong(format!(
                "{} are open instead of {}",
                table.len(),
                self.sessions.len()
            ));
        }
        // A request changes only its own session.
        let own = entry
            .request
            .session
            .filter(|_| entry.kind == EntryKind::Request);
        for (&id, session) in self
            .sessions
            .range(own.map_or(0..=u64::MAX, |own| own.client..=own.client))
        {
            let Session {
                owner,
                address,
                first_unacked: first,
                ref written,
                ..
            } = *session;
            let is_right = |seq: u64| match table.lookup(id, owner, seq) {
                Lookup::Executed(_) => written.contains(&seq),
                Lookup::NotExecuted => seq >= first && !written.contains(&seq),
                Lookup::BelowWindow => seq < first,
                Lookup::NoSession => false,
            };
            let mut seqs = [first.saturating_sub(1), first]
                .into_iter()
                .chain(own.map(|own| own.seq));
            if table.owner(id) != Some((address, owner)) || !seqs.all(is_right) {
                return wrong(format!(
                    "the table does not have session {id} as {:.400}",
                    format!("{session:?}")
                ));
            }
        }
        self.was_full |= table.cached_bytes() + ROOM_MIN > table.limits().cache_bytes_max;
        let found = table.cached_replies();
        let expected = self
            .sessions
            .values()
            .map(|of| of.written.len())
            .sum::<usize>();
        if found > expected || found < expected && !self.was_full {
            return wrong(format!(
                "{found} replies are cached for {expected} unacknowledged writes"
            ));
        }
        Ok(())
    }

    /// Evicts one session to make room for a new one of the client key `owner`. The victim is the
    /// least recently used session of the keys that have the most sessions. If `owner` is among
    /// these keys, the victim is one of its own.
    fn evict(&mut self, owner: u32) {
        let count = |of: u32| {
            self.sessions
                .values()
                .filter(|session| session.owner == of)
                .count()
        };
        let most = self
            .sessions
            .values()
            .map(|session| count(session.owner))
            .max()
            .unwrap_or_default();
        let has_most = |of: u32| {
            if count(owner) >= most {
                of == owner
            } else {
                count(of) == most
            }
        };
        let dispensable = self
            .sessions
            .iter()
            .filter(|(_, session)| has_most(session.owner));
        let oldest = dispensable
            .min_by_key(|(_, session)| session.used.0)
            .map(|(id, _)| *id);
        self.end_all(SessionEnd::Evicted, |id, _| Some(id) == oldest);
    }

    /// Ends the sessions that `ends` selects.
    fn end_all(&mut self, reason: SessionEnd, ends: impl Fn(u64, &Session) -> bool) {
        self.sessions.retain(|id, session| {
            let is_over = ends(*id, session);
            self.callbacks
                .extend(session.end(*id, reason).filter(|_| is_over));
            !is_over
        });
    }

    /// Returns whether the model knows the sessions, and the operation at `place` is the last that
    /// it has processed.
    pub(super) fn is_after(&self, place: Place) -> bool {
        place == self.executed && !self.is_inherited
    }

    /// Returns the log time (the leader's timestamp in entries) after the last executed entry.
    pub(super) fn time(&self) -> Instant {
        self.time
    }

    /// Returns the callbacks of the last entry: those before its timers, and those after them.
    pub(super) fn callbacks(&self) -> (&[Action], &[Action]) {
        self.callbacks.split_at(self.expired)
    }

    /// Returns the client key of an open session.
    pub(super) fn owner(&self, id: u64) -> Option<u32> {
        self.sessions.get(&id).map(|session| session.owner)
    }

    /// Returns whether a session is open, and the service has learnt of it.
    pub(super) fn is_announced(&self, id: u64) -> bool {
        self.sessions
            .get(&id)
            .is_some_and(|session| session.is_announced)
    }

    /// Returns the log time at which the next session expires, unless it is used.
    pub(super) fn next_expiry(&self) -> Option<Instant> {
        let expiry = self.expiry?;
        self.sessions
            .values()
            .map(|session| session.used.1 + session.expiry.min(expiry))
            .min()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use r2p2::wire::Session as Extension;

    use super::super::samples::write;
    use super::*;

    const LIMITS: SessionLimits = SessionLimits {
        sessions_max: 2,
        session_expiry: Duration::from_nanos(10),
        seq_window: 3,
        cache_bytes_max: 0,
    };

    /// Executes an entry of session 1, and returns the effect that the model expects.
    fn effect(
        model: &mut SessionModel,
        index: LogIndex,
        time: u64,
        seq: u64,
        first_unacked: u64,
    ) -> Effect {
        let mut entry = write(seq);
        entry.request.session = Some(Extension {
            client: 1,
            seq,
            first_unacked,
        });
        entry.time = Instant::from_nanos(time);
        match model.applied(&LIMITS, (index, 0), (&entry, &[]), Effect::Skipped) {
            Err(Violation::WrongEffect { expected, .. }) => expected,
            other => panic!("{other:?}"),
        }
    }

    fn open(model: &mut SessionModel, index: LogIndex) {
        let mut entry = Entry {
            kind: EntryKind::SessionOpen,
            ..write(0)
        };
        entry.request.session = None;
        assert_eq!(
            model.applied(&LIMITS, (index, 0), (&entry, &[]), Effect::SessionOpened),
            Ok(())
        );
    }

    #[test]
    fn follows_window_fence_duplicates_and_expiry() {
        let mut model = SessionModel::default();
        open(&mut model, 1);
        assert_eq!(effect(&mut model, 2, 0, 2, 0), Effect::Wrote);
        assert_eq!(effect(&mut model, 3, 0, 2, 0), Effect::Duplicate);
        assert_eq!(effect(&mut model, 4, 0, 3, 0), Effect::AboveWindow);
        assert_eq!(effect(&mut model, 5, 9, 3, 1), Effect::Wrote);
        assert_eq!(effect(&mut model, 6, 18, 0, 0), Effect::BelowWindow);
        assert_eq!(effect(&mut model, 7, 28, 4, 4), Effect::Expired);
    }

    #[test]
    fn the_least_recently_used_session_ends() {
        let mut model = SessionModel::default();
        open(&mut model, 1);
        open(&mut model, 2);
        assert_eq!(effect(&mut model, 3, 0, 1, 0), Effect::Wrote);
        open(&mut model, 4);
        assert_eq!(effect(&mut model, 5, 0, 2, 0), Effect::Wrote);
        open(&mut model, 6);
        open(&mut model, 7);
        assert_eq!(effect(&mut model, 8, 0, 3, 0), Effect::Expired);
    }
}
