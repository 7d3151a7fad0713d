//! Forwards the `raft` crate's log to `tracing`, at the debug level.
//!
//! The crate reports elections and leader transfers at the info level and above. Its lower levels
//! describe every message and entry, so we drop them. Even at the info level, it logs each vote
//! request that it handles, and a node that is cut off sends those for as long as it runs. We
//! therefore forward each of its statements only once per term, peer and message type.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Mutex, PoisonError};

use slog::{Drain, KV, Key, Level, Logger, Never, OwnedKVList, Record, Serializer};

use crate::id::{MemberId, Term};

/// Filters match by prefix, so `RUST_LOG=hovercraft=debug` includes this target.
const TARGET: &str = "hovercraft_core::raft";

/// Limit on remembered statements. All are forgotten when it's reached, so some may appear twice.
const FORWARDED_MAX: usize = 256;

/// Returns the logger for the Raft state machine of member `me`.
pub(super) fn logger(me: MemberId) -> Logger {
    let forwarded = Mutex::default();
    Logger::root(Forwarder { me, forwarded }, slog::o!())
}

struct Forwarder {
    me: MemberId,
    /// Never contended, but `slog` requires a drain to be `Sync`.
    forwarded: Mutex<Forwarded>,
}

#[derive(Default)]
struct Forwarded {
    /// The last term that a statement named. It stands in for those that name none.
    term: Term,
    statements: BTreeSet<(&'static str, u32, Fields)>,
}

/// The fields that we forward, none of which can hold an entry.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Fields {
    term: Option<Term>,
    peer: Option<MemberId>,
    message_type: Option<String>,
    /// Set for the reply to a vote request.
    is_granted: Option<bool>,
}

impl Drain for Forwarder {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _: &OwnedKVList) -> Result<(), Never> {
        if record.level().is_at_least(Level::Info)
            && tracing::enabled!(target: TARGET, tracing::Level::DEBUG)
        {
            self.forward(record);
        }
        Ok(())
    }
}

impl Forwarder {
    #[cold]
    fn forward(&self, record: &Record<'_>) {
        let mut fields = Fields::default();
        _ = record.kv().serialize(record, &mut fields);
        if !self.is_first(record, fields.clone()) {
            return;
        }

        // The crate knows n2 as 8589934593.
        let mut text = record.msg().to_string();
        for member in fields.peer.into_iter().chain([self.me]) {
            text = text.replace(&member.raft().to_string(), &member.node().to_string());
        }
        tracing::debug!(
            target: TARGET,
            node = %self.me.node(),
            term = fields.term,
            peer = fields.peer.map(|peer| tracing::field::display(peer.node())),
            kind = fields.message_type.map(tracing::field::display),
            is_granted = fields.is_granted,
            "{text}"
        );
    }

    fn is_first(&self, record: &Record<'_>, mut fields: Fields) -> bool {
        let mut forwarded = self
            .forwarded
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        forwarded.term = *fields.term.get_or_insert(forwarded.term);
        if forwarded.statements.len() == FORWARDED_MAX {
            forwarded.statements.clear();
        }
        forwarded
            .statements
            .insert((record.file(), record.line(), fields))
    }
}

impl Serializer for Fields {
    fn emit_u64(&mut self, key: Key, value: u64) -> slog::Result {
        match key {
            "term" => self.term = Some(value),
            "from" | "lead_transferee" | "last_lead_transferee" => {
                self.peer = Some(MemberId::from_raft(value));
            }
            _ => {}
        }
        Ok(())
    }

    fn emit_bool(&mut self, key: Key, value: bool) -> slog::Result {
        if key == "vote" {
            self.is_granted = Some(value);
        }
        Ok(())
    }

    fn emit_arguments(&mut self, key: Key, value: &fmt::Arguments<'_>) -> slog::Result {
        if matches!(key, "type" | "msg type") {
            self.message_type = Some(value.to_string());
        }
        Ok(())
    }
}
