//! A virtual network with a namespace per host, plus one for the bridge between them.
//!
//! Each host has one veth interface, because a kernel-bypass datapath needs an interface to itself.
//!
//! The namespaces are anonymous and kept alive only by descriptors and processes, so the kernel
//! cleans them up when we exit, even after `kill -9`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Seek};
use std::marker::PhantomData;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::OnceLock;

use hovercraft_commands::output::Failure;
use hovercraft_platform::network::enter_namespace;
use r2p2_udp::Provider;

pub(crate) const INTERFACE: &str = "eth0";
pub(crate) const AGGREGATOR: Ipv4Addr = host_address(AGGREGATOR_HOST);

/// Host numbers. A node's host number is its id.
const SOCKET_LOAD_HOST: u16 = 100;
const BYPASS_LOAD_HOST: u16 = 101;
const AGGREGATOR_HOST: u16 = 102;

const BRIDGE: &str = "switch";
const CLUSTER_PORT_GROUP: u32 = 1;

/// Minimum burst size of a shaped link, in bytes.
const BURST_MIN: u32 = 16 << 10;
/// A link's queue holds this many bursts, or 400 KiB at 100 Mbit/s.
const QUEUE_BURSTS: u32 = 25;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Hosts {
    /// Node ids run from 1 to `nodes`.
    pub(crate) nodes: u16,
    pub(crate) has_aggregator: bool,
}

/// A cluster's virtual network. A process can have only one at a time.
///
/// While it exists, the creating thread and everything it spawns are on the load generator's host.
#[derive(Debug)]
pub(crate) struct Network {
    switch: &'static Switch,
    load_host: &'static Namespace,
    nodes: BTreeMap<u16, Namespace>,
    aggregator: Option<Namespace>,
    _home: NamespaceGuard,
}

impl Network {
    /// Creates the hosts and connects them to the switch.
    ///
    /// `link_mbit` limits the nodes' links in each direction.
    pub(crate) fn new(
        hosts: Hosts,
        link_mbit: Option<u32>,
        clients: &Provider,
    ) -> Result<Self, Failure> {
        let home = NamespaceGuard::current()?;
        let switch = Switch::shared()?;
        let load = if clients.bypasses_kernel() {
            &switch.bypass_load_host
        } else {
            &switch.socket_load_host
        };
        let mut network = Self {
            switch,
            load_host: load,
            nodes: BTreeMap::new(),
            aggregator: None,
            _home: home,
        };

        for id in 1..=hosts.nodes {
            let host = switch.add_cluster_host(id, link_mbit)?;
            network.nodes.insert(id, host);
        }
        if hosts.has_aggregator {
            network.aggregator = Some(switch.add_cluster_host(AGGREGATOR_HOST, None)?);
        }

        load.enter()?;
        // Attach now, to report a missing capability before any node starts and to keep the setup
        // out of the first run.
        clients.attach(INTERFACE).map_err(Failure::new)?;
        Ok(network)
    }

    pub(crate) fn namespaces(&self) -> impl Iterator<Item = (u16, String)> {
        self.nodes
            .iter()
            .map(|(id, namespace)| (*id, namespace.path()))
    }

    /// Runs `start` on the aggregator's host, if any, so that what it spawns inherits that
    /// namespace.
    pub(crate) fn on_aggregator_host<T>(
        &self,
        start: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.aggregator.as_ref().unwrap_or(self.load_host).enter()?;
        let started = start();
        self.load_host.enter()?;
        started
    }

    /// Bytes carried so far by each node's link, with one entry per direction.
    pub(crate) fn link_bytes(&self) -> Vec<u64> {
        let mut devices_file = &self.switch.proc_net_dev;
        let devices = devices_file
            .rewind()
            .and_then(|()| io::read_to_string(devices_file))
            .unwrap_or_default();
        self.nodes
            .keys()
            .flat_map(|id| parse_link_bytes(&devices, &bridge_port_name(*id)).unwrap_or_default())
            .collect()
    }

    pub(crate) fn received_by_load_sockets(&self) -> Option<u64> {
        parse_udp_received(&fs::read_to_string("/proc/thread-self/net/snmp").ok()?)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // The kernel would remove the ports along with their hosts, but too late for the next
        // cluster.
        if self.switch.namespace.enter().is_ok() {
            _ = run_command(&format!("ip link delete group {CLUSTER_PORT_GROUP}"));
        }
    }
}

