//! The gateway, router and aggregator, with in-process nodes.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::{
    ClientOptions, ClusterConfig, FanOut, GatewaySection, LocalPorts, RouterChoice, RouterSection,
    Threads,
};
use hovercraft_control::admin;
use hovercraft_control::roles::{self, RoleStartError};
use hovercraft_core::service::BoxError;
use hovercraft_core::{Class, Context, Mode, NodeId, QueryContext, Reply, StateMachine};
use hovercraft_multicast::RoleStatus;
use hovercraft_runtime::client::{Client, PipelinedClient};
use r2p2::Address;
use r2p2::message::MessageHead;
use r2p2::wire::{Extensions, MessageType, Packet, Policy};
use r2p2_udp::Clock;

/// Fails a test that would otherwise hang. No test comes close to it.
const GUARD: Duration = Duration::from_secs(120);

#[test]
fn operations_pass_the_gateway_and_every_credit_returns() {
    for (mode, threads) in [
        (Mode::Hovercraft, Threads::One),
        (Mode::Hovercraft, Threads::Two),
        (Mode::Raft, Threads::One),
    ] {
        let cluster = Cluster::start(3, |config, spare| {
            config.mode = mode;
            config.threads = threads;
            config.gateway = Some(GatewaySection {
                address: spare,
                ..GatewaySection::default()
            });
        });
        let gateway = roles::gateway(&cluster.config).unwrap();

        let mut client = PipelinedClient::<Bytes>::connect(&cluster.options()).unwrap();
        let long = [&b"add "[..], &[b'x'; 10_000]].concat();
        for round in 0..200 {
            client.submit(b"add 1").unwrap();
            client.submit_as(Class::Read, b"get").unwrap();
            if round % 20 == 0 {
                client.submit(&long).unwrap();
            }
        }
        cluster.until(|| {
            let done = client.wait(Duration::from_millis(100)).unwrap();
            assert!(
                done.iter().all(|completion| completion.result.is_ok()),
                "{done:?}"
            );
            client.outstanding() == 0
        });

        let mut status = RoleStatus::default();
        cluster.until(|| {
            status = admin::role_status(&cluster.options(), gateway.address()).unwrap();
            status.value("gateway.in_flight_requests") == 0
        });
        // All requests, plus the one that opens the session.
        assert!(
            status.value("gateway.requests_admitted") >= 411,
            "{status:?}"
        );
        assert_eq!(
            status.value("gateway.credits_charged"),
            status.value("gateway.credits_returned")
        );
        assert_eq!(status.value("gateway.feedback_ignored_unknown_sender"), 0);
        assert_eq!((status.role.as_str(), status.group), ("gateway", 1));

        gateway.stop();
        gateway.wait().unwrap();
    }
}

#[test]
fn nodes_answer_sessionless_clients_behind_the_gateway_directly() {
    let cluster = Cluster::start(3, |config, spare| {
        config.sessionless_clients = true;
        config.gateway = Some(GatewaySection {
            address: spare,
            ..GatewaySection::default()
        });
    });
    let gateway = roles::gateway(&cluster.config).unwrap();

    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    socket
        .set_read_timeout(Some(Duration::from_millis(200)))
        .unwrap();
    let head = MessageHead {
        kind: MessageType::Request,
        policy: Policy::Replicated,
        rid: 7,
        extensions: Extensions::default(),
    };
    let request = head.packets(b"add 5", 1472).unwrap();

    let mut buffer = [0; 2048];
    let mut reply = None;
    // Retry, because the group may not have a leader yet.
    cluster.until(|| {
        socket.send_to(&request[0], gateway.address()).unwrap();
        reply = socket.recv_from(&mut buffer).ok();
        reply.is_some()
    });

    let (len, from) = reply.unwrap();
    let packet = Packet::new_checked(&buffer[..len]).unwrap();
    assert_eq!(
        (packet.kind(), packet.rid(), packet.payload()),
        (MessageType::Response, 7, &b"5"[..])
    );
    assert!(
        cluster
            .config
            .nodes
            .iter()
            .any(|node| from == node.requests.into()),
        "{from}"
    );
}

