mod contact;
mod inbox;
mod sacks;
mod table;
mod updates;

use bytes::Bytes;

use super::config::ClientConfig;
use super::context::{Context, Datagram};
use super::ids::RequestId;
use super::request::Role;
use crate::Instant;
use crate::wire::{Header, Items, Session};

pub use inbox::Notification;
pub(crate) use table::{Current, SessionTable};
pub(crate) use updates::{UPDATE_BATCH_DELAY, UpdateKind};

use updates::SessionUpdates;

/// Session state. It tracks what needs sending, but sends nothing itself.
#[derive(Debug)]
pub(crate) struct Sessions {
    pub(crate) table: SessionTable,
    pub(crate) updates: SessionUpdates,
}

impl Sessions {
    pub(crate) fn new(config: &ClientConfig) -> Self {
        Self {
            table: SessionTable::new(),
            updates: SessionUpdates::new(config.session_expiry),
        }
    }

    pub(crate) const fn is_awaiting_reply(&self) -> bool {
        self.table.opening().is_some() || self.updates.in_flight().is_some()
    }

    /// Opens a session.
    ///
    /// Returns `false` if the id is 0 or already in use.
    pub(crate) fn open(&mut self, client: u64, requested_at: Instant) -> bool {
        let is_new = self.table.open(client, requested_at);
        if is_new {
            self.updates.on_session_opened();
        }
        is_new
    }

    /// Drops a session without telling the servers.
    pub(crate) fn discard(&mut self, client: u64) {
        if self.table.leave(client) {
            self.updates.on_session_ended();
        }
    }

    /// Forgets all sessions of a replaced cluster. Their requests must have completed.
    pub(crate) fn forget_all(&mut self) {
        self.table = SessionTable::new();
        self.updates.on_session_ended();
    }

    /// Forgets all sessions and their undelivered events. Their requests must have completed.
    pub(crate) fn detach(&mut self, config: &ClientConfig) {
        let original = std::mem::replace(self, Self::new(config));
        if original.table.current_id().is_some() || original.updates.has_event() {
            self.updates.inherit_end_of(&original.updates);
        }
    }

    #[inline]
    pub(crate) fn on_operations_completed(&mut self, id: RequestId, role: Role) {
        match role {
            Role::Open { .. } => self.table.on_open_request_ended(id),
            Role::Update { .. } => self.updates.on_update_completed(),
            Role::Session { client, .. } => self.table.forget_if_unused(client),
            Role::Plain { .. } | Role::Admin { .. } => {}
        }
    }

    /// Reassembles an event or probe for the current session, and passes it to the inbox.
    pub(crate) fn handle_event(&mut self, datagram: &Datagram<'_>, cx: &mut Context) {
        let &Datagram {
            now,
            from,
            header,
            payload,
            ..
        } = datagram;

        let is_own_cluster = cx.is_own_cluster(&header.extensions);
        let session = match header.extensions.session {
            Some(session)
                if is_own_cluster
                    && !guard!(
                        "client-event-of-other-session",
                        Some(session.client) != self.table.current_id()
                    ) =>
            {
                session
            }
            _ => {
                cx.counters.messages_ignored += 1;
                return;
            }
        };

        // In an event, the rid field labels the leader's retransmission round. Clear it so that
        // packets from different rounds reassemble into one event.
        self.updates.record_label(now, header.rid);
        if header.extensions.bundle.is_some() {
            let Some(items) = Items::of_packet(header, payload) else {
                cx.counters.messages_ignored += 1;
                return;
            };
            for item in items {
                let seq = session.seq + u64::from(item.offset);
                // A slice would keep the whole packet alive, which the inbox doesn't count.
                let body = (item.status.is_none() && item.body.len() <= cx.config.reply_max)
                    .then(|| Bytes::copy_from_slice(&payload[item.body]));
                self.receive_event(datagram, Session { seq, ..session }, body, cx);
            }
            return;
        }

        let unlabeled = Header { rid: 0, ..*header };
        match cx.reassembler.accept_parsed(now, from, &unlabeled, payload) {
            // Events are numbered from 1, so seq 0 marks a probe from the leader.
            Ok(Some(probe)) if session.seq == 0 => {
                self.updates
                    .receive_probe(now, session.first_unacked, &probe.body)
            }
            Ok(Some(message)) => {
                // The servers kept only the number of this event, so the application is told that
                // it has missed one.
                let body = match message.extensions.status {
                    None => Some(message.body),
                    Some(_) => None,
                };
                self.receive_event(datagram, session, body, cx);
            }
            Ok(None) => {}
            Err(reject) => cx.counters.rejected.count(&reject),
        }
    }

    fn receive_event(
        &mut self,
        &Datagram { now, header, .. }: &Datagram<'_>,
        session: Session,
        body: Option<Bytes>,
        cx: &mut Context,
    ) {
        if self.updates.receive(now, session, header.rid, body) {
            cx.counters.messages_received += 1;
        } else {
            cx.counters.messages_duplicated += 1;
        }
    }
}
