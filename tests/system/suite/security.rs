//! Attacks on a running cluster by local processes without its key, and by clients with limited
//! keys. docs/operations/security.md lists all attackers, and attacks.txt their tests.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::keys::create_client;
use hovercraft_config::{ClusterConfig, Durability, FanOut};
use hovercraft_control::admin::Operator;
use hovercraft_control::metrics::MetricsServer;
use hovercraft_core::admin::{AdminCommand, Query};
use hovercraft_core::membership::{Addresses, Membership};
use hovercraft_core::message::{Envelope, Message, Vote};
use hovercraft_core::{GroupId, Incarnation, MemberId, NodeId};
use hovercraft_kv::Request;
use hovercraft_multicast::fan_out::TTL_DEFAULT;
use r2p2::Address;
use r2p2::message::{MessageHead, write_packets};
use r2p2::wire::{ClientKey, Extensions, MessageType, Policy, Session};
use system_tests::load::Load;
use system_tests::nodes::Nodes;
use system_tests::{
    Scratch, Up, alive, counter, items, local_config, multicast_works, run, run_in, unicast_config,
    until,
};

use crate::metrics::another_user;

/// How long to wait before concluding that no reply is coming. Nodes answer within a millisecond.
const SILENCE: Duration = Duration::from_millis(300);

/// Opens a socket that can send to the nodes, including by multicast.
fn attacker_socket(config: &ClusterConfig) -> UdpSocket {
    let socket = config
        .request_fan_out()
        .sender_socket(TTL_DEFAULT)
        .expect("the socket can be opened");
    socket
        .set_read_timeout(Some(SILENCE))
        .expect("the timeout is valid");
    socket
}

fn packet(kind: MessageType, policy: Policy, extensions: Extensions, body: &[u8]) -> Bytes {
    let mut packets = Vec::new();
    let head = MessageHead {
        kind,
        policy,
        rid: 1,
        extensions,
    };
    write_packets(&head, body, 1400, &mut |packet| packets.push(packet))
        .expect("the message is short");
    packets.remove(0)
}

/// Counts the bytes received until the socket falls silent.
fn received(socket: &UdpSocket) -> usize {
    let mut buffer = [0; 65_536];
    let mut total = 0;
    loop {
        match socket.recv(&mut buffer) {
            Ok(len) => total += len,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return total,
            Err(error) => panic!("{error}"),
        }
    }
}

/// Returns the nodes' terms, which reveal any election.
fn terms(up: &Up) -> Vec<u64> {
    items(&up.status()["nodes"])
        .iter()
        .map(|node| node["term"].as_u64().unwrap_or(0))
        .collect()
}

