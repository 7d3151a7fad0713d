//! A simple reference implementation of docs/internals/protocol/sessions.md.
//!
//! From the log alone, it predicts each entry's effect, the session table and the service's
//! callbacks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hovercraft_core::applier::Effect;
use hovercraft_core::log::entry::{Entry, EntryKind};
use hovercraft_core::log::tick_entry::TickEntry;
use hovercraft_core::service::{ClientHello, Descriptor, Fit};
use hovercraft_core::session::{Lookup, Sender, SessionLimits, SessionTable};
use hovercraft_core::{ClientId, LogIndex, Revocation, SessionEnd, Settings};
use r2p2::wire::{self, SessionTerms};
use r2p2::{Address, Instant};

use super::bundled::OperationIndex;
use super::violation::{Result, Violation};
use crate::probe::Action;

/// The shortest expiry that a client can choose.
const CLIENT_EXPIRY_MIN: Duration = Duration::from_millis(100);

/// A reply cache that has always had this many free bytes can't have evicted anything.
const FREE_BYTES_MIN: usize = 16 << 20;

/// The expected sessions, as of the last entry that any node has executed.
#[derive(Debug, Default)]
pub struct SessionModel {
    last_applied: OperationIndex,
    time: Instant,
    /// The cluster's session expiry, or `None` before the first entry.
    expiry: Option<Duration>,
    sessions: BTreeMap<u64, Session>,
    service: Arc<Descriptor>,
    /// Set while the table holds unknown sessions, inherited through a restore or recovery.
    is_inherited: bool,
    /// The callbacks that the last entry must cause. The first `expired_count` precede its timers.
    callbacks: Vec<Action>,
    expired_count: usize,
    may_have_evicted: bool,
    revoked: Vec<Revocation>,
}

#[derive(Debug)]
struct Session {
    /// The client key that opened the session.
    owner: u64,
    address: Address,
    key_epoch: u8,
    is_anonymous: bool,
    is_announced: bool,
    last_used_index: LogIndex,
    last_used_time: Instant,
    /// Idle timeout, unless the cluster's is shorter.
    expiry: Duration,
    first_unacked: u64,
    written: BTreeSet<u64>,
    /// `None` if the ClientHello was malformed.
    client: Option<ClientHello>,
    fit: Fit,
}

impl Session {
    /// Returns the `SessionOpened` callback, unless the session is already announced, anonymous or
    /// incompatible.
    fn announce(&mut self, id: u64) -> Option<Action> {
        if self.is_announced || self.is_anonymous || matches!(self.fit, Fit::Foreign(_)) {
            return None;
        }

        self.is_announced = true;
        Some(Action::SessionOpened(ClientId(id)))
    }

    fn end(&self, id: u64, reason: SessionEnd) -> Option<Action> {
        if !self.is_announced {
            return None;
        }
        Some(Action::SessionClosed(ClientId(id), reason))
    }

    fn touch(&mut self, index: LogIndex, time: Instant, address: Address, key_epoch: u8) {
        self.last_used_index = index;
        self.last_used_time = time;
        self.address = address;
        self.key_epoch = key_epoch;
    }
}

impl SessionModel {
    /// Creates a model for a cluster that inherits the entries up to `last`.
    ///
    /// It predicts nothing until an entry starts a new timeline, which ends all sessions.
    pub fn inheriting(last: LogIndex) -> Self {
        Self {
            last_applied: (last, u8::MAX),
            is_inherited: true,
            ..Self::default()
        }
    }

    /// Initializes the service descriptor from a node's settings, unless an entry has set a
    /// version, which never happens in `unreplicated` mode.
    pub fn init_service(&mut self, service: &Arc<Descriptor>) {
        if self.service.version() == 0 && service.version() == 0 {
            self.service = Arc::clone(service);
        }
    }

