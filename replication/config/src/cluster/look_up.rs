//! Turns the host names of a configuration into addresses.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use hovercraft_core::id::NodeId;
use r2p2::Address;
use r2p2_udp::Provider;

use super::ClusterConfig;
use super::load::OPTIONAL_LOOK_UP_TIMEOUT;
use crate::error::{ConfigError, Problem};
use crate::names::{NodeNames, Resolved, host, resolver, this_machine};
use crate::node_entry::NodeEntry;

impl ClusterConfig {
    /// Checks that `node`'s host name resolved to an address that it can start with.
    #[doc(hidden)]
    pub fn check_node_host_name(&self, node: NodeId) -> Result<(), ConfigError> {
        if self.names.discovery.is_some() && self.names.nodes.is_empty() {
            return Err(Problem::NoIds.into());
        }
        let (Some(entry), Some(names)) = (self.entry(node), self.names.of_node(node)) else {
            return Ok(());
        };
        if entry.resolved_addresses().is_none() && self.can_start_without_names(node) {
            return Ok(());
        }
        self.require_addresses(entry)?;

        let ip = entry.peers.ip();
        let why = if ip.is_loopback() && self.remote_nodes().next().is_some() {
            "where other machines cannot reach this node; correct /etc/hosts"
        } else if entry.listen.is_none() && !host::is_local(ip) {
            "which this machine does not have; correct the name, or set `listen`"
        } else {
            return Ok(());
        };
        let name = names.peers.clone();
        Err(Problem::UnusableAddress { name, ip, why }.into())
    }

    /// Whether `node` can open its sockets and find the members if no name resolves.
    pub(super) fn can_start_without_names(&self, node: NodeId) -> bool {
        let has_files = |path| std::fs::read_dir(path).is_ok_and(|mut it| it.next().is_some());
        let is_resolved = |entry: &NodeEntry| entry.resolved_addresses().is_some();
        self.entry(node).is_some_and(|entry| entry.listen.is_some())
            // Discovery takes the IP family for `listen` from the addresses that it finds.
            && (self.names.discovery.is_none() || self.nodes.iter().any(is_resolved))
            // Kernel bypass picks out datagrams by the advertised address.
            && !Provider::is_bypassing(&self.datapath)
            && self.is_durable()
            && self.node_dir(node).is_ok_and(has_files)
    }

    /// Fails unless all names in `entry` have resolved.
    #[doc(hidden)]
    pub fn require_addresses(&self, entry: &NodeEntry) -> Result<(), ConfigError> {
        let unresolved = entry
            .addresses()
            .all()
            .find_map(|address| self.names.name_of_placeholder(address));
        unresolved.map_or(Ok(()), |name| Err(look_up_error(name)))
    }

    /// Resolves the host names again, which blocks for up to 2 s. A name that doesn't resolve keeps
    /// its address. `own` is the node that this process runs, if any.
    #[doc(hidden)]
    pub fn look_up_again(&mut self, own: Option<NodeId>) {
        let found = resolver::within(OPTIONAL_LOOK_UP_TIMEOUT, || {
            self.names.start_look_ups();
            self.names.look_up()
        });
        for entry in &mut self.nodes {
            if let Some(candidates) = found.nodes.get(&entry.node()) {
                entry.set_addresses(candidates[0]);
            }
        }
        self.set_role_addresses(&found);
        self.forget_shared_addresses(own);
    }

    /// Treats a name as unresolved if it has the address of a node with another name.
    ///
    /// A new pod may get the address of one that has just been deleted, while DNS still returns it
    /// for the old name too. That passes within seconds, so it's not an invalid configuration. We
    /// can't tell which record is outdated, but `own` needs an address to start, and a client finds
    /// the members through whichever node answers.
    pub(super) fn forget_shared_addresses(&mut self, own: Option<NodeId>) {
        let mut entries: Vec<_> = (self.nodes.iter_mut())
            .map(|entry| (self.names.host_of(entry.node()), entry))
            .collect();
        entries.sort_by_key(|(name, entry)| (name.is_some(), Some(entry.node()) != own));

        let mut names_by_address = BTreeMap::new();
        for (name, entry) in entries {
            let first_name = names_by_address.entry(entry.peers).or_insert(name.clone());
            if *first_name != name
                && !entry.peers.ip().is_loopback()
                && let Some(Ok(placeholders)) = self
                    .names
                    .of_node(entry.node())
                    .map(NodeNames::placeholders)
            {
                tracing::warn!(
                    address = %entry.peers,
                    "the name of {} has the address of another node, so it counts as unresolved",
                    entry.node()
                );
                entry.set_addresses(placeholders);
            }
        }
    }

