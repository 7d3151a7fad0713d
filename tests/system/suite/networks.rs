//! Authenticated clusters on cloud-style networks: DNS names, moving hosts, IPv6, NAT and tunnels.
//! Each test re-executes itself in new namespaces, whose teardown kills all its processes.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::thread;

use ::chaos::namespaces::{HOSTS, Namespaces, namespace_command, sh};
use ::chaos::process::Process;
use ::chaos::setup::{Host, Network, OPERATOR};
use hovercraft_config::keys::create_cluster;
use hovercraft_config::{ClientOptions, ClusterConfig};
use hovercraft_kv::Request;
use hovercraft_runtime::client::{Class, PipelinedClient};
use serde_json::Value;
use system_tests::load::Load;
use system_tests::{HANG, Up, counter, program, run, signal, until};

const NODES: [Host; 3] = [Host::Node(1), Host::Node(2), Host::Node(3)];
const CONFIG: &str = "/run/cluster.toml";

/// The configuration contains only an SRV name. The clients move last.
#[test]
#[ignore = "second tier"]
#[expect(
    clippy::zombie_processes,
    reason = "the name server is killed with the namespace"
)]
fn all_addresses_change_under_load_and_a_name_server_follows() {
    let Some(mut site) = Site::enter(Network::Bridge) else {
        return;
    };
    prerequisites::require!("dnsmasq", sh("dnsmasq --version"));
    sh(&format!(
        "umount /etc/hosts && echo nameserver {OPERATOR} > /run/dns && mount --bind /run/dns \
         /etc/resolv.conf"
    ))
    .unwrap();
    let mut server = Command::new("dnsmasq");
    server.args([
        "--no-daemon",
        "--conf-file=/dev/null",
        "--no-resolv",
        "--no-hosts",
        "--local=/#/",
        "-H",
        HOSTS,
    ]);
    let server = server
        .args((1..=3).map(|id| format!("--srv-host=_kv._udp.test,n{id}.test,7400")))
        .spawn()
        .unwrap();

    site.start("nodes = '_kv._udp.test'\ninitial_nodes = 3", &NODES);
    let load = load();
    for host in NODES.into_iter().chain([Host::Clients]) {
        load.answered(100);
        let at = format!("{}:7400", site.namespaces.move_host(host).unwrap());
        signal(server.id(), libc::SIGHUP);
        until("the membership has the new address", || {
            host == Host::Clients || members().contains(&at)
        });
    }

    load.answered(100);
    multicast_arrives();
    load.finish();
}

/// Node 3's name doesn't resolve while the others start. Later, the gateway and aggregator move
/// while running.
#[test]
#[ignore = "second tier"]
fn nodes_gateway_and_aggregator_do_without_multicast_and_follow_names() {
    let Some(mut site) = Site::enter(Network::NoMulticast) else {
        return;
    };
    let names = fs::read_to_string(HOSTS).unwrap();
    fs::write(HOSTS, names.replace("n3.test", "xx.test")).unwrap();
    let roles = "mode = 'hovercraft++'\ngateway.address = 'gateway.test:7400'\naggregator.address \
                 = 'aggregator.test:7400'\ngateway.listen = '0.0.0.0'\naggregator.listen = \
                 '0.0.0.0'";
    site.start(
        &(roles.to_owned() + &named()),
        &[NODES[0], NODES[1], Host::Gateway, Host::Aggregator],
    );
    let load = load();
    load.answered(10);

    fs::write(HOSTS, names).unwrap();
    site.run(NODES[2]);
    let copies_are_shown = || {
        let status = status();
        let [aggregator, gateway] = [0, 1].map(|role| &status["roles"][role]);
        status
            .to_string()
            .matches("\"without_multicast\":true")
            .count()
            == 2
            && aggregator["counters"]["aggregator.appends_forwarded"].as_u64() > Some(0)
            && gateway["gauges"]["gateway.nodes_without_multicast"] == 3
    };
    until("the status shows the copies", copies_are_shown);

    for role in [Host::Gateway, Host::Aggregator] {
        site.namespaces.move_host(role).unwrap();
    }
    for (role, name) in [
        (0, "aggregator.appends_forwarded"),
        (1, "gateway.feedback_accepted"),
    ] {
        let mut first = None;
        until(&format!("{name} rises at the new address"), || {
            status()["roles"][role]["counters"][name]
                .as_u64()
                .is_some_and(|count| count > *first.get_or_insert(count))
        });
    }

    sh("for at in n1 n2 n3 aggregator; do bridge link set dev v-$at mcast_flood on; done").unwrap();
    until("the copies end", || {
        let status = status();
        status
            .to_string()
            .matches("\"without_multicast\":false")
            .count()
            == 2
            && status["roles"][0]["gauges"]["aggregator.groups_without_multicast"] == 0
            && status["roles"][1]["gauges"]["gateway.nodes_without_multicast"] == 0
    });
    load.finish();
}

