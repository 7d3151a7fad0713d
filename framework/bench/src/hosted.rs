//! Starts a cluster in which each process has its own host on a [`Network`].

use std::path::Path;

use hovercraft_commands::args::ModeArg;
use hovercraft_commands::cluster_files::ClusterFiles;
use hovercraft_commands::local::LocalCluster;
use hovercraft_commands::output::Failure;
use hovercraft_commands::processes::NodeCommand;
use hovercraft_config::{ClusterConfig, LocalPorts, keys};
use hovercraft_measure::machine::is_installed;
use r2p2::Address;

use crate::datapaths::Datapaths;
use crate::network::{self, Hosts, Network};
use crate::placement::PlacementArgs;
use crate::system::GroupArgs;

pub(crate) fn check_tools(link_mbit: Option<u32>) -> Result<(), Failure> {
    let mut tools = vec![("ip", "iproute2"), ("nsenter", "util-linux")];
    if link_mbit.is_some() {
        tools.push(("tc", "iproute2"));
    }

    for (tool, package) in tools {
        if !is_installed(tool) {
            return Err(Failure::new(format!("`{tool}` is not on the PATH"))
                .todo(format!("Install the {package} package.")));
        }
    }
    Ok(())
}

/// Builds a cluster's network and moves this thread to the load generator's host.
pub(crate) fn create_network(
    group: GroupArgs,
    datapaths: &Datapaths,
    link_mbit: Option<u32>,
) -> Result<Network, Failure> {
    let hosts = Hosts {
        nodes: group.nodes() as u16,
        has_aggregator: group.mode == ModeArg::HovercraftPlusPlus,
    };
    Network::new(hosts, link_mbit, datapaths.clients())
}

/// Starts a cluster without waiting for it to be ready.
pub(crate) fn start(
    network: &Network,
    group: GroupArgs,
    datapaths: &Datapaths,
    service: &str,
    placement: &PlacementArgs,
) -> Result<LocalCluster, Failure> {
    let files = ClusterFiles::temporary()?;
    let mut config = cluster_config(group, placement, &files)?;
    datapaths.config_value().clone_into(&mut config.datapath);

    let node = node_command(service, network, &files.runtime_dir())?;
    network.on_aggregator_host(|| {
        placement.on_node_cores(|| LocalCluster::start(config, None, files, node))?
    })
}

fn cluster_config(
    group: GroupArgs,
    placement: &PlacementArgs,
    files: &ClusterFiles,
) -> Result<ClusterConfig, Failure> {
    let mut config = ClusterConfig::local(group.nodes(), &LocalPorts::default());
    group.apply_to_config(&mut config, files);

    for entry in &mut config.nodes {
        let on_node_host =
            |local: Address| Address::v4(network::host_address(entry.id), local.port());
        entry.requests = on_node_host(entry.requests);
        entry.peers = on_node_host(entry.peers);
        entry.group_requests = None;
    }

    config.aggregator.address = Address::v4(network::AGGREGATOR, config.aggregator.address.port());
    config.interface = network::INTERFACE.to_owned();
    config.fan_out = placement.fan_out.map(Into::into).unwrap_or_default();
    config.spin_us = placement.spin().as_micros() as u64;
    config.realtime = placement.realtime;

    if !config.insecure {
        let key = files.runtime_dir().join("key");
        keys::create_cluster(&key)
            .map_err(|error| Failure::new(format!("cannot create a key: {error}")))?;
        config.key_file = Some(key);
    }
    Ok(config)
}

/// Builds the command that runs a node in its namespace.
///
/// All nodes share a command in which only `{id}` varies, so each namespace gets a symlink named
/// after its node.
fn node_command(
    service: &str,
    network: &Network,
    directory: &Path,
) -> Result<NodeCommand, Failure> {
    let link_path = |id: &str| directory.join(format!("net-{id}"));
    for (id, namespace) in network.namespaces() {
        let link = link_path(&id.to_string());
        std::os::unix::fs::symlink(namespace, &link)
            .map_err(|error| Failure::new(format!("cannot create {}: {error}", link.display())))?;
    }

    let namespace = format!("--net={}", link_path("{id}").display());
    let executable = format!("/proc/{}/exe", std::process::id());
    let words = [
        "nsenter",
        &namespace,
        "--",
        &executable,
        "node",
        "--id",
        "{id}",
        "--config",
        "{config}",
        "--app",
        service,
    ];
    Ok(NodeCommand::External(words.map(str::to_owned).into()))
}