#[test]
fn clients_continue_while_the_gateway_restarts() {
    let cluster = Cluster::start(3, |config, spare| {
        config.gateway = Some(GatewaySection {
            address: spare,
            ..GatewaySection::default()
        });
    });
    let mut client = Client::<Bytes>::connect(&cluster.options()).unwrap();
    let mut gateway = roles::gateway(&cluster.config).unwrap();

    for expected in 1..=30 {
        if expected % 10 == 0 {
            drop(gateway);
            gateway = roles::gateway(&cluster.config).unwrap();
        }
        let before = client.position();
        assert_eq!(client.call(b"add 1"), Ok(expected.to_string().into()));
        assert!(
            client.position() > before,
            "a reply through the gateway names its entry"
        );
    }

    drop(gateway);
    // Without a gateway, clients send to the nodes directly.
    assert_eq!(client.call(b"add 1"), Ok("31".into()));
}

#[test]
fn a_router_spreads_requests_over_changing_workers() {
    let mut cluster = Cluster::start(3, |config, spare| {
        config.mode = Mode::Unreplicated;
        // Keep the router from evicting a worker that merely stalls, or dropping queued requests.
        config.timing.acknowledged_within_ms = GUARD.as_millis() as u64 / 2;
        config.router = Some(RouterSection {
            address: spare,
            bound: 1,
            ..RouterSection::default()
        });
    });
    let router = roles::router(&cluster.config).unwrap();
    cluster.until(|| {
        admin::role_status(&cluster.options(), router.address())
            .unwrap()
            .value("router.workers")
            == 3
    });

    let options = cluster.options();
    let mut client = PipelinedClient::<Bytes>::connect(&options).unwrap();
    let answered = |client: &mut PipelinedClient, count: usize| {
        for _ in 0..count {
            client.submit(b"add 1").unwrap();
        }
        let mut sum = 0;
        while client.outstanding() > 0 {
            for done in client.wait(GUARD).unwrap() {
                assert!(done.result.is_ok(), "{done:?}");
                sum += 1;
            }
        }
        assert_eq!(sum, count);
    };

    // The first requests have no address token, and the packet protector only retries them for
    // three seconds.
    answered(&mut client, 12);
    answered(&mut client, 288);

    let counters = cluster
        .config
        .nodes
        .iter()
        .flat_map(|node| admin::status(&options, NodeId(node.id)).unwrap().counters);
    let shares: Vec<u64> = counters
        .filter(|counter| counter.name == "applier.writes_applied")
        .map(|counter| counter.value)
        .collect();
    assert!(
        shares.iter().all(|share| *share > 0) && shares.iter().sum::<u64>() == 300,
        "{shares:?}"
    );

    let stopped = cluster.nodes.pop().unwrap();
    stopped.blocking_shutdown().unwrap();
    cluster.until(|| {
        admin::role_status(&options, router.address())
            .unwrap()
            .value("router.workers")
            == 2
    });
    let left = admin::role_status(&options, router.address()).unwrap();
    assert_eq!(
        (
            left.value("router.workers_left"),
            left.value("router.workers_evicted")
        ),
        (1, 0)
    );

    answered(&mut client, 100);
}

