//! Runs `cluster replay` on an archive and checks the resulting backup.

use std::mem::{replace, take};
use std::path::Path;

use hovercraft_archive::{
    Archive, ArchiveError, Executed, History, Observer, Range, Replay, Staging, TableFiles, Target,
    Unsigned,
};
use hovercraft_core::file_system::Files;
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::node::SnapshotMeta;
use hovercraft_core::snapshot::Opened;
use hovercraft_core::{LogIndex, NodeId, UnixTime};
use hovercraft_simulated_disk::SimulatedDisk;
use hovercraft_storage::backups::Backup;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use super::{DIRECTORY, report_failure};
use crate::World;
use crate::engine::{ReadFault, table_files};
use crate::world::Program;

const RANGES_MAX: usize = 4;

/// For up to `RANGES_MAX` ranges, replays to the end, a random entry and a random time.
pub(super) fn check_samples(
    world: &mut World,
    files: &Files,
    history: &History,
    rng: &mut SmallRng,
) {
    for range in history.ranges().sample(rng, RANGES_MAX) {
        check_end_time(world, history, range);

        for index in [range.last, rng.random_range(range.first..=range.last)] {
            // An old binary can only replay entries that it could have executed.
            let newest = world.programs().len() - 1;
            let old_version = world.programs()[0].versions().version();
            let can_use_old_binary = old_version < world.programs()[newest].versions().version()
                && world.checkers().archived().was_executed_by(
                    history.cluster(),
                    index,
                    old_version,
                );
            let program = if can_use_old_binary && rng.random() {
                0
            } else {
                newest
            };

            let target = Target::Entry(index);
            if let Err(error) = replay(world, files, history, target, program, rng) {
                report_if_unexplained(world, history, range, target, &error);
            }
        }

        if let Some(target) = random_time(world, history, range, rng)
            && let Err(error) = replay(
                world,
                files,
                history,
                target,
                world.programs().len() - 1,
                rng,
            )
        {
            report_if_unexplained(world, history, range, target, &error);
        }
    }
}

/// Checks the time that the archiver computed for the last entry of `range` without executing it.
fn check_end_time(world: &mut World, history: &History, range: &Range) {
    let archived = world.checkers().archived();
    if let Some(actual) = archived.time_of_day(history.cluster(), range.last)
        && range.until.is_some_and(|until| until != actual)
    {
        report_failure(world, format!("{range:?} should end at {actual:?}"));
    }
}

/// Replays `history` with binary number `program`, and reports a violation unless the result
/// matches the state at `target`.
pub(super) fn replay(
    world: &mut World,
    files: &Files,
    history: &History,
    target: Target,
    program: usize,
    rng: &mut SmallRng,
) -> Result<Opened, ArchiveError> {
    let program = &world.programs()[program];
    let scratch = SimulatedDisk::new(rng.random()).files();
    let on_disk = || table_files(&scratch, Path::new("/"), &ReadFault::default());
    let tables: Option<&TableFiles<'_>> = if rng.random() { Some(&on_disk) } else { None };

    let mut replay = load(program, files, history.base_for(target)?, tables)?;
    let mut reads = Reads::default();
    replay.run(history, target, &Unsigned, &mut reads)?;
    let mut staging = Staging::open(&scratch, Path::new("/out"))?;
    let later = Archive::list(files, Path::new(DIRECTORY))?
        .revocations_since(history.cluster(), replay.index(), &Unsigned)
        .revoked;
    let settings = replay.settings_with(&later).expect("few keys are revoked");
    let info = replay.save(staging.store(), settings)?;
    let backup = staging.publish(&info, world.true_time_of_day(), &Unsigned)?;

    let opened = backup.read(&scratch)?;
    let mut meta = SnapshotMeta::parse(&opened.meta)
        .ok_or_else(|| ArchiveError::Format(backup.path.clone()))?;
    let mut applier = load(program, &scratch, &backup, None)?.into_applier();

    // The metadata adds the later revocations, but the state has only those up to the target.
    let exact = applier.settings().revoked.clone();
    let stored = replace(&mut meta.settings.revoked, exact.clone());
    if !exact
        .iter()
        .chain(&later)
        .all(|it| it.is_covered_by(&stored))
    {
        let what = format!("a replay stored {stored:?} instead of {exact:?} and {later:?}");
        report_failure(world, what);
    }
    if let Err(violation) =
        world
            .checkers()
            .check_archive_replay(history.cluster(), &meta, &mut applier)
    {
        world.report(violation);
    }

    let time_of = |index| {
        world
            .checkers()
            .archived()
            .time_of_day(history.cluster(), index)
    };
    let is_at_target = match target {
        Target::Entry(index) => meta.index == index,
        Target::Time(time) if meta.index == history.last() => time_of(meta.index) == Some(time),
        Target::Time(time) => {
            time_of(meta.index) <= Some(time) && time_of(meta.index + 1) > Some(time)
        }
    };
    if !is_at_target || info.term != meta.term {
        report_failure(world, format!("a replay to {target:?} produced {info:?}"));
    }

    world.tally_mut().count("archive_replays");
    if replay.verified().is_some() {
        world.tally_mut().count("archive_hashes_matched");
    }
    if let Some(index) = reads.first_unstripped {
        report_failure(world, format!("entry {index} has the bytes of its reads"));
    }
    if reads.has_stripped {
        world.tally_mut().count("archive_stripped_reads");
    }
    Ok(opened)
}

