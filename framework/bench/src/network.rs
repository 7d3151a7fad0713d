//! A network of namespaces: one for each host, and one with a bridge that connects them.
//!
//! The nodes, the aggregator and the load generator are separate hosts, each with one veth
//! interface, because a datapath that bypasses the kernel needs an interface for itself.
//!
//! The namespaces have no names. Only descriptors and processes keep them alive, so the kernel
//! removes them with all their interfaces when this program ends, even after `kill -9`.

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

/// Name of the network interface of each host.
pub(crate) const INTERFACE: &str = "eth0";
/// Address of the aggregator.
pub(crate) const AGGREGATOR: Ipv4Addr = address(AGGREGATOR_HOST);

/// Numbers of the hosts that are not nodes. The number of a node's host is its id.
const SOCKET_LOAD_HOST: u16 = 100;
const BYPASS_LOAD_HOST: u16 = 101;
const AGGREGATOR_HOST: u16 = 102;

/// Name of the bridge in the switch's namespace.
const BRIDGE: &str = "switch";
/// The interface group of the ports that belong to the current cluster.
const CLUSTER_PORTS: u32 = 1;

/// Minimum number of bytes that a link may send at once after a pause.
const BURST_MIN: u32 = 16 << 10;
/// Length of the queue of a link, as a multiple of its burst: 400 KiB at 100 Mbit/s.
const QUEUE_BURSTS: u32 = 25;

/// The hosts that a cluster needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hosts {
    /// The nodes have the ids 1 to `nodes`.
    pub(crate) nodes: u16,
    pub(crate) has_aggregator: bool,
}

/// The virtual network of one cluster. A process can have only one at a time.
///
/// While the network exists, the thread that created it is on the host of the load generator. So
/// are the threads and processes that this thread starts.
#[derive(Debug)]
pub(crate) struct Network {
    switch: &'static Switch,
    load: &'static Namespace,
    nodes: BTreeMap<u16, Namespace>,
    aggregator: Option<Namespace>,
    _home: Home,
}

impl Network {
    /// Connects the hosts to the switch. The links of the nodes carry `link_mbit` in each
    /// direction. `clients` is the datapath of the load generator.
    pub(crate) fn new(
        hosts: Hosts,
        link_mbit: Option<u32>,
        clients: &Provider,
    ) -> Result<Self, Failure> {
        let home = Home::current()?;
        let switch = Switch::shared()?;
        let load = if clients.bypasses_kernel() {
            &switch.bypass_load
        } else {
            &switch.socket_load
        };
        let mut network = Self {
            switch,
            load,
            nodes: BTreeMap::new(),
            aggregator: None,
            _home: home,
        };

        for id in 1..=hosts.nodes {
            network
                .nodes
                .insert(id, switch.add_cluster_host(id, link_mbit)?);
        }
        if hosts.has_aggregator {
            network.aggregator = Some(switch.add_cluster_host(AGGREGATOR_HOST, None)?);
        }

        load.enter()?;
        // This reports a missing capability before any node starts, and keeps the setup out of the
        // first run.
        clients.attach(INTERFACE).map_err(Failure::new)?;
        Ok(network)
    }

    /// Id of each node, with a path by which another process can enter its namespace.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = (u16, String)> {
        self.nodes
            .iter()
            .map(|(id, namespace)| (*id, namespace.path()))
    }

    /// Calls `start` on the aggregator's host, if there is one, so that a new aggregator process
    /// runs there.
    pub(crate) fn on_aggregator_host<T>(
        &self,
        start: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.aggregator.as_ref().unwrap_or(self.load).enter()?;
        let started = start();
        self.load.enter()?;
        started
    }

    /// Bytes that the link of each node has carried so far, with one number for each direction.
    pub(crate) fn carried(&self) -> Vec<u64> {
        let mut file = &self.switch.devices;
        let devices = file
            .rewind()
            .and_then(|()| io::read_to_string(file))
            .unwrap_or_default();
        self.nodes
            .keys()
            .flat_map(|id| carried_by(&devices, &port(*id)).unwrap_or_default())
            .collect()
    }

    /// Datagrams that the UDP sockets on the load generator's host have received so far.
    pub(crate) fn received_by_load_sockets(&self) -> Option<u64> {
        udp_received(&fs::read_to_string("/proc/thread-self/net/snmp").ok()?)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // The kernel would remove the ports with their hosts, but too late for the next cluster.
        if self.switch.namespace.enter().is_ok() {
            _ = execute(&format!("ip link delete group {CLUSTER_PORTS}"));
        }
    }
}

