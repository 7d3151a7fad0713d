//! Replays an archive to chosen entries and times, and checks the resulting backups.

use std::mem::replace;

use hovercraft_archive::{ArchiveError, History, Range, Target};
use hovercraft_core::UnixTime;
use hovercraft_core::file_system::Files;
use hovercraft_core::node::SnapshotMeta;
use hovercraft_core::snapshot::Opened;
use hovercraft_simulated_disk::SimulatedDisk;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use super::replay_command::{Command, Replayed, load};
use super::report_failure;
use crate::World;
use crate::streams::stream;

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
    let seed = rng.random();
    let mut command = Command {
        files,
        history,
        target,
        program,
        has_table_files: rng.random(),
        out: SimulatedDisk::new(seed),
        rng: stream(seed, "replay faults", 0),
    };
    let Replayed {
        backup,
        later,
        is_verified,
        reads,
    } = command.run(world)?;

    let scratch = command.out.files();
    let program = &world.programs()[program];
    let info = backup.info;
    let opened = backup.read(&scratch)?;
    let mut meta = SnapshotMeta::parse(&opened.meta)
        .ok_or_else(|| ArchiveError::Format(backup.path.clone()))?;
    let mut applier = load(program, &backup.path, backup.read(&scratch)?, None)?.into_applier();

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
    if is_verified {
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
