use std::io;

use rustix::thread::{CapabilitySet, capabilities};

#[derive(Debug, thiserror::Error)]
pub(crate) enum AttachError {
    #[error(
        "this process does not have {}. Install the systemd drop-in `xdp.conf`, add the \
         capabilities to the container, or run `sudo setcap cap_net_raw,cap_net_admin,cap_bpf=ep` \
         on the binary",
        .0.join(", ")
    )]
    Capabilities(Vec<&'static str>),
    #[error("it does not exist. `ip link` lists the interfaces")]
    NoInterface,
    #[error(
        "it is not an Ethernet interface. Set `interface` to the one that reaches the other hosts"
    )]
    NotEthernet,
    #[error(
        "its rings need {mebibytes} MiB of locked memory, which exceeds the limit for this user. \
         Raise it with `LimitMEMLOCK=` in the systemd unit or with `ulimit -l`, or grant \
         CAP_IPC_LOCK"
    )]
    LockedMemory { mebibytes: usize },
    #[error(
        "another process has an XDP program or an AF_XDP socket on it, which `ip link` and `ss \
         --xdp` show. Stop that process, or set datapath = \"auto\" for this one"
    )]
    Busy,
    #[error(
        "its driver has no native XDP. Bridges, macvlan, VLAN and tunnel devices never have it, \
         so the address must be on the network card itself. Otherwise set datapath = \"auto\""
    )]
    NoNativeXdp,
    #[error(
        "its driver refuses native XDP: {0}. Some drivers accept it only with an MTU of 1500, or \
         with fewer queues (`ethtool -L`). Otherwise choose another interface, or set datapath = \
         \"auto\""
    )]
    Driver(io::Error),
    #[error(
        "the system refuses to {what}: {source}. This needs Linux 5.19 with CONFIG_XDP_SOCKETS, \
         capabilities in the initial user namespace, and a sandbox that permits AF_XDP, \
         AF_NETLINK and bpf(2). The systemd drop-in `xdp.conf` permits them"
    )]
    System {
        what: &'static str,
        source: io::Error,
    },
}

impl AttachError {
    pub(crate) fn system(what: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::System { what, source }
    }
}

/// Reports all missing capabilities at once, where a system call would just return `EPERM`.
pub(crate) fn check_capabilities() -> Result<(), AttachError> {
    let sets = capabilities(None)
        .map_err(io::Error::from)
        .map_err(AttachError::system("read the capabilities"))?;
    let needed = [
        ("CAP_NET_RAW", CapabilitySet::NET_RAW),
        ("CAP_NET_ADMIN", CapabilitySet::NET_ADMIN),
        ("CAP_BPF", CapabilitySet::BPF | CapabilitySet::SYS_ADMIN),
    ];

    let missing: Vec<_> = needed
        .into_iter()
        .filter(|(_, any_of)| !sets.effective.intersects(*any_of))
        .map(|(name, _)| name)
        .collect();
    if missing.is_empty() {
        Ok(())
    } else {
        Err(AttachError::Capabilities(missing))
    }
}
