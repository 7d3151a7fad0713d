//! One network namespace per host, connected by a bridge, inside an outer namespace for the run.
//!
//! Network faults are injected at the bridge ports, so they affect every datapath alike.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;

use super::links::{self, Dropped, Links};
use super::setup::{Host, INTERFACE, Network, OPERATOR, address};

/// Required tools, with the Debian packages that provide them.
const TOOLS: [(&str, &str); 4] = [
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("unshare", "util-linux"),
    ("nsenter", "util-linux"),
];

/// Maps each `HOST.test` name to its current address. Mounted over /etc/hosts.
pub const HOSTS: &str = "/run/hosts";

/// Succeeds only if the namespaces permit everything that a run needs.
const TRIAL: &str = "mount -t tmpfs tmpfs /run && mkdir /run/netns && ip link add trial0 type \
                     bridge && ip netns add trial && ip link add trial1 type veth peer name \
                     trial2 netns trial && ip netns exec trial nft add table ip trial && nft 'add \
                     table bridge trial; add chain bridge trial links { type filter hook forward \
                     priority 0; }'";

/// Returns a command prefix that runs its argument in new namespaces with the necessary
/// permissions.
///
/// # Errors
/// Returns a one-line explanation if a tool is missing or namespaces aren't permitted.
pub fn namespace_command() -> Result<Vec<OsString>, String> {
    for (tool, package) in TOOLS {
        let found = std::env::var_os("PATH").is_some_and(|path| {
            std::env::split_paths(&path).any(|folder| folder.join(tool).is_file())
        });
        if !found {
            return Err(format!("'{tool}' is missing (package {package})"));
        }
    }

    let mut reason = String::new();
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
                reason = String::from_utf8_lossy(&output.stderr)
                    .trim()
                    .replace('\n', "; ")
            }
            Err(error) => reason = error.to_string(),
        }
    }
    Err(format!(
        "the system does not permit network namespaces: {reason}"
    ))
}

/// Checks that the `xdp` datapath is usable, by attaching to an interface in a new namespace.
///
/// # Errors
/// Fails if the interface can't be created or attached to.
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
/// Always fails.
#[cfg(not(target_os = "linux"))]
pub fn check_xdp() -> io::Result<()> {
    Err(hovercraft_platform::needs_linux("the xdp datapath"))
}

/// Mechanism for delaying datagrams.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Delays {
    /// `netem`: any delay, with jitter.
    Netem,
    /// `tbf`: a slow link, where datagrams queue for up to the requested delay.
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

/// The hosts' network namespaces. Only works inside the outer namespace.
#[derive(Debug)]
pub struct Namespaces {
    /// The delay mechanism that this kernel supports.
    pub delays: Delays,
    network: Network,
    addresses: BTreeMap<Host, Ipv4Addr>,
}

impl Namespaces {
    /// Creates the bridge and a namespace for each host.
    ///
    /// # Errors
    /// Fails if a command fails.
    pub fn new(hosts: &[Host], network: Network) -> io::Result<Self> {
        sh("mount -t tmpfs tmpfs /run && mkdir -p /run/netns && ip link set lo up")?;
        // The operator's clients look up the interface by name.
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
        // Without its own MAC address, a bridge adopts the lowest one among its ports.
        sh(&format!(
            "ip link set {INTERFACE} address 02:00:00:00:00:01 && touch {HOSTS} && mount --bind \
             {HOSTS} /etc/hosts"
        ))?;
        namespaces.write_names()?;

        for host in hosts {
            add_namespace(&host.name())?;
            if network == Network::Nat && *host == Host::Clients {
                // Replies to requests sent through a gateway can't traverse a symmetric NAT.
                let flags = if hosts.contains(&Host::Gateway) {
                    ""
                } else {
                    "fully-random"
                };
                namespaces.add_nat(flags)?;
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
                // Reset the counter, so that frames from this trial don't count as delayed.
                sh(&format!("ip link del {}", detour(hosts[0])))?;
                return Ok(namespaces);
            }
        }
        namespaces.delays = Delays::None;
        Ok(namespaces)
    }

