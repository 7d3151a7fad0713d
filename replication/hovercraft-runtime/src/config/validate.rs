//! Checks of a configuration, and warnings about valid but unusual ones.

use std::collections::BTreeMap;

use hovercraft_core::config::Mode;
use hovercraft_core::id::NodeId;
use r2p2::Address;

use super::addresses::check_host;
use super::cluster::{ClusterConfig, Durability, FanOut};
use super::error::ConfigError;
use super::node_entry::NODES_MAX;
use crate::network::host;

impl ClusterConfig {
    /// Checks everything that can be checked without opening a socket.
    ///
    /// # Errors
    /// The first problem found.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.validate_durability()?;
        self.validate_nodes()?;
        self.validate_addresses()?;
        self.validate_families()?;
        self.validate_exposure()?;
        self.validate_ranges()
    }

    /// Returns warnings about settings that are permitted but probably not intended. Each is a
    /// sentence for the person who starts the cluster.
    pub fn warnings(&self) -> Vec<String> {
        let unknown = |name| {
            format!("cannot look up the host name in `{name}`; that process counts as down until it has an address")
        };
        let mut warnings: Vec<String> = self.unknown_names().map(unknown).collect();
        let count = self.nodes.len();
        if count.is_multiple_of(2) {
            warnings.push(format!(
                "`nodes` lists {count} nodes, an even number: a majority is {}, so the group survives the failure of \
                 {} node(s), the same as with {} node(s); use {} or {} nodes",
                count / 2 + 1,
                (count - 1) / 2,
                count - 1,
                count - 1,
                count + 1,
            ));
        } else if count == 1 && self.mode != Mode::Unreplicated {
            warnings.push(
                "`nodes` lists a single node, so nothing is replicated and the group survives no failure; list three \
                 nodes, or choose mode = \"unreplicated\", which is faster"
                    .to_owned(),
            );
        }
        if self.insecure {
            warnings.push(
                "insecure = true: nothing is authenticated or encrypted, so every process that can reach these ports can \
                 read and change everything; remove it unless you measure"
                    .to_owned(),
            );
        }
        if self.faults.any() {
            warnings.push(format!(
                "[faults] makes every node lose {} % and duplicate {} % of its datagrams on purpose; remove the section \
                 to stop this",
                self.faults.loss * 100.0,
                self.faults.duplicate * 100.0,
            ));
        }
        warnings
    }

    fn validate_durability(&self) -> Result<(), ConfigError> {
        if self.durability == Durability::Memory {
            return Ok(());
        }
        if self.mode == Mode::Unreplicated {
            return Err(ConfigError::UnreplicatedDurable);
        }
        if self.data_dir.is_none() {
            return Err(ConfigError::NoDataDir(self.durability.name()));
        }
        Ok(())
    }

    fn validate_nodes(&self) -> Result<(), ConfigError> {
        let count = self.nodes.len();
        if !(1..=NODES_MAX).contains(&count) {
            return Err(ConfigError::NodeCount(count));
        }
        if self.router.is_some() && self.mode != Mode::Unreplicated {
            return Err(ConfigError::RouterReplicated);
        }
        if self.mode == Mode::Unreplicated && count != 1 && self.router.is_none() {
            return Err(ConfigError::UnreplicatedNodes(count));
        }
        if self.nodes.iter().all(|entry| entry.join) {
            return Err(ConfigError::NoInitialMembers);
        }
        let mut ids = BTreeMap::new();
        for (index, entry) in self.nodes.iter().enumerate() {
            if !(1..=NodeId::MAX).contains(&entry.id) {
                return Err(ConfigError::NodeIdRange { index, id: entry.id });
            }
            if let Some(first) = ids.insert(entry.id, index) {
                return Err(ConfigError::DuplicateId { id: entry.id, first, second: index });
            }
        }
        Ok(())
    }

    fn validate_addresses(&self) -> Result<(), ConfigError> {
        let mut used: BTreeMap<Address, String> = BTreeMap::new();
        let mut claim = |address: Address, field: String| match used.insert(address, field.clone()) {
            None => Ok(()),
            Some(first) => Err(ConfigError::DuplicateAddress { address, first, second: field }),
        };
        for (index, entry) in self.nodes.iter().enumerate() {
            if self.fan_out == FanOut::Unicast && self.sessionless_clients && entry.group_requests.is_none() {
                return Err(ConfigError::NoGroupRequests { index });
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
                claim(address, field)?;
            }
        }
        if let Some(address) = self.aggregator() {
            let field = "aggregator.address";
            check_host(field, address)?;
            claim(address, field.to_owned())?;
            let elsewhere = self.nodes.iter().find(|entry| !entry.peers.ip().is_loopback());
            if let Some(entry) = elsewhere.filter(|_| address.ip().is_loopback()) {
                return Err(ConfigError::AggregatorOnLoopback { address, peers: entry.peers });
            }
        }
        let gateway = self.gateway.map(|gateway| ("gateway.address", gateway.address));
        let router = self.router.as_ref().map(|router| ("router.address", router.address));
        for (field, address) in gateway.into_iter().chain(router) {
            check_host(field, address)?;
            claim(address, field.to_owned())?;
        }
        if self.fan_out == FanOut::Auto {
            let groups = [
                ("request_group", self.request_group, self.request_fan_out()),
                ("peer_group", self.peer_group, self.peer_fan_out()),
            ];
            for (field, address, group) in groups {
                group.validate().map_err(|error| ConfigError::Group { field, error })?;
                claim(address, field.to_owned())?;
            }
        }
        Ok(())
    }

    fn validate_families(&self) -> Result<(), ConfigError> {
        for (index, entry) in self.nodes.iter().enumerate() {
            let can_use = |own: Address, other: Address| {
                let own = entry.local(own);
                host::is_placeholder(own)
                    || host::is_placeholder(other)
                    || own.ipv6().is_unspecified()
                    || own.ip().is_ipv4() == other.ip().is_ipv4()
            };
            let peers = self.nodes.iter().map(|other| other.peers).chain(self.aggregator()).map(|at| (entry.peers, at));
            let requests = self.forwarders().into_iter().chain([entry.requests]).map(|at| (entry.requests, at));
            if let Some((_, address)) = peers.chain(requests).find(|(own, other)| !can_use(*own, *other)) {
                return Err(ConfigError::OtherFamily { index, address });
            }
        }
        let raw = self.router.iter().filter(|router| !router.servers.is_empty());
        let ipv6 = raw.flat_map(|router| router.servers.iter().chain([&router.address])).find(|at| at.ip().is_ipv6());
        ipv6.map_or(Ok(()), |address| Err(ConfigError::RouterServersIpv6(*address)))
    }

    fn validate_exposure(&self) -> Result<(), ConfigError> {
        if self.insecure {
            return if self.key_file.is_some() { Err(ConfigError::InsecureWithKey) } else { Ok(()) };
        }
        if self.router.as_ref().is_some_and(|router| !router.servers.is_empty()) {
            return Err(ConfigError::RouterServersSealed);
        }
        match self.exposed().filter(|_| self.key_file.is_none()) {
            Some(exposed) => Err(ConfigError::NoKey { exposed }),
            None => Ok(()),
        }
    }

    /// The first address that processes on other machines can reach, in a sentence.
    fn exposed(&self) -> Option<String> {
        let of_nodes = self.nodes.iter().enumerate().flat_map(|(index, entry)| {
            let addresses = [
                ("peers", Some(entry.peers)),
                ("requests", Some(entry.requests)),
                ("group_requests", entry.group_requests),
                ("listen", entry.listen),
            ];
            addresses.into_iter().filter_map(move |(name, address)| Some((format!("nodes[{index}].{name}"), address?)))
        });
        let of_roles = [
            ("aggregator.address", self.aggregator()),
            ("gateway.address", self.gateway.map(|gateway| gateway.address)),
            ("router.address", self.router.as_ref().map(|router| router.address)),
        ];
        let of_roles = of_roles.into_iter().filter_map(|(field, address)| Some((field.to_owned(), address?)));
        let exposed = of_nodes.chain(of_roles).find(|(_, address)| !address.ip().is_loopback());
        match exposed {
            Some((field, address)) => Some(format!("{field} is {address}, outside this machine")),
            None => self
                .leaves_this_machine()
                .then(|| format!("interface = \"{}\" carries multicast outside this machine", self.interface)),
        }
    }
}
