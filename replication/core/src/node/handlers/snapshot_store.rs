//! Snapshots, reads from the journal, and the comparison of the state with other replicas
//! (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins,
//! docs/internals/protocol/divergence.md#replicas-that-differ).

use super::elections::hand_over;
use super::replication;
use crate::applier::digests::StateDigest;
use crate::message::Message;
use crate::node::context::context;
use crate::node::parts::Parts;
use crate::node::roles::follower::Follower;
use crate::node::snapshots::Meta;
use crate::snapshot::{Sealed, SnapshotInfo, SnapshotStoreEvent};
use crate::storage::StorageError;

/// Handles a report of the snapshot store, or of the applier about a snapshot.
pub(crate) fn handle(parts: &mut Parts, event: SnapshotStoreEvent) {
    let now = parts.now;
    let execution = &parts.execution;
    let cx = context!(parts);
    match event {
        SnapshotStoreEvent::Saving(bytes) => parts.snapshots.handle_saving(bytes),
        SnapshotStoreEvent::Saved { info, growth } => {
            parts.snapshots.handle_saved(now, info, growth, cx.out);
            parts.snapshots.remove_unused(now, execution, cx.out);
        }
        SnapshotStoreEvent::NotSaved(error) => parts.snapshots.handle_not_saved(now, error, cx.out),
        SnapshotStoreEvent::Exporting(bytes) => parts.snapshots.handle_exporting(bytes, cx.out),
        SnapshotStoreEvent::Exported(info) => {
            parts.snapshots.handle_exported(now, info, cx.out);
            parts.snapshots.remove_unused(now, execution, cx.out);
        }
        SnapshotStoreEvent::Read { to, info, chunk } => {
            parts.snapshots.send_chunk(to, info, chunk, execution, cx)
        }
        SnapshotStoreEvent::NotHere { to, id, .. } => parts.snapshots.refuse_chunk(to, id, cx),
        SnapshotStoreEvent::Unreadable { to, id, error } => {
            parts.snapshots.handle_damaged(id, &error, cx.out);
            parts.snapshots.refuse_chunk(to, id, cx);
        }
        SnapshotStoreEvent::Scrubbed(id, result) => {
            parts.scrubber.handle_step(now, false, cx.out);
            result.unwrap_or_else(|error| parts.snapshots.handle_damaged(id, &error, cx.out));
        }
        SnapshotStoreEvent::TablesScrubbed(last) => {
            parts.scrubber.handle_tables_step(now, last, cx.out)
        }
        SnapshotStoreEvent::JournalScrubbed(result) => {
            parts.scrubber.handle_step(now, result != Ok(false), cx.out);
            result
                .map(drop)
                .unwrap_or_else(|error| replace_journal(parts, &error));
        }
        SnapshotStoreEvent::JournalRead(first, read) => {
            let taken = if parts.repair_source.awaits(first) {
                parts.repair_source.handle_read(read, cx)
            } else {
                parts.log_reader.handle_read(
                    now,
                    first,
                    read,
                    &mut parts.replica,
                    execution,
                    &mut parts.out,
                )
            };
            taken.unwrap_or_else(|error| replace_journal(parts, &error));
            parts.bodies.answer_deferred(context!(parts));
        }
        SnapshotStoreEvent::Received { number, received } => parts
            .transfer
            .handle_written(number, received, execution, cx),
        SnapshotStoreEvent::NotReceived(info) => {
            parts
                .transfer
                .handle_no_room(now, info, parts.snapshots.disk(), cx.out)
        }
        SnapshotStoreEvent::Sealed {
            sealed: Sealed::Whole(info),
            meta,
        } => {
            take_snapshot(parts, info, |parts| {
                Meta::of(&info, meta.as_deref()).map(|meta| continue_from(parts, info, &meta))
            });
        }
        SnapshotStoreEvent::Sealed { sealed, .. } => {
            parts.transfer.handle_not_sealed(sealed, execution, cx)
        }
        SnapshotStoreEvent::Installed(info) => {
            parts.execution.handle_installed(info.index);
            if info.index > parts.execution.applied() {
                replication::handle_applied(parts, now, info.index);
            }
        }
    }
}

/// Finishes the download of the snapshot `info`, which has arrived completely, and adds it to the
/// node's snapshots. Then calls `use_it`, the caller's action on the new snapshot, and stops the
/// node if that fails.
pub(super) fn take_snapshot(
    parts: &mut Parts,
    info: SnapshotInfo,
    use_it: impl FnOnce(&mut Parts) -> Result<(), StorageError>,
) {
    parts.transfer.finish(parts.now, &mut parts.out);
    parts.snapshots.keep(parts.now, info);
    use_it(parts).unwrap_or_else(|error| parts.out.stop(error.into()));
    parts
        .snapshots
        .remove_unused(parts.now, &parts.execution, &mut parts.out);
}

/// Handles damage in the journal: starts the journal afresh, and arranges for a snapshot to replace
/// its contents so far.
fn replace_journal(parts: &mut Parts, error: &StorageError) {
    if parts.snapshots.handle_damaged_journal(
        parts.replica.raft().log().last(),
        error,
        &mut parts.out,
    ) {
        parts.replica.start_journal_afresh();
    }
}

