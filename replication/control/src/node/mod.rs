//! Starts and supervises a node. This module also has the dry run of a start, and the restore from
//! a backup.
//!
//! A [`Supervisor`] is the handle to a node. Each *run* of the node checks its build, determines
//! its identity, and hands over to the [runtime](hovercraft_runtime::node). When a run fails, the
//! supervisor thread starts another one or gives up. The `node` command and `hovercraft::Node`
//! differ only in [`OnFailure`].
//!
//! # Files
//! A durable node keeps its data in its directory below `data_dir`, and continues from there. A
//! node without data waits on its network thread until its group adds it, or until [`init`] begins
//! a cluster (docs/internals/protocol/restart.md). So does a node whose store is stale or cannot be
//! loaded; it keeps those files aside.
//!
//! A node whose program does not fit its data or its cluster changes none of these files.

mod error;
mod factory;
mod fit;
mod identity;
mod init;
mod launcher;
mod lifecycle;
mod offline;
mod rehearsal;
mod restarts;
mod restore;
mod stored_state;
mod supervisor;

pub use error::{NodeError, NodeErrorKind};
pub use factory::ServiceFactory;
pub use init::{InitError, InitErrorKind, init};
pub use offline::{Offline, OfflineError};
pub use rehearsal::rehearse;
pub use restarts::OnFailure;
pub use restore::{RestoreNodeError, check_restore, restore};
pub use stored_state::{StoredState, TrialService};
pub use supervisor::Supervisor;

/// Tests of a node for which no database engines are available, as is the case in all unit tests of
/// this crate.
#[cfg(test)]
mod tests {
    use hovercraft_config::{ClusterConfig, Durability};
    use hovercraft_core::{Class, Context, NodeId, QueryContext, Service};
    use hovercraft_platform::entropy;
    use hovercraft_runtime::storage::NoEngines;

    use super::*;

    #[derive(serde::Serialize, serde::Deserialize)]
    struct Idle;

    impl Service for Idle {
        type Request = ();
        type Reply = ();
        type Event = ();

        fn classify((): &()) -> Class {
            Class::Write
        }
        fn apply(&mut self, (): (), _: &mut Context<'_>) {}
        fn query(&self, (): (), _: &QueryContext) {}
    }

    #[test]
    fn without_engines_a_start_and_a_restore_fail_before_they_write() {
        let directory =
            std::env::temp_dir().join(format!("hovercraft-engines-{:016x}", entropy::draw()));
        let mut config = ClusterConfig::default();
        (config.durability, config.data_dir) = (Some(Durability::Os), Some(directory.clone()));
        let start = Supervisor::spawn(
            &config,
            NodeId(1),
            "idle",
            ServiceFactory::new(|| Idle),
            OnFailure::Stop,
        );
        let restore = check_restore(&config, NodeId(1)).unwrap_err().to_string();
        assert_eq!(
            start.unwrap_err().to_string(),
            format!("cannot start node 1: {NoEngines}")
        );
        assert_eq!(restore, NoEngines.to_string());
        assert!(!directory.exists());
    }
}
