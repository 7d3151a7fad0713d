//! Reading and writing the configuration file.

use std::path::Path;
use std::time::Duration;

use hovercraft_core::id::NodeId;
use r2p2::Address;
use r2p2_udp::Clock;

use super::cluster::ClusterConfig;
use super::error::ConfigError;
use super::unknown_fields;
use crate::network::{Names, host, resolver};

/// Time between two attempts to look up the names of the nodes.
const LOOK_UP_AGAIN: Duration = Duration::from_millis(500);
/// Time limit for all look-ups of one file, unless the caller has set one.
const LOOK_UP_PATIENCE: Duration = Duration::from_secs(12);

impl ClusterConfig {
    /// Reads and validates a file.
    ///
    /// # Errors
    /// The file cannot be read, another user can change it, or [`ClusterConfig::parse`] fails.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let in_file = |error| ConfigError::InFile { path: path.to_owned(), error: Box::new(error) };
        let text = crate::trusted::read_to_string(path).map_err(|source| {
            source
                .downcast()
                .map_or_else(|source| ConfigError::Unreadable { path: path.to_owned(), source }, ConfigError::Untrusted)
        })?;
        Self::parse(&text).map_err(in_file)
    }

    /// Reads and validates a file, as [`load`](Self::load). Waits until the name of `node` has a
    /// usable address, because name servers follow a new container with a delay.
    ///
    /// # Errors
    /// As for [`load`](Self::load), after `patience` if the reason is a host name.
    #[expect(clippy::disallowed_methods, reason = "no event tells that a name server knows a name")]
    pub fn load_for_node(path: &Path, node: NodeId, patience: Duration) -> Result<Self, ConfigError> {
        let clock = Clock::new();
        let end = clock.now() + patience;
        let mut has_told = false;
        let load = || Self::load(path).and_then(|config| config.check_own_name(node).map(|()| config));
        loop {
            let error = match resolver::within(end.since(clock.now()).max(LOOK_UP_PATIENCE), load) {
                Ok(config) => return Ok(config),
                Err(error) => error,
            };
            let cause = if let ConfigError::InFile { error, .. } = &error { error } else { &error };
            if !matches!(cause, ConfigError::LookUp(_)) || clock.now() >= end {
                return Err(error);
            }
            if !std::mem::replace(&mut has_told, true) {
                tracing::warn!("{cause}; trying again for {} s", patience.as_secs());
            }
            std::thread::sleep(LOOK_UP_AGAIN);
        }
    }

    /// Checks that a node can start with the address of its name.
    pub(crate) fn check_own_name(&self, node: NodeId) -> Result<(), ConfigError> {
        if self.names.discovery.is_some() && self.names.nodes.is_empty() {
            return Err(ConfigError::NoIds);
        }
        let (Some(entry), Some(names)) = (self.entry(node), self.names.of_node(node)) else { return Ok(()) };
        if let Some(name) = entry.addresses().all().find_map(|at| self.names.behind(at)) {
            return Err(unknown(name));
        }
        let ip = entry.peers.ip();
        let why = if ip.is_loopback() && self.remote_nodes().next().is_some() {
            "where other machines cannot reach this node; correct /etc/hosts"
        } else if entry.listen.is_none() && !host::is_local(ip) {
            "which this machine does not have; correct the name, or set `listen`"
        } else {
            return Ok(());
        };
        Err(ConfigError::LookUp(format!("`{}` has the address {ip}, {why}", names.peers)))
    }

    /// The names that could not be looked up when the file was read.
    pub(super) fn unknown_names(&self) -> impl Iterator<Item = &str> {
        let of_nodes = self
            .nodes
            .iter()
            .filter_map(|entry| [entry.requests, entry.peers].into_iter().find_map(|at| self.names.behind(at)));
        of_nodes.chain(self.forwarders().into_iter().chain(self.aggregator()).filter_map(|at| self.names.behind(at)))
    }

    /// Nodes with only IPv6 cannot use the default groups. They use the same numbers in ff15::/16.
    fn match_groups_to_nodes(&mut self) {
        if self.nodes.iter().all(|entry| entry.peers.ip().is_ipv6()) {
            for group in [&mut self.request_group, &mut self.peer_group] {
                if let Some(ip) = group.ipv4().filter(|ip| ip.is_multicast()) {
                    *group = Address::v6((0xff15 << 112 | u128::from(ip.to_bits())).into(), group.port());
                }
            }
        }
    }

    /// Parses and validates TOML. Looks up host names in addresses, for at most 12 s or the time of
    /// [`limit_look_ups`](super::limit_look_ups).
    ///
    /// # Errors
    /// The first syntax error, unknown key or invalid value.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        resolver::within(LOOK_UP_PATIENCE, || Self::parse_and_look_up(text))
    }

    fn parse_and_look_up(text: &str) -> Result<Self, ConfigError> {
        let table: toml::Table = text.parse().map_err(|error| ConfigError::Syntax(Box::new(error)))?;
        unknown_fields::check(&table)?;
        let names = Names::of_file(&table);
        names.prepare();
        // Parses the text again instead of converting the table, because only then errors name the
        // line.
        let mut config: Self = toml::from_str(text).map_err(|error| ConfigError::Syntax(Box::new(error)))?;
        config.names = names;
        config.discover().map_err(ConfigError::LookUp)?;
        config.match_groups_to_nodes();
        let valid = config.validate();
        // A placeholder looks like another machine, which would hide a misspelt name behind a
        // missing key.
        let is_lost = matches!(valid, Err(ConfigError::NoKey { .. }))
            || config.nodes.iter().all(|entry| host::is_placeholder(entry.requests));
        if let Some(name) = config.unknown_names().next().filter(|_| is_lost) {
            return Err(unknown(name));
        }
        valid.map(|()| config)
    }

    /// Returns the configuration as TOML that [`ClusterConfig::parse`] accepts.
    ///
    /// # Panics
    /// If a number exceeds the range of TOML. [`ClusterConfig::validate`] rejects such numbers.
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("a valid configuration can be written as TOML")
    }
}

fn unknown(name: &str) -> ConfigError {
    // The resolver remembers its answer while a file is read.
    let why = host::look_up(name).err().unwrap_or_else(|| format!("cannot look up the host name in `{name}`"));
    ConfigError::LookUp(format!("{why}; check it with `getent hosts`"))
}
