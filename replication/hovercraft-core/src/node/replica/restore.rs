//! Restores a node's log from its storage after a restart.

use bytes::Bytes;
use r2p2::Instant;

use crate::config::NodeConfig;
use crate::log::entry::Entry;
use crate::log::{Log, LogRecord};
use crate::node::snapshots::Meta;
use crate::requests::sessionless_dedup::SessionlessDedup;
use crate::storage::{HardState, StorageError, Stored, StoredRecord};

/// State that a node derives from its storage.
pub(crate) struct Restored {
    pub(crate) log: Log,
    pub(crate) sessionless: SessionlessDedup,
}

/// Restores the log: the snapshot, if there is one, and the entries behind it. Sessionless requests
/// in the log are remembered as if they had come now, which is longer than necessary.
///
/// # Errors
/// [`StorageError::Damaged`] if no node can have written this storage.
pub(crate) fn restore(now: Instant, config: &NodeConfig, stored: &Stored) -> Result<Restored, StorageError> {
    let mut restored =
        Restored { log: Log::new(config.membership.clone()), sessionless: SessionlessDedup::new(config.limits.plain) };
    let mut hard_state = stored.hard_state;
    if let Some((info, meta)) = &stored.snapshot {
        let meta = Meta::of(info, Some(meta))?;
        restored.log = meta.log_after(&config.membership);
        restored.sessionless = meta.remembered(now, config.limits.plain);
        // The node may have received the snapshot without having heard of that term.
        if meta.known_in > hard_state.term {
            hard_state = HardState { term: meta.known_in, vote: None };
        }
    }
    let (snapshot_end, (base, base_term)) = (restored.log.first() - 1, stored.base);
    if base > snapshot_end {
        let gap =
            format!("the journal begins after entry {base} of term {base_term}, but no snapshot reaches that entry");
        return Err(StorageError::Damaged(gap));
    }
    // The entries behind the snapshot belong to the same log only if the journal has the last entry
    // of the snapshot too.
    let is_continuous = stored.term_at(snapshot_end) == restored.log.term_at(snapshot_end);
    let mut before = restored.log.term_at(snapshot_end).unwrap_or(0);
    let behind = stored.records.iter().zip(base + 1..).filter(|(_, index)| is_continuous && *index > snapshot_end);
    for (record, index) in behind {
        let StoredRecord { term, entry: ref bytes, ref body } = *record;
        let damaged = |what: &str| StorageError::Damaged(format!("entry {index} {what}"));
        let entry = Entry::parse(bytes).ok_or_else(|| damaged("does not parse"))?;
        if term < before || term > hard_state.term {
            let current = hard_state.term;
            return Err(damaged(&format!(
                "has term {term}, but follows one of term {before}; the node is in term {current}"
            )));
        }
        let has_body = entry.needs_body() || entry.brings_body();
        let body_len = if has_body { entry.request.body_len as usize } else { 0 };
        if body.len() != body_len {
            return Err(damaged(&format!("has a body of {} bytes instead of {body_len}", body.len())));
        }
        if !entry.fits_body(body) {
            return Err(damaged("has a body that does not parse"));
        }
        before = term;
        if entry.is_request() && entry.request.session.is_none() {
            restored.sessionless.ordered(now, &entry);
        }
        restored.log.append(LogRecord { term, entry, body: Bytes::clone(body), at: now });
    }
    // A quorum has executed the entry of each hash. So the node can compare its replay without a
    // leader (protocol.md §7.13).
    let confirmed = stored.hashes.iter().map(|hash| hash.index).rfind(|index| *index <= restored.log.last());
    restored.log.resume_from(hard_state, confirmed.unwrap_or(0));
    Ok(restored)
}