    /// Connects a namespace to the bridge as `at` and as fd77::N, where N is the last byte of `at`.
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

    /// Puts the clients behind a NAT router, which takes over their address.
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

    /// Recreates a host's interface with a new address, and returns that address.
    ///
    /// # Errors
    /// Fails if a command fails.
    pub fn move_host(&mut self, host: Host) -> io::Result<Ipv4Addr> {
        let name = host.name();
        let [a, b, moves, d] = self.addresses[&host].octets();
        let at = Ipv4Addr::new(a, b, moves.wrapping_add(1), d);

        let prefix = if self.network == Network::Vxlan {
            "u"
        } else {
            "v"
        };
        sh(&format!("ip link del {prefix}-{name}"))?;

        self.plug(&name, at)?;
        self.addresses.insert(host, at);
        self.write_names()?;
        Ok(at)
    }

    /// Overwrites [`HOSTS`] in place at a fixed size, so that no reader finds it empty.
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

    /// Returns a command prefix that runs its argument on `host`.
    pub fn enter(host: Host) -> Vec<OsString> {
        vec![
            "nsenter".into(),
            format!("--net={}", path(host)).into(),
            "--".into(),
        ]
    }

    /// Moves the calling thread, and any sockets that it opens later, to `host`.
    ///
    /// # Errors
    /// Fails if the namespace can't be entered.
    pub fn move_thread(host: Host) -> io::Result<()> {
        hovercraft_platform::network::enter_namespace(Some(&File::open(path(host))?))
    }

    /// Replaces the bridge's drop rules with `links`.
    ///
    /// # Errors
    /// Returns the error output of `nft` if it fails.
    pub fn filter(&self, links: &Links) -> io::Result<()> {
        let script = links.script(self.network);
        run_with_input(Command::new("nft").args(["-f", "-"]), script.as_bytes())?;
        Ok(())
    }

    /// Returns how many datagrams the bridge has dropped.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub fn dropped(&self) -> io::Result<Dropped> {
        Ok(links::dropped(&output("nft list counters")?))
    }

    /// Delays the frames that `host` sends by up to `delay`.
    ///
    /// # Errors
    /// Fails if the kernel has no delay mechanism, or a command fails.
    pub fn add_delay(&self, host: Host, delay: Duration) -> io::Result<()> {
        let us = delay.as_micros().max(1000);
        let qdisc_options = match self.delays {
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
             replace dev {detour} root {qdisc_options} && tc qdisc add dev {port} ingress && tc \
             filter add dev {port} ingress protocol all u32 match u32 0 0 action mirred egress \
             redirect dev {detour} || {{ tc qdisc del dev {port} ingress 2>/dev/null; false; }}"
        ))
    }

    /// Undoes [`Self::add_delay`].
    ///
    /// # Errors
    /// Fails if `tc` fails.
    pub fn remove_delay(&self, host: Host) -> io::Result<()> {
        sh(&format!(
            "tc qdisc del dev {} ingress",
            self.network.port(host)
        ))
    }

    /// Returns how many frames were delayed.
    ///
    /// # Errors
    /// Fails if `ip` fails.
    pub fn delayed(&self) -> io::Result<u64> {
        let detours: Vec<Value> =
            serde_json::from_str(&output("ip -json -stats link show type ifb")?)?;
        Ok(detours
            .iter()
            .filter_map(|detour| detour["stats64"]["tx"]["packets"].as_u64())
            .sum())
    }
}

/// Names the ifb device that delays a host's frames.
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
/// Returns the script and its error output if it fails.
pub fn sh(script: &str) -> io::Result<()> {
    output(script).map(drop)
}

/// Runs a shell script, and returns its standard output.
///
/// # Errors
/// Returns the script and its error output if it fails.
pub fn output(script: &str) -> io::Result<String> {
    run_with_input(Command::new("sh").args(["-c", script]), b"")
        .map_err(|error| io::Error::other(format!("{script}: {error}")))
}

fn run_with_input(command: &mut Command, input: &[u8]) -> io::Result<String> {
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
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(stderr.trim().to_owned()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
