//! Executes the entries that carry no request: new sessions, ticks, settings and membership.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::wire::{ReplyStatus, Session};

use crate::applier::failure::Panic;
use crate::applier::replicated::EntryContext;
use crate::applier::reply_writer::Response;
use crate::applier::{Applier, Committed, Effect, TimerRun, Transmit};
use crate::log::entry::{Credential, Entry, EntryKind, RequestHead};
use crate::log::settings::Settings;
use crate::log::tick_entry::TickEntry;
use crate::membership::Membership;
use crate::service::Descriptor;
use crate::service::error_code::ErrorCode;
use crate::session::Compatibility;

const REJECTION_LEN_MAX: usize = 1024;

/// How much larger than a ClientHello its reply may be. Limits amplification, because the client's
/// address may be unverified.
const REJECTION_EXCESS_MAX: usize = 256;

impl Applier {
    #[inline(never)]
    pub(super) fn execute_control_entry(
        &mut self,
        entry_context: EntryContext,
        is_replier: bool,
        Committed { entry, body, .. }: &Committed,
        send: &mut Transmit<'_>,
    ) -> Result<Effect, Panic> {
        // Settings and ticks run the callbacks themselves, because they first have to switch the
        // timeline or correct the clock that the callbacks see.
        if entry.kind == EntryKind::Settings {
            return self.change_settings(entry_context, body);
        }
        if entry.kind == EntryKind::Tick {
            return self.execute_tick(entry_context, is_replier, body, send);
        }

        self.replicated
            .run_callbacks(entry_context, &mut self.counters)?;
        Ok(match entry.kind {
            EntryKind::Request | EntryKind::Settings | EntryKind::Tick => {
                unreachable!("requests, settings and ticks are handled earlier")
            }
            EntryKind::SessionOpen => {
                self.open_session(entry_context, is_replier, entry, body, send)?
            }
            EntryKind::TermStart => Effect::TermStart,
            EntryKind::Membership => {
                let epoch = Membership::parse(body).map_or(0, |membership| membership.epoch);
                self.reply_writer.raise_epoch(epoch);
                Effect::Membership
            }
        })
    }

    #[cold]
    fn change_settings(
        &mut self,
        entry_context: EntryContext,
        body: &[u8],
    ) -> Result<Effect, Panic> {
        let settings = Settings::parse(body).expect("the node core has parsed the settings");
        self.replicated
            .prepare_for_settings(entry_context.index, &settings);
        self.replicated
            .run_callbacks(entry_context, &mut self.counters)?;

        let previous = Arc::clone(&self.settings().service);
        self.replicated.change_settings(settings)?;
        self.calls
            .follow_version(self.replicated.service(), entry_context.index);
        self.reply_writer.apply_settings(self.replicated.settings());
        self.replicated
            .recheck_sessions(entry_context, &previous, &mut self.counters)?;
        self.replicated
            .close_sessions(entry_context, &mut self.counters)?;
        tracing::debug!(
            index = entry_context.index,
            version = self.settings().service_version(),
            sessions = self.sessions().len(),
            "applied new settings"
        );
        Ok(Effect::Settings)
    }

    /// Opens a session, sends its id to the client and notifies the service.
    ///
    /// Incompatible clients get a session too, because that is where refusals are cached.
    fn open_session(
        &mut self,
        entry_context: EntryContext,
        is_replier: bool,
        entry: &Entry,
        client_hello: &[u8],
        send: &mut Transmit<'_>,
    ) -> Result<Effect, Panic> {
        let (compatibility, difference) =
            Compatibility::from_client_hello(client_hello, &self.settings().service);
        let client = self
            .replicated
            .open_session(entry_context.index, entry, compatibility);
        if !compatibility.is_compatible() {
            self.counters.sessions_of_other_services += 1;
        }

        if is_replier && let Some(nonce) = entry.request.session {
            // The reply carries the new id, and echoes the nonce by which the client recognizes it.
            let request = RequestHead {
                session: Some(Session { client, ..nonce }),
                ..entry.request
            };
            let Settings {
                ref service,
                reply_max,
                ..
            } = *self.settings();
            let rejection = difference
                .map(|difference| explain_rejection(client_hello.len(), &difference, service));
            let rejection = rejection
                .filter(|rejection| rejection.len() <= reply_max)
                .unwrap_or_default();
            let reply = Response::session_opened(client, rejection.as_bytes());
            self.send_session_reply(&request, &reply, send);
        }

        self.replicated
            .close_sessions(entry_context, &mut self.counters)?;
        self.replicated
            .notify_session_opened(entry_context, client, &mut self.counters)?;
        Ok(Effect::SessionOpened)
    }

