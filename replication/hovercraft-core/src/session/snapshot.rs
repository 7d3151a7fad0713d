//! Snapshots of a [`SessionTable`].
//!
//! Equal tables give equal bytes, whatever their history. Numbers are in network byte order, and of
//! type u64 unless stated otherwise.
//!
//! 1. Head: format version u16, log time.
//! 2. Sessions: their number; each session, least recently used first: client id, key of its owner
//!    u32, address of the client (16 bytes as in an entry) and port u16, time of opening, last
//!    index, last time, its [`SessionTerms`], first unacknowledged seq, number of executed seqs,
//!    the executed seqs.
//! 3. Replies: their number; each reply in log order: client id, seq, index, status u8, length of
//!    the body, the body.
//! 4. Tail: [`SessionTable::hash`].

use bytes::{Buf, BufMut, TryGetError};
use r2p2::wire::{ReplyStatus, SessionTerms};
use r2p2::{Address, Instant};
use thiserror::Error;

use super::window::{Place, Window};
use super::{SessionLimits, SessionState, SessionTable, cost};
use crate::id::LogIndex;

/// Version of this layout.
const VERSION: u16 = 2;

/// Reason why a snapshot is refused.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum SnapshotError {
    /// Another version of the program wrote the snapshot.
    #[error("the snapshot has format version {found}, this program reads version {expected}")]
    Version {
        /// Format version of the snapshot.
        found: u16,
        /// Format version that this program reads.
        expected: u16,
    },
    /// The snapshot is incomplete.
    #[error("the snapshot is incomplete")]
    Truncated,
    /// The contents are inconsistent.
    #[error("the snapshot is damaged: {0}")]
    Damaged(&'static str),
}

impl From<TryGetError> for SnapshotError {
    fn from(_: TryGetError) -> Self {
        Self::Truncated
    }
}

impl SessionTable {
    /// Encodes the table. [`SessionTable::restore`] returns a table that behaves the same.
    #[must_use]
    pub fn snapshot(&self) -> Vec<u8> {
        let mut to = Vec::new();
        to.put_u16(VERSION);
        to.put_u64(self.time.as_nanos());
        to.put_u64(self.sessions.len() as u64);
        for session in self.sessions.iter() {
            to.put_u64(session.client);
            to.put_u32(session.owner);
            to.put_slice(&session.address.to_bytes());
            to.put_u64(session.opened.as_nanos());
            to.put_u64(session.used_index);
            to.put_u64(session.used_time.as_nanos());
            let is_anonymous = self.anonymous.contains(&session.client);
            to.put_u64(SessionTerms { expiry: session.own_expiry, is_anonymous }.to_word());
            to.put_u64(session.window.first());
            to.put_u64(session.window.len());
            session.window.iter().for_each(|seq| to.put_u64(seq));
        }
        to.put_u64(self.replies.len() as u64);
        for cached in self.replies.iter() {
            to.put_u64(cached.client);
            to.put_u64(cached.seq);
            to.put_u64(cached.index);
            to.put_u8(status_code(cached.status));
            put_bytes(&mut to, &cached.body);
        }
        to.put_u64(self.hash());
        to
    }

    /// Decodes a table from the bytes of [`SessionTable::snapshot`]. Any bytes are safe. `limits`
    /// are those that were in force when the snapshot was taken.
    ///
    /// # Errors
    /// See [`SnapshotError`].
    ///
    /// # Panics
    /// If `sessions_max` or `seq_window` is 0.
    pub fn restore(limits: SessionLimits, mut from: &[u8]) -> Result<Self, SnapshotError> {
        let version = from.try_get_u16()?;
        if version != VERSION {
            return Err(SnapshotError::Version { found: version, expected: VERSION });
        }
        let mut table = Self::new(limits);
        table.time = Instant::from_nanos(from.try_get_u64()?);
        let mut newest = (0, Instant::ZERO);
        for _ in 0..from.try_get_u64()? {
            newest = table.restore_session(&mut from, newest)?;
        }
        let mut newest = 0;
        for _ in 0..from.try_get_u64()? {
            newest = table.restore_reply(&mut from, newest)?;
        }
        // The hash detects all remaining inconsistencies.
        table.sum = table.sum_from_scratch();
        if from.try_get_u64()? != table.hash() {
            return Err(SnapshotError::Damaged("the session table has another hash than when it was saved"));
        }
        if from.has_remaining() {
            return Err(SnapshotError::Damaged("there are bytes after the session table"));
        }
        Ok(table)
    }

