//! Starts and supervises nodes, dry-runs their startup and restores them from backups.
//!
//! A [`Supervisor`] is the handle to a node. It may start the node several times, and each start
//! begins a new *run*. A run first checks that this build is compatible, so that an incompatible
//! build never modifies any files. It then determines the node's identity and hands over to the
//! [runtime](hovercraft_runtime::node). See docs/internals/protocol/restart.md.

mod dry_run;
mod error;
mod factory;
mod identity;
mod init;
mod launcher;
mod lifecycle;
mod offline;
mod preflight;
mod restarts;
mod restore;
mod stored_state;
mod supervisor;

pub use dry_run::dry_run;
pub use error::{NodeError, NodeErrorKind};
pub use factory::ServiceFactory;
pub use init::{InitError, InitErrorKind, init};
pub use offline::{Offline, OfflineError};
pub use preflight::ignored_data_warning;
pub use restarts::OnFailure;
pub use restore::{RestoreNodeError, check_restore, restore};
pub use stored_state::{StoredState, TrialService};
pub use supervisor::Supervisor;

// This crate's unit tests have no storage engines installed.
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
    fn data_that_an_in_memory_node_ignores_is_reported() {
        let directory =
            std::env::temp_dir().join(format!("hovercraft-ignored-{:016x}", entropy::random_u64()));
        std::fs::create_dir_all(directory.join("node-1/wal")).unwrap();
        let warning = |durability, id| {
            let config = ClusterConfig {
                durability: Some(durability),
                data_dir: Some(directory.clone()),
                ..ClusterConfig::default()
            };
            ignored_data_warning(&config, NodeId(id))
        };

        let ignored = warning(Durability::Memory, 1).unwrap();
        assert!(ignored.contains("node-1 holds data"), "{ignored}");
        assert_eq!(warning(Durability::Memory, 2), None);
        assert_eq!(warning(Durability::Sync, 1), None);
        std::fs::remove_dir_all(&directory).unwrap();
    }

    #[test]
    fn without_engines_a_start_and_a_restore_fail_before_they_write() {
        let directory =
            std::env::temp_dir().join(format!("hovercraft-engines-{:016x}", entropy::random_u64()));
        let config = ClusterConfig {
            durability: Some(Durability::Os),
            data_dir: Some(directory.clone()),
            ..ClusterConfig::default()
        };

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
