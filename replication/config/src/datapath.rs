//! Kernel bypass needs privileges and is limited to one process per interface, so a bypassing
//! `datapath` only applies to nodes and network roles. Clients opt in with `client.datapath`.

use std::net::IpAddr;

use hovercraft_multicast::fan_out::{Interface, InterfaceError, LocalInterface};
use r2p2::Address;
use r2p2_udp::{Provider, SetupError};

pub(crate) fn without_bypass(name: &str) -> &str {
    if Provider::is_bypassing(name) {
        Provider::AUTO
    } else {
        name
    }
}

/// Attaches `provider` to the interface if it bypasses the kernel.
pub(crate) fn attach(
    provider: Provider,
    interface: impl FnOnce() -> Interface,
    advertised: &[Address],
) -> Result<Provider, SetupError> {
    if !provider.bypasses_kernel() {
        return Ok(provider);
    }

    let interface = interface();
    let device = choose_device(&interface, advertised).map_err(|reason| SetupError::Attach {
        datapath: provider.name(),
        interface: interface.to_string(),
        reason: reason.into(),
    })?;
    provider.attach(&device)
}

#[derive(Debug, thiserror::Error)]
enum DeviceError {
    #[error(transparent)]
    Interface(#[from] InterfaceError),
    #[error("this host has no route to {0}; check `ip address` and `ip route`")]
    NoRoute(IpAddr),
    #[error(
        "this process's address is on {0}, so no datagram would bypass the kernel; set \
         `interface` to \"{0}\" or \"auto\""
    )]
    AddressOnOtherDevice(String),
}

/// Checks that the device behind `interface` receives the traffic for the `advertised` addresses.
fn choose_device(interface: &Interface, advertised: &[Address]) -> Result<String, DeviceError> {
    let found = interface.resolve()?;
    if let Interface::Toward(host) = interface
        && found.loopback
        && !host.ip().is_loopback()
    {
        return Err(DeviceError::NoRoute(host.ip()));
    }

    // Behind NAT, no interface owns the advertised addresses, so `owners` may be empty.
    let device = device_of(&found);
    let owners: Vec<_> = advertised
        .iter()
        .filter_map(|address| Interface::Address(address.ip()).resolve().ok())
        .filter(|owner| !owner.loopback)
        .map(|owner| device_of(&owner))
        .collect();
    if !owners.is_empty() && !owners.contains(&device) {
        return Err(DeviceError::AddressOnOtherDevice(owners[0].clone()));
    }
    Ok(device)
}

