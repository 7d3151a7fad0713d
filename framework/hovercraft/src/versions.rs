//! The test of a service against its recorded versions: [`check_versions`].

use std::path::Path;
use std::sync::Arc;

use hovercraft_commands::Runnable;
use hovercraft_commands::versions::{Candidate, check};

/// Tests that today's code can take over a cluster of every version that is recorded in
/// `directory`. `new` creates the initial state of the service.
///
/// The command `record` of the program writes the file of the present version. Under `cargo test`,
/// a relative path begins at the directory of the package.
///
/// For each file, the test checks that:
///
/// 1. the types fit the recorded ones, as a node checks when it starts;
/// 2. the recorded history gives the same replies, messages and timers while its version is in
///    force, also after a restart from a snapshot;
/// 3. a [`Service`](crate::Service) then writes the recorded snapshots, so a node can go back;
/// 4. the change to today's version gives the same state on every node.
///
/// The test finds only changes that the history reaches. [`App::requests`](crate::App::requests)
/// chooses its requests.
///
/// ```no_run
/// # use simulator::Registers;
/// // In a function with #[test].
/// hovercraft::check_versions(Registers::default, "versions");
/// ```
///
/// # Panics
/// If a check fails, or if the present `VERSION` has no file. The message names the file, the
/// difference and the remedy.
#[track_caller]
pub fn check_versions<K: 'static, S: Runnable<K> + 'static>(
    new: impl Fn() -> S + Send + Sync + 'static,
    directory: impl AsRef<Path>,
) {
    if let Err(failure) = check(&Candidate::new(Arc::new(new)), directory.as_ref()) {
        panic!("{failure}");
    }
}
