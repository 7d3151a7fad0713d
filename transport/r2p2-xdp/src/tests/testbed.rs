//! Hosts in network namespaces, connected by veth pairs and a bridge. The benchmark uses this file
//! too.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::process::{self, Command};
use std::{io, panic, thread};

use hovercraft_platform::network::enter_namespace;

/// A network namespace.
pub(crate) struct Host {
    namespace: File,
}

impl Host {
    fn new() -> io::Result<Self> {
        let create = || enter_namespace(None).and_then(|()| File::open("/proc/thread-self/ns/net"));
        Ok(Self {
            namespace: on_thread(create)?,
        })
    }

    /// Calls `work` on a new thread in this namespace.
    pub(crate) fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        on_thread(|| {
            enter_namespace(Some(&self.namespace)).unwrap();
            work()
        })
    }

    /// Runs `ip` with these arguments, and returns its output.
    pub(crate) fn ip(&self, arguments: &str) -> String {
        let output = self
            .run(|| Command::new("ip").args(arguments.split(' ')).output())
            .unwrap();
        assert!(
            output.status.success(),
            "ip {arguments}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    }
}

fn on_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| scope.spawn(work).join())
        .unwrap_or_else(|panic| panic::resume_unwind(panic))
}

/// A bridge in a namespace of its own.
pub(crate) struct Switch {
    host: Host,
    queues: u32,
}

impl Switch {
    /// Creates a switch whose hosts have this many queues. It fails without root or without `ip`.
    pub(crate) fn new(queues: u32) -> io::Result<Self> {
        Command::new("ip").arg("-V").output()?;
        let host = Host::new()?;
        host.ip("link add bridge up type bridge mcast_snooping 0");
        // With the `br_netfilter` module, the bridge would validate and reassemble IP packets.
        host.run(|| _ = std::fs::write("/proc/sys/net/bridge/bridge-nf-call-iptables", "0"));
        Ok(Self { host, queues })
    }

    /// Creates a host whose `eth0` has the [`address`] with this number.
    pub(crate) fn add_host(&self, number: u8) -> Host {
        let host = Host::new().unwrap();
        host.ip("link set lo up");
        self.connect(&host, number);
        host
    }

    pub(crate) fn connect(&self, host: &Host, number: u8) {
        let queues = format!("numtxqueues {0} numrxqueues {0}", self.queues);
        let namespace = format!("/proc/{}/fd/{}", process::id(), host.namespace.as_raw_fd());
        let peer =
            format!("name eth0 {queues} address 02:00:00:00:00:{number:02x} netns {namespace}");
        self.host.ip(&format!(
            "link add port{number} up {queues} master bridge type veth peer {peer}"
        ));

        host.ip(&format!("address add {}/24 dev eth0", address(number)));
        host.ip("link set eth0 up");
        host.ip("route add 224.0.0.0/4 dev eth0");
    }
}

pub(crate) const fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 9, 0, number)
}