/// Neither node 1 nor node 2 has the other's name in its file. Both move at once, so neither hears
/// from the other.
#[test]
#[ignore = "second tier"]
fn members_find_each_other_by_the_names_in_the_membership() {
    let Some(mut site) = Site::enter(Network::Bridge) else {
        return;
    };
    let file = |own| {
        let host = |id| {
            if id == own {
                format!("n{id}.test")
            } else {
                format!("10.77.0.{id}")
            }
        };
        "fan_out = 'unicast'".to_owned()
            + &nodes(|id| format!("listen = '0.0.0.0'\nadvertise = '{}:7400'", host(id)))
    };
    for id in 1..=2 {
        configure(&file(id));
        site.run(Host::Node(id));
        until("the node has read its file", || {
            status()["nodes"][usize::from(id) - 1]["reachable"] == true
        });
    }

    // The clients don't know any names.
    site.start(&file(0), &[]);
    until("the membership has both names", || {
        members().matches(".test").count() == 2
    });

    let load = load();
    load.answered(100);
    // Node 2 stays unplugged until it has moved too.
    sh("ip link set v-n2 down").unwrap();
    for host in &NODES[..2] {
        site.namespaces.move_host(*host).unwrap();
    }
    load.answered(100);
    load.finish();
}

#[test]
#[ignore = "second tier"]
fn a_cluster_has_only_ipv6() {
    let Some(mut site) = Site::enter(Network::Bridge).filter(|_| has_ipv6()) else {
        return;
    };
    site.start(
        &nodes(|id| format!("advertise = '[fd77::{id}]:7400'")),
        &NODES,
    );
    let load = load();
    load.answered(100);
    multicast_arrives();
    load.finish();
}

/// With node 3 down, a majority needs one node from each address family.
#[test]
#[ignore = "second tier"]
fn a_cluster_has_both_families() {
    let Some(mut site) = Site::enter(Network::Bridge).filter(|_| has_ipv6()) else {
        return;
    };
    let host = |id| {
        if id == 1 {
            "[fd77::1]".to_owned()
        } else {
            format!("10.77.0.{id}")
        }
    };
    site.start(
        &nodes(|id| format!("listen = '::'\nadvertise = '{}:7400'", host(id))),
        &NODES[..2],
    );
    let load = load();
    load.answered(200);
    load.finish();
}

/// The clients know one name that resolves to all nodes, and each node sees them at a different
/// port. The nodes advertise secondary addresses, which routing wouldn't pick as the source.
#[test]
#[ignore = "second tier"]
fn clients_behind_nat_discover_the_nodes() {
    let Some(mut site) = Site::enter(Network::Nat) else {
        return;
    };
    sh("for id in 1 2 3; do ip -n n$id addr add 10.77.9.$id/16 dev eth0; done").unwrap();
    let floating = nodes(|id| format!("listen = '0.0.0.0'\nadvertise = '10.77.9.{id}:7400'"));
    site.start(&format!("fan_out = 'unicast'{floating}"), &NODES);
    until("all nodes have read the file", || {
        (0..3).all(|at| status()["nodes"][at]["reachable"] == true)
    });
    sh(&format!(
        "for id in 1 2 3; do echo 10.77.9.$id all.test; done >> {HOSTS}"
    ))
    .unwrap();
    site.start("nodes = 'all.test:7400'", &[]);
    let load = load();
    load.answered(200);
    load.finish();
}