/// The bridge and the hosts of the load generator, which all clusters of this process use in turn.
///
/// A process never detaches from an interface, so a new host for each run would leak its rings.
#[derive(Debug)]
struct Switch {
    namespace: Namespace,
    /// The file `/proc/net/dev` of that namespace.
    devices: File,
    socket_load: Namespace,
    /// An attached XDP program slows the sockets of its interface down, so it gets a separate host.
    bypass_load: Namespace,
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
        let namespace = Namespace::enter_new()?;
        let devices = File::open("/proc/thread-self/net/dev")
            .map_err(|error| forbidden("inspect", &error))?;
        execute(&format!(
            "ip link add {BRIDGE} up type bridge mcast_snooping 0"
        ))?;
        // If the `br_netfilter` module is loaded, its work would count as CPU time of the senders.
        _ = fs::write("/proc/sys/net/bridge/bridge-nf-call-iptables", "0");

        let add_load_host = |number| {
            let host = add_host(&namespace, number, None)?;
            // Clients join no group, and each flooded copy would cost its sender CPU time.
            execute(&format!(
                "ip link set {} type bridge_slave mcast_flood off",
                port(number)
            ))?;
            Ok::<_, Failure>(host)
        };
        let socket_load = add_load_host(SOCKET_LOAD_HOST)?;
        let bypass_load = add_load_host(BYPASS_LOAD_HOST)?;
        Ok(Self {
            namespace,
            devices,
            socket_load,
            bypass_load,
        })
    }

    fn add_cluster_host(&self, number: u16, link_mbit: Option<u32>) -> Result<Namespace, Failure> {
        let host = add_host(&self.namespace, number, link_mbit)?;
        execute(&format!(
            "ip link set {} group {CLUSTER_PORTS}",
            port(number)
        ))?;
        Ok(host)
    }
}

/// Creates a host and connects it to the bridge. The calling thread ends up in the namespace
/// `switch`.
fn add_host(switch: &Namespace, number: u16, link_mbit: Option<u32>) -> Result<Namespace, Failure> {
    let host = Namespace::enter_new()?;
    let port = port(number);
    // The load's hosts still have the hardware addresses of the previous cluster in their ARP
    // caches.
    let mac = format!("02:00:00:00:00:{number:02x}");
    execute(&format!(
        "ip link add {INTERFACE} address {mac} type veth peer name {port} netns {}",
        switch.path()
    ))?;
    bring_up(address(number))?;
    shape(INTERFACE, link_mbit)?;

    switch.enter()?;
    execute(&format!("ip link set {port} master {BRIDGE} up"))?;
    shape(&port, link_mbit)?;
    Ok(host)
}

/// Address of the host with this number.
pub(crate) const fn address(number: u16) -> Ipv4Addr {
    Ipv4Addr::new(10, 9, 0, number as u8)
}

/// Name of the port of the bridge that leads to a host.
fn port(number: u16) -> String {
    format!("n{number}")
}

/// Gives the interface of the current namespace its address, and the route for multicast.
fn bring_up(address: Ipv4Addr) -> Result<(), Failure> {
    execute("ip link set lo up")?;
    execute(&format!("ip address add {address}/24 dev {INTERFACE}"))?;
    execute(&format!("ip link set {INTERFACE} up"))?;
    execute(&format!("ip route add 224.0.0.0/4 dev {INTERFACE}"))
}

/// Limits the rate at which an interface of the current namespace sends.
fn shape(interface: &str, mbit: Option<u32>) -> Result<(), Failure> {
    mbit.map_or(Ok(()), |mbit| {
        execute(&format!(
            "tc qdisc add dev {interface} root {}",
            token_bucket(mbit)
        ))
    })
}