/// Installs a snapshot that this node has received, unless the node leads, has committed that far,
/// or may not use the snapshot. If the log already has the snapshot's last entry, the node only
/// commits up to that entry.
fn continue_from(parts: &mut Parts, info: SnapshotInfo, meta: &Meta) {
    let SnapshotInfo { index, term, .. } = info;
    let raft = parts.replica.raft();
    let out = &mut parts.out;
    let divergence = parts.execution.divergence();
    let is_usable = !divergence.is_repair_held() && index >= divergence.trusted_from();
    guard!(
        "install-on-leader",
        raft.is_leader() && index > raft.commit() && is_usable
    );
    guard!(
        "install-behind-commit",
        !raft.is_leader() && index <= raft.commit() && is_usable
    );
    guard!(
        "install-untrusted-snapshot",
        !raft.is_leader() && index > raft.commit() && !is_usable
    );
    if raft.is_leader() || index <= raft.commit() || !is_usable {
        return out.counters_mut().snapshots_outdated += 1;
    }
    if raft.log().term_at(index) == Some(term) {
        guard!("install-over-matching-log");
        // The log has the last entry of the snapshot already, so it stays as it is. The entries
        // behind that may have been acknowledged and counted, and must not be lost.
        out.counters_mut().snapshots_outdated += 1;
        return parts.step(|raft| raft.commit_known(index, meta.known_in));
    }
    if !parts.execution.can_execute(&meta.settings.service, out) {
        guard!("install-of-unfit-service");
        return;
    }
    tracing::info!(node = %parts.config.me.node(), index, term, len = info.len, "goes on from a snapshot");
    out.counters_mut().snapshots_installed += 1;
    // Entries from before this process started were mostly executed long ago. They may be older
    // than anything that a leader remembers, so ordering them again could execute them twice.
    let own = raft
        .log()
        .last()
        .saturating_sub(parts.execution.replace_log(index));
    let replaced = parts
        .replica
        .restore(meta.log_after(&parts.config.membership), meta.known_in);
    out.counters_mut().entries_replaced += replaced.len() as u64;
    let remembered = meta.remembered(parts.now, parts.config.limits.plain);
    guard!("put-back-from-before-restart", replaced.len() as u64 > own);
    parts.bodies.restore(
        parts.now,
        remembered,
        replaced.into_iter().take(own as usize),
        out,
    );
    parts.follower.drop_pending();
    parts.snapshots.log_replaced();
    verify!(
        parts.bodies.unordered().len() as u64 <= own && parts.bodies.missing() == 0,
        "after a snapshot, which may contain any request, only those of replaced entries wait"
    );
    parts
        .execution
        .install(info, parts.replica.raft().log(), out);
    parts.advance();
    if let Some((leader, installed)) = Follower::installed(parts.raft()) {
        parts.replica.promise(leader, installed, &mut parts.out);
    }
}

/// Handles a hash of this replica's state.
pub(crate) fn handle_digest(parts: &mut Parts, digest: StateDigest) {
    let cx = context!(parts);
    if let Some(index) =
        parts
            .execution
            .check_replay(cx.now, digest, parts.snapshots.newest_begun(), cx.out)
    {
        parts.snapshots.want(index);
    }
    if parts
        .execution
        .share_digest(digest, parts.peers.members(), cx)
    {
        judge_state(parts);
    }
}

/// Compares the members' hashes of the replicated state. Stores this replica's hash if a quorum has
/// confirmed it, or if the replica keeps its state although a quorum disagrees.
pub(super) fn judge_state(parts: &mut Parts) {
    if let Some(hash) = parts
        .execution
        .judge_state(parts.snapshots.newest_begun(), context!(parts))
    {
        parts
            .replica
            .store_hash(hash, &parts.peers.take_storage_news());
    }
}

/// Transfers leadership if this node leads, and fetches a fresh state, because this replica's state
/// has diverged.
pub(super) fn repair_state(parts: &mut Parts) {
    let now = parts.now;
    let own = parts.execution.applied();
    hand_over(
        parts,
        parts
            .leader
            .as_ref()
            .and_then(|leader| leader.abdicate(now, own, parts.raft())),
    );
    if let Some(min) = parts
        .execution
        .repair_state(parts.snapshots.kept(), context!(parts))
    {
        let followers = if parts.execution.divergence().defers() {
            &[]
        } else {
            parts.peers.sources()
        };
        parts
            .transfer
            .fetch(now, min, followers, parts.replica.raft());
    }
}

/// Expires what this node keeps for others, and renews its own hold on their logs.
pub(super) fn tick(parts: &mut Parts) {
    let cx = context!(parts);
    parts.snapshots.tick(cx.now, &parts.execution, cx.out);
    if let Some(hold) = parts
        .transfer
        .tick(parts.snapshots.disk(), &parts.execution, cx)
    {
        for member in parts.peers.sources() {
            cx.send(member.node(), &Message::Hold(hold));
        }
    }
}
