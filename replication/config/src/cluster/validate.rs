//! Finds the errors in a configuration, and what deserves a warning.

use std::collections::BTreeMap;

use hovercraft_core::config::Mode;
use r2p2::Address;
use r2p2_udp::Provider;

use super::{ClusterConfig, Durability, FanOut};
use crate::NODES_MAX;
use crate::error::{ConfigError, Problem};
use crate::names::host;
use crate::node_entry::NodeEntry;
use crate::paths::AmbiguousPath;

impl ClusterConfig {
    /// Checks everything that can be checked without opening a socket, and returns the first
    /// problem.
    pub fn validate(&self) -> Result<(), ConfigError> {
        Ok(self.validate_all()?)
    }

    pub(super) fn validate_all(&self) -> Result<(), Problem> {
        for section in self.sections() {
            section.check_ranges().map_err(Problem::OutOfRange)?;
        }
        if let Some((key, path)) = self.ambiguous_paths().find(|(_, path)| !path.exists()) {
            return Err(Problem::AmbiguousPath { key, path });
        }
        self.validate_datapath()?;
        self.validate_durability()?;
        self.validate_nodes()?;
        self.validate_addresses()?;
        self.validate_families()?;
        self.validate_exposure()
    }

    /// Returns human-readable warnings about settings that are valid but probably unintended.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.misplaced_keys.clone();
        warnings.extend(self.name_warnings());

        let count = self.nodes.len();
        if count.is_multiple_of(2) {
            warnings.push(format!(
                "`nodes` lists {count} nodes, an even number: a majority is {}, so the group \
                 survives the failure of {} node(s), the same as with {} node(s); use {} or {} \
                 nodes",
                count / 2 + 1,
                (count - 1) / 2,
                count - 1,
                count - 1,
                count + 1,
            ));
        } else if count == 1 && self.mode != Mode::Unreplicated {
            warnings.push(
                "`nodes` lists a single node, so nothing is replicated and the group cannot \
                 survive a failure; list three nodes to tolerate one"
                    .to_owned(),
            );
        }