/// Strips the label from an alias such as `eth0:1`, which the OS lists as an interface.
fn device_of(interface: &LocalInterface) -> String {
    match interface.name.split_once(':') {
        Some((device, _label)) => device.to_owned(),
        None => interface.name.clone(),
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use hovercraft_core::id::NodeId;
    use hovercraft_multicast::fan_out::interfaces;

    use super::*;
    use crate::{ClientOptions, ClusterConfig};

    fn parse(text: &str) -> ClusterConfig {
        ClusterConfig::parse(text).unwrap()
    }

    fn attach_node(config: &ClusterConfig, id: u16) -> Result<Provider, SetupError> {
        config.attach_datapath(&config.entry(NodeId(id)).unwrap().advertised())
    }

    /// Registers a bypassing datapath, `probe`, that fails with the interface name as its error.
    fn register_probe() {
        let attach = |interface: &str| {
            Err(SetupError::system("attach")(io::Error::other(
                interface.to_owned(),
            )))
        };
        Provider::bypassing("probe", attach).register();
    }

    fn probed(result: Result<Provider, SetupError>) -> String {
        match result {
            Err(SetupError::System { source, .. }) => source.to_string(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn clients_follow_the_datapath_unless_it_bypasses_the_kernel() {
        register_probe();
        for (text, of_clients, of_reports) in [
            ("", "auto", "auto"),
            ("datapath = 'portable'", "portable", "portable"),
            ("datapath = 'xdp'", "auto", "auto"),
            ("datapath = 'probe'", "auto", "auto"),
            ("client.datapath = 'xdp'", "xdp", "auto"),
            (
                "datapath = 'xdp'\nclient.datapath = 'portable'",
                "portable",
                "portable",
            ),
        ] {
            let config = parse(text);
            assert_eq!(config.client_options().datapath, of_clients, "{text}");
            assert_eq!(
                config.client_options().for_reports().datapath,
                of_reports,
                "{text}"
            );
            assert_eq!(parse(&config.to_toml()), config, "{text}");
        }
    }

    #[test]
    fn without_the_feature_only_those_fail_that_would_use_xdp() {
        let config = parse("datapath = 'xdp'");
        config.client_options().attach_datapath().unwrap();

        let client = parse("client.datapath = 'xdp'").client_options();
        for error in [
            attach_node(&config, 1).unwrap_err(),
            client.attach_datapath().unwrap_err(),
        ] {
            assert!(error.to_string().contains("the `xdp` feature"), "{error}");
        }
    }

    #[test]
    fn an_unknown_datapath_is_refused_in_both_keys() {
        for text in ["datapath = 'dpdk'", "client.datapath = 'dpdk'"] {
            let error = ClusterConfig::parse(text).unwrap_err().to_string();
            assert!(error.contains("\"dpdk\" does not exist"), "{error}");
        }
    }

    #[test]
    fn kernel_bypass_needs_authenticated_packets() {
        register_probe();
        for datapath in [
            "datapath = \"xdp\"",
            "datapath = \"probe\"",
            "client.datapath = \"xdp\"",
        ] {
            parse(&format!("{datapath}\nfaults.loss = 0.1"));
            for plain in ["insecure = true", "sessionless_clients = true"] {
                let error = ClusterConfig::parse(&format!("{datapath}\n{plain}"))
                    .unwrap_err()
                    .to_string();
                assert!(
                    error.starts_with(datapath) && error.contains(plain),
                    "{error}"
                );
            }
        }

        let client = ClientOptions {
            datapath: "probe".to_owned(),
            ..parse("insecure = true").client_options()
        };
        let error = client.attach_datapath().unwrap_err().to_string();
        assert!(error.contains("remove `insecure`"), "{error}");
    }

    #[test]
    fn an_interface_that_does_not_exist_is_named() {
        register_probe();
        let config = parse("datapath = 'probe'\nfan_out = 'unicast'\ninterface = 'absent0'");
        let error = attach_node(&config, 1).unwrap_err().to_string();
        assert!(
            error.contains("no network interface \"absent0\""),
            "{error}"
        );
    }

    #[test]
    fn auto_is_the_interface_with_the_own_address_and_otherwise_the_route_to_the_nodes() {
        register_probe();
        let loopback = Interface::Loopback.resolve().unwrap().name;
        let mut config =
            parse("datapath = 'probe'\nfan_out = 'unicast'\nclient.datapath = 'probe'");
        assert_eq!(probed(attach_node(&config, 2)), loopback);

        let is_card =
            |card: &LocalInterface| card.up && !card.loopback && !card.addresses.is_empty();
        let card = interfaces()
            .unwrap()
            .into_iter()
            .find(is_card)
            .ok_or("this host has only loopback");
        let card = prerequisites::require!("interface", card);
        let own = Address::new(card.addresses[0], 7401);
        assert_eq!(probed(config.attach_datapath(&[own])), card.name);

        config.nodes[0].peers = own;
        config.nodes[1].peers = "198.51.100.2:7401".parse().unwrap();
        assert_eq!(probed(attach_node(&config, 2)), card.name, "behind NAT");
        assert_eq!(probed(config.client_options().attach_datapath()), card.name);

        config.interface = "loopback".to_owned();
        assert_eq!(probed(attach_node(&config, 2)), loopback);
        for result in [attach_node(&config, 1), config.attach_datapath(&[own])] {
            let error = result.unwrap_err().to_string();
            assert!(
                error.contains(&format!("address is on {}", card.name)),
                "{error}"
            );
        }
    }
}