/// Nodes reply from `requests`, so the NAT would drop replies to anything sent to `group_requests`.
/// After a leadership transfer, the client sends its reads to all nodes and only the leader
/// answers.
#[test]
#[ignore = "second tier"]
fn clients_behind_nat_avoid_the_port_for_group_requests() {
    let Some(mut site) = Site::enter(Network::Nat) else {
        return;
    };
    let ports = nodes(|id| {
        format!("advertise = '10.77.0.{id}:7400'\ngroup_requests = '10.77.0.{id}:7402'")
    });
    site.start(
        &format!("mode = 'raft'\nfan_out = 'unicast'{ports}"),
        &NODES,
    );
    let mut client: PipelinedClient =
        on_clients(|| PipelinedClient::connect(&client_options()).unwrap());
    let read = Request::Get {
        key: "greeting".into(),
    }
    .encode();

    for _ in 0..3 {
        for _ in 0..64 {
            client.submit_as(Class::Read, &read).unwrap();
        }
        while client.outstanding() > 0 {
            for completion in client.wait(HANG).unwrap() {
                assert!(completion.result.is_ok(), "{completion:?}");
            }
        }
        on_clients(|| run(["cluster", "transfer", "--config", CONFIG, "--timeout", "60"])).good();
    }

    // Success alone proves little, because a unicast retransmission could also have got through.
    let status = status();
    assert_eq!(
        [1, 2, 3].map(|id| counter(&status, id, "socket.received_datagrams.group_requests")),
        [0; 3]
    );
}

/// In the second round, a bridge port drops large frames without sending an ICMP error.
#[test]
#[ignore = "second tier"]
fn long_messages_cross_tunnels_without_ip_fragments() {
    let Some(mut site) = Site::enter(Network::Vxlan) else {
        return;
    };
    site.start(&format!("mode = 'raft'{}", named()), &NODES);
    let value = "v".repeat(50_000);
    for (mtu, payload) in [(1450, 1422), (1300, 1232)] {
        sh(&format!(
            "for id in 1 2 3; do ip link set v-n$id mtu {mtu}; done"
        ))
        .unwrap();
        until("the nodes know the path", || {
            let status = status();
            (0..3).all(|at| status["nodes"][at]["packet_max"] == payload - r2p2::wire::SEAL_LEN)
        });
        let kv = |words: &[&str]| {
            on_clients(|| run([&["kv", "--config", CONFIG, "--timeout", "60"], words].concat()))
        };
        kv(&["set", "long", &value]).good();
        assert_eq!(kv(&["get", "long"]).good().trim(), value);
    }

    sh(
        "for at in n1 n2 n3 clients; do ip netns exec $at nstat -asz IpFragCreates | grep -q \
         'Creates  *0 ' || exit 1; done",
    )
    .unwrap();
}

#[test]
#[ignore = "second tier"]
fn up_works_without_any_multicast_route() {
    let Some(_site) = Site::enter(Network::Bridge) else {
        return;
    };
    sh("ip link del eth0 && test -z \"$(ip route)\"").unwrap();
    assert_eq!(Up::start(&[]).kv(&["incr", "n"]).good().trim(), "1");
}

/// As in Kubernetes, a replaced node has a new address, while DNS is out of date.
#[test]
fn a_node_starts_and_answers_its_probes_whatever_its_name_says() {
    let Some(mut site) = Site::enter(Network::Bridge) else {
        return;
    };
    let keys = |id| format!("listen = '0.0.0.0'\nadvertise = 'n{id}.test:7400'\n{METRICS}");
    let config = format!("data_dir = '/run/data'{}", nodes(keys));
    configure(&config);
    site.run(NODES[2]);
    until("a waiting node is live", || probe(NODES[2], "livez").0);
    let (is_ready, reason) = probe(NODES[2], "readyz");
    assert!(!is_ready && reason.contains("it has no data"), "{reason}");

    site.start(&config, &NODES[..2]);
    let load = load();
    for dns in ["outdated", "down", "shared"] {
        until("the node is ready", || probe(NODES[2], "readyz").0);
        let old_names = fs::read_to_string(HOSTS).unwrap();
        site.kill(NODES[2]);
        let at = site.namespaces.move_host(NODES[2]).unwrap();
        let new_names = fs::read_to_string(HOSTS).unwrap();
        let names = match dns {
            "outdated" => old_names,
            "down" => String::new(),
            // The node has inherited an address that DNS still returns for node 1.
            _ => format!("{at} n1.test n3.test\n"),
        };
        fs::write(HOSTS, names).unwrap();

        site.run(NODES[2]);
        until("the replaced node is ready", || probe(NODES[2], "readyz").0);
        load.answered(100);

        fs::write(HOSTS, new_names).unwrap();
        let at = format!("{at}:7400");
        until("the membership has the new address", || {
            members().contains(&at)
        });
    }
    multicast_arrives();
    load.finish();
}

