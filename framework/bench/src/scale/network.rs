//! A network of namespaces: one for each node, and one with a bridge that connects them.
//!
//! The namespaces have no names. Only descriptors and processes keep them alive, so the kernel
//! removes them with all their interfaces when this program ends, even after `kill -9`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::marker::PhantomData;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::Command;

use hovercraft_commands::output::Failure;
use hovercraft_platform::network::enter_namespace;

/// Name of the network interface in each namespace. In the switch's namespace, this interface is
/// the bridge.
pub(super) const INTERFACE: &str = "eth0";
/// Address of the bridge, which the load and the aggregator use.
pub(super) const SWITCH: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 100);

/// Minimum number of bytes that a link may send at once after a pause.
const BURST_MIN: u32 = 16 << 10;
/// Length of the queue of a link, as a multiple of its burst: 400 KiB at 100 Mbit/s.
const QUEUE_BURSTS: u32 = 25;

/// The virtual network of one cluster: a namespace for each node, and one for the switch that
/// connects them.
///
/// While the network exists, the thread that created it is in the switch's namespace. So are the
/// threads and processes that this thread starts.
#[derive(Debug)]
pub(super) struct Network {
    /// The original namespace of the creating thread, to which the thread returns when the network
    /// is dropped.
    home: Namespace,
    nodes: BTreeMap<u16, Namespace>,
    _bound_to_thread: PhantomData<*const ()>,
}

impl Network {
    /// Connects the nodes 1 to `nodes` to a switch, by links of `link_mbit` in each direction.
    pub(super) fn new(nodes: u16, link_mbit: Option<u32>) -> Result<Self, Failure> {
        let mut network = Self { home: Namespace::current()?, nodes: BTreeMap::new(), _bound_to_thread: PhantomData };
        let switch = Namespace::enter_new()?;
        // Without an address of its own, a bridge changes its hardware address as ports are added.
        execute(&format!("ip link add {INTERFACE} address 02:00:00:00:00:01 type bridge mcast_snooping 0"))?;
        bring_up(SWITCH)?;
        for id in 1..=nodes {
            let node = Namespace::enter_new()?;
            execute(&format!("ip link add {INTERFACE} type veth peer name {} netns {}", port(id), switch.path()))?;
            bring_up(address(id))?;
            shape(INTERFACE, link_mbit)?;
            switch.enter()?;
            execute(&format!("ip link set {} master {INTERFACE} up", port(id)))?;
            shape(&port(id), link_mbit)?;
            network.nodes.insert(id, node);
        }
        Ok(network)
    }

    /// Id of each node, with a path by which another process can enter its namespace.
    pub(super) fn namespaces(&self) -> impl Iterator<Item = (u16, String)> {
        self.nodes.iter().map(|(id, namespace)| (*id, namespace.path()))
    }

    /// Bytes that each link has carried so far, with one number for each direction.
    pub(super) fn carried(&self) -> Vec<u64> {
        let devices = fs::read_to_string("/proc/thread-self/net/dev").unwrap_or_default();
        self.nodes.keys().flat_map(|id| carried_by(&devices, &port(*id)).unwrap_or_default()).collect()
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        _ = self.home.enter();
    }
}

/// Address of a node.
pub(super) fn address(id: u16) -> Ipv4Addr {
    let [a, b, c, _] = SWITCH.octets();
    Ipv4Addr::new(a, b, c, u8::try_from(id).expect("a cluster has at most 9 nodes"))
}

/// Name of the port of the bridge that leads to a node.
fn port(id: u16) -> String {
    format!("n{id}")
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
    mbit.map_or(Ok(()), |mbit| execute(&format!("tc qdisc add dev {interface} root {}", token_bucket(mbit))))
}

/// Arguments of `tc` for a link. A burst lasts at least 1 ms, which makes up for late timers.
fn token_bucket(mbit: u32) -> String {
    let burst = (mbit * 1000 / 8).max(BURST_MIN);
    format!("tbf rate {mbit}mbit burst {burst} limit {}", burst * QUEUE_BURSTS)
}

/// Bytes that an interface has received and sent, according to the text of `/proc/net/dev`.
fn carried_by(devices: &str, interface: &str) -> Option<[u64; 2]> {
    let counters = devices.lines().find_map(|line| line.trim_start().strip_prefix(interface)?.strip_prefix(':'))?;
    let column = |index| counters.split_ascii_whitespace().nth(index)?.parse().ok();
    Some([column(0)?, column(8)?])
}

/// Runs a command in the current namespace. Its words are separated by spaces.
fn execute(line: &str) -> Result<(), Failure> {
    let mut words = line.split(' ');
    // In a process group of its own, the command does not fail because of Ctrl-C.
    let why = match Command::new(words.next().unwrap_or_default()).args(words).process_group(0).output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::new(format!("cannot build the network of the nodes: `{line}` failed: {why}"))
        .todo("Check that the kernel has the modules bridge, veth and sch_tbf."))
}

/// An open network namespace.
#[derive(Debug)]
struct Namespace(File);

impl Namespace {
    /// The namespace of the calling thread.
    fn current() -> Result<Self, Failure> {
        File::open("/proc/thread-self/ns/net").map(Self).map_err(|error| forbidden("open", &error))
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
    Failure::new(format!("cannot {verb} a network namespace: {error}"))
        .todo("Run this outside a container, or in one with the capabilities SYS_ADMIN and NET_ADMIN.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_and_queue_grow_with_fast_links() {
        assert_eq!(token_bucket(100), "tbf rate 100mbit burst 16384 limit 409600");
        assert_eq!(token_bucket(10_000), "tbf rate 10000mbit burst 1250000 limit 31250000");
    }

    #[test]
    fn the_bytes_of_an_interface_are_found() {
        let devices = " face |bytes packets\n   n12: 1 0 0 0 0 0 0 0 2 0\n    n1:700 7 0 0 0 0 0 0 900 9\n";
        assert_eq!(carried_by(devices, "n1"), Some([700, 900]));
        assert_eq!(carried_by(devices, "n2"), None);
    }
}
