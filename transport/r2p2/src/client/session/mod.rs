//! The client's sessions, and the messages that the service sends to them.

mod contact;
mod inbox;
mod sacks;
mod table;
mod updates;

use super::config::ClientConfig;
use super::context::{Context, Datagram};
use super::ids::RequestId;
use super::request::Role;
use crate::Instant;
use crate::wire::Header;

pub use inbox::Event;
pub(crate) use table::{Current, SessionTable};
pub(crate) use updates::{COLLECTED_FOR, Fate};

use updates::SessionUpdates;

/// The two halves of the session state, and the steps that involve both.
///
/// Neither half sends anything. They say what is due, and learn what became of the requests.
#[derive(Debug)]
pub(crate) struct Sessions {
    /// The open session and earlier ones, with their seqs.
    pub(crate) table: SessionTable,
    /// The keep-alives and the service's messages of the open session.
    pub(crate) updates: SessionUpdates,
}

impl Sessions {
    pub(crate) fn new(config: &ClientConfig) -> Self {
        Self {
            table: SessionTable::new(),
            updates: SessionUpdates::new(config.session_expiry),
        }
    }

    /// Returns whether a request that opens or updates a session is in flight.
    pub(crate) const fn awaits_reply(&self) -> bool {
        self.table.opening().is_some() || self.updates.in_flight().is_some()
    }

    /// Begins the session `client`, which was requested at `asked`. Returns `false`, and changes
    /// nothing, if the id cannot belong to a new session.
    pub(crate) fn open(&mut self, client: u64, asked: Instant) -> bool {
        let is_new = self.table.open(client, asked);
        if is_new {
            self.updates.session_opened();
        }
        is_new
    }

    /// Stops using the session `client`, without telling the servers.
    pub(crate) fn lose(&mut self, client: u64) {
        if self.table.leave(client) {
            self.updates.session_ended();
        }
    }

    /// Forgets all sessions, because their cluster was replaced. Their requests must have ended.
    pub(crate) fn forget_all(&mut self) {
        self.table = SessionTable::new();
        self.updates.session_ended();
    }

    /// Records that operations of the request `id` have ended, with or without a reply.
    #[inline]
    pub(crate) fn operations_ended(&mut self, id: RequestId, role: Role) {
        match role {
            Role::Open { .. } => self.table.request_ended(id),
            Role::Update { .. } => self.updates.ended(),
            Role::Session { client, .. } => self.table.forget_if_unused(client),
            Role::Plain { .. } | Role::Admin { .. } => {}
        }
    }

    /// Processes a packet of an event: a message that the service pushes to this client outside of
    /// any reply.
    pub(crate) fn handle_event(&mut self, datagram: &Datagram<'_>, cx: &mut Context) {
        let &Datagram {
            now,
            from,
            header,
            payload,
            ..
        } = datagram;
        let is_of_cluster = cx.is_of_cluster(&header.extensions);
        let session = header.extensions.session.filter(|session| {
            is_of_cluster
                && !guard!(
                    "client-event-of-other-session",
                    Some(session.client) != self.table.id()
                )
        });
        let Some(session) = session else {
            cx.counters.messages_ignored += 1;
            return;
        };

        // The rid is a label. Without it, packets of different retransmissions complete one
        // message.
        self.updates.note_label(now, header.rid);
        match cx
            .reassembler
            .accept_parsed(now, from, &Header { rid: 0, ..*header }, payload)
        {
            Ok(Some(probe)) if session.seq == 0 => {
                self.updates
                    .receive_probe(now, session.first_unacked, &probe.body)
            }
            Ok(Some(message)) => {
                let body = message.extensions.status.is_none().then_some(message.body);
                if self.updates.receive(now, session, header.rid, body) {
                    cx.counters.messages_received += 1;
                } else {
                    cx.counters.messages_duplicated += 1;
                }
            }
            Ok(None) => {}
            Err(reject) => cx.counters.rejected.count(&reject),
        }
    }
}
