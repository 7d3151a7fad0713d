//! Reads a configuration from a file or from text.

use std::path::Path;
use std::time::Duration;

use hovercraft_core::id::NodeId;
use r2p2_udp::Clock;

use super::look_up::look_up_error;
use super::{ClusterConfig, Unchecked};
use crate::discovery;
use crate::error::{ConfigError, ConfigErrorKind, Problem};
use crate::file::File;
use crate::names::{Names, host, resolver};
use crate::node_entry::NodeEntry;

const LOOK_UP_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Default time limit for resolving all host names in a file.
const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(12);
/// The same limit for a node that can start without the answers.
pub(super) const OPTIONAL_LOOK_UP_TIMEOUT: Duration = Duration::from_secs(2);

impl ClusterConfig {
    /// Reads and validates a configuration file.
    ///
    /// If the file has a top-level `[hovercraft]` table, only that table is used, so an application
    /// can keep its own settings in the same file.
    ///
    /// Fails if the file can't be read or another user can modify it.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        let path = path.as_ref();
        Self::parse(&read(path)?).map_err(|error| in_file(path, error))
    }

    /// Like [`load`](Self::load), but for a process that starts `node`.
    ///
    /// A node with stored data and a `listen` address needs no name to resolve, because its log
    /// lists the members. For any other node, this waits up to `timeout` until its own name
    /// resolves to a usable address, because DNS lags behind a new container.
    #[expect(clippy::disallowed_methods, reason = "DNS has no change notifications")]
    pub fn load_for_node(
        path: impl AsRef<Path>,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Self, ConfigError> {
        let path = path.as_ref();
        let clock = Clock::new();
        let deadline = clock.now() + timeout;
        let file = File::parse(&read(path)?).map_err(|error| in_file(path, error.into()))?;
        let load = || {
            let config =
                Self::from_file(&file, Some(node)).map_err(|error| in_file(path, error))?;
            config.check_node_host_name(node)?;
            Ok::<_, ConfigError>(config)
        };

        // Don't let a silent name server hold up a node that can do without it.
        if let Ok(config) = resolver::within(OPTIONAL_LOOK_UP_TIMEOUT, load)
            && (config.can_start_without_names(node) || config.unresolved_names().next().is_none())
        {
            return Ok(config);
        }

        let mut has_warned = false;
        loop {
            let look_up_timeout = deadline.since(clock.now()).max(LOOK_UP_TIMEOUT);
            let error = match resolver::within(look_up_timeout, load) {
                Ok(config) => return Ok(config),
                Err(error) => error,
            };
            if error.kind() != ConfigErrorKind::LookUp || clock.now() >= deadline {
                return Err(error);
            }

            if !has_warned {
                has_warned = true;
                tracing::warn!("{error}; trying again for {} s", timeout.as_secs());
            }
            std::thread::sleep(LOOK_UP_RETRY_DELAY);
        }
    }

    /// Parses and validates TOML, using only its `[hovercraft]` table if there is one. Blocks for
    /// up to 12 s to resolve host names.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        File::parse(text)?.try_into()
    }

    /// Builds a validated configuration from `file`, resolving its host names and discovering its
    /// nodes. `own` is the node that this process will run, if any.
    fn from_file(file: &File, own: Option<NodeId>) -> Result<Self, ConfigError> {
        let schema = Self::schema();
        file.check_keys(&schema)?;
        let misplaced_keys = file.misplaced_keys(&schema);
        for warning in &misplaced_keys {
            tracing::warn!("{warning}");
        }

        let names = Names::from_table(file.table());
        names.start_look_ups();
        let mut config = file.read::<Unchecked>()?.into_section();
        config.names = names;
        config.misplaced_keys = misplaced_keys;
        if let Some(name) = &config.names.discovery {
            let discovered = discovery::discover_nodes(name, config.initial_nodes, &config.names)
                .map_err(Problem::Discovery)?;
            config.nodes = discovered.entries;
            config.names.nodes = discovered.names;
        }
        config.resolve_alias(own)?;
        config.forget_shared_addresses(own);
        config.map_groups_to_ipv6();

        let validation = config.validate_all();

        // Placeholders look like remote addresses, so one may be why a key is required.
        if matches!(validation, Err(Problem::NoKey { .. }))
            && let Some(name) = config.unresolved_names().next()
        {
            return Err(look_up_error(name));
        }

        validation?;
        Ok(config)
    }
}

#[doc(hidden)]
impl TryFrom<File> for ClusterConfig {
    type Error = ConfigError;

    fn try_from(file: File) -> Result<Self, ConfigError> {
        resolver::within(LOOK_UP_TIMEOUT, || {
            let config = Self::from_file(&file, None)?;
            // A client needs one node to start from.
            let is_unresolved = |entry: &NodeEntry| host::is_placeholder(entry.requests);
            if config.nodes.iter().all(is_unresolved) {
                config.require_addresses(&config.nodes[0])?;
            }
            Ok(config)
        })
    }
}

fn read(path: &Path) -> Result<String, Problem> {
    crate::trusted::read_to_string(path).map_err(|error| match error.downcast() {
        Ok(untrusted) => Problem::Untrusted(untrusted),
        Err(source) => Problem::Unreadable {
            path: path.to_owned(),
            source,
        },
    })
}

fn in_file(path: &Path, error: ConfigError) -> ConfigError {
    let path = path.to_owned();
    Problem::InFile { path, error }.into()
}
