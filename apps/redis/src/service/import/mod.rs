//! The replicated state of an import. A `Turn` executes its steps.
//!
//! # Atomicity
//! The RDB file travels through the log into a [`Staged`] file on every node. One entry then makes
//! every server load it. Clients cannot write from the first step to the last.
//!
//! # Files that Redis rejects
//! A node cannot tell a damaged file from a lack of memory: its server ends in both cases. So no
//! write depends on that. The importer first asks one node to load the file on trial, in a read,
//! and continues only if that succeeds. A node that fails afterwards has a local problem, and
//! stops.
//!
//! # The clock of a copy
//! A source may prolong a key just before it expires, and the cluster learns that a moment later.
//! The key must still exist then. So the servers of a copy follow the source's clock as far as the
//! stream has arrived, for reads too. That clock stands still while no importer runs.

mod staged;
mod stream;

use hovercraft::service::{Reply, decode, encode};
use hovercraft::{ClientId, QueryContext};
use serde::{Deserialize, Serialize};

use crate::moving::step::{CHECK, Position};
use crate::resp::Command;
use crate::table::Kind;
pub(super) use staged::Staged;
pub(super) use stream::{Replicated, Stream};

pub(super) const NOT_OPERATOR: &str = "an import needs the operator's right; use the key of the \
                                       cluster, or one from `hovercraft key client --operate`";
pub(super) const REPLACED: &str = "this import has ended: another `hovercraft redis import` has \
                                   taken its place or ended it, or the cluster has not heard this \
                                   importer for too long";

/// Earliest time that the Redis server's clock shows during an import, in microseconds since 1970.
/// The server loads its data at this time, so that no Redis key counts as expired.
const EARLIEST: u64 = 1_000_000;

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct Import {
    /// The token that identifies the running importer (the client that copies data from another
    /// Redis), and the session that it last used. `None` if no import is running.
    importer: Option<(u64, Option<ClientId>)>,
    /// The token that identifies the importer that last began an import of Redis data. It outlasts
    /// the importer's session.
    last_token: Option<u64>,
    staged: Staged,
    /// The position in the source's replication stream, and the stream's parser state. `Some` while
    /// the data is a copy of a running Redis.
    copy: Option<(Position, Stream)>,
}

impl Import {
    /// Whether an import runs, so that clients cannot write.
    pub(super) fn is_running(&self) -> bool {
        self.importer.is_some()
    }

    /// Whether a running import forbids this client command, because the command may change data.
    pub(super) fn forbids(&self, command: &Command) -> bool {
        const CHANGE_NO_DATA: &str = "config|resetstat eval_ro pfcount publish script|flush \
                                      script|load slowlog|reset spublish touch xread";
        self.is_running()
            && matches!(
                command.kind,
                Kind::Write | Kind::Grow | Kind::Script | Kind::Blocking
            )
            && !CHANGE_NO_DATA.split(' ').any(|name| name == command.name)
    }

    /// The position that the data has reached in the replication stream of the source Redis. `None`
    /// unless the data is a copy of such a source.
    pub(super) fn position(&self) -> Option<&Position> {
        self.copy.as_ref().map(|(position, _)| position)
    }

    /// Returns the time for the Redis servers, in microseconds since 1970. This is normally
    /// `agreed`, the cluster's time. While an import replicates an external Redis server, it is
    /// that server's time, but never later than `agreed`.
    pub(super) fn clock(&self, agreed: u64) -> u64 {
        self.position()
            .map_or(agreed, |position| position.micros.max(EARLIEST).min(agreed))
    }

    /// Advances the clock of the imported copy to `micros`, a time on the clock of the source
    /// Redis.
    pub(super) fn advance(&mut self, micros: u64) {
        if let Some((position, _)) = &mut self.copy {
            position.micros = position.micros.max(micros);
        }
    }

    /// The part of the RDB file that has arrived.
    pub(super) fn staged(&self) -> &Staged {
        &self.staged
    }