#[test]
fn one_aggregator_serves_several_groups() {
    let plus_plus = |config: &mut ClusterConfig, group, address| {
        config.mode = Mode::HovercraftPlusPlus;
        config.group = group;
        config.aggregator.address = address;
    };
    let one = Cluster::start(3, |config, spare| plus_plus(config, 1, spare));
    let two = Cluster::start(3, |config, _| {
        plus_plus(config, 2, one.config.aggregator.address);
        config.key_file = Some(one.directory.join("key"));
    });

    let configs = [one.config.clone(), two.config.clone()];
    let aggregator = roles::aggregator(&configs).unwrap();
    let status = || admin::role_status(&one.options(), aggregator.address()).unwrap();
    one.until(|| status().value("aggregator.armed_groups") == 2);
    let before = status().value("aggregator.commits_announced");

    for cluster in [&one, &two] {
        let mut client = PipelinedClient::<Bytes>::connect(&cluster.options()).unwrap();
        // The leader bypasses the aggregator until all processes have authenticated each other.
        let progress = || {
            ["commits_announced", "appends_forwarded"]
                .map(|name| status().value(&format!("aggregator.{name}")))
        };
        let start = progress();
        cluster.until(|| {
            // A single entry bypasses the aggregator. Send several, unbundled, since the leader may
            // order the first one alone.
            for _ in 0..3 {
                client.submit(b"add 1").unwrap();
                client.flush().unwrap();
            }
            while client.outstanding() > 0 {
                let done = client.wait(GUARD).unwrap();
                assert!(done.iter().all(|done| done.result.is_ok()), "{done:?}");
            }
            progress()
                .iter()
                .zip(start)
                .all(|(now, start)| *now > start + 20)
        });
    }

    let status = status();
    assert!(
        status.value("aggregator.commits_announced") > before + 20,
        "{status:?}"
    );
    assert!(
        status.value("aggregator.appends_forwarded") > 20
            && status.value("aggregator.messages_ignored_other_group") == 0
    );

    let mut same = configs.clone();
    same[1].group = 1;
    assert!(matches!(
        roles::aggregator(&same),
        Err(RoleStartError::SameGroup { group: 1 })
    ));

    let foreign = [
        one.config.clone(),
        ClusterConfig {
            key_file: None,
            ..two.config.clone()
        },
    ];
    assert!(matches!(
        roles::aggregator(&foreign),
        Err(RoleStartError::DifferentKeys { group: 2 })
    ));

    let mut elsewhere = configs;
    elsewhere[1].aggregator.address.set_port(1);
    assert!(matches!(
        roles::aggregator(&elsewhere),
        Err(RoleStartError::DifferentAddresses { group: 2, .. })
    ));
}

/// A plain R2P2 server that echoes each request.
fn echo(socket: &UdpSocket) {
    let mut buffer = [0; 2048];
    while let Ok((len, from)) = socket.recv_from(&mut buffer) {
        if len == 0 {
            return;
        }
        // Turn the request into a response with policy 1, keeping its id and body.
        buffer[2] = 0x11;
        socket.send_to(&buffer[..len], from).unwrap();
    }
}

#[test]
fn plain_servers_behind_the_router_answer_clients_directly() {
    let servers: Vec<UdpSocket> = (0..2)
        .map(|_| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap())
        .collect();
    for server in &servers {
        server.set_read_timeout(Some(GUARD)).unwrap();
    }
    let at = |socket: &UdpSocket| Address::from(socket.local_addr().unwrap());

    let mut config = ClusterConfig::local(
        2,
        &LocalPorts::free(2).expect("this machine has free ports"),
    );
    config.mode = Mode::Unreplicated;
    config.client.operation_timeout_ms = GUARD.as_millis() as u64;
    config.router = Some(RouterSection {
        address: config.nodes[1].requests,
        servers: servers.iter().map(at).collect(),
        choice: RouterChoice::RoundRobin,
        ..RouterSection::default()
    });
    config.nodes.truncate(1);
    config.insecure = true;

    let router = roles::router(&config).inspect_err(|error| {
        assert!(
            error.to_string().contains("setcap cap_net_raw+ep"),
            "{error}"
        )
    });
    let router = prerequisites::require!("raw-sockets", router);

    std::thread::scope(|scope| {
        for server in &servers {
            scope.spawn(|| echo(server));
        }
        let mut client = PipelinedClient::<Bytes>::connect(&config.client_options()).unwrap();
        for number in 0..100 {
            client
                .submit(format!("request {number}").as_bytes())
                .unwrap();
        }

        let mut from: Vec<Address> = Vec::new();
        while client.outstanding() > 0 {
            for done in client.wait(GUARD).unwrap() {
                let Ok(reply) = &done.result else {
                    panic!("{done:?}")
                };
                assert!(reply.starts_with(b"request "));
                from.extend(done.from);
            }
        }

        for server in &servers {
            assert_eq!(
                from.iter().filter(|other| **other == at(server)).count(),
                50,
                "{from:?}"
            );
            server.send_to(b"", at(server)).unwrap();
        }
    });
    drop(router);
}

