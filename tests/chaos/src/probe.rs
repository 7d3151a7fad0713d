//! Finds out from `/proc` what a node is doing, so that the binary under test needs no hooks.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use super::group::Node;
use super::schedule::Moment;

/// One look at a node. Creating it does the slow part, so that [`Self::moments`] is up to date.
#[derive(Default)]
pub(super) struct Probe {
    /// Recovery or a transfer, which last long compared with a look.
    phase: Option<Moment>,
    /// The `stat` files of the threads that write checkpoints and merges.
    threads: Vec<(Moment, PathBuf)>,
}

impl Probe {
    pub(super) fn new(node: &Node) -> Self {
        let (Some(pid), Some(machine)) = (node.process.pid(), &node.machine) else {
            return Self::default();
        };
        let list = |name: &str| {
            let entries = fs::read_dir(format!("/proc/{pid}/{name}"));
            let entries = entries.into_iter().flatten().flatten();
            entries.map(|entry| entry.path())
        };

        let open: BTreeSet<PathBuf> = list("fd")
            .filter_map(|descriptor| fs::read_link(descriptor).ok())
            .filter(|path| path.starts_with(machine.data()))
            .collect();
        let is_tables = |path: &&PathBuf| path.extension().is_some_and(|end| end == "tables");
        let phase = if node.lost.is_some() || open.is_empty() {
            None
        } else if !node.process.has_started {
            Some(Moment::Recovery)
        } else {
            // A snapshot is received into a second directory, and an engine keeps its own open.
            (open.iter().filter(is_tables).count() > 1).then_some(Moment::Transfer)
        };

        let classify = |thread: PathBuf| {
            let name = fs::read_to_string(thread.join("comm")).ok()?;
            let moment = match name.trim_end() {
                "compaction" => Moment::Merge,
                name if name.ends_with("-checkpoint") => Moment::Checkpoint,
                _ => return None,
            };
            Some((moment, thread.join("stat")))
        };
        let threads = list("task").filter_map(classify).collect();
        Self { phase, threads }
    }

    /// Returns what the node is doing. A checkpoint or merge counts only while its thread waits for
    /// the disk, because a thread that is merely runnable may be about to find no work.
    pub(super) fn moments(&self) -> BTreeSet<Moment> {
        let waits = |stat: &PathBuf| fs::read_to_string(stat).is_ok_and(|it| it.contains(") D "));
        let waiting = self.threads.iter().filter(|(_, stat)| waits(stat));
        waiting
            .map(|(moment, _)| *moment)
            .chain(self.phase)
            .collect()
    }
}