/// Watches the entries that have only reads.
#[derive(Default)]
struct Reads {
    has_stripped: bool,
    first_unstripped: Option<LogIndex>,
    entry_has_write: bool,
    entry_has_bytes: bool,
}

impl Observer for Reads {
    fn executed(&mut self, Executed { operation, .. }: &Executed<'_>) {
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

/// Picks the time of an entry in `range`, or 1 ns earlier. Excludes the last entry's time, which
/// the missing next entry may share.
fn random_time(
    world: &World,
    history: &History,
    range: &Range,
    rng: &mut SmallRng,
) -> Option<Target> {
    let time_of = |index| {
        world
            .checkers()
            .archived()
            .time_of_day(history.cluster(), index)
    };
    let entry_time = time_of(rng.random_range(range.first..=range.last))?;
    let time = UnixTime::from_nanos(
        entry_time
            .as_nanos()
            .saturating_sub(rng.random_range(0..=1)),
    );

    // A base taken before the cluster's clock was set only records when it was written.
    let earliest = if world
        .checkers()
        .archived()
        .has_time_of_day(history.cluster(), range.first)
    {
        time_of(range.first)
    } else {
        range.from
    };
    let is_in_range = earliest <= Some(time) && Some(time) < time_of(range.last);
    is_in_range.then_some(Target::Time(time))
}

fn report_if_unexplained(
    world: &mut World,
    history: &History,
    range: &Range,
    target: Target,
    error: &ArchiveError,
) {
    let archived = world.checkers().archived();
    let is_explained = match error {
        ArchiveError::HashMismatch { .. } => archived.has_damage(),
        ArchiveError::AmbiguousTime(_)
        | ArchiveError::AfterEnd { .. }
        | ArchiveError::NoBase
        | ArchiveError::Gap { .. } => {
            matches!(target, Target::Time(_)) && archived.has_time_gone_back(history.cluster())
        }
        _ => false,
    };
    if !is_explained {
        report_failure(
            world,
            format!("a replay to {target:?} within {range:?} failed: {error}"),
        );
    }
}

fn load(
    program: &Program,
    files: &Files,
    backup: &Backup,
    tables: Option<&TableFiles<'_>>,
) -> Result<Replay, ArchiveError> {
    let versions = program.versions().as_ref().clone();
    Replay::load(
        program.offline_applier(NodeId(1)),
        versions,
        &backup.path,
        backup.read(files)?,
        tables,
    )
}