/// Debian's installer maps the machine's own name to 127.0.1.1. All hosts share one `/etc/hosts`
/// here, so each node reads a name that only it uses for itself.
#[test]
fn a_name_on_the_loopback_alias_stands_for_the_machine() {
    let Some(mut site) = Site::enter(Network::Bridge) else {
        return;
    };
    sh(&format!("echo 127.0.1.1 myself >> {HOSTS}")).unwrap();
    configure(&named().replace("n1.test", "myself"));
    site.run(NODES[0]);
    until("node 1 has read the file", || {
        site.processes[0].log_tail().contains("node started")
    });

    site.start(&named(), &NODES[1..]);
    on_clients(|| {
        run([
            "cluster",
            "transfer",
            "1",
            "--config",
            CONFIG,
            "--timeout",
            "60",
        ])
    })
    .good();
    let load = load();
    load.answered(100);
    load.finish();
    assert!(!members().contains("127.0.1.1"), "{}", members());
}

#[test]
fn cluster_init_waits_for_missing_and_outdated_names() {
    let Some(mut site) = Site::enter(Network::Bridge) else {
        return;
    };
    configure(&named());
    for host in NODES {
        site.run(host);
    }
    until("all nodes are waiting", || {
        (0..3).all(|at| status()["nodes"][at]["reachable"] == true)
    });

    // Only the command sees the wrong names.
    let names = fs::read_to_string(HOSTS).unwrap();
    let wrong = names
        .replace("n2.test", "xx.test")
        .replace("n3.test", "yy.test");
    fs::write("/run/wrong", wrong + "10.77.8.3 n3.test\n").unwrap();
    let script = "mount --bind /run/wrong /etc/hosts && exec \"$@\" 2>/run/init.log";
    let mut init = Command::new("unshare")
        .args(["--mount", "sh", "-c", script, "sh"])
        .arg(program())
        .args(["cluster", "init", "--timeout", "60", "--config", CONFIG])
        .spawn()
        .unwrap();
    until("the command has reported the missing name", || {
        fs::read_to_string("/run/init.log").is_ok_and(|log| log.contains("`n2.test:7400`"))
    });

    fs::write("/run/wrong", names).unwrap();
    assert!(init.wait().unwrap().success());
}

#[test]
fn a_server_waits_for_the_names_of_the_nodes() {
    let Some(mut site) = Site::enter(Network::Bridge) else {
        return;
    };
    site.start(&named(), &NODES);
    let names = fs::read_to_string(HOSTS).unwrap();
    fs::write(HOSTS, "").unwrap();

    let servers = [
        &["http"][..],
        &["redis"],
        &["cluster", "backup", "/run/archive", "--follow"],
        &["node", "--id", "1"],
    ];
    let servers = servers.map(|arguments| {
        let log = format!("/run/{}.log", arguments[0]);
        let output = fs::File::create(&log).unwrap();
        let mut command = Command::new(program());
        command.args(arguments).args(["--config", CONFIG]);
        command.stdout(output.try_clone().unwrap()).stderr(output);
        (command.spawn().unwrap(), log)
    });
    let has_logged = |log: &str, text: &str| fs::read_to_string(log).unwrap().contains(text);
    for (_, log) in &servers {
        until("the server waits", || {
            has_logged(log, "waiting until the name") || has_logged(log, "trying again for")
        });
    }

    let [http, redis, archiver, node] = servers;
    for (mut server, log) in [redis, node] {
        signal(server.id(), libc::SIGTERM);
        assert_eq!(server.wait().unwrap().code(), Some(0), "{log}");
    }

    fs::write(HOSTS, names).unwrap();
    for ((mut server, log), text) in [(http, "listening on"), (archiver, "up to date")] {
        until("the server has started", || has_logged(&log, text));
        signal(server.id(), libc::SIGTERM);
        assert!(server.wait().unwrap().success());
    }
}