    /// Applies a tick entry's clock correction, timers and session updates, in that order.
    fn execute_tick(
        &mut self,
        entry_context: EntryContext,
        is_replier: bool,
        body: &Bytes,
        send: &mut Transmit<'_>,
    ) -> Result<Effect, Panic> {
        let mut tick_entry =
            TickEntry::parse(body).expect("the node core has parsed the tick entry");
        if mutated!(CallbacksBeforeCorrection) {
            self.replicated
                .run_callbacks(entry_context, &mut self.counters)?;
            self.fire_timers(entry_context, std::mem::take(&mut tick_entry.timers_max))?;
        }
        // The first entry after an outage may both correct the clock and fire timers.
        if let Some(zero) = tick_entry.clock {
            self.replicated
                .correct_clock(entry_context, zero, tick_entry.may_go_back);
        }
        self.replicated
            .run_callbacks(entry_context, &mut self.counters)?;
        self.fire_timers(entry_context, tick_entry.timers_max)?;

        for update in tick_entry.updates {
            let was_open = self.replicated.update_session(entry_context.index, &update);
            if !is_replier {
                continue;
            }

            // Seq 0 marks an update, whose number takes the place of `first_unacked`.
            let session = Some(Session {
                client: update.client,
                seq: 0,
                first_unacked: update.number.into(),
            });
            let request = RequestHead {
                client: update.address,
                rid: update.rid,
                key: update.key,
                credential: Credential::new(update.key_epoch, 0),
                session,
                ..RequestHead::NONE
            };
            let status = if was_open {
                None
            } else {
                Some(ReplyStatus::Expired)
            };
            let reply = Response::empty(Some(entry_context.index), status);
            self.send_session_reply(&request, &reply, send);
            self.reply_writer.queue_feedback(&request);
        }

        self.replicated
            .close_sessions(entry_context, &mut self.counters)?;
        Ok(Effect::Tick)
    }

    /// Answers an opening or an update.
    fn send_session_reply(
        &mut self,
        request: &RequestHead,
        reply: &Response<'_>,
        send: &mut Transmit<'_>,
    ) {
        let after = self.settings().order_signal();
        let header = self.reply_writer.header_fields().with_after(after);
        self.reply_writer
            .send_as(header, request, reply, &mut self.counters, send);
    }

    fn fire_timers(&mut self, entry_context: EntryContext, count_max: u16) -> Result<(), Panic> {
        // Such a tick is no barrier, so workers may be holding some of the timers.
        if count_max == 0 {
            return Ok(());
        }

        let added = self
            .replicated
            .timer_count()
            .saturating_sub(self.timers_left);
        let store = self.store().cloned();
        let is_cold = || store.as_ref().is_some_and(|store| store.is_cold());
        let has_backlog =
            self.replicated
                .fire_timers(entry_context, count_max, is_cold, &mut self.counters)?;

        self.counters.ticks_with_timer_backlog += u64::from(has_backlog);
        self.timers_left = self.replicated.timer_count();
        if has_backlog != self.timer_run.has_backlog {
            tracing::debug!(
                index = entry_context.index,
                pending = self.timers_left,
                "a backlog of timers has {}",
                if has_backlog { "started" } else { "ended" }
            );
        }
        self.timer_run = TimerRun {
            has_backlog,
            added: added as u32,
            duration: None,
        };
        Ok(())
    }

    /// Records how long the tick entry that was just applied took to execute.
    ///
    /// This only affects the ticks that this node proposes later. Timers that the driver doesn't
    /// measure are assumed to take no time.
    pub fn record_tick_duration(&mut self, duration: Duration) {
        // Later ticks that only carry session updates must not replace the measurement.
        self.timer_run.duration.get_or_insert(duration);
    }
}

/// Adds as much of the `difference` as the reply to a ClientHello of `hello_len` bytes may hold.
pub(in crate::applier) fn explain_rejection(
    hello_len: usize,
    difference: &str,
    active: &Descriptor,
) -> String {
    let refusal = ErrorCode::IncompatibleClient(active.into());
    let mut reason = format!("{refusal}. Difference: {difference}");

    let len_max = (hello_len + REJECTION_EXCESS_MAX).min(REJECTION_LEN_MAX);
    reason.truncate(reason.floor_char_boundary(len_max));
    reason
}