/// A process without the key sends everything that would affect an insecure cluster: messages that
/// remove nodes or request votes, operator commands, and requests that claim a key.
#[test]
fn an_unauthenticated_peer_changes_nothing_and_gets_no_reply() {
    let up = Up::with_stable_leader(FanOut::Unicast);
    up.set("balance", "100");
    let config = up.config();
    let before = terms(&up);

    let socket = attacker_socket(&config);
    let own = Address::from(socket.local_addr().expect("the socket has an address"));
    let me = MemberId::new(NodeId(9), Incarnation(1));
    let addresses = Addresses {
        peers: own,
        requests: own,
        group_requests: None,
    };
    let mine = Membership {
        epoch: 1 << 40,
        ..Membership::from_voters([(me, addresses)])
    };
    let term = before.iter().max().copied().unwrap_or(0) + 5;
    let mut operator = Operator::connect(&config.client_options()).unwrap();
    let seen = operator
        .members_by_leader(Duration::from_secs(30))
        .unwrap()
        .precondition();

    let mut sent = 0;
    for entry in &config.nodes {
        let removed = Membership {
            removed: [(entry.node(), Incarnation(1))].into(),
            ..mine.clone()
        };
        let vote = Vote {
            pre: false,
            transfer: true,
            last: 1 << 40,
            last_term: term,
            commit: 0,
            commit_term: 0,
        };
        for message in [
            Message::Members(removed),
            Message::Vote(vote),
            Message::TimeoutNow,
        ] {
            let body = message.emit(&Envelope::new(GroupId(config.group), me, 7, term));
            let packet = packet(
                MessageType::RaftMessage,
                Policy::Fixed,
                Extensions::default(),
                &body,
            );
            sent += socket
                .send_to(&packet, entry.peers)
                .expect("the datagram can be sent");
        }

        let admin = Extensions {
            admin: true,
            ..Extensions::default()
        };
        let requests = [
            Query::Status.encode(),
            Query::Members.encode(),
            Query::Snapshots.encode(),
            AdminCommand::Remove(3).encode_with(seen),
            AdminCommand::Recover(entry.node().into()).encode_with(seen),
        ];
        let mut packets: Vec<Bytes> = requests
            .map(|request| packet(MessageType::Request, Policy::Fixed, admin, &request))
            .to_vec();
        let write = Request::Set {
            key: "balance".into(),
            value: "stolen".into(),
        }
        .encode();
        for client in 0..40 {
            let session = Some(Session {
                client,
                seq: 1,
                first_unacked: 1,
            });
            let key = Some(ClientKey {
                number: ClientKey::OWNER,
                epoch: 1,
                rights: u8::MAX,
            });
            for extensions in [
                Extensions::default(),
                Extensions {
                    session,
                    ..Extensions::default()
                },
                Extensions {
                    session,
                    key,
                    ..Extensions::default()
                },
            ] {
                packets.push(packet(
                    MessageType::Request,
                    Policy::Replicated,
                    extensions,
                    &write,
                ));
            }
        }
        for packet in packets {
            for to in [Some(entry.requests), entry.group_requests]
                .into_iter()
                .flatten()
            {
                sent += socket
                    .send_to(&packet, to)
                    .expect("the datagram can be sent");
            }
        }
    }

    assert!(sent > 1000);
    assert_eq!(
        received(&socket),
        0,
        "an unauthenticated peer gets no reply"
    );
    assert_eq!(up.get("balance"), "100");
    assert_eq!(terms(&up), before, "no election took place");
    assert!(up.ids().into_iter().all(|id| alive(up.pid(id))));
    let status = up.status();
    assert!(up.ids().into_iter().all(|id| counter(
        &status,
        id,
        "protector.packets_refused_unsealed"
    ) > 100));
}

/// Any local process can join a multicast group.
#[test]
fn an_eavesdropper_reads_nothing_and_repeats_nothing() {
    if !multicast_works() {
        return;
    }
    let up = Up::start(&[]);
    let config = up.config();
    let any = Address::v4(Ipv4Addr::LOCALHOST, config.request_group.port());
    let ear = config
        .request_fan_out()
        .join(any)
        .expect("every process can join the group");
    ear.set_read_timeout(Some(SILENCE))
        .expect("the timeout is valid");

    up.kv(&["incr", "account", "100"]).good();
    let mut seen = Vec::new();
    let mut buffer = [0; 65_536];
    while let Ok(len) = ear.recv(&mut buffer) {
        seen.push(buffer[..len].to_vec());
    }
    assert!(!seen.is_empty(), "the eavesdropper hears the client");
    assert!(
        !seen
            .iter()
            .any(|packet| packet.windows(7).any(|window| window == b"account"))
    );

    let socket = attacker_socket(&config);
    let mut sent = 0;
    for packet in &seen {
        sent += socket
            .send_to(packet, config.request_group)
            .expect("the datagram can be sent");
        for entry in &config.nodes {
            sent += socket
                .send_to(packet, entry.requests)
                .expect("the datagram can be sent");
        }
    }
    // A freshly started node that hasn't accepted a packet yet may reply by asking for a proof.
    assert!(
        received(&socket) < sent,
        "recorded requests cannot be used to flood a victim"
    );
    assert_eq!(up.get("account"), "100");
}