/// A published port forwards from the host's loopback address, and may have another number.
#[test]
fn a_node_replies_through_a_port_that_is_published_on_loopback() {
    let Some(mut site) = Site::enter(Network::Bridge) else {
        return;
    };
    let keys = |id| {
        format!(
            "listen = '0.0.0.0:7400'\nrequests = '127.0.0.1:75{id}0'\npeers = 'n{id}.test:7401'"
        )
    };
    for id in 1..=3 {
        on_clients(|| publish(7500 + 10 * id, &format!("n{id}.test:7400")));
    }
    site.start(&format!("fan_out = 'unicast'{}", nodes(keys)), &NODES);

    let load = load();
    load.answered(100);
    load.finish();
}

/// Relays datagrams from a loopback port to `target` and back, as `docker-proxy` does.
fn publish(port: u16, target: &str) {
    let published = Arc::new(UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).unwrap());
    let target = target.to_owned();
    let open_flow = move |published: &Arc<UdpSocket>, client: SocketAddr| {
        let flow = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        flow.connect(&target).unwrap();
        let replies = flow.try_clone().unwrap();
        let published = Arc::clone(published);
        thread::spawn(move || {
            let mut datagram = [0; 2048];
            loop {
                // An error only means that the node hasn't started yet.
                if let Ok(len) = replies.recv(&mut datagram) {
                    _ = published.send_to(&datagram[..len], client);
                }
            }
        });
        flow
    };

    thread::spawn(move || {
        let mut flows = BTreeMap::new();
        let mut datagram = [0; 2048];
        while let Ok((len, client)) = published.recv_from(&mut datagram) {
            let flow = flows
                .entry(client)
                .or_insert_with(|| open_flow(&published, client));
            _ = flow.send(&datagram[..len]);
        }
    });
}

const METRICS: &str = "metrics = '0.0.0.0:7409'";

/// Returns whether a health check of `host` succeeds, and the response.
fn probe(host: Host, path: &str) -> (bool, String) {
    let ask = || {
        Namespaces::move_thread(host)?;
        let mut stream = TcpStream::connect("127.0.0.1:7409")?;
        write!(stream, "GET /{path} HTTP/1.1\r\n\r\n")?;
        std::io::read_to_string(stream)
    };
    let response = thread::scope(|scope| scope.spawn(ask).join().unwrap()).unwrap_or_default();
    (response.starts_with("HTTP/1.1 200 "), response)
}

/// Hosts in namespaces, and their processes.
struct Site {
    namespaces: Namespaces,
    processes: Vec<Process>,
    is_initialized: bool,
}

impl Site {
    /// Sets up the hosts if called inside the namespaces. Otherwise reruns the calling test in them
    /// and returns `None`.
    fn enter(network: Network) -> Option<Self> {
        if !is_in_namespaces("namespaces") {
            return None;
        }
        let mut hosts = NODES.to_vec();
        if network == Network::NoMulticast {
            hosts.extend([Host::Gateway, Host::Aggregator]);
        }
        hosts.push(Host::Clients);
        let namespaces = Namespaces::new(&hosts, network).unwrap();
        create_cluster(Path::new("/run/key")).unwrap();
        Some(Self {
            namespaces,
            processes: Vec::new(),
            is_initialized: false,
        })
    }

    /// Writes the configuration and starts `hosts`. The first call also initializes the cluster
    /// with the running nodes.
    fn start(&mut self, keys: &str, hosts: &[Host]) {
        configure(keys);
        for host in hosts {
            self.run(*host);
        }

        if !self.is_initialized {
            self.is_initialized = true;
            let has_third = self
                .processes
                .iter()
                .any(|process| process.host == NODES[2]);
            let without: &[&str] = if has_third { &[] } else { &["--without", "3"] };
            on_clients(|| {
                run([
                    &["cluster", "init", "--timeout", "60", "--config", CONFIG],
                    without,
                ]
                .concat())
            })
            .good();
        }
        until("a node leads", || status()["leader"].is_u64());
    }

