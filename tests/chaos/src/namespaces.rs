//! Network namespaces: one that encloses the whole run, and in it one per host, connected by a
//! bridge.
//!
//! All network faults are injected at the ports of the bridge, so they affect every datapath alike.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;

use super::links::{self, Links};
use super::setup::{Host, INTERFACE, Network, OPERATOR, address};

/// Required tools, with the Debian packages that provide them.
const TOOLS: [(&str, &str); 4] = [
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("unshare", "util-linux"),
    ("nsenter", "util-linux"),
];

/// File with the present addresses of the names `HOST.test`. It replaces /etc/hosts.
pub const HOSTS: &str = "/run/hosts";

/// Short script that succeeds only if the namespaces permit all that a run needs.
const TRIAL: &str = "mount -t tmpfs tmpfs /run && mkdir /run/netns && ip link add trial0 type \
                     bridge && ip netns add trial && ip link add trial1 type veth peer name \
                     trial2 netns trial && ip netns exec trial nft add table ip trial && nft 'add \
                     table bridge trial; add chain bridge trial links { type filter hook forward \
                     priority 0; }'";

/// Returns the command prefix that runs a program in new namespaces with all necessary permissions.
///
/// # Errors
/// A description in one line if that is not possible.
pub fn namespace_command() -> Result<Vec<OsString>, String> {
    for (tool, package) in TOOLS {
        let found = std::env::var_os("PATH").is_some_and(|path| {
            std::env::split_paths(&path).any(|folder| folder.join(tool).is_file())
        });
        if !found {
            return Err(format!("'{tool}' is missing (package {package})"));
        }
    }
    let mut why = String::new();
    for as_root in [true, false] {
        let mut words: Vec<OsString> = vec!["unshare".into()];
        if !as_root {
            words.extend(["--user", "--map-root-user"].map(OsString::from));
        }
        let kinds = [
            "--net",
            "--mount",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "--",
        ];
        words.extend(kinds.map(OsString::from));
        let mut trial = Command::new(&words[0]);
        trial
            .args(&words[1..])
            .args(["sh", "-c", TRIAL])
            .stdin(Stdio::null());
        match trial.output() {
            Ok(output) if output.status.success() => return Ok(words),
            Ok(output) => {
                why = String::from_utf8_lossy(&output.stderr)
                    .trim()
                    .replace('\n', "; ")
            }
            Err(error) => why = error.to_string(),
        }
    }
    Err(format!(
        "the system does not permit network namespaces: {why}"
    ))
}

/// Checks that this process may use the `xdp` datapath, by attaching to an interface in a new
/// namespace.
///
/// # Errors
/// What is missing.
#[cfg(target_os = "linux")]
pub fn check_xdp() -> io::Result<()> {
    let trial = || {
        hovercraft_platform::network::enter_namespace(None)?;
        sh(&format!(
            "ip link add {INTERFACE} up type veth peer name peer"
        ))?;
        r2p2_xdp::provider()
            .attach(INTERFACE)
            .map(drop)
            .map_err(io::Error::other)
    };
    std::thread::spawn(trial)
        .join()
        .expect("the trial does not panic")
}

/// Reports that this system has no `xdp` datapath.
///
/// # Errors
/// Always.
#[cfg(not(target_os = "linux"))]
pub fn check_xdp() -> io::Result<()> {
    Err(hovercraft_platform::needs_linux("the xdp datapath"))
}

/// Mechanism for delaying datagrams.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Delays {
    /// `netem`: any delay, with jitter.
    Netem,
    /// `tbf`: a slow link. Datagrams queue up to the wanted delay.
    Slow,
    /// No mechanism is available.
    None,
}

impl Delays {
    /// Name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Netem => "netem",
            Self::Slow => "tbf",
            Self::None => "none",
        }
    }
}

/// Network namespaces of the hosts. Works only inside the enclosing namespace.
#[derive(Debug)]
pub struct Namespaces {
    /// Mechanism for delays that this kernel provides.
    pub delays: Delays,
    network: Network,
    /// Present address of each host.
    addresses: BTreeMap<Host, Ipv4Addr>,
}