/// Without the cluster's key file, another user's `hovercraft` creates its own key, which grants
/// nothing.
#[test]
fn a_process_of_another_user_has_no_access() {
    let up = Up::start(&["--fan-out", "unicast"]);
    up.set("secret", "s3cr3t");
    let scratch = Scratch::new();
    let temporary = scratch.path("tmp");
    let path = scratch.path("config.toml");
    std::fs::create_dir(&temporary).expect("the directory can be created");
    let config = ClusterConfig {
        runtime_dir: None,
        ..up.config()
    };
    std::fs::write(&path, config.to_toml()).expect("the file can be written");

    let backup = scratch.path("backup");
    for command in [
        &["kv", "get", "secret", "--timeout", "1"][..],
        &["status"],
        &["cluster", "wait", "--timeout", "1"],
        &["cluster", "remove", "3", "--timeout", "1"],
        &["cluster", "transfer", "2", "--timeout", "1"],
        &["cluster", "backup", &backup, "--timeout", "1"],
    ] {
        let result = run_in(
            temporary.as_ref(),
            command.iter().copied().chain(["--config", &path]),
        );
        assert_eq!(result.code, Some(1), "{command:?}: {result:?}");
        assert!(!result.stdout.contains("s3cr3t"));
    }
    assert_eq!(up.members()["members"].as_array().map(Vec::len), Some(3));
}

/// Another user plants a symlink in the temporary directory before an administrator starts a node.
#[test]
fn nothing_is_written_through_the_link_of_another_user() {
    let scratch = Scratch::new();
    let temporary = scratch.path("tmp");
    let target = scratch.path("target");
    for directory in [&temporary, &target] {
        std::fs::create_dir(directory).expect("the directory can be created");
    }
    // SAFETY: the call has no preconditions and cannot fail.
    let uid = unsafe { libc::getuid() };
    let link = format!("{temporary}/hovercraft-{uid}");
    symlink(&target, &link).expect("the link can be created");
    prerequisites::require!(
        "root",
        std::os::unix::fs::lchown(&link, Some(uid + 1), None)
    );

    let path = scratch.path("config.toml");
    let config = local_config(3);
    std::fs::write(&path, config.to_toml()).expect("the file can be written");
    let result = run_in(temporary.as_ref(), ["node", "--id", "1", "--config", &path]);
    assert!(result.code.is_some_and(|code| code != 0), "{result:?}");
    assert!(
        result.stderr.contains("is a symlink owned by another user"),
        "{result:?}"
    );
    assert_eq!(
        std::fs::read_dir(&target)
            .expect("the directory is there")
            .count(),
        0
    );
}

/// A cluster's files are private to its owner, whatever the parent directory's permissions.
#[test]
fn other_users_can_read_no_file_of_a_cluster() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let up = Up::start(&[
        "--fan-out",
        "unicast",
        "--data",
        &data,
        "--durability",
        "os",
    ]);
    up.set("secret", "s3cr3t");
    for directory in [up.directory.clone(), data.into()] {
        let mode = std::fs::metadata(&directory)
            .expect("the directory is there")
            .permissions()
            .mode();
        assert_eq!(
            mode & 0o077,
            0,
            "{} has mode {:o}",
            directory.display(),
            mode & 0o777
        );
    }
}