    /// Adopts the addresses of the aggregator, gateway and router that a lookup has found.
    #[doc(hidden)]
    pub fn set_role_addresses(&mut self, found: &Resolved) {
        self.aggregator.address = found.aggregator.unwrap_or(self.aggregator.address);
        if let Some(gateway) = &mut self.gateway {
            gateway.address = found.gateway.unwrap_or(gateway.address);
        }
        if let Some(router) = &mut self.router {
            router.address = found.router.unwrap_or(router.address);
        }
    }

    /// Gives this machine its real address, if its name is an [alias](this_machine::is_alias) for
    /// loopback although the cluster spans machines.
    pub(super) fn resolve_alias(&mut self, own: Option<NodeId>) -> Result<(), Problem> {
        let peers = self.nodes.iter().map(|entry| entry.peers);
        self.names.other_machines = peers.filter(|peer| !peer.ip().is_loopback()).collect();
        if self.names.other_machines.is_empty() {
            return Ok(());
        }

        let mut has_alias = (self.forwarders().into_iter())
            .chain(self.aggregator())
            .any(this_machine::is_alias);
        for entry in &mut self.nodes {
            if entry.addresses().all().any(this_machine::is_alias)
                && let Some(names) = self.names.of_node(entry.node())
            {
                // If there is no route to the others yet, the node must not advertise the alias.
                entry.set_addresses(names.placeholders().map_err(Problem::LookUp)?);
                has_alias = true;
            }
            if let Some(listen) = &mut entry.listen {
                // Without a route, the wildcard covers whichever address the machine will get.
                let wildcard = Address::v4(Ipv4Addr::UNSPECIFIED, listen.port());
                *listen = self.names.without_alias(*listen).unwrap_or(wildcard);
            }
        }
        if has_alias {
            self.look_up_again(own);
        }
        Ok(())
    }

    /// Yields the host names that didn't resolve, at most one per node or network role.
    pub(super) fn unresolved_names(&self) -> impl Iterator<Item = &str> {
        let nodes = self.nodes.iter().filter_map(|entry| {
            [entry.requests, entry.peers]
                .into_iter()
                .find_map(|address| self.names.name_of_placeholder(address))
        });
        let roles = self
            .forwarders()
            .into_iter()
            .chain(self.aggregator())
            .filter_map(|address| self.names.name_of_placeholder(address));
        nodes.chain(roles)
    }

    /// Maps IPv4 multicast groups, such as the defaults, into ff15::/16 if all nodes use IPv6.
    pub(super) fn map_groups_to_ipv6(&mut self) {
        // A placeholder is an IPv6 address, but says nothing about the node's.
        let peers = self.nodes.iter().map(|entry| entry.peers);
        let mut known = peers.filter(|peer| !host::is_placeholder(*peer)).peekable();
        if known.peek().is_none() || !known.all(|peer| peer.ip().is_ipv6()) {
            return;
        }

        for group in [&mut self.request_group, &mut self.peer_group] {
            if let Some(ip) = group.ipv4()
                && ip.is_multicast()
            {
                let mapped = 0xff15 << 112 | u128::from(ip.to_bits());
                *group = Address::v6(mapped.into(), group.port());
            }
        }
    }
}

pub(super) fn look_up_error(name: &str) -> ConfigError {
    // This doesn't query DNS again while a file is being read, because answers are cached.
    let problem = match host::look_up(name) {
        Err(error) => Problem::LookUp(error),
        Ok(_) => Problem::Unresolved {
            name: name.to_owned(),
        },
    };
    problem.into()
}
