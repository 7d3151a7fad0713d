//! Freezes the replicated state for a snapshot, and replaces it with a saved or the initial one.

use std::io::Read;
use std::sync::Arc;

use super::frozen::{Head, StoreVersion};
use super::{Applier, Effect, Frozen, Unavailable, frozen};
use crate::Format;
use crate::checkpoint::stream;
use crate::checkpoint::stream::Destination;
use crate::restore::RestoreError;
use crate::service::table::ByteTable;
use crate::service::{Descriptor, Machine, Rules, SnapshotView};
use crate::snapshot::SnapshotInfo;

impl Applier {
    /// Captures the replicated state so that another thread can write it as a snapshot.
    ///
    /// Panics after an earlier error, or unless [`is_at_index`](Self::is_at_index).
    pub fn freeze(&self) -> Frozen {
        assert!(
            self.health.is_healthy(),
            "there is no state to snapshot after an error"
        );
        assert!(
            self.is_at_index(),
            "cannot snapshot with scheduled work pending or in the middle of a bundle"
        );

        // Without a disk, only a snapshot can bring the state to a restarted node. A build with a
        // flaw must then write whatever still decodes, or its cluster could never replace it.
        let is_lenient = self.store().is_none() && !self.settings().has_format_2();
        let _rules = is_lenient.then(|| Rules::enter(Format::FIRST));
        self.replicated.freeze(StoreVersion {
            growth: self.table_growth,
            generation: self.store().map_or(0, |store| store.generation()),
        })
    }

    /// Serializes the current state as a snapshot.
    ///
    /// Panics like [`Applier::freeze`], and if the service fails to write its state.
    pub fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        Box::new(self.freeze())
            .write(&mut bytes)
            .expect("writing to a vector cannot fail");
        bytes
    }

    /// Replaces the replicated state with a snapshot, which must extend to the end of `from`.
    ///
    /// Some [`RestoreError`]s leave the state unspecified. The node must then stop, because further
    /// calls panic.
    pub fn restore(&mut self, from: &mut dyn Read) -> Result<(), RestoreError> {
        let (tables, version) = frozen::read_tables(from, &self.table_destination)?;
        // The tables on disk belong to the state that is being replaced, so the next checkpoint
        // must not build on them.
        if let Some(store) = self.store() {
            store.detach();
        }
        self.restore_with(tables, (version, from))
    }

    /// Like [`restore`](Self::restore), for a state whose tables are already on disk and need not
    /// be read.
    ///
    /// `info` must identify the newest checkpoint, or a snapshot that the store
    /// [has](crate::checkpoint::Store::has).
    /// Panics if there is no checkpoint.
    pub fn resume(&mut self, info: &SnapshotInfo) -> Result<(), RestoreError> {
        let store = Arc::clone(self.store().expect("only a durable node has checkpoints"));
        let (tables, mut rest) = store.resume(info.id)?;
        let version = crate::restore::read_array(&mut rest).map(u16::from_be_bytes);
        let restored = version.and_then(|version| self.restore_with(tables, (version, &mut rest)));
        // If the file couldn't be read, report that rather than the error it caused.
        restored.map_err(|error| store.check().err().map_or(error, RestoreError::from))
    }

    fn restore_with(
        &mut self,
        tables: Vec<ByteTable>,
        (version, from): (u16, &mut dyn Read),
    ) -> Result<(), RestoreError> {
        self.assert_usable();
        // This comes before the replicated state is modified, so that a stale or incompatible
        // snapshot doesn't destroy it.
        let head = Head::read((version, from), self.applied(), |service| {
            self.replicated.check_compatible(service)
        })?;

        self.drop_waiting_reads(Unavailable::Restoring);
        self.report_new_state();
        let recount_tables = stream::recounter(&tables, &self.table_destination);
        // The node only takes a checkpoint once the tables have grown, so restored ones have to
        // count as growth.
        if !tables.is_empty() {
            self.table_growth += 1;
        }

        let _metered = self.meter.enter();
        let handles = Vec::from_iter(tables.iter().map(ByteTable::downgrade));
        let restored = self.replicated.restore(head, (tables, from));
        // Only now, because the idempotency keys' tables exempt themselves as they are restored.
        for table in handles.iter().filter_map(|table| table.upgrade()) {
            table.attach_to_meter();
        }
        recount_tables();

        self.health.record_restore(restored.is_ok());
        self.calls
            .follow_version(self.replicated.service(), self.replicated.applied());
        // The snapshot may cover a settings entry that we never executed. With an old `reply_max`,
        // we would cache other replies than our peers and diverge.
        if !mutated!(RestoredSettingsIgnored) {
            self.reply_writer.apply_settings(self.replicated.settings());
        }
        if restored.is_ok() {
            tracing::debug!(
                index = self.applied(),
                version = self.settings().service_version(),
                sessions = self.sessions().len(),
                is_trial = matches!(self.table_destination, Destination::TrialLoad),
                "restored the state"
            );
        }
        restored
    }

    /// Dry-runs the upgrade of the restored state to `to`, which this build must support.
    pub fn try_upgrade(mut self, to: &Descriptor) -> Result<(), String> {
        self.replicated.change_version(to)
    }

    /// Checks that `restore` succeeds on this new applier, and returns the service in its initial
    /// state.
    ///
    /// The check is skipped if the service can't be reset, for example because a field's
    /// deserializer rejects its default value.
    pub fn try_snapshot(
        mut self,
        restore: impl FnOnce(&mut Self) -> Result<(), RestoreError>,
    ) -> Result<Box<dyn Machine>, RestoreError> {
        if self.replicated.reset().is_ok() {
            restore(&mut self)?;
            self.replicated.reset().map_err(RestoreError::Service)?;
        }
        Ok(self.replicated.into_service())
    }

    /// Returns to the initial state, so that the log can be replayed after a service panic.
    pub(super) fn reset(&mut self) -> Effect {
        tracing::debug!(
            applied = self.applied(),
            halted = self.halted(),
            "resetting the service to its initial state"
        );
        self.drop_waiting_reads(Unavailable::CatchingUp);
        if let Err(error) = self.replicated.reset() {
            tracing::error!(
                error,
                "failed to reset the service to its initial state; restart this node"
            );
            return Effect::Halted;
        }

        self.reply_writer.apply_settings(self.replicated.settings());
        self.calls.follow_version(self.replicated.service(), 0);
        self.health.reset();
        self.pipeline.reset();
        Effect::Settings
    }
}
