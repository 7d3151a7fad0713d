use std::path::Path;
use std::sync::Arc;

use hovercraft_commands::Runnable;
use hovercraft_commands::versions::{Candidate, check};

/// Checks that the current code can take over a cluster running any version recorded in
/// `directory`.
///
/// `new` creates the service's initial state. Use your binary's `record` command to record the
/// current version. Under `cargo test`, a relative path is resolved against the package's
/// directory.
///
/// For each recording, this checks that:
///
/// 1. The types are compatible with the recorded ones, as a node verifies at startup.
/// 2. With the recorded version active, its history produces the same replies, events and timers,
///    even across a restart from a snapshot.
/// 3. A [`Service`](crate::Service) then writes the recorded snapshots, so that a node can be
///    rolled back.
/// 4. Upgrading to the current version produces the same state on every node.
///
/// Only changes that the recorded history exercises are detected, so `record` warns about the
/// methods and variants that never succeeded in it.
///
/// ```no_run
/// # #[derive(Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter { count: u64 }
/// # #[hovercraft::service]
/// # impl Counter { pub fn add(&mut self, n: u64) -> u64 { self.count += n; self.count } }
/// // Put this in a #[test].
/// hovercraft::check_versions(Counter::default, "versions");
/// ```
///
/// # Panics
/// Panics if a check fails, or if the current `VERSION` hasn't been recorded. The message names the
/// file, the difference and how to fix it.
#[track_caller]
pub fn check_versions<K: 'static, S: Runnable<K> + 'static>(
    new: impl Fn() -> S + Send + Sync + 'static,
    directory: impl AsRef<Path>,
) {
    if let Err(failure) = check(&Candidate::new(Arc::new(new)), directory.as_ref()) {
        panic!("{failure}");
    }
}