impl Namespaces {
    /// Creates the bridge and a namespace for each host.
    ///
    /// # Errors
    /// If a command fails.
    pub fn new(hosts: &[Host], network: Network) -> io::Result<Self> {
        sh("mount -t tmpfs tmpfs /run && mkdir -p /run/netns && ip link set lo up")?;
        // The operator's clients find the interface by its name.
        sh(&format!(
            "ip link add {INTERFACE} type bridge mcast_snooping 0 && ip addr add {OPERATOR}/16 \
             dev {INTERFACE} && ip link set {INTERFACE} up"
        ))?;
        let addresses = hosts.iter().map(|host| (*host, address(*host))).collect();
        let mut namespaces = Self {
            delays: Delays::None,
            network,
            addresses,
        };
        // A bridge takes the lowest hardware address of its ports unless it has one of its own.
        sh(&format!(
            "ip link set {INTERFACE} address 02:00:00:00:00:01 && touch {HOSTS} && mount --bind \
             {HOSTS} /etc/hosts"
        ))?;
        namespaces.write_names()?;
        for host in hosts {
            add_namespace(&host.name())?;
            if (network, *host) == (Network::Nat, Host::Clients) {
                // Behind a symmetric NAT, replies to requests through a gateway cannot arrive.
                namespaces.add_nat(if hosts.contains(&Host::Gateway) {
                    ""
                } else {
                    "fully-random"
                })?;
            } else {
                namespaces.plug(&host.name(), address(*host))?;
            }
        }
        for delays in [Delays::Netem, Delays::Slow] {
            namespaces.delays = delays;
            if namespaces
                .add_delay(hosts[0], Duration::from_millis(1))
                .is_ok()
            {
                namespaces.remove_delay(hosts[0])?;
                // The frames of this trial must not count as delayed.
                sh(&format!("ip link del {}", detour(hosts[0])))?;
                return Ok(namespaces);
            }
        }
        namespaces.delays = Delays::None;
        Ok(namespaces)
    }

    /// Connects a namespace to the bridge. It also gets the IPv6 address fd77::N, where N is the
    /// last byte of `at`.
    fn plug(&self, name: &str, at: Ipv4Addr) -> io::Result<()> {
        let number = at.octets()[3];
        sh(&match self.network {
            Network::Vxlan => format!(
                "ip link add u-{name} up type veth peer name under netns {name} && ip addr add \
                 10.78.{number}.1/24 dev u-{name} && ip -n {name} addr add 10.78.{number}.2/24 \
                 dev under && ip -n {name} link set under up && ip link add v-{name} type vxlan \
                 id {number} dstport 4789 remote 10.78.{number}.2 dev u-{name} && ip -n {name} \
                 link add {INTERFACE} type vxlan id {number} dstport 4789 remote 10.78.{number}.1 \
                 dev under"
            ),
            _ => format!("ip link add v-{name} type veth peer name {INTERFACE} netns {name}"),
        })?;
        let flood = if self.network == Network::NoMulticast {
            "off"
        } else {
            "on"
        };
        sh(&format!(
            "ip link set v-{name} master {INTERFACE} up && bridge link set dev v-{name} \
             mcast_flood {flood} && ip -n {name} addr add {at}/16 dev {INTERFACE} && ip -n {name} \
             link set {INTERFACE} up && (ip -n {name} addr add fd77::{number}/64 dev {INTERFACE} \
             nodad || true)"
        ))
    }

    /// Puts the clients behind a router that has their address.
    fn add_nat(&self, flags: &str) -> io::Result<()> {
        add_namespace("nat")?;
        self.plug("nat", address(Host::Clients))?;
        sh(&format!(
            "ip -n nat link add inside up type veth peer name {INTERFACE} netns clients && ip -n \
             nat addr add 192.168.77.1/24 dev inside && ip -n clients addr add 192.168.77.2/24 \
             dev {INTERFACE} && ip -n clients link set {INTERFACE} up && ip -n clients route add \
             default via 192.168.77.1 && ip netns exec nat sh -c 'echo 1 > \
             /proc/sys/net/ipv4/ip_forward' && ip netns exec nat nft 'add table ip nat; add chain \
             ip nat own {{ type filter hook input priority 0; policy drop; }}; add chain ip nat \
             out {{ type nat hook postrouting priority 100; }}; add rule ip nat out masquerade \
             {flags}'"
        ))
    }

    /// Deletes the interface of a host, and creates one with another address. Returns that address.
    ///
    /// # Errors
    /// If a command fails.
    pub fn move_host(&mut self, host: Host) -> io::Result<Ipv4Addr> {
        let name = host.name();
        let [a, b, moves, d] = self.addresses[&host].octets();
        let at = Ipv4Addr::new(a, b, moves.wrapping_add(1), d);
        sh(&format!(
            "ip link del {}-{name}",
            if self.network == Network::Vxlan {
                "u"
            } else {
                "v"
            }
        ))?;
        self.plug(&name, at)?;
        self.addresses.insert(host, at);
        self.write_names()?;
        Ok(at)
    }