#[test]
fn a_key_gives_only_its_permissions() {
    let up = Up::start(&["--fan-out", "unicast"]);
    up.set("a", "1");
    let scratch = Scratch::new();
    let cluster = up.directory.join("run/key");
    let cluster = cluster.to_str().expect("the path is text");
    let config_with = |name: &str, permissions: &[&str]| {
        let key = scratch.path(&format!("{name}.key"));
        let path = scratch.path(&format!("{name}.toml"));
        let command = ["key", "client", name, "--cluster", cluster, "--out", &key];
        run(command.iter().chain(permissions).copied()).good();
        let config = ClusterConfig {
            key_file: Some(key.into()),
            ..up.config()
        };
        std::fs::write(&path, config.to_toml()).expect("the file can be written");
        path
    };

    let reader = config_with("reader", &["--read"]);
    let writer = config_with("writer", &[]);
    assert_eq!(
        run(["kv", "--timeout=30", "--config", &reader, "get", "a"]).good(),
        "1"
    );
    let refused = run(["kv", "--timeout=30", "--config", &reader, "set", "a", "2"]);
    assert!(refused.bad(1).contains("key is read-only"), "{refused:?}");
    run(["kv", "--timeout=30", "--config", &writer, "set", "a", "3"]).good();
    assert_eq!(
        run(["kv", "--timeout=30", "--config", &reader, "get", "a"]).good(),
        "3"
    );

    let refused = run(["cluster", "remove", "3", "--config", &writer]);
    assert!(
        refused.bad(1).contains("no permission to operate"),
        "{refused:?}"
    );
    let refused = run(["node", "--id", "1", "--config", &writer]);
    assert!(
        refused.code != Some(0) && refused.stderr.contains("use the cluster's key file"),
        "{refused:?}"
    );

    let says = |command: &[&str], cause: &str| {
        let refused = run(command
            .iter()
            .copied()
            .chain(["--config", &writer, "--timeout", "30"]));
        assert!(
            refused.bad(1).contains(cause) && refused.stdout.is_empty(),
            "{refused:?}"
        );
    };
    says(&["cluster", "wait"], "no permission to operate");
    // Any key may list the members, but not their state.
    let limited = run(["status", "--config", &writer, "--timeout", "30"]);
    assert!(
        limited.bad(1).contains("no permission to operate"),
        "{limited:?}"
    );
    assert_eq!(limited.stdout.matches("voter").count(), 3, "{limited:?}");
    assert!(
        !limited.stdout.contains("unreachable") && !limited.stdout.contains("applied"),
        "{limited:?}"
    );
    assert!(
        run(["doctor", "--config", &writer, "--json"])
            .stdout
            .contains("no permission to operate")
    );

    up.cluster(&["revoke", "writer"]).good();
    up.cluster(&["wait", "--timeout", "60"]).good();
    for command in [
        &["kv", "set", "a", "4"][..],
        &["status"],
        &["cluster", "transfer"],
    ] {
        says(command, "is revoked");
    }
    assert_eq!(
        run(["kv", "--timeout=30", "--config", &reader, "get", "a"]).good(),
        "3"
    );

    up.cluster(&["revoke", "writer", "--undo"]).good();
    until("all nodes accept the key", || {
        run(["kv", "--config", &writer, "set", "a", "5"]).code == Some(0)
    });
    until("all nodes are members", || {
        up.members()["members"].as_array().map(Vec::len) == Some(3)
    });
}

#[test]
fn a_key_warns_before_it_expires_and_then_names_the_cause() {
    let up = Up::start(&["--nodes", "1"]);
    let scratch = Scratch::new();
    let [soon, past] = [("soon", 86_400), ("past", 0)].map(|(name, seconds)| {
        let key = scratch.path(&format!("{name}.key"));
        let path = scratch.path(&format!("{name}.toml"));
        let lifetime = Some(Duration::from_secs(seconds));
        create_client(
            &up.directory.join("run/key"),
            key.as_ref(),
            name,
            ClientKey::WRITE,
            lifetime,
        )
        .unwrap();
        std::fs::write(
            &path,
            ClusterConfig {
                key_file: Some(key.into()),
                ..up.config()
            }
            .to_toml(),
        )
        .unwrap();
        path
    });

    let warned = run(["kv", "--timeout=30", "--config", &soon, "set", "a", "1"]);
    assert!(
        warned.code == Some(0) && warned.stderr.contains("expires in 24 hours"),
        "{warned:?}"
    );

    // The time since the key expired appears between these two.
    let cause = format!("the key in {} expired ", scratch.path("past.key"));
    let advice = " ago, according to this machine's clock; replace the file with a new one from \
                  `hovercraft key client`";
    for command in [
        &["kv", "get", "a"][..],
        &["status"],
        &["cluster", "transfer"],
        &["bench", "run"],
    ] {
        let refused = run(command.iter().copied().chain(["--config", &past]));
        let message = refused.bad(1);
        assert!(
            message.contains(&cause) && message.contains(advice) && refused.stdout.is_empty(),
            "{refused:?}"
        );
    }
}

