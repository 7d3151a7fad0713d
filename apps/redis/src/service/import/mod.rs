//! The replicated state of an import. A `Turn` executes its steps.
//!
//! The RDB file goes through the log into a [`Staged`] file on every node, and a single entry then
//! makes every server load it. Clients can't write until the import ends.
//!
//! Loading the file can kill the server, either because the file is corrupt or because the node
//! lacks memory. We can't tell which, so the outcome of a write must never depend on whether
//! loading works. Instead, the importer first sends a read that makes one node load the file as a
//! test. If a node fails to load a file that passed the test, the problem is local, and that node
//! stops.
//!
//! While the cluster holds a *copy* of a running Redis (the *source*), even reads use the time that
//! the source had at the current position in its replication stream. Our own clock could expire a
//! key whose lifetime the source extended at the last moment. The copy's clock stops while no
//! importer is running.

mod staged;
mod stream;

use hovercraft::service::{Reply, decode, encode};
use hovercraft::{ClientId, QueryContext};
use serde::{Deserialize, Serialize};

use crate::moving::step::{CHECK, Position};
use crate::resp::Command;
use crate::table::Kind;
pub(super) use staged::Staged;
pub(super) use stream::{Replicated, Stream, StreamError};

pub(super) const NOT_OPERATOR: &str = "importing requires operator permission; use the cluster's \
                                       key, or one from `hovercraft key client --operate`";
pub(super) const REPLACED: &str = "this import is no longer active: another `hovercraft redis \
                                   import` replaced or ended it, or the cluster lost contact with \
                                   this importer for too long";

/// The copy's earliest time in microseconds since 1970, at which no key has expired.
const EARLIEST_MICROS: u64 = 1_000_000;

#[derive(Serialize, Deserialize, Clone, Copy, Debug)]
struct Importer {
    token: u64,
    client: Option<ClientId>,
}

#[derive(Serialize, Deserialize, Clone, Debug)]
struct Replica {
    position: Position,
    stream: Stream,
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct Import {
    importer: Option<Importer>,
    /// Outlives the importer's session.
    last_token: Option<u64>,
    staged: Staged,
    copy: Option<Replica>,
}

impl Import {
    pub(super) fn is_running(&self) -> bool {
        self.importer.is_some()
    }

    /// Whether a running import forbids `command` because it may change data.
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

    pub(super) fn position(&self) -> Option<&Position> {
        self.copy.as_ref().map(|copy| &copy.position)
    }

    /// Returns the cluster's time, or a copy's if that's earlier, in microseconds since 1970.
    pub(super) fn server_time(&self, cluster_micros: u64) -> u64 {
        match self.position() {
            Some(position) => position.micros.max(EARLIEST_MICROS).min(cluster_micros),
            None => cluster_micros,
        }
    }

    pub(super) fn advance_clock(&mut self, micros: u64) {
        if let Some(Replica { position, .. }) = &mut self.copy {
            position.micros = position.micros.max(micros);
        }
    }

    pub(super) fn staged(&self) -> &Staged {
        &self.staged
    }

    pub(super) fn staged_mut(&mut self) -> &mut Staged {
        &mut self.staged
    }

    pub(super) fn begin(&mut self, token: u64, client: Option<ClientId>) {
        self.importer = Some(Importer { token, client });
        self.staged = Staged::default();
        self.last_token = Some(token);
    }

    /// Whether `token` began the latest import, and that hasn't ended.
    pub(super) fn has_begun_with(&self, token: u64) -> bool {
        self.last_token == Some(token)
    }

    /// Checks that `token` is the current importer's, and records its session.
    pub(super) fn check_token(
        &mut self,
        token: u64,
        client: Option<ClientId>,
    ) -> Result<(), &'static str> {
        match &mut self.importer {
            Some(importer) if importer.token == token => {
                importer.client = client;
                Ok(())
            }
            _ => Err(REPLACED),
        }
    }

    /// Hands over the file for loading. The import continues from `position`, or ends without one.
    pub(super) fn load(&mut self, position: Option<Position>) -> Staged {
        self.copy = position.map(|position| Replica {
            position,
            stream: Stream::default(),
        });
        if self.copy.is_none() {
            self.importer = None;
        }
        std::mem::take(&mut self.staged)
    }

    /// Whether the `len` bytes before `end` directly follow the current position.
    pub(super) fn is_next(&self, len: usize, end: &Position) -> bool {
        self.position()
            .is_some_and(|position| position.offset.checked_add(len as u64) == Some(end.offset))
    }

    /// Adds the [next](Self::is_next) bytes of the stream, and returns the commands that they
    /// complete. The position advances to `end` but keeps its time, because these commands are
    /// older.
    pub(super) fn feed(
        &mut self,
        bytes: &[u8],
        end: &Position,
        cluster_micros: u64,
    ) -> Result<Vec<Replicated>, StreamError> {
        let Some(Replica { position, stream }) = &mut self.copy else {
            return Ok(Vec::new());
        };
        *position = Position {
            micros: position.micros,
            ..end.clone()
        };
        stream.feed(bytes, cluster_micros)
    }

    pub(super) fn end(&mut self) {
        *self = Self::default();
    }

    /// If `client` was importing, discards its upload and ends the import. A copy stays read-only
    /// instead, because a write would make it diverge from the source and prevent resuming.
    pub(super) fn session_closed(&mut self, client: ClientId) {
        if self
            .importer
            .is_none_or(|importer| importer.client != Some(client))
        {
            return;
        }

        self.staged = Staged::default();
        if self.copy.is_none() {
            self.importer = None;
        }
    }

    /// Answers a [`CHECK`] by test-loading the uploaded file on this node.
    pub(super) fn answer_check(&self, context: &QueryContext, request: &[u8], reply: &mut Reply) {
        if !context.is_operator() {
            reply.refuse(NOT_OPERATOR);
            return;
        }

        let is_current = |token| {
            self.importer
                .is_some_and(|importer| importer.token == token)
        };
        if !matches!(decode::<(u8, u64)>(request), Ok((CHECK, token)) if is_current(token)) {
            reply.refuse(REPLACED);
            return;
        }

        match self.staged.test_load() {
            Ok(keys) => reply.write(&encode(keys)),
            Err(why) => reply.fail(&format!(
                "the file failed to load on the node that checked it: {why}"
            )),
        }
    }
}