    /// Decodes a session. It must have been used after `newest`, the last use of the session
    /// before. Returns its own last use.
    fn restore_session(
        &mut self,
        from: &mut &[u8],
        newest: (LogIndex, Instant),
    ) -> Result<(LogIndex, Instant), SnapshotError> {
        let (client, owner) = (from.try_get_u64()?, from.try_get_u32()?);
        let address = Address::v6(from.try_get_u128()?.into(), from.try_get_u16()?);
        let opened = Instant::from_nanos(from.try_get_u64()?);
        let used = (from.try_get_u64()?, Instant::from_nanos(from.try_get_u64()?));
        let SessionTerms { expiry: own_expiry, is_anonymous } = SessionTerms::from_word(from.try_get_u64()?);
        if opened > used.1 {
            return Err(SnapshotError::Damaged("a session was used before it was opened"));
        }
        if client == 0 || used.0 < client || used.0 < newest.0 || used.1 < newest.1 || used.1 > self.time {
            return Err(SnapshotError::Damaged("a session's last use is out of order"));
        }
        if self.sessions.len() >= self.limits.sessions_max {
            return Err(SnapshotError::Damaged("there are more sessions than sessions_max"));
        }
        let mut window = Window::new(self.limits.seq_window);
        window.advance(from.try_get_u64()?, |_| ());
        let mut above = None;
        for _ in 0..from.try_get_u64()? {
            let seq = from.try_get_u64()?;
            if above.is_some_and(|above| seq <= above) || window.place(seq) != Place::Inside {
                return Err(SnapshotError::Damaged("an executed seq is out of order or outside the window"));
            }
            window.insert(seq);
            above = Some(seq);
        }
        let session = SessionState::new((client, owner), used, address, opened, window);
        if self.by_client.insert(client, self.sessions.push_back(session)).is_some() {
            return Err(SnapshotError::Damaged("a session occurs twice"));
        }
        self.owners.insert(owner, client);
        if !own_expiry.is_zero() {
            self.set_own_expiry(client, own_expiry);
        }
        if is_anonymous {
            self.anonymous.insert(client);
        }
        Ok(used)
    }

    /// Decodes a reply. Its entry must come after `newest`, the entry of the reply before. Returns
    /// its own index.
    fn restore_reply(&mut self, from: &mut &[u8], newest: LogIndex) -> Result<LogIndex, SnapshotError> {
        let (client, seq, index) = (from.try_get_u64()?, from.try_get_u64()?, from.try_get_u64()?);
        let status = status_from(from.try_get_u8()?).ok_or(SnapshotError::Damaged("a reply has an unknown status"))?;
        let body = take_bytes(from)?;
        if index <= newest {
            return Err(SnapshotError::Damaged("a reply is out of order"));
        }
        if self.reply_bytes.total() + cost(body) > self.limits.cache_bytes_max {
            return Err(SnapshotError::Damaged("the replies exceed cache_bytes_max"));
        }
        let key = self.by_client.get(&client).copied();
        let Some(key) = key.filter(|&key| self.sessions.get(key).window.contains(seq)) else {
            return Err(SnapshotError::Damaged("a reply belongs to a write that was not executed"));
        };
        if self.sessions.get(key).replies.iter().any(|&(other, _)| other == seq) {
            return Err(SnapshotError::Damaged("a write has two replies"));
        }
        self.keep(key, seq, index, status, body);
        Ok(index)
    }
}

/// Appends the length of `bytes` and the bytes.
fn put_bytes(to: &mut Vec<u8>, bytes: &[u8]) {
    to.put_u64(bytes.len() as u64);
    to.put_slice(bytes);
}

/// Reads bytes written by [`put_bytes`].
fn take_bytes<'a>(from: &mut &'a [u8]) -> Result<&'a [u8], SnapshotError> {
    let len = usize::try_from(from.try_get_u64()?).map_err(|_| SnapshotError::Truncated)?;
    let (bytes, rest) = from.split_at_checked(len).ok_or(SnapshotError::Truncated)?;
    *from = rest;
    Ok(bytes)
}

/// Code of a status in snapshots and hashes. It is independent of the code on the wire, which may
/// change.
pub(super) const fn status_code(status: Option<ReplyStatus>) -> u8 {
    match status {
        None => 0,
        Some(ReplyStatus::Expired) => 1,
        Some(ReplyStatus::ReplyGone) => 2,
        Some(ReplyStatus::TooLarge) => 3,
        Some(ReplyStatus::ServiceError) => 4,
        Some(ReplyStatus::NotLeader) => 5,
    }
}

const fn status_from(code: u8) -> Option<Option<ReplyStatus>> {
    Some(match code {
        0 => None,
        1 => Some(ReplyStatus::Expired),
        2 => Some(ReplyStatus::ReplyGone),
        3 => Some(ReplyStatus::TooLarge),
        4 => Some(ReplyStatus::ServiceError),
        5 => Some(ReplyStatus::NotLeader),
        _ => return None,
    })
}
