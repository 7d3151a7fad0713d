//! A node that repairs the damage that it has found at its start
//! (docs/internals/protocol/restart.md). It neither votes nor executes, and to clients it is down.

use super::{commands, messages, snapshot_store};
use crate::id::MemberId;
use crate::message::Message;
use crate::node::admin::changes::Change;
use crate::node::context::context;
use crate::node::output::CommandError;
use crate::node::output::deadline::Deadline;
use crate::node::parts::Parts;
use crate::node::recovery::repair::Repair;
use crate::snapshot::{Sealed, SnapshotStoreEvent};

/// Handles the message of the member `from`.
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
        other => messages::handle_transfer(parts, from, other),
    }
}

/// Handles a report of the snapshot store.
pub(crate) fn handle_snapshot_store(
    parts: &mut Parts,
    repair: &mut Repair,
    event: SnapshotStoreEvent,
) {
    match event {
        SnapshotStoreEvent::JournalRead(first, read) if parts.repair_source.awaits(first) => {
            _ = parts.repair_source.handle_read(read, context!(parts));
        }
        SnapshotStoreEvent::JournalRead(first, read) => {
            repair.handle_read(parts.now, first, read, &mut parts.out)
        }
        SnapshotStoreEvent::Sealed {
            sealed: Sealed::Whole(info),
            meta,
        } => {
            snapshot_store::take_snapshot(parts, info, |parts| {
                repair.handle_snapshot(parts.now, info, meta.unwrap_or_default())
            });
        }
        other => snapshot_store::handle(parts, other),
    }
}

/// Returns the earliest timer of the repair.
pub(crate) fn next_timeout(parts: &Parts, repair: &Repair) -> Deadline {
    Deadline::NEVER
        .or(Some(parts.next_tick), "tick")
        .or(repair.next_due(), "ask again for a damaged entry")
        .or(parts.transfer.next_due(), "ask again for a snapshot")
}

/// Handles the due timers of a node that is repairing the damaged data which it found at startup.
pub(crate) fn handle_timeout(parts: &mut Parts) {
    if parts.now >= parts.next_tick {
        parts.next_tick = parts.now + parts.config.timing.tick;
        parts
            .peers
            .tick(parts.now, |_| false, &mut parts.replica, &mut parts.out);
        parts.repair_source.tick(parts.now);
        snapshot_store::tick(parts);
        parts.advance();
    }
    parts.transfer.advance(&parts.execution, context!(parts));
}

/// Carries out an operator's recovery command, which abandons the repair of the storage. Refuses
/// all other changes.
pub(crate) fn carry_out(
    parts: &mut Parts,
    repair: &mut Repair,
    change: &Change,
) -> Result<(), CommandError> {
    parts.unsettle();
    match change {
        Change::Recover(_) => repair.give_up(),
        _ => Err(CommandError::Damaged(repair.position())),
    }
}

/// Advances the repair of this node's damaged storage, using the inputs received since the last
/// call. Returns whether the repair is complete.
pub(crate) fn settle(parts: &mut Parts, repair: &mut Repair) -> bool {
    if repair.advance(
        parts.now,
        &parts.peers,
        &parts.replica,
        &mut parts.transfer,
        &mut parts.out,
    ) {
        return true;
    }
    parts
        .snapshots
        .advance(&parts.execution, &parts.bodies, context!(parts));
    // The journal must stay as it is during a repair, so nothing is compacted.
    parts
        .replica
        .persist(None, parts.snapshots.wal_mut(), &mut parts.out);
    parts.observe_load(None);
    false
}

/// Resumes normal operation with the repaired log, once the repair of the storage has ended.
pub(crate) fn finish(parts: &mut Parts, repair: Repair) {
    let continues_alone = repair.is_given_up();
    let (restored, stored) = repair.finish(&mut parts.out);
    parts.resume(restored, stored);
    if continues_alone {
        // The operator waits until this node reports itself as the only member.
        commands::try_change(parts, |changes| changes.recover());
    }
}