        if self.insecure {
            warnings.push(
                "insecure = true: nothing is authenticated or encrypted, so anyone who can reach \
                 these ports can read and modify all data; use it only for benchmarks"
                    .to_owned(),
            );
        }
        if self.faults.any() {
            warnings.push(format!(
                "[faults] makes every node lose {}% and duplicate {}% of its datagrams on \
                 purpose; remove the section to turn this off",
                self.faults.loss * 100.0,
                self.faults.duplicate * 100.0,
            ));
        }
        warnings.extend(self.storage_warnings());
        warnings
    }

    /// Yields a warning for each host name that didn't resolve.
    #[doc(hidden)]
    pub fn name_warnings(&self) -> impl Iterator<Item = String> {
        self.unresolved_names().map(|name| {
            format!(
                "cannot look up the host name in `{name}`; that process is considered down until \
                 the name resolves"
            )
        })
    }

    /// Yields warnings about where a node keeps its data.
    #[doc(hidden)]
    pub fn storage_warnings(&self) -> impl Iterator<Item = String> {
        let memory = "this cluster keeps its data only in memory, and loses it if a majority of \
                      the nodes stop; set `data_dir` to persist it, or durability = \"memory\" to \
                      accept the risk";
        let unused = "no data is stored in `data_dir`, because of durability = \"memory\"; remove \
                      that key to persist the data";
        let is_unused = self.data_dir.is_some() && self.durability == Some(Durability::Memory);
        self.ambiguous_paths()
            .filter_map(|(key, path)| Some(format!("`{key}`: {}", path.warning()?)))
            .chain(is_unused.then(|| unused.to_owned()))
            .chain((!self.has_chosen_storage()).then(|| memory.to_owned()))
    }

    /// Whether the configuration says where the data lives. One that doesn't can't create a cluster,
    /// but its nodes still join one in memory. Otherwise a rollout would stop the nodes of such a
    /// cluster one by one, and lose its data.
    #[doc(hidden)]
    pub fn has_chosen_storage(&self) -> bool {
        self.durability.is_some() || self.data_dir.is_some()
    }

    /// Checks that a node wouldn't create a cluster in memory by default, just by starting.
    #[doc(hidden)]
    pub fn check_unreplicated_storage(&self) -> Result<(), ConfigError> {
        // A router sends each request to any of its nodes, so they can't keep state anyway.
        if self.mode == Mode::Unreplicated && self.router.is_none() && !self.has_chosen_storage() {
            return Err(Problem::UnreplicatedByDefault.into());
        }
        Ok(())
    }

    fn ambiguous_paths(&self) -> impl Iterator<Item = (&'static str, AmbiguousPath)> {
        let paths = [
            ("data_dir", &self.data_dir),
            ("key_file", &self.key_file),
            ("runtime_dir", &self.runtime_dir),
        ];
        paths
            .into_iter()
            .filter_map(|(key, path)| Some((key, AmbiguousPath::of(path.as_ref()?)?)))
    }

    fn validate_datapath(&self) -> Result<(), Problem> {
        self.validate_datapath_key("datapath", &self.datapath)?;
        if let Some(name) = &self.client.datapath {
            self.validate_datapath_key("client.datapath", name)?;
        }

        let is_built_in = Provider::BUILT_IN.contains(&self.datapath.as_str());
        if self.has_plain_servers() && !is_built_in {
            return Err(Problem::RouterServersDatapath);
        }
        Ok(())
    }

    /// Whether the router forwards to plain R2P2 servers.
    fn has_plain_servers(&self) -> bool {
        self.router
            .as_ref()
            .is_some_and(|router| !router.servers.is_empty())
    }

    /// Checks that the datapath `name`, set by `key`, exists or, if it bypasses the kernel, that
    /// all packets are authenticated.
    fn validate_datapath_key(&self, key: &'static str, name: &str) -> Result<(), Problem> {
        if !Provider::is_bypassing(name) {
            // `auto` always exists, and resolving it would needlessly probe system calls.
            if name != Provider::AUTO {
                Provider::named(name)?;
            }
            return Ok(());
        }

        // This build may omit a bypassing datapath, because most processes that read the file never
        // use it.
        let conflict = |plain| {
            Err(Problem::BypassUnauthenticated {
                key,
                name: name.to_owned(),
                plain,
            })
        };
        if self.insecure {
            return conflict("insecure");
        }
        if self.sessionless_clients {
            return conflict("sessionless_clients");
        }
        Ok(())
    }

    fn validate_durability(&self) -> Result<(), Problem> {
        if self.durability() == Durability::Memory {
            return Ok(());
        }
        if self.mode == Mode::Unreplicated {
            return Err(Problem::UnreplicatedDurable);
        }
        if self.data_dir.is_none() {
            return Err(Problem::NoDataDir(self.durability().name()));
        }
        Ok(())
    }

    fn validate_nodes(&self) -> Result<(), Problem> {
        let count = self.nodes.len();
        if !(1..=NODES_MAX).contains(&count) {
            return Err(Problem::NodeCount(count));
        }
        if self.router.is_some() && self.mode != Mode::Unreplicated {
            return Err(Problem::RouterReplicated);
        }
        if self.mode == Mode::Unreplicated && count != 1 && self.router.is_none() {
            return Err(Problem::UnreplicatedNodes(count));
        }
        if self.nodes.iter().all(|entry| entry.join) {
            return Err(Problem::NoInitialMembers);
        }

        let mut ids = BTreeMap::new();
        for (index, entry) in self.nodes.iter().enumerate() {
            if let Some(first) = ids.insert(entry.id, index) {
                return Err(Problem::DuplicateId {
                    id: entry.id,
                    first,
                    second: index,
                });
            }
        }
        Ok(())
    }

    /// Checks that each address is usable for its purpose, and that none is used twice.
    fn validate_addresses(&self) -> Result<(), Problem> {
        let mut used: BTreeMap<Address, String> = BTreeMap::new();
        let mut claim = |address: Address, field: &str| {
            let Some(first) = used.insert(address, field.to_owned()) else {
                return Ok(());
            };
            Err(Problem::DuplicateAddress {
                address,
                first,
                second: field.to_owned(),
            })
        };

        for (index, entry) in self.nodes.iter().enumerate() {
            if self.fan_out == FanOut::Unicast
                && self.sessionless_clients
                && entry.group_requests.is_none()
            {
                return Err(Problem::NoGroupRequests { index });
            }

            let addresses = [
                ("requests", Some(entry.requests)),
                ("group_requests", entry.group_requests),
                ("peers", Some(entry.peers)),
            ];
            for (name, address) in addresses {
                let Some(address) = address else { continue };
                let field = format!("nodes[{index}].{name}");
                check_host(&field, address)?;
                claim(address, &field)?;
            }
        }

        if let Some(address) = self.aggregator() {
            let field = "aggregator.address";
            check_host(field, address)?;
            claim(address, field)?;
            let is_remote = |entry: &&NodeEntry| !entry.peers.ip().is_loopback();
            if address.ip().is_loopback()
                && let Some(remote) = self.nodes.iter().find(is_remote)
            {
                return Err(Problem::AggregatorOnLoopback {
                    address,
                    peers: remote.peers,
                });
            }
        }
        if let Some(gateway) = &self.gateway {
            check_host("gateway.address", gateway.address)?;
            claim(gateway.address, "gateway.address")?;
        }
        if let Some(router) = &self.router {
            check_host("router.address", router.address)?;
            claim(router.address, "router.address")?;
            check_servers(&router.servers)?;
        }

        if self.fan_out == FanOut::Auto {
            let groups = [
                ("request_group", self.request_group, self.request_fan_out()),
                ("peer_group", self.peer_group, self.peer_fan_out()),
            ];
            for (field, address, group) in groups {
                group
                    .validate()
                    .map_err(|error| Problem::Group { field, error })?;
                claim(address, field)?;
            }
        }
        Ok(())
    }

    /// Checks that each node's sockets have the right IP family for every address they send to.
    fn validate_families(&self) -> Result<(), Problem> {
        for (index, entry) in self.nodes.iter().enumerate() {
            let can_reach = |advertised: Address, target: Address| {
                let local = entry.bind_address(advertised);
                let is_unknown = host::is_placeholder(local) || host::is_placeholder(target);
                let is_dual_stack = local.ipv6().is_unspecified();
                is_unknown || is_dual_stack || local.ip().is_ipv4() == target.ip().is_ipv4()
            };

            let peers = self.nodes.iter().map(|other| other.peers);
            for address in peers.chain(self.aggregator()) {
                if !can_reach(entry.peers, address) {
                    return Err(Problem::OtherFamily { index, address });
                }
            }
            for address in self.forwarders().into_iter().chain([entry.requests]) {
                if !can_reach(entry.requests, address) {
                    return Err(Problem::OtherFamily { index, address });
                }
            }
        }

        if let Some(router) = &self.router
            && !router.servers.is_empty()
        {
            let mut addresses = router.servers.iter().chain([&router.address]);
            if let Some(address) = addresses.find(|address| address.ip().is_ipv6()) {
                return Err(Problem::RouterServersIpv6(*address));
            }
        }
        Ok(())
    }

    /// Checks that a cluster reachable from other machines has a key file or is explicitly
    /// `insecure`.
    fn validate_exposure(&self) -> Result<(), Problem> {
        if self.insecure {
            return match self.key_file {
                Some(_) => Err(Problem::InsecureWithKey),
                None => Ok(()),
            };
        }
        if self.has_plain_servers() {
            return Err(Problem::RouterServersSealed);
        }
        if let Some(exposed) = self.describe_exposure()
            && self.key_file.is_none()
        {
            return Err(Problem::NoKey { exposed });
        }
        Ok(())
    }

    /// Describes the first setting that exposes the cluster to other machines.
    fn describe_exposure(&self) -> Option<String> {
        let node_addresses = self.nodes.iter().enumerate().flat_map(|(index, entry)| {
            let addresses = [
                ("peers", Some(entry.peers)),
                ("requests", Some(entry.requests)),
                ("group_requests", entry.group_requests),
                ("listen", entry.listen),
            ];
            addresses.map(|(name, address)| (format!("nodes[{index}].{name}"), address))
        });
        let gateway = self.gateway.map(|gateway| gateway.address);
        let router = self.router.as_ref().map(|router| router.address);
        let role_addresses = [
            ("aggregator.address".to_owned(), self.aggregator()),
            ("gateway.address".to_owned(), gateway),
            ("router.address".to_owned(), router),
        ];

        for (field, address) in node_addresses.chain(role_addresses) {
            if let Some(address) = address
                && !address.ip().is_loopback()
            {
                return Some(format!("{field} is {address}, outside this machine"));
            }
        }
        if self.uses_external_network() {
            let interface = &self.interface;
            return Some(format!(
                "interface = \"{interface}\" carries multicast outside this machine"
            ));
        }
        None
    }
}

fn check_servers(servers: &[Address]) -> Result<(), Problem> {
    for (index, &address) in servers.iter().enumerate() {
        let field = format!("router.servers[{index}]");
        check_host(&field, address)?;

        if let Some(first) = servers[..index].iter().position(|other| *other == address) {
            return Err(Problem::DuplicateAddress {
                address,
                first: format!("router.servers[{first}]"),
                second: field,
            });
        }
    }
    Ok(())
}

/// Checks that `address` identifies a single host and port.
fn check_host(field: &str, address: Address) -> Result<(), Problem> {
    let ip = address.ip();
    let why = if address.port() == 0 {
        "but others cannot send to port 0"
    } else if ip.is_multicast() {
        "a multicast address"
    } else if !address.is_host() {
        "which does not identify a single host (to bind all addresses, set `listen = \"0.0.0.0\"` \
         and advertise the one that others connect to)"
    } else {
        return Ok(());
    };
    Err(Problem::NotAHost {
        field: field.to_owned(),
        address,
        why,
    })
}
