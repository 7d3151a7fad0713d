//! Restores a node's log from its storage after a restart.

use r2p2::Instant;

use crate::config::NodeConfig;
use crate::log::{Log, LogRecord, recalled};
use crate::node::snapshots::{Growth, Meta};
use crate::requests::sessionless_dedup::SessionlessDedup;
use crate::storage::{HardState, Journal, StorageError, Stored};

/// State that a node derives from its storage.
pub(crate) struct Restored {
    pub(crate) log: Log,
    pub(crate) sessionless: SessionlessDedup,
    /// Size of the entries behind the snapshot.
    pub(crate) written: Growth,
}

/// Restores the log: the snapshot, if there is one, and the entries behind it. Sessionless requests
/// in the log are remembered as if they had come now, which is longer than necessary.
///
/// All entries are read and checked, but committed ones stay in memory only as far as they would
/// in a running node.
///
/// # Errors
/// [`StorageError::Damaged`] if no node can have written this storage.
pub(crate) fn restore(
    now: Instant,
    config: &NodeConfig,
    stored: &Stored,
    journal: &mut dyn Journal,
) -> Result<Restored, StorageError> {
    let (mut log, mut sessionless) = (Log::new(config.membership.clone()), SessionlessDedup::new(config.limits.plain));
    let mut hard_state = stored.hard_state;
    if let Some((info, meta)) = &stored.snapshot {
        let meta = Meta::of(info, Some(meta))?;
        log = meta.log_after(&config.membership);
        sessionless = meta.remembered(now, config.limits.plain);
        // The node may have received the snapshot without having heard of that term.
        if meta.known_in > hard_state.term {
            hard_state = HardState { term: meta.known_in, vote: None };
        }
    }
    let (snapshot_end, (base, base_term)) = (log.last(), stored.log.base());
    if base > snapshot_end {
        let gap =
            format!("the journal begins after entry {base} of term {base_term}, but no snapshot reaches that entry");
        return Err(StorageError::Damaged(gap));
    }
    let mut log = log.with_journal(config.durable);
    // The entries behind the snapshot belong to the same log only if the journal has the last entry
    // of the snapshot too.
    let is_continuous = stored.log.term_at(snapshot_end) == log.term_at(snapshot_end);
    let last = if is_continuous { stored.log.last() } else { snapshot_end };
    // A quorum has executed the entry of each hash. So the node can compare its replay without a
    // leader (protocol.md §7.13).
    let confirmed = stored.hashes.iter().map(|hash| hash.index).rfind(|index| *index <= last).unwrap_or(0);
    let (mut written, retention) = (Growth::default(), &config.limits.retention);
    while log.last() < last {
        let records = journal.read(log.last() + 1, recalled::run_bytes(retention))?;
        if records.is_empty() {
            return Err(StorageError::Damaged(format!("entry {} is missing", log.last() + 1)));
        }
        for record in records {
            let (index, before, current) = (log.last() + 1, log.term_at(log.last()).unwrap_or(0), hard_state.term);
            let record = LogRecord::of_stored(now, index, record)?;
            if record.term < before || record.term > current {
                return Err(StorageError::Damaged(format!(
                    "entry {index} has term {}, but follows one of term {before}; the node is in term {current}",
                    record.term
                )));
            }
            if record.entry.is_request() && record.entry.request.session.is_none() {
                sessionless.ordered(now, &record.entry);
            }
            written.add(&record);
            log.append(record);
        }
        let committed = confirmed.min(log.last());
        if log.may_compact(committed) && !mutated!(JournalKeptInMemory) {
            log.compact(committed, retention);
        }
    }
    log.resume_from(hard_state, confirmed);
    Ok(Restored { log, sessionless, written })
}