/// Arguments of `tc` for a link. A burst lasts at least 1 ms, which makes up for late timers.
fn token_bucket(mbit: u32) -> String {
    let burst = (mbit * 1000 / 8).max(BURST_MIN);
    format!(
        "tbf rate {mbit}mbit burst {burst} limit {}",
        burst * QUEUE_BURSTS
    )
}

/// Bytes that an interface has received and sent, according to the text of `/proc/net/dev`.
fn carried_by(devices: &str, interface: &str) -> Option<[u64; 2]> {
    let counters = devices
        .lines()
        .find_map(|line| line.trim_start().strip_prefix(interface)?.strip_prefix(':'))?;
    let column = |index| counters.split_ascii_whitespace().nth(index)?.parse().ok();
    Some([column(0)?, column(8)?])
}

/// Returns the UDP counter `InDatagrams` in the text of `/proc/net/snmp`.
fn udp_received(snmp: &str) -> Option<u64> {
    // The first line has the names of the columns.
    let values = snmp
        .lines()
        .filter_map(|line| line.strip_prefix("Udp: "))
        .nth(1)?;
    values.split(' ').next()?.parse().ok()
}

/// Runs a command in the current namespace. Its words are separated by spaces.
fn execute(line: &str) -> Result<(), Failure> {
    let mut words = line.split(' ');
    // In a process group of its own, the command does not fail because of Ctrl-C.
    let why = match Command::new(words.next().unwrap_or_default())
        .args(words)
        .process_group(0)
        .output()
    {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::new(format!(
        "cannot build the network of the nodes: `{line}` failed: {why}"
    ))
    .todo("Check that the kernel has the modules bridge, veth and sch_tbf."))
}

/// The original namespace of a thread, to which the thread returns when this is dropped.
#[derive(Debug)]
struct Home {
    namespace: Namespace,
    _bound_to_thread: PhantomData<*const ()>,
}

impl Home {
    fn current() -> Result<Self, Failure> {
        Ok(Self {
            namespace: Namespace::current()?,
            _bound_to_thread: PhantomData,
        })
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        _ = self.namespace.enter();
    }
}

/// An open network namespace.
#[derive(Debug)]
struct Namespace(File);

impl Namespace {
    /// The namespace of the calling thread.
    fn current() -> Result<Self, Failure> {
        File::open("/proc/thread-self/ns/net")
            .map(Self)
            .map_err(|error| forbidden("open", &error))
    }

    /// Moves the calling thread into a new namespace.
    fn enter_new() -> Result<Self, Failure> {
        enter_namespace(None).map_err(|error| forbidden("create", &error))?;
        Self::current()
    }

    /// Moves the calling thread into this namespace.
    fn enter(&self) -> Result<(), Failure> {
        enter_namespace(Some(&self.0)).map_err(|error| forbidden("enter", &error))
    }

    /// Path by which another process can open this namespace.
    fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }
}

fn forbidden(verb: &str, error: &io::Error) -> Failure {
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
            token_bucket(100),
            "tbf rate 100mbit burst 16384 limit 409600"
        );
        assert_eq!(
            token_bucket(10_000),
            "tbf rate 10000mbit burst 1250000 limit 31250000"
        );
    }

    #[test]
    fn the_bytes_of_an_interface_are_found() {
        let devices =
            " face |bytes packets\n   n12: 1 0 0 0 0 0 0 0 2 0\n    n1:700 7 0 0 0 0 0 0 900 9\n";
        assert_eq!(carried_by(devices, "n1"), Some([700, 900]));
        assert_eq!(carried_by(devices, "n2"), None);
    }

    #[test]
    fn the_received_udp_datagrams_are_found() {
        let snmp = "Tcp: MaxConn\nTcp: -1\nUdp: InDatagrams NoPorts\nUdp: 42 7\nUdpLite: \
                    InDatagrams\nUdpLite: 0\n";
        assert_eq!(udp_received(snmp), Some(42));
    }
}