    fn kill(&mut self, host: Host) {
        for old in self.processes.iter_mut().filter(|old| old.host == host) {
            old.kill();
        }
    }

    fn run(&mut self, host: Host) {
        self.kill(host);
        let mut process = Process::new(host, Path::new("/run"));
        process
            .start(&[], program(), Path::new(CONFIG), &[])
            .unwrap();
        self.processes.push(process);
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if thread::panicking() {
            for process in &self.processes {
                eprintln!("{:?}: {}", process.host, process.log_tail());
            }
            let status = on_clients(|| run(["status", "--config", CONFIG]));
            eprintln!("{}{}", status.stdout, status.stderr);
        }
    }
}

/// Returns whether this process runs in its own namespaces. If not, first reruns the calling test
/// in new ones, or reports `prerequisite` as missing.
pub(crate) fn is_in_namespaces(prerequisite: &str) -> bool {
    const INSIDE: &str = "HOVERCRAFT_TEST_IN_NAMESPACES";
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }
    let Some(words) = prerequisites::check(prerequisite, namespace_command()) else {
        return false;
    };

    let mut again = Command::new(&words[0]);
    again
        .args(&words[1..])
        .arg(std::env::current_exe().unwrap())
        .env(INSIDE, "1");
    let output = again
        .args([
            "--nocapture",
            "--include-ignored",
            "--exact",
            thread::current().name().unwrap(),
        ])
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    prerequisites::show_skips_in(&stderr);
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"),
        "{stderr}"
    );
    false
}

fn configure(keys: &str) {
    let common = "key_file = '/run/key'\nclient.operation_timeout_ms = 60000";
    let durability = if keys.contains("data_dir") {
        "sync"
    } else {
        "memory"
    };
    fs::write(
        CONFIG,
        format!("durability = '{durability}'\n{common}\n{keys}"),
    )
    .unwrap();
}

pub(crate) fn nodes(keys: impl Fn(u16) -> String) -> String {
    (1..=3)
        .map(|id| format!("\n[[nodes]]\nid = {id}\n{}", keys(id)))
        .collect()
}

fn named() -> String {
    nodes(|id| format!("listen = '0.0.0.0:7400'\nadvertise = 'n{id}.test:7400'"))
}

fn has_ipv6() -> bool {
    prerequisites::check(
        "ipv6",
        sh("ip -n n1 addr | grep -q fd77").map_err(|_| "this kernel has none"),
    )
    .is_some()
}

/// Runs `work` in the clients' namespace, which its threads and child processes inherit.
fn on_clients<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        scope
            .spawn(|| Namespaces::move_thread(Host::Clients).map(|()| work()))
            .join()
            .unwrap()
            .unwrap()
    })
}

fn client_options() -> ClientOptions {
    ClusterConfig::load(CONFIG).unwrap().client_options()
}

fn load() -> Load {
    on_clients(|| Load::pipelined(&client_options(), 2, 2))
}

fn status() -> Value {
    serde_json::from_str(&on_clients(|| run(["status", "--config", CONFIG, "--json"])).stdout)
        .unwrap_or_default()
}

fn members() -> String {
    status()["members"].to_string()
}

/// Waits until every node receives new multicast from the clients, and every follower from the
/// leader. A leader that is alone on its host doesn't receive its own datagrams.
fn multicast_arrives() {
    for (id, socket) in (1..=3).flat_map(|id| [(id, "group_requests"), (id, "peer_group")]) {
        let mut first = None;
        until(
            &format!("multicast arrives at {socket} of node {id}"),
            || {
                let status = status();
                status["nodes"][usize::from(id) - 1]["reachable"] == true && {
                    let count =
                        counter(&status, id, &format!("socket.received_datagrams.{socket}"));
                    count > *first.get_or_insert(count)
                        || socket == "peer_group" && status["leader"] == id
                }
            },
        );
    }
}
