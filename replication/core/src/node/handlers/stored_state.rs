//! Snapshots, WAL reads and state comparison between replicas.
//!
//! See docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins and
//! docs/internals/protocol/divergence.md#replicas-that-differ.

use super::elections::transfer_leadership;
use super::replication;
use crate::applier::digests::StateDigest;
use crate::id::LogIndex;
use crate::message::Message;
use crate::node::context::context;
use crate::node::parts::Parts;
use crate::node::roles::follower::Follower;
use crate::node::snapshots::Meta;
use crate::snapshot::{Sealed, SnapshotInfo, SnapshotStoreEvent};
use crate::storage::{StorageError, StoredRecord};

/// Dispatches the completion of a snapshot, WAL or scrub operation.
pub(crate) fn handle_event(parts: &mut Parts, event: SnapshotStoreEvent) {
    let now = parts.now;
    let execution = &parts.execution;
    let cx = context!(parts);
    match event {
        SnapshotStoreEvent::Saving(bytes) => parts.snapshots.handle_saving(bytes),
        SnapshotStoreEvent::Saved {
            info,
            growth,
            state_len,
        } => {
            parts
                .snapshots
                .handle_saved(now, info, growth, state_len, cx.out);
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
        SnapshotStoreEvent::NotFound { to, id, number } => {
            parts.snapshots.refuse_chunk(to, id, number, cx)
        }
        SnapshotStoreEvent::Unreadable {
            to,
            id,
            number,
            error,
        } => {
            parts.snapshots.handle_damaged(id, &error, cx.out);
            parts.snapshots.refuse_chunk(to, id, number, cx);
        }
        SnapshotStoreEvent::Scrubbed(id, result) => {
            parts.scrubber.finish_step(now);
            if let Err(error) = result {
                parts.snapshots.handle_damaged(id, &error, cx.out);
            }
        }
        SnapshotStoreEvent::TablesScrubbed(is_last) => {
            parts.scrubber.handle_tables_step(now, is_last)
        }
        SnapshotStoreEvent::WalScrubbed(result) => handle_wal_scrubbed(parts, result),
        SnapshotStoreEvent::WalRead(first, read) => handle_wal_read(parts, first, read),
        SnapshotStoreEvent::Received { number, received } => parts
            .transfer
            .handle_written(number, received, execution, cx),
        SnapshotStoreEvent::NotReceived(info) => {
            parts
                .transfer
                .handle_out_of_space(now, info, parts.snapshots.disk(), cx.out)
        }
        SnapshotStoreEvent::Sealed {
            sealed: Sealed::Complete(info),
            meta,
        } => {
            finish_transfer(parts, info, |parts| {
                let meta = Meta::parse_for_snapshot(&info, meta.as_deref())?;
                install_snapshot(parts, info, &meta);
                Ok(())
            });
        }
        SnapshotStoreEvent::Sealed { sealed, .. } => {
            parts.transfer.handle_not_sealed(sealed, execution, cx)
        }
        SnapshotStoreEvent::Installed(info) => {
            parts.execution.handle_installed(info.index);
            // After a panic, the service restarts from an earlier snapshot, and the applied index
            // must not go back with it.
            if info.index > parts.execution.applied() {
                replication::handle_applied(parts, now, info.index);
            }
        }
    }
}

/// `Ok(true)` means that the scrub has reached the end of the WAL.
fn handle_wal_scrubbed(parts: &mut Parts, result: Result<bool, StorageError>) {
    match result {
        Ok(false) => parts.scrubber.finish_step(parts.now),
        Ok(true) => parts.scrubber.finish_pass(parts.now, &mut parts.out),
        Err(error) => {
            parts.scrubber.finish_pass(parts.now, &mut parts.out);
            replace_wal(parts, &error);
        }
    }
}

/// Passes WAL records to the part that requested them, and replaces the WAL if the read failed.
fn handle_wal_read(
    parts: &mut Parts,
    first: LogIndex,
    read: Result<Vec<StoredRecord>, StorageError>,
) {
    let result = if parts.repair_source.is_awaiting_read(first) {
        parts.repair_source.handle_read(read, context!(parts))
    } else {
        parts.log_reader.handle_read(
            parts.now,
            first,
            read,
            &mut parts.replica,
            &parts.execution,
            &mut parts.out,
        )
    };
    if let Err(error) = result {
        replace_wal(parts, &error);
    }

    parts.bodies.answer_deferred(context!(parts));
}

/// Registers a fully received snapshot and runs `install`, stopping the node if that fails.
pub(super) fn finish_transfer(
    parts: &mut Parts,
    info: SnapshotInfo,
    install: impl FnOnce(&mut Parts) -> Result<(), StorageError>,
) {
    parts.transfer.finish(parts.now, &mut parts.out);
    parts.snapshots.register(parts.now, info);
    if let Err(error) = install(parts) {
        parts.out.stop(error.into());
    }
    parts
        .snapshots
        .remove_unused(parts.now, &parts.execution, &mut parts.out);
}

fn replace_wal(parts: &mut Parts, error: &StorageError) {
    let last = parts.replica.raft().log().last();
    let needs_new_segment = parts
        .snapshots
        .handle_damaged_wal(last, error, &mut parts.out);
    if needs_new_segment {
        parts.replica.start_wal_segment();
    }
}

/// Installs a received snapshot, unless it is outdated or unusable or this node is the leader.
fn install_snapshot(parts: &mut Parts, info: SnapshotInfo, meta: &Meta) {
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
    // During the download, we may have been elected or have caught up from the log, which must then
    // stay. A diverged node can still use a snapshot before its commit index, because
    // `Execution::repair_state` finds it in the catalog.
    if raft.is_leader() || index <= raft.commit() || !is_usable {
        tracing::debug!(
            node = %parts.config.me.node(),
            index,
            commit = raft.commit(),
            is_usable,
            "keeping the log instead of installing the snapshot"
        );
        out.counters_mut().snapshots_outdated += 1;
        return;
    }

    if raft.log().term_at(index) == Some(term) {
        guard!("install-over-matching-log");
        // Keep the log, because entries after the snapshot may have been acknowledged and counted.
        out.counters_mut().snapshots_outdated += 1;
        let node = parts.config.me.node();
        tracing::debug!(%node, index, "the log already has the snapshot's last entry");
        parts.step(|raft| raft.commit_known(index, meta.known_in));
        return;
    }
    if !parts.execution.can_execute(&meta.settings.service, out) {
        guard!("install-of-unfit-service");
        return;
    }

    replace_state(parts, info, meta);
}

/// Replaces the log and the replicated state with a snapshot.
fn replace_state(parts: &mut Parts, info: SnapshotInfo, meta: &Meta) {
    let SnapshotInfo {
        index, term, len, ..
    } = info;
    let out = &mut parts.out;
    tracing::info!(node = %parts.config.me.node(), index, term, len, "installed snapshot");
    out.counters_mut().snapshots_installed += 1;

    // Requeue only the requests appended since startup. Earlier ones may predate anything a leader
    // remembers, so ordering them again could execute them twice.
    let last = parts.replica.raft().log().last();
    let appended_since_startup = last.saturating_sub(parts.execution.replace_log(index));
    let log = meta.log_after(&parts.config.membership);
    let replaced = parts.replica.restore(log, meta.known_in);
    out.counters_mut().entries_replaced += replaced.len() as u64;

    let remembered = meta.to_sessionless_dedup(parts.now, parts.config.limits.sessionless);
    guard!(
        "put-back-from-before-restart",
        replaced.len() as u64 > appended_since_startup
    );
    let requeued = replaced.into_iter().take(appended_since_startup as usize);
    parts.bodies.restore(parts.now, remembered, requeued, out);
    parts.follower.drop_pending();
    parts.snapshots.handle_log_replaced();

    verify!(
        parts.bodies.unordered().len() as u64 <= appended_since_startup
            && parts.bodies.missing_count() == 0,
        "a snapshot may contain any request, so only those of replaced entries stay unordered"
    );

    parts
        .execution
        .install(info, parts.replica.raft().log(), out);
    parts.process_raft_output();
    // An ordinary acknowledgement would claim that our log matches the leader's. But the snapshot
    // may come from a later term, so the leader has to check its last entry.
    if let Some((leader, installed)) = Follower::installed_message(parts.raft()) {
        parts
            .replica
            .send_when_persisted(leader, installed, &mut parts.out);
    }
}

/// Checks a new state hash against the one stored before the restart, and shares it with the other
/// members.
pub(crate) fn handle_digest(parts: &mut Parts, digest: StateDigest) {
    let cx = context!(parts);
    let newest_snapshot = parts.snapshots.newest_started_index();
    if let Some(index) = parts
        .execution
        .check_replay(cx.now, digest, newest_snapshot, cx.out)
    {
        parts.snapshots.request_snapshot(index);
    }

    let members = parts.peers.members();
    if parts.execution.share_digest(digest, members, cx) {
        compare_state_hashes(parts);
    }
}

/// Compares the replicas' state hashes, and stores ours if a quorum confirms it or if this replica
/// keeps its state despite the quorum.
pub(super) fn compare_state_hashes(parts: &mut Parts) {
    let newest_snapshot = parts.snapshots.newest_started_index();
    if let Some(hash) = parts
        .execution
        .judge_state(newest_snapshot, context!(parts))
    {
        let updates = parts.peers.take_storage_updates();
        parts.replica.store_hash(hash, &updates);
    }

    if parts.execution.take_state_to_set_aside() {
        let cx = context!(parts);
        parts
            .snapshots
            .set_aside(&parts.execution, &parts.bodies, cx);
    }
}

/// Hands over leadership, if held, and fetches a snapshot to replace a diverged state.
pub(super) fn repair_diverged_state(parts: &mut Parts) {
    let now = parts.now;
    let applied = parts.execution.applied();
    if let Some(leader) = &parts.leader {
        if leader.has_no_follower_ahead(now, applied, parts.raft())
            && parts.execution.cancel_adoption(&mut parts.out)
        {
            return;
        }
        let successor = leader.successor_after_divergence(now, applied, parts.raft());
        transfer_leadership(parts, successor);
    }

    let snapshots = parts.snapshots.fetchable();
    let Some(min_index) = parts.execution.repair_state(snapshots, context!(parts)) else {
        return;
    };
    // The leader's state has been chosen, and the other members may hold a different one.
    // The transfer always adds the leader to its sources.
    let sources = if parts.execution.divergence().is_deferring() {
        &[]
    } else {
        parts.peers.sources()
    };
    parts
        .transfer
        .fetch_for_divergence(now, min_index, sources, parts.replica.raft());
}

/// Expires the holds of other nodes, and renews this node's hold on their logs.
pub(super) fn tick(parts: &mut Parts) {
    let cx = context!(parts);
    parts.snapshots.tick(cx.now, &parts.execution, cx.out);

    let disk = parts.snapshots.disk();
    if let Some(hold) = parts.transfer.tick(disk, &parts.execution, cx) {
        // Not only the source and the leader, because any member may lead when the download ends.
        for member in parts.peers.sources() {
            cx.send(member.node(), &Message::Hold(hold));
        }
    }
}
