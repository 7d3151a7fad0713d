//! Handlers for a node that is repairing its storage. It neither votes nor executes, and appears
//! down to clients. See docs/internals/protocol/repair.md.

use super::{commands, messages, stored_state};
use crate::id::MemberId;
use crate::message::Message;
use crate::node::admin::changes::Change;
use crate::node::context::context;
use crate::node::output::CommandError;
use crate::node::output::deadline::Deadline;
use crate::node::parts::Parts;
use crate::node::recovery::repair::Repair;
use crate::snapshot::{Sealed, SnapshotStoreEvent};

pub(crate) fn handle_message(
    parts: &mut Parts,
    repair: &mut Repair,
    from: MemberId,
    message: Message,
) {
    match message {
        Message::RepairFetch(fetch) => {
            parts
                .repair_source
                .handle_fetch(from, fetch, Some(repair.stored()), context!(parts));
        }
        Message::RepairReply(reply) => {
            repair.handle_reply(parts.now, from, reply, &mut parts.replica, &mut parts.out)
        }
        other => messages::handle_snapshot_transfer(parts, from, other),
    }
}

pub(crate) fn handle_snapshot_store(
    parts: &mut Parts,
    repair: &mut Repair,
    event: SnapshotStoreEvent,
) {
    match event {
        SnapshotStoreEvent::WalRead(first, read) if parts.repair_source.is_awaiting_read(first) => {
            _ = parts.repair_source.handle_read(read, context!(parts));
        }
        SnapshotStoreEvent::WalRead(first, read) => {
            repair.handle_read(parts.now, first, read, &mut parts.out)
        }
        SnapshotStoreEvent::Sealed {
            sealed: Sealed::Complete(info),
            meta,
        } => {
            stored_state::finish_transfer(parts, info, |parts| {
                repair.handle_snapshot(parts.now, info, meta.unwrap_or_default())
            });
        }
        other => stored_state::handle_event(parts, other),
    }
}

pub(crate) fn next_timeout(parts: &Parts, repair: &Repair) -> Deadline {
    Deadline::NEVER
        .or_earlier(Some(parts.next_tick), "tick")
        .or_earlier(repair.next_due(), "retry fetching a damaged entry")
        .or_earlier(parts.transfer.next_due(), "retry fetching a snapshot")
}

pub(crate) fn handle_timeout(parts: &mut Parts) {
    if parts.now >= parts.next_tick {
        parts.next_tick = parts.now + parts.config.timing.tick;
        // A repairing node has no followers that could fall silent.
        let is_silent = |_| false;
        parts
            .peers
            .tick(parts.now, is_silent, &mut parts.replica, &mut parts.out);
        parts.repair_source.tick(parts.now);
        stored_state::tick(parts);
        parts.process_raft_output();
    }
    parts.transfer.advance(&parts.execution, context!(parts));
}

pub(crate) fn apply_change(
    parts: &mut Parts,
    repair: &mut Repair,
    change: &Change,
) -> Result<(), CommandError> {
    parts.leave_fast_path();
    match change {
        Change::Recover(_) => repair.abandon(),
        _ => Err(CommandError::Damaged(repair.needed_index())),
    }
}

/// Returns whether the repair is complete.
pub(crate) fn process_batch(parts: &mut Parts, repair: &mut Repair) -> bool {
    let is_complete = repair.advance(
        parts.now,
        &parts.peers,
        &parts.replica,
        &mut parts.transfer,
        &mut parts.out,
    );
    if is_complete {
        return true;
    }

    parts
        .snapshots
        .advance(&parts.execution, &parts.bodies, context!(parts));
    // No compaction, because the WAL must stay intact during a repair.
    parts
        .replica
        .persist(None, parts.snapshots.wal_mut(), &mut parts.out);
    parts.observe_load(None);
    false
}

pub(crate) fn finish(parts: &mut Parts, repair: Repair) {
    let continues_alone = repair.is_abandoned();
    let (restored, stored) = repair.finish(&mut parts.out);
    parts.resume(restored, stored);
    if continues_alone {
        // The operator is waiting for this node to report itself as the only member.
        commands::try_change(parts, |changes| changes.recover());
    }
}