    pub(super) fn staged_mut(&mut self) -> &mut Staged {
        &mut self.staged
    }

    /// Begins an import of Redis data, or lets another importer take over the running one. From now
    /// on, only requests that carry `token` may upload, check, load or stream data. `client` is the
    /// importer's session, if it has one.
    pub(super) fn begin(&mut self, token: u64, client: Option<ClientId>) {
        (self.importer, self.staged) = (Some((token, client)), Staged::default());
        self.last_token = Some(token);
    }

    /// Whether the importer with `token` was the last to begin an import, and neither
    /// `Step::Finish`, `Step::Abort` nor a failed step has ended that import.
    pub(super) fn has_begun_with(&self, token: u64) -> bool {
        self.last_token == Some(token)
    }

    /// Checks that `token` belongs to the current importer, and records `client` as the importer's
    /// session.
    pub(super) fn admit(
        &mut self,
        token: u64,
        client: Option<ClientId>,
    ) -> Result<(), &'static str> {
        self.importer
            .as_mut()
            .filter(|(own, _)| *own == token)
            .ok_or(REPLACED)?
            .1 = client;
        Ok(())
    }

    /// Removes and returns the uploaded RDB file, so that the caller can load it. With a
    /// `position`, the import continues from that position in the replication stream of the source
    /// Redis. With `None`, the import ends.
    pub(super) fn load(&mut self, position: Option<Position>) -> Staged {
        self.copy = position.map(|position| (position, Stream::default()));
        self.importer.take_if(|_| self.copy.is_none());
        std::mem::take(&mut self.staged)
    }

    /// Whether `len` bytes of the replication stream that end at `end` begin exactly at the
    /// position that the cluster has reached.
    pub(super) fn is_next(&self, len: usize, end: &Position) -> bool {
        self.position()
            .is_some_and(|position| position.offset.checked_add(len as u64) == Some(end.offset))
    }

    /// Adds the [next](Self::is_next) bytes of the replication stream from the Redis that is being
    /// imported, and returns the commands that they complete. `agreed` is the cluster's time in
    /// microseconds since 1970.
    ///
    /// The stored stream position advances to `end`, but keeps its old timestamp, because these
    /// commands are earlier than the timestamp in `end`.
    pub(super) fn feed(
        &mut self,
        bytes: &[u8],
        end: &Position,
        agreed: u64,
    ) -> Result<Vec<Replicated>, String> {
        let Some((position, stream)) = &mut self.copy else {
            return Ok(Vec::new());
        };
        *position = Position {
            micros: position.micros,
            ..end.clone()
        };
        stream.feed(bytes, agreed)
    }

    pub(super) fn end(&mut self) {
        *self = Self::default();
    }

    /// Handles the end of the session of `client`: if that client was importing Redis data,
    /// discards its upload and ends the import.
    ///
    /// A cluster that already holds a copy of the source Redis keeps the import open, and stays
    /// read-only. A write would make the copy differ from the source, and the import could then not
    /// be resumed.
    pub(super) fn session_closed(&mut self, client: ClientId) {
        if self.importer.is_some_and(|(_, own)| own == Some(client)) {
            self.staged = Staged::default();
            self.importer.take_if(|_| self.copy.is_none());
        }
    }

    /// Answers a request that begins with [`CHECK`]: loads the uploaded RDB file on this node as a
    /// test, and replies with its number of keys.
    pub(super) fn check(&self, context: &QueryContext, request: &[u8], reply: &mut Reply) {
        match decode::<(u8, u64)>(request) {
            _ if !context.is_operator() => reply.refuse(NOT_OPERATOR),
            Ok((CHECK, token)) if self.importer.is_some_and(|(own, _)| own == token) => {
                match self.staged.try_out() {
                    Ok(keys) => reply.write(&encode(keys)),
                    Err(why) => reply.fail(&format!(
                        "the file does not load on the node that has tried it: {why}"
                    )),
                }
            }
            _ => reply.refuse(REPLACED),
        }
    }
}
