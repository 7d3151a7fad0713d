//! The replicated state of an import. A `Turn` executes its steps.
//!
//! # Atomicity
//! The RDB file goes through the log into a [`Staged`] file on every node, and a single entry then
//! makes every server load it. Clients can't write until the import ends.
//!
//! # Files that Redis rejects
//! A corrupt file and a lack of memory both just kill the server, so no write may depend on whether
//! loading works. The importer first has one node test-load the file in a read. A node that fails
//! after that has a local problem, and stops.
//!
//! # The clock of a copy
//! The source may extend a key's lifetime just before it expires, and the key must still exist when
//! that reaches us. A copy therefore runs on the source's clock as of the stream position, even for
//! reads. That clock stops while no importer is running.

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

/// The copy's earliest time in microseconds since 1970, at which no key has expired.
const EARLIEST: u64 = 1_000_000;

#[derive(Serialize, Deserialize, Clone, Copy, Debug)]
struct Importer {
    token: u64,
    /// The session that it last used.
    client: Option<ClientId>,
}

/// How far a copy of a running Redis has got.
#[derive(Serialize, Deserialize, Clone, Debug)]
struct Replica {
    position: Position,
    stream: Stream,
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct Import {
    importer: Option<Importer>,
    /// The token of the latest `Begin`, which outlives the importer's session.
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

    /// Returns the stream position, if the data is a copy of a running Redis.
    pub(super) fn position(&self) -> Option<&Position> {
        self.copy.as_ref().map(|copy| &copy.position)
    }

    /// Returns the time for the server, in microseconds since 1970: the cluster's `agreed` time, or
    /// a copy's own clock if that's earlier.
    pub(super) fn clock(&self, agreed: u64) -> u64 {
        self.position()
            .map_or(agreed, |position| position.micros.max(EARLIEST).min(agreed))
    }

    /// Advances a copy's clock to the source's time `micros`.
    pub(super) fn advance(&mut self, micros: u64) {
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

    /// Starts or takes over an import, which from now on only accepts `token`.
    pub(super) fn begin(&mut self, token: u64, client: Option<ClientId>) {
        self.importer = Some(Importer { token, client });
        self.staged = Staged::default();
        self.last_token = Some(token);
    }

    /// Whether `token` began the latest import, and that hasn't finished, been aborted or failed.
    pub(super) fn has_begun_with(&self, token: u64) -> bool {
        self.last_token == Some(token)
    }

    /// Checks that `token` is the current importer's, and records its session.
    pub(super) fn admit(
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

    /// Whether `len` bytes that stop at `end` start exactly at the current position.
    pub(super) fn is_next(&self, len: usize, end: &Position) -> bool {
        self.position()
            .is_some_and(|position| position.offset.checked_add(len as u64) == Some(end.offset))
    }

    /// Adds the [next](Self::is_next) bytes of the stream, and returns the commands they complete.
    ///
    /// The position advances to `end` but keeps its time, because these commands predate `end`'s.
    pub(super) fn feed(
        &mut self,
        bytes: &[u8],
        end: &Position,
        agreed: u64,
    ) -> Result<Vec<Replicated>, String> {
        let Some(Replica { position, stream }) = &mut self.copy else {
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

    /// If `client` was importing, discards its upload and ends the import.
    ///
    /// A copy stays read-only instead, because a write would make it diverge from the source and
    /// prevent resuming.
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
    pub(super) fn check(&self, context: &QueryContext, request: &[u8], reply: &mut Reply) {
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
                "the file does not load on the node that has tried it: {why}"
            )),
        }
    }
}
