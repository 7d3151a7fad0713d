//! Runs the steps of `cluster replay`, often with a fault.
//!
//! After a fault, the command must either succeed anyway or report a storage error. It must not
//! leave an incomplete backup, and must work when it's repeated.

use std::mem::take;
use std::path::Path;

use hovercraft_archive::{
    Archive, ArchiveError, Executed, History, Observer, Replay, Staging, TableFiles, Target,
    Unsigned,
};
use hovercraft_core::file_system::Files;
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::snapshot::{Opened, SnapshotInfo};
use hovercraft_core::{LogIndex, NodeId, Revocation};
use hovercraft_simulated_disk::{Loss, SimulatedDisk};
use hovercraft_storage::backups::Backup;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::{DIRECTORY, report_failure};
use crate::World;
use crate::engine::{ReadFault, table_files};
use crate::world::{CommandFault, Program};

const OUT: &str = "/out";
/// Injected faults come before this many changes to the table files, or to the new backup.
const TABLE_CHANGES_MAX: u32 = 10;
const BACKUP_CHANGES_MAX: u32 = 30;
/// A table read may fail after up to this many operations.
const OPERATIONS_MAX: u32 = 20;

/// One `cluster replay`, which writes its backup to the disk `out`.
pub(super) struct Command<'a> {
    pub(super) files: &'a Files,
    pub(super) history: &'a History,
    pub(super) target: Target,
    pub(super) program: usize,
    pub(super) has_table_files: bool,
    pub(super) out: SimulatedDisk,
    pub(super) rng: SmallRng,
}

pub(super) struct Replayed {
    pub(super) backup: Backup,
    /// The revocations after the target.
    pub(super) later: Vec<Revocation>,
    pub(super) is_verified: bool,
    pub(super) reads: Reads,
}

impl Command<'_> {
    /// Runs the command, and repeats it if a fault has ended it.
    pub(super) fn run(&mut self, world: &mut World) -> Result<Replayed, ArchiveError> {
        let may_fail = self.rng.random();
        let mut attempt = self.attempt(world, may_fail)?;
        let mut leftovers = Vec::new();
        if attempt.is_none() {
            world.tally_mut().count("archive_replays_failed");
            if self.rng.random() {
                self.out.lose_power(Loss::Random);
            }
            leftovers = self.backups()?;
            attempt = self.attempt(world, false)?;
        }
        let replayed = attempt.expect("only a fault ends an attempt");

        // The command has reported success, so its backup must be durable.
        self.out.lose_power(Loss::Random);
        let expected = [(replayed.backup.info, true)];
        let found = self.backups()?;
        if found != expected || !(leftovers.is_empty() || leftovers == expected) {
            let what = format!("a replay left {leftovers:?}, then {found:?}, not {expected:?}");
            report_failure(world, what);
        }
        Ok(replayed)
    }

    /// Lists the backups in the output directory, and whether each is intact and has a label.
    fn backups(&self) -> Result<Vec<(SnapshotInfo, bool)>, ArchiveError> {
        let files = self.out.files();
        let is_whole = |backup: &Backup| backup.label.is_some() && backup.scrub(&files).is_ok();
        let backups = Backup::list(&files, Path::new(OUT))?;
        Ok(backups.iter().map(|it| (it.info, is_whole(it))).collect())
    }

    /// Runs the command once. Returns `None` if an injected fault has ended it.
    fn attempt(&mut self, world: &World, may_fail: bool) -> Result<Option<Replayed>, ArchiveError> {
        let base = self.history.base_for(self.target)?;
        let mut opened = base.read(self.files)?;
        let table_disk = SimulatedDisk::new(self.rng.random());
        let read_fault = ReadFault::default();
        let mut reads = Reads::default();

        let (disk, changes_max) = if self.has_table_files && self.rng.random() {
            (&table_disk, TABLE_CHANGES_MAX)
        } else {
            (&self.out, BACKUP_CHANGES_MAX)
        };
        if may_fail && self.has_table_files && self.rng.random_ratio(1, 4) {
            reads.bad_sector = Some((self.rng.random_range(0..OPERATIONS_MAX), read_fault.clone()));
        } else if may_fail {
            CommandFault::random(&mut self.rng, changes_max).arm(disk, &mut opened);
        }

        let on_disk = || table_files(&table_disk.files(), Path::new("/"), &read_fault);
        let tables = self.has_table_files.then_some::<&TableFiles<'_>>(&on_disk);
        let result = load(&world.programs()[self.program], &base.path, opened, tables)
            .and_then(|replay| self.finish(world, replay, reads));

        let has_crashed = disk.has_crashed();
        let may_have_struck = may_fail && !disk.has_trap();
        disk.set_trap(None);
        disk.end_process();
        match result {
            _ if has_crashed => Ok(None),
            Err(ArchiveError::Storage(_) | ArchiveError::Restore(_)) if may_have_struck => Ok(None),
            result => result.map(Some),
        }
    }

    /// Executes the entries up to the target, and writes the backup.
    fn finish(
        &self,
        world: &World,
        mut replay: Replay,
        mut reads: Reads,
    ) -> Result<Replayed, ArchiveError> {
        replay.run(self.history, self.target, &Unsigned, &mut reads)?;
        let mut staging = Staging::open(&self.out.files(), Path::new(OUT))?;
        let later = Archive::list(self.files, Path::new(DIRECTORY))?
            .revocations_since(self.history.cluster(), replay.index(), &Unsigned)
            .revoked;
        let settings = replay.settings_with(&later).expect("few keys are revoked");
        let info = replay.save(staging.store(), settings)?;
        Ok(Replayed {
            backup: staging.publish(&info, world.true_time_of_day(), &Unsigned)?,
            later,
            is_verified: replay.verified().is_some(),
            reads,
        })
    }
}

/// Watches the entries that have only reads, and fails a table read on request.
#[derive(Default)]
pub(super) struct Reads {
    /// The number of operations until this fault is set.
    bad_sector: Option<(u32, ReadFault)>,
    pub(super) has_stripped: bool,
    pub(super) first_unstripped: Option<LogIndex>,
    entry_has_write: bool,
    entry_has_bytes: bool,
}

impl Observer for Reads {
    fn executed(&mut self, Executed { operation, .. }: &Executed<'_>) {
        match self.bad_sector.take() {
            Some((0, fault)) => fault.set(true),
            later => self.bad_sector = later.map(|(left, fault)| (left - 1, fault)),
        }

        let entry = &operation.entry;
        self.entry_has_write |= entry.kind != EntryKind::Request || !entry.read_only;
        self.entry_has_bytes |= !operation.body.is_empty();
        if operation.part.is_last {
            match (
                take(&mut self.entry_has_write),
                take(&mut self.entry_has_bytes),
            ) {
                (true, _) => {}
                (false, true) => _ = self.first_unstripped.get_or_insert(operation.index),
                (false, false) => self.has_stripped = true,
            }
        }
    }
}

pub(super) fn load(
    program: &Program,
    path: &Path,
    backup: Opened,
    tables: Option<&TableFiles<'_>>,
) -> Result<Replay, ArchiveError> {
    let versions = program.versions().as_ref().clone();
    Replay::load(
        program.offline_applier(NodeId(1)),
        versions,
        path,
        backup,
        tables,
    )
}