/// The bridge and the load generator's hosts, which are reused across clusters.
///
/// A process never detaches its datapath from an interface, so a new load host for each run would
/// leak rings.
#[derive(Debug)]
struct Switch {
    namespace: Namespace,
    proc_net_dev: File,
    socket_load_host: Namespace,
    /// Separate because an attached XDP program slows down the sockets on its interface.
    bypass_load_host: Namespace,
}

impl Switch {
    fn shared() -> Result<&'static Self, Failure> {
        static SWITCH: OnceLock<Switch> = OnceLock::new();
        if let Some(switch) = SWITCH.get() {
            return Ok(switch);
        }
        let switch = Self::new()?;
        Ok(SWITCH.get_or_init(|| switch))
    }

    fn new() -> Result<Self, Failure> {
        let namespace = Namespace::create_and_enter()?;
        let devices = File::open("/proc/thread-self/net/dev")
            .map_err(|error| namespace_error("inspect", &error))?;
        run_command(&format!(
            "ip link add {BRIDGE} up type bridge mcast_snooping 0"
        ))?;
        // If `br_netfilter` is loaded, its work would be charged to the senders.
        _ = fs::write("/proc/sys/net/bridge/bridge-nf-call-iptables", "0");

        let add_load_host = |number| {
            let host = add_host(&namespace, number, None)?;
            // Clients don't join a multicast group, and each flooded copy would cost its sender CPU
            // time.
            run_command(&format!(
                "ip link set {} type bridge_slave mcast_flood off",
                bridge_port_name(number)
            ))?;
            Ok::<_, Failure>(host)
        };
        let socket_load = add_load_host(SOCKET_LOAD_HOST)?;
        let bypass_load = add_load_host(BYPASS_LOAD_HOST)?;
        Ok(Self {
            namespace,
            proc_net_dev: devices,
            socket_load_host: socket_load,
            bypass_load_host: bypass_load,
        })
    }

    fn add_cluster_host(&self, number: u16, link_mbit: Option<u32>) -> Result<Namespace, Failure> {
        let host = add_host(&self.namespace, number, link_mbit)?;
        run_command(&format!(
            "ip link set {} group {CLUSTER_PORT_GROUP}",
            bridge_port_name(number)
        ))?;
        Ok(host)
    }
}

/// Creates a host on the bridge, leaving this thread in the `switch` namespace.
fn add_host(switch: &Namespace, number: u16, link_mbit: Option<u32>) -> Result<Namespace, Failure> {
    let host = Namespace::create_and_enter()?;
    let port = bridge_port_name(number);
    // Use a fixed MAC, because the load hosts' ARP caches outlive the previous cluster.
    let mac = format!("02:00:00:00:00:{number:02x}");
    run_command(&format!(
        "ip link add {INTERFACE} address {mac} type veth peer name {port} netns {}",
        switch.path()
    ))?;
    configure_interface(host_address(number))?;
    limit_send_rate(INTERFACE, link_mbit)?;

    switch.enter()?;
    run_command(&format!("ip link set {port} master {BRIDGE} up"))?;
    limit_send_rate(&port, link_mbit)?;
    Ok(host)
}

pub(crate) const fn host_address(number: u16) -> Ipv4Addr {
    Ipv4Addr::new(10, 9, 0, number as u8)
}

fn bridge_port_name(number: u16) -> String {
    format!("n{number}")
}

fn configure_interface(address: Ipv4Addr) -> Result<(), Failure> {
    run_command("ip link set lo up")?;
    run_command(&format!("ip address add {address}/24 dev {INTERFACE}"))?;
    run_command(&format!("ip link set {INTERFACE} up"))?;
    run_command(&format!("ip route add 224.0.0.0/4 dev {INTERFACE}"))
}

fn limit_send_rate(interface: &str, mbit: Option<u32>) -> Result<(), Failure> {
    let Some(mbit) = mbit else {
        return Ok(());
    };
    run_command(&format!(
        "tc qdisc add dev {interface} root {}",
        token_bucket_args(mbit)
    ))
}