    /// Overwrites the file with as many bytes, so that no reader finds it empty.
    fn write_names(&self) -> io::Result<()> {
        let lines = self
            .addresses
            .iter()
            .map(|(host, at)| format!("{at:<15} {}.test\n", host.name()));
        File::options()
            .write(true)
            .open(HOSTS)?
            .write_all(lines.collect::<String>().as_bytes())
    }

    /// Returns the command prefix that runs a program on this host.
    pub fn enter(host: Host) -> Vec<OsString> {
        vec![
            "nsenter".into(),
            format!("--net={}", path(host)).into(),
            "--".into(),
        ]
    }

    /// Moves the calling thread to this host. Sockets that it opens from now on belong there.
    ///
    /// # Errors
    /// If the namespace cannot be entered.
    pub fn move_thread(host: Host) -> io::Result<()> {
        hovercraft_platform::network::enter_namespace(Some(&File::open(path(host))?))
    }

    /// Makes the bridge drop what `links` describes, in place of the previous rules.
    ///
    /// # Errors
    /// The error output of nftables.
    pub fn filter(&self, links: &Links) -> io::Result<()> {
        finish(
            Command::new("nft").args(["-f", "-"]),
            links.script(self.network).as_bytes(),
        )
        .map(drop)
    }

    /// Number of datagrams that the bridge has dropped: multicast, unicast.
    ///
    /// # Errors
    /// If the command fails.
    pub fn dropped(&self) -> io::Result<(u64, u64)> {
        Ok(links::dropped(&output("nft list counters")?))
    }

    /// Delays what this host sends by up to `delay`.
    ///
    /// # Errors
    /// If a command fails.
    pub fn add_delay(&self, host: Host, delay: Duration) -> io::Result<()> {
        let us = delay.as_micros().max(1000);
        let how = match self.delays {
            // A quarter of the delay is jitter.
            Delays::Netem => format!("netem delay {}us {}us limit 10000", us * 3 / 4, us / 4),
            Delays::Slow => format!("tbf rate 8mbit burst 16kb latency {us}us"),
            Delays::None => {
                return Err(io::Error::other(
                    "the kernel has no ifb, or neither netem nor tbf",
                ));
            }
        };

        // Only outgoing frames can be queued, so those that arrive at the port take a detour
        // through an ifb device. That stays after the fault, and counts them.
        let port = self.network.port(host);
        let detour = detour(host);
        sh(&format!(
            "(ip link show {detour} 2>/dev/null || ip link add {detour} up type ifb) && tc qdisc \
             replace dev {detour} root {how} && tc qdisc add dev {port} ingress && tc filter add \
             dev {port} ingress protocol all u32 match u32 0 0 action mirred egress redirect dev \
             {detour} || {{ tc qdisc del dev {port} ingress 2>/dev/null; false; }}"
        ))
    }

    /// Removes the delay of this host.
    ///
    /// # Errors
    /// If the command fails.
    pub fn remove_delay(&self, host: Host) -> io::Result<()> {
        sh(&format!(
            "tc qdisc del dev {} ingress",
            self.network.port(host)
        ))
    }

    /// Number of frames that have passed through a delay.
    ///
    /// # Errors
    /// If the command fails.
    pub fn delayed(&self) -> io::Result<u64> {
        let detours: Vec<Value> =
            serde_json::from_str(&output("ip -json -stats link show type ifb")?)?;
        Ok(detours
            .iter()
            .filter_map(|detour| detour["stats64"]["tx"]["packets"].as_u64())
            .sum())
    }
}

/// Name of the ifb device that delays the frames of a host.
fn detour(host: Host) -> String {
    format!("d-{}", host.name())
}

fn path(host: Host) -> String {
    format!("/run/netns/{}", host.name())
}

fn add_namespace(name: &str) -> io::Result<()> {
    sh(&format!(
        "ip netns add {name} && ip -n {name} link set lo up"
    ))
}

/// Runs a shell script.
///
/// # Errors
/// The script and its error output.
pub fn sh(script: &str) -> io::Result<()> {
    output(script).map(drop)
}

/// Runs a shell script, and returns its standard output.
///
/// # Errors
/// The script and its error output.
pub fn output(script: &str) -> io::Result<String> {
    finish(Command::new("sh").args(["-c", script]), b"")
        .map_err(|error| io::Error::other(format!("{script}: {error}")))
}

fn finish(command: &mut Command, input: &[u8]) -> io::Result<String> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    child
        .stdin
        .take()
        .expect("the stream is piped")
        .write_all(input)?;
    let output = child.wait_with_output()?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        )),
    }
}