#[test]
fn roles_missing_in_the_configuration_are_reported() {
    let config = ClusterConfig::default();
    assert!(matches!(
        roles::gateway(&config),
        Err(RoleStartError::NoSection { section: "gateway" })
    ));
    assert!(matches!(
        roles::router(&config),
        Err(RoleStartError::NoSection { section: "router" })
    ));
    let config = ClusterConfig {
        router: Some(RouterSection::default()),
        ..config
    };
    let error = roles::router(&config).unwrap_err().to_string();
    assert!(
        error.contains("requires mode = \"unreplicated\""),
        "{error}"
    );
}

struct Cluster {
    nodes: Vec<hovercraft::Node<Sum>>,
    config: ClusterConfig,
    directory: PathBuf,
    clock: Clock,
}

impl Cluster {
    /// Starts a cluster. `adapt` also receives an unused address.
    fn start(nodes: usize, adapt: impl FnOnce(&mut ClusterConfig, Address)) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let name = format!(
            "hovercraft-forwarders-{}-{}",
            std::process::id(),
            NEXT.fetch_add(1, Ordering::Relaxed)
        );
        let directory = std::env::temp_dir().join(name);
        let mut config = ClusterConfig::local(
            nodes + 1,
            &LocalPorts::free(nodes + 1).expect("this machine has free ports"),
        );
        let spare = config
            .nodes
            .pop()
            .expect("the configuration has one extra node")
            .requests;

        config.fan_out = FanOut::Unicast;
        config.threads = Threads::One;
        config.client.operation_timeout_ms = GUARD.as_millis() as u64;
        config.durability = Some(hovercraft::config::Durability::Memory);
        config.runtime_dir = Some(directory.clone());
        adapt(&mut config, spare);

        let start = |id| {
            hovercraft::Node::spawn(&config, NodeId(id), "sum", Sum::default)
                .unwrap_or_else(|error| panic!("{error}"))
        };
        let nodes = config.nodes.iter().map(|entry| start(entry.id)).collect();
        hovercraft::init(&config, Duration::from_secs(60)).unwrap();
        Self {
            nodes,
            config,
            directory,
            clock: Clock::new(),
        }
    }

    fn options(&self) -> ClientOptions {
        self.config.client_options()
    }

    fn until(&self, mut condition: impl FnMut() -> bool) {
        while !condition() {
            assert!(
                self.clock.now().since(r2p2::Instant::ZERO) < GUARD,
                "the test makes no progress"
            );
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.clear();
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

/// A running total.
#[derive(Default)]
struct Sum(u64);

impl StateMachine for Sum {
    fn classify(request: &[u8]) -> Class {
        if request == b"get" {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: &Bytes, _: &mut Context<'_>, reply: &mut Reply) {
        self.0 += std::str::from_utf8(&request[4..])
            .ok()
            .and_then(|amount| amount.parse().ok())
            .unwrap_or(0);
        reply.write(self.0.to_string().as_bytes());
    }

    fn query(&self, _: &Bytes, _: &QueryContext, reply: &mut Reply) {
        reply.write(self.0.to_string().as_bytes());
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.to_be_bytes().to_vec()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0 = u64::from_be_bytes(
            snapshot
                .try_into()
                .map_err(|_| "the snapshot does not have eight bytes")?,
        );
        Ok(())
    }
}