/// The `tc` arguments for a link.
///
/// Bursts cover at least 1 ms to compensate for late timers.
fn token_bucket_args(mbit: u32) -> String {
    let bytes_per_ms = mbit * 1000 / 8;
    let burst = bytes_per_ms.max(BURST_MIN);
    format!(
        "tbf rate {mbit}mbit burst {burst} limit {}",
        burst * QUEUE_BURSTS
    )
}

fn parse_link_bytes(devices: &str, interface: &str) -> Option<[u64; 2]> {
    const RECEIVED_BYTES_COLUMN: usize = 0;
    const SENT_BYTES_COLUMN: usize = 8;

    let counters = devices
        .lines()
        .find_map(|line| line.trim_start().strip_prefix(interface)?.strip_prefix(':'))?;
    let column = |index| counters.split_ascii_whitespace().nth(index)?.parse().ok();
    Some([column(RECEIVED_BYTES_COLUMN)?, column(SENT_BYTES_COLUMN)?])
}

fn parse_udp_received(snmp: &str) -> Option<u64> {
    // The first matching line is the header.
    let values = snmp
        .lines()
        .filter_map(|line| line.strip_prefix("Udp: "))
        .nth(1)?;
    values.split(' ').next()?.parse().ok()
}

/// Runs a space-separated command line in the current namespace.
fn run_command(line: &str) -> Result<(), Failure> {
    let mut words = line.split(' ');
    // A separate process group shields the command from Ctrl-C.
    let output = Command::new(words.next().unwrap_or_default())
        .args(words)
        .process_group(0)
        .output();

    let reason = match output {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::new(format!(
        "cannot set up the nodes' network: `{line}` failed: {reason}"
    ))
    .todo("Check that the kernel has the bridge, veth and sch_tbf modules."))
}

#[derive(Debug)]
struct NamespaceGuard {
    namespace: Namespace,
    _bound_to_thread: PhantomData<*const ()>,
}

impl NamespaceGuard {
    fn current() -> Result<Self, Failure> {
        Ok(Self {
            namespace: Namespace::current()?,
            _bound_to_thread: PhantomData,
        })
    }
}

impl Drop for NamespaceGuard {
    fn drop(&mut self) {
        _ = self.namespace.enter();
    }
}

#[derive(Debug)]
struct Namespace(File);

impl Namespace {
    fn current() -> Result<Self, Failure> {
        File::open("/proc/thread-self/ns/net")
            .map(Self)
            .map_err(|error| namespace_error("open", &error))
    }

    fn create_and_enter() -> Result<Self, Failure> {
        enter_namespace(None).map_err(|error| namespace_error("create", &error))?;
        Self::current()
    }

    fn enter(&self) -> Result<(), Failure> {
        enter_namespace(Some(&self.0)).map_err(|error| namespace_error("enter", &error))
    }

    fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }
}

fn namespace_error(verb: &str, error: &io::Error) -> Failure {
    Failure::new(format!("cannot {verb} a network namespace: {error}")).todo(
        "Run this outside a container, or in one with the capabilities SYS_ADMIN and NET_ADMIN.",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_and_queue_grow_with_fast_links() {
        assert_eq!(
            token_bucket_args(100),
            "tbf rate 100mbit burst 16384 limit 409600"
        );
        assert_eq!(
            token_bucket_args(10_000),
            "tbf rate 10000mbit burst 1250000 limit 31250000"
        );
    }

    #[test]
    fn the_bytes_of_an_interface_are_found() {
        let devices =
            " face |bytes packets\n   n12: 1 0 0 0 0 0 0 0 2 0\n    n1:700 7 0 0 0 0 0 0 900 9\n";
        assert_eq!(parse_link_bytes(devices, "n1"), Some([700, 900]));
        assert_eq!(parse_link_bytes(devices, "n2"), None);
    }

    #[test]
    fn the_received_udp_datagrams_are_found() {
        let snmp = "Tcp: MaxConn\nTcp: -1\nUdp: InDatagrams NoPorts\nUdp: 42 7\nUdpLite: \
                    InDatagrams\nUdpLite: 0\n";
        assert_eq!(parse_udp_received(snmp), Some(42));
    }
}