    /// Rechecks typed clients against a new active version, ending the sessions whose compatibility
    /// can't be determined.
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
            let is_decidable =
                is_exact || (session.fit == Fit::Covered && former.is_typed() && new.is_typed());
            // The table stores only a fingerprint, and must never trust an incompatible client.
            session.fit = match client.fit_of_session(new) {
                Fit::Covered | Fit::Ahead if !is_exact => former_client.fit(new),
                fit => fit,
            };

            let callback = if is_decidable {
                session.announce(*id)
            } else {
                session.end(*id, SessionEnd::Evicted)
            };
            self.callbacks.extend(callback);
            is_decidable
        });
    }

    /// Checks the `effect` of an operation's first execution against the model;
    /// [`super::at_most_once`] covers the other replicas.
    pub fn check_applied(
        &mut self,
        limits: &SessionLimits,
        operation_id @ (index, _): OperationIndex,
        (entry, body): (&Entry, &[u8]),
        effect: Effect,
    ) -> Result {
        if operation_id <= self.last_applied {
            return Ok(());
        }
        self.last_applied = operation_id;

        let starts_timeline = entry.kind == EntryKind::Settings
            && Settings::parse(body).is_some_and(|new| new.timeline.begins_at(index));
        if self.is_inherited {
            if !starts_timeline {
                return Ok(());
            }
            self.is_inherited = false;
        }

        self.callbacks.clear();
        if starts_timeline {
            self.end_sessions_if(SessionEnd::Evicted, |_, _| true);
        }
        self.advance(entry.time, limits);
        let expected = match (entry.kind, entry.request.session) {
            (EntryKind::SessionOpen, _) => {
                self.open(limits, index, entry, body);
                Effect::SessionOpened
            }
            (EntryKind::Request, Some(request)) => {
                self.execute(limits, index, entry, request, effect)
            }
            (EntryKind::Settings, _) => {
                self.apply_settings(limits, body);
                return Ok(());
            }
            (EntryKind::Tick, _) => {
                self.apply_tick(index, body);
                return Ok(());
            }
            _ => return Ok(()),
        };

        // Replicas differ in which of them executes a read.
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

    /// Advances log time and expires idle sessions.
    fn advance(&mut self, time: Instant, limits: &SessionLimits) {
        self.time = self.time.max(time);
        let now = self.time;

        // If this entry changes the expiry, the old one applies here and the new one in
        // `apply_settings`.
        let expiry = self
            .expiry
            .replace(limits.session_expiry)
            .unwrap_or(Duration::MAX);
        self.end_sessions_if(SessionEnd::Expired, |_, session| {
            now.since(session.last_used_time) >= session.expiry.min(expiry)
        });
        self.expired_count = self.callbacks.len();
    }

    /// Opens the session with id `index`, evicting others if the table is full.
    fn open(&mut self, limits: &SessionLimits, index: LogIndex, entry: &Entry, body: &[u8]) {
        let owner = entry.request.key;
        while self.sessions.len() >= limits.sessions_max {
            self.evict(owner);
        }

        let terms = SessionTerms::of(entry.request.session);
        let expiry = if terms.expiry.is_zero() {
            Duration::MAX
        } else {
            terms.expiry.max(CLIENT_EXPIRY_MIN)
        };
        let client = ClientHello::parse(body);
        let fit = match &client {
            Some(client) => client.fit_of_session(&self.service),
            None => Fit::Foreign(String::new()),
        };

        let mut session = Session {
            owner,
            address: entry.request.client,
            key_epoch: entry.request.credential.epoch(),
            is_anonymous: terms.is_anonymous,
            is_announced: false,
            last_used_index: index,
            last_used_time: self.time,
            expiry,
            first_unacked: 0,
            written: BTreeSet::new(),
            client,
            fit,
        };
        self.callbacks.extend(session.announce(index));
        self.sessions.insert(index, session);
    }

    /// Applies a request to its session and returns the expected effect.
    fn execute(
        &mut self,
        limits: &SessionLimits,
        index: LogIndex,
        entry: &Entry,
        request: wire::Session,
        actual: Effect,
    ) -> Effect {
        let session = match self.sessions.get_mut(&request.client) {
            Some(session) if session.owner == entry.request.key => session,
            _ => return Effect::Expired,
        };

        // A request never takes its session back to the previous epoch.
        let key_epoch = match entry.request.credential.epoch() {
            epoch if epoch % wire::KeyEpochs::LAST + 1 == session.key_epoch => session.key_epoch,
            epoch => epoch,
        };
        session.touch(index, self.time, entry.request.client, key_epoch);
        session.first_unacked = session.first_unacked.max(request.first_unacked);
        session.written = session.written.split_off(&session.first_unacked);

        let seq = request.seq;
        if seq < session.first_unacked {
            return Effect::BelowWindow;
        }
        let is_pending = |seq| seq >= session.first_unacked && !session.written.contains(&seq);
        let is_recorded = !entry.read_only || matches!(session.fit, Fit::Foreign(_));
        if is_recorded && is_pending(seq) && entry.predecessor().is_some_and(is_pending) {
            return Effect::Early;
        }
        if seq - session.first_unacked >= limits.seq_window {
            return Effect::AboveWindow;
        }
        if session.written.contains(&seq) {
            return Effect::Duplicate;
        }
        if matches!(session.fit, Fit::Foreign(_)) {
            session.written.insert(seq);
            return Effect::Refused;
        }
        if entry.read_only {
            return Effect::ReadElsewhere;
        }

        session.written.insert(seq);
        if !entry.request.credential.is_read_only() && !entry.request.is_refused {
            Effect::Wrote
        } else if entry.request.is_over_quota && actual == Effect::Duplicate {
            // The model doesn't track idempotency keys.
            Effect::Duplicate
        } else {
            Effect::Refused
        }
    }

    /// Ends the sessions that a settings entry invalidates through lower limits, revoked keys or a
    /// new version.
    fn apply_settings(&mut self, limits: &SessionLimits, body: &[u8]) {
        while self.sessions.len() > limits.sessions_max {
            let oldest = self.least_recently_used(|_| true);
            self.end_sessions_if(SessionEnd::Evicted, |id, _| Some(id) == oldest);
        }

        let now = self.time;
        self.end_sessions_if(SessionEnd::Expired, |_, session| {
            now.since(session.last_used_time) >= limits.session_expiry
        });

        let settings = Settings::parse(body).unwrap_or_default();
        let before = std::mem::replace(&mut self.revoked, settings.revoked.clone());
        let is_newly_revoked = |key| {
            settings
                .revoked
                .iter()
                .any(|revocation| revocation.key() == key && !revocation.is_covered_by(&before))
        };
        self.end_sessions_if(SessionEnd::Evicted, |_, session| {
            is_newly_revoked(session.owner)
        });
        self.change_version(settings.service);
    }

    fn apply_tick(&mut self, index: LogIndex, body: &[u8]) {
        for update in TickEntry::parse(body).unwrap_or_default().updates {
            let session = match self.sessions.get_mut(&update.client) {
                Some(session) if session.owner == update.key => session,
                _ => continue,
            };

            session.touch(index, self.time, update.address, update.key_epoch);
            if let Some(reason) = update.end {
                self.end_sessions_if(reason, |id, _| id == update.client);
            }
        }
    }

    /// Compares a node's session table with the model.
    pub fn compare(
        &mut self,
        operation_id @ (index, _): OperationIndex,
        entry: &Entry,
        table: &SessionTable,
    ) -> Result {
        if !self.is_at(operation_id) {
            return Ok(());
        }

        let wrong = |what: String| {
            Err(Violation::WrongSession {
                what: format!("after index {index}, {what}"),
            })
        };
        if table.len() != self.sessions.len() {
            return wrong(format!(
                "{} sessions are open, expected {}",
                table.len(),
                self.sessions.len()
            ));
        }

        // A request changes only its own session.
        let (ids, request_seq) = match entry.request.session {
            Some(request) if entry.kind == EntryKind::Request => {
                (request.client..=request.client, Some(request.seq))
            }
            _ => (0..=u64::MAX, None),
        };
        for (&id, session) in self.sessions.range(ids) {
            let Session {
                owner,
                address,
                key_epoch,
                first_unacked,
                ref written,
                ..
            } = *session;
            let matches_model = |seq: u64| match table.lookup(id, owner, seq) {
                Lookup::Executed(_) => written.contains(&seq),
                Lookup::NotExecuted => seq >= first_unacked && !written.contains(&seq),
                Lookup::BelowWindow => seq < first_unacked,
                Lookup::NoSession => false,
            };

            // Sample both sides of the window's lower edge, and the request's own seq.
            let mut seqs = [first_unacked.saturating_sub(1), first_unacked]
                .into_iter()
                .chain(request_seq);
            if table.owner(id) != Some(Sender::new(address, owner, key_epoch))
                || !seqs.all(matches_model)
            {
                return wrong(format!(
                    "session {id} in the table differs from {:.400}",
                    format!("{session:?}")
                ));
            }
        }

        self.may_have_evicted |=
            table.cached_bytes() + FREE_BYTES_MIN > table.limits().cache_bytes_max;
        let found = table.cached_replies();
        let expected = self
            .sessions
            .values()
            .map(|session| session.written.len())
            .sum::<usize>();
        if found > expected || (found < expected && !self.may_have_evicted) {
            return wrong(format!(
                "{found} replies are cached for {expected} unacknowledged writes"
            ));
        }
        Ok(())
    }

    /// Evicts a session to admit a new one for the client key `owner`.
    ///
    /// Evicts the least recently used session among the client keys with the most sessions. If
    /// `owner` is one of those keys, it loses one of its own.
    fn evict(&mut self, owner: u64) {
        let session_count = |key: u64| {
            self.sessions
                .values()
                .filter(|session| session.owner == key)
                .count()
        };
        let max_count = self
            .sessions
            .values()
            .map(|session| session_count(session.owner))
            .max()
            .unwrap_or_default();
        let is_victim_key = |key: u64| {
            if session_count(owner) >= max_count {
                key == owner
            } else {
                session_count(key) == max_count
            }
        };

        let oldest = self.least_recently_used(|session| is_victim_key(session.owner));
        self.end_sessions_if(SessionEnd::Evicted, |id, _| Some(id) == oldest);
    }

    fn least_recently_used(&self, is_candidate: impl Fn(&Session) -> bool) -> Option<u64> {
        self.sessions
            .iter()
            .filter(|(_, session)| is_candidate(session))
            .min_by_key(|(_, session)| session.last_used_index)
            .map(|(id, _)| *id)
    }

    fn end_sessions_if(&mut self, reason: SessionEnd, should_end: impl Fn(u64, &Session) -> bool) {
        self.sessions.retain(|id, session| {
            if !should_end(*id, session) {
                return true;
            }
            self.callbacks.extend(session.end(*id, reason));
            false
        });
    }

    pub(super) fn is_at(&self, operation_id: OperationIndex) -> bool {
        operation_id == self.last_applied && !self.is_inherited
    }

    pub(super) fn time(&self) -> Instant {
        self.time
    }

    /// The last entry's callbacks before and after its timers.
    pub(super) fn callbacks(&self) -> (&[Action], &[Action]) {
        self.callbacks.split_at(self.expired_count)
    }

    pub(super) fn owner(&self, id: u64) -> Option<u64> {
        self.sessions.get(&id).map(|session| session.owner)
    }

    pub(super) fn is_announced(&self, id: u64) -> bool {
        self.sessions
            .get(&id)
            .is_some_and(|session| session.is_announced)
    }

    pub(super) fn next_expiry(&self) -> Option<Instant> {
        let expiry = self.expiry?;
        self.sessions
            .values()
            .map(|session| session.last_used_time + session.expiry.min(expiry))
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
        match model.check_applied(&LIMITS, (index, 0), (&entry, &[]), Effect::Skipped) {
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
            model.check_applied(&LIMITS, (index, 0), (&entry, &[]), Effect::SessionOpened),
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