#[test]
fn a_configuration_that_another_user_can_write_is_refused() {
    let scratch = Scratch::new();
    // SAFETY: the call has no preconditions and cannot fail.
    let directory = scratch.path(&format!("hovercraft-{}", unsafe { libc::getuid() }));
    std::fs::create_dir(&directory).unwrap();
    let chosen = scratch.path("chosen");
    std::fs::write(
        format!("{directory}/default.toml"),
        format!("runtime_dir = {chosen:?}"),
    )
    .unwrap();
    std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o777)).unwrap();

    for command in [
        &["kv", "get", "a"][..],
        &["status"],
        &["cluster", "transfer"],
        &["doctor"],
        &["up"],
    ] {
        let refused = run_in(scratch.path("").as_ref(), command);
        assert!(
            refused.code != Some(0) && refused.stderr.contains("another user can write to it"),
            "{refused:?}"
        );
    }
    assert!(!std::path::Path::new(&chosen).exists());
}

/// Follows docs/operations/keys.md. Clients with the old key keep working until it is dropped.
#[test]
fn keys_are_replaced_under_load() {
    let mut config = ClusterConfig {
        durability: Some(Durability::Os),
        ..unicast_config(3)
    };
    config.client.operation_timeout_ms = 60_000;
    let mut cluster = Nodes::new(config);
    let scratch = Scratch::new();
    let key = cluster.config.key_file.clone().unwrap();
    let old_key = scratch.path("key");
    let old = scratch.path("old.toml");
    std::fs::copy(&key, &old_key).unwrap();
    std::fs::write(
        &old,
        ClusterConfig {
            key_file: Some(old_key.into()),
            ..cluster.config.clone()
        }
        .to_toml(),
    )
    .unwrap();

    cluster.start_each(1..=3);
    let new = cluster.path();
    let load = Load::pipelined(&cluster.config.client_options(), 2, 2);
    load.answered(10);

    let mut take = |step, is_served: &dyn Fn()| {
        run(["key", "replace", step, "--cluster", key.to_str().unwrap()]).good();
        for id in 1..=3 {
            cluster.stop(id);
            cluster.start(id);
            cluster
                .cluster(&["wait", &id.to_string(), "--timeout", "60"])
                .good();
            is_served();
        }
    };

    take("add", &|| load.answered(10));
    take("use", &|| load.answered(10));
    load.finish();

    let increment = |config: &str, seconds: &str| {
        run(["kv", "--config", config, "incr", "n", "--timeout", seconds])
    };
    increment(&old, "60").good();
    take("drop", &|| {
        _ = increment(new.to_str().unwrap(), "60").good()
    });
    increment(&old, "1").bad(1);
    assert_eq!(increment(new.to_str().unwrap(), "60").good(), "5");
}

/// Any local user can connect to a loopback address.
#[test]
fn another_user_needs_the_token_for_metrics() {
    let up = Up::start(&["--nodes", "1", "--fan-out", "unicast"]);
    let options = up.config().client_options();
    let any = "127.0.0.1:0".parse().unwrap();
    let token = options
        .keys
        .load()
        .unwrap()
        .and_then(|keys| keys.metrics_token())
        .unwrap();
    let server =
        MetricsServer::start(any, options.nodes[0].1, options).expect("the server can be started");

    prerequisites::require!(
        "root",
        prerequisites::holds(
            another_user::is_available(),
            "only root can change its user"
        )
    );
    for (path, token, is_refused) in [
        ("metrics", "wrong", true),
        ("metrics", &token, false),
        ("livez", "", false),
    ] {
        let status = another_user::get(server.address(), path, token).unwrap();
        assert_eq!(status == 401, is_refused, "{path}: {status}");
    }
}

/// A forged snapshot planted in the directory must not be signed by the next backup.
#[test]
fn a_backup_signs_only_what_it_has_written() {
    let [foreign, own] = [(); 2].map(|()| Up::start(&["--fan-out", "unicast"]));
    let scratch = Scratch::new();
    let backup = scratch.path("backup");
    for up in [&foreign, &own] {
        up.set("a", "1");
        up.cluster(&["backup", &backup]).good();
    }

    let keys = own.config().key_source().load().unwrap().unwrap();
    assert!(keys.verify_backup(backup.as_ref()).is_err());
    std::fs::set_permissions(&backup, std::fs::Permissions::from_mode(0o777)).unwrap();
    assert!(
        own.cluster(&["backup", &backup])
            .bad(1)
            .contains("can write to it")
    );
}
