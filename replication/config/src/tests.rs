use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use hovercraft_core::applier::ApplierConfig;
use hovercraft_core::config::{Mode, SnapshotLimits, Timing};
use hovercraft_core::id::{GroupId, Incarnation, MemberId, NodeId};
use hovercraft_core::in_flight::repliers::ReplierChoice;
use r2p2::Address;

use super::*;
use crate::keys::KeySource;

#[test]
fn an_empty_file_describes_three_nodes_on_this_machine() {
    let config = ClusterConfig::parse("").unwrap();
    assert_eq!(config, ClusterConfig::local(3, &LocalPorts::default()));
    assert_eq!(config.packet_max(), ClusterConfig::PACKET_MAX_LOOPBACK);
}

#[test]
fn a_written_configuration_is_read_back_unchanged() {
    let mut config = ClusterConfig::local(5, &LocalPorts::from_base(9000));
    config.runtime_dir = Some("/somewhere".into());
    config.limits.packet_max = Some(1000);
    config.limits.request_max = 1234;
    config.timing.tick_ms = 7;
    config.faults.loss = 0.25;
    config.nodes[4].group_requests = None;
    config.nodes[3].join = true;
    config.nodes[2].accept_changed_replies = Some(1207);
    assert_eq!(ClusterConfig::parse(&config.to_toml()).unwrap(), config);

    // A section must survive even if all of its keys have their defaults.
    let config = ClusterConfig {
        gateway: Some(GatewaySection::default()),
        ..ClusterConfig::default()
    };
    assert_eq!(ClusterConfig::parse(&config.to_toml()).unwrap(), config);
}

#[test]
fn keys_reach_the_node_applier_and_client_configurations() {
    let config = ClusterConfig::parse(
        "group = 9\nmode = \"raft\"\nreplier_choice = \"random\"\n[limits]\nrequest_max = \
         100\nsessions_max = 5\nlog_entries_max = 5000\n[timing]\ntick_ms = 8\nsession_expiry_s = \
         200\n[client]\noperation_timeout_ms = 77",
    )
    .unwrap();

    let node = config.node_config(config.nodes[1].member(), 5, config.initial_membership());
    assert_eq!(
        (node.group, node.mode, node.boot_id),
        (GroupId(9), Mode::Raft, 5)
    );
    assert_eq!(node.me, MemberId::new(NodeId(2), Incarnation(1)));
    assert_eq!(node.membership.voters().count(), 3);
    let second = node.membership.get(config.nodes[1].member()).unwrap();
    assert_eq!(second.addresses.peers, config.nodes[1].peers);
    assert_eq!(
        (node.limits.request_max, node.limits.retention.entries_max),
        (100, 5000)
    );
    assert_eq!(node.timing.tick, Duration::from_millis(8));
    assert_eq!(node.replier_choice, ReplierChoice::Random);
    let other = config.node_config(config.nodes[0].member(), 6, config.initial_membership());
    assert_ne!(
        node.seed, other.seed,
        "nodes need different seeds, or their elections would collide"
    );

    let applier = config.applier_config(NodeId(2));
    assert_eq!(applier.me, NodeId(2));
    assert_eq!(applier.settings, node.settings);
    let sessions = applier.settings.sessions;
    assert_eq!(
        (sessions.sessions_max, sessions.session_expiry),
        (5, Duration::from_secs(200))
    );
    assert_eq!(
        ApplierConfig {
            me: NodeId(1),
            ..applier
        },
        config.applier_config(NodeId(1)),
        "only the node id may differ: the applier computes replicated state"
    );

    let client = config.client_options();
    assert_eq!(
        (client.mode, client.request_max, client.timeout),
        (Mode::Raft, 100, Duration::from_millis(77))
    );
    assert_eq!(client.nodes[2], (NodeId(3), config.nodes[2].requests));
}

#[test]
fn fan_out_determines_the_destinations() {
    let mut config = ClusterConfig::default();
    assert_eq!(config.request_fan_out().receivers(), [config.request_group]);
    assert_eq!(config.peer_fan_out().receivers(), [config.peer_group]);
    config.fan_out = FanOut::Unicast;
    let own = |of: fn(&NodeEntry) -> Address| config.nodes.iter().map(of).collect::<Vec<_>>();
    assert_eq!(
        config.request_fan_out().receivers(),
        own(|entry| entry.group_requests.unwrap())
    );
    assert_eq!(config.peer_fan_out().receivers(), own(|entry| entry.peers));
}

#[test]
fn an_unknown_key_is_reported_with_the_nearest_valid_key() {
    for (text, expected) in [
        ("fanout = \"unicast\"", "`fanout` (did you mean `fan_out`?)"),
        (
            "[limits]\nrequest_mx = 1",
            "`limits.request_mx` (did you mean `request_max`?)",
        ),
        (
            "[timing]\ntick = 5",
            "`timing.tick` (did you mean `tick_ms`?)",
        ),
        ("[[node]]\nid = 1", "`node` (did you mean `nodes`?)"),
        (
            "[[nodes]]\nid = 1\ndurability = \"sync\"",
            "`nodes[0].durability` (this is a top-level key; move it above the first table)",
        ),
        (
            "[hovercraft.limits]\ndurability = \"sync\"",
            "move it directly below `[hovercraft]`",
        ),
        ("[fault]\nloss = 0.1", "`fault` (did you mean `faults`?)"),
        (
            "[[nodes]]\nid = 1\nrequest = \"127.0.0.1:1\"",
            "`nodes[0].request` (did you mean `requests`?)",
        ),
        (
            "zzzzzzzzzz = 1",
            "unknown key `zzzzzzzzzz`; valid keys there are: aggregator, client, data_dir, \
             datapath, durability",
        ),
    ] {
        assert_parse_error(text, expected);
    }
}

#[test]
fn type_errors_do_not_name_rust_types() {
    assert_parse_error("[limits]\nmemory_bytes = \"1GiB\"", "expected an integer");
    assert_parse_error("ttl = -1", "expected an integer within this key's range");
}

#[test]
fn parameters_without_a_key_follow_the_keys_that_they_depend_on() {
    let core = |config: &ClusterConfig| {
        config.node_config(config.nodes[0].member(), 1, config.initial_membership())
    };
    let mut config = ClusterConfig {
        router: Some(RouterSection::default()),
        ..ClusterConfig::default()
    };
    config.limits.memory_bytes = Some(16 << 30);
    assert_eq!(core(&config).timing, Timing::default());
    assert_eq!(
        core(&config).limits.snapshots.hold_bytes_max,
        SnapshotLimits::default().hold_bytes_max
    );

    config.timing.tolerate_stalls();
    config.limits.log_bytes_max = 32 << 20;
    let node = core(&config);
    assert_eq!(
        (
            node.timing.order_age_max.as_secs(),
            node.timing.deaf_window.as_secs()
        ),
        (2, 20)
    );
    assert_eq!(node.limits.snapshots.hold_bytes_max, 128 << 20);
    let router = config.router_config().unwrap();
    assert_eq!(
        (router.silence.as_secs(), router.waiting_age_max.as_secs()),
        (40, 4)
    );
}

#[test]
fn an_invalid_value_is_reported_with_its_line() {
    assert_parse_error("group = 1\nmode = \"rfat\"", "line 2");
    assert_parse_error("group = 1\nmode = \"rfat\"", "`hovercraft`");
    assert_parse_error("[limits]\nrequest_max = \"much\"", "line 2");
    assert_parse_error("request_group = \"localhost:1\"", "line 1");
    assert_parse_error("group = ", "line 1");
    assert_parse_error(
        "[[nodes]]\nadvertise = \"127.0.0.1:1\"",
        "missing field `id`",
    );
    assert_parse_error("durability = \"disk\"", "memory");
    assert_parse_error("durability = \"sync\"", "data_dir");
    assert_parse_error(
        "mode = \"unreplicated\"\ndurability = \"os\"\ndata_dir = \"x\"",
        "no log",
    );
}

#[test]
fn errors_in_a_file_name_its_path() {
    let path = std::env::temp_dir().join(format!(
        "hovercraft-config-{:016x}.toml",
        hovercraft_platform::entropy::random_u64()
    ));
    let error = ClusterConfig::load(&path).unwrap_err().to_string();
    assert!(
        error.contains(path.to_str().unwrap())
            && error.contains("start without a configuration file"),
        "{error}"
    );

    std::fs::write(&path, "gruop = 1").unwrap();
    let error = ClusterConfig::load(&path).unwrap_err().to_string();
    std::fs::remove_file(&path).unwrap();
    assert!(
        error.contains(path.to_str().unwrap()) && error.contains("did you mean `group`?"),
        "{error}"
    );
}

#[test]
fn unusual_node_counts_cause_a_warning_and_invalid_ones_an_error() {
    let ports = LocalPorts::free(NODES_MAX + 1).unwrap();
    for (nodes, warned) in [
        (1, true),
        (2, true),
        (3, false),
        (4, true),
        (5, false),
        (8, true),
        (9, false),
    ] {
        let config = ClusterConfig {
            data_dir: Some("data".into()),
            ..ClusterConfig::local(nodes, &ports)
        };
        config.validate().unwrap();
        assert_eq!(
            config.warnings().len(),
            usize::from(warned),
            "{nodes}: {:?}",
            config.warnings()
        );
    }

    let four = ClusterConfig::local(4, &ports).warnings().remove(0);
    assert!(
        four.contains("the same as with 3 node(s)") && four.contains("failure of 1"),
        "{four}"
    );
    for nodes in [0, NODES_MAX + 1] {
        assert_invalid(
            &ClusterConfig::local(nodes, &ports),
            &format!("lists {nodes} nodes, but a group has 1 to 9"),
        );
    }

    assert_invalid(
        &ClusterConfig {
            mode: Mode::Unreplicated,
            ..ClusterConfig::default()
        },
        "lists 3; list one node",
    );
    let single = ClusterConfig {
        durability: Some(Durability::Memory),
        mode: Mode::Unreplicated,
        ..ClusterConfig::local(1, &ports)
    };
    single.validate().unwrap();
    assert_eq!(single.warnings(), [] as [&str; 0]);
}

#[test]
fn node_ids_are_checked() {
    let mut config = ClusterConfig::default();
    config.nodes[2].id = 1;
    assert_invalid(&config, "node id 1 is used by nodes[0] and nodes[2]");
    for id in [0, NodeId::MAX + 1] {
        config.nodes[2].id = id;
        assert_invalid(&config, &format!("nodes[2].id is {id}"));
    }

    config.nodes[2].id = NodeId::MAX;
    config.validate().unwrap();
    let error = config.no_such_node(NodeId(7)).to_string();
    assert!(
        error.contains("no node n7") && error.contains("1, 2, 255"),
        "{error}"
    );
}

#[test]
fn addresses_are_checked() {
    let changed = |change: fn(&mut ClusterConfig)| {
        let mut config = ClusterConfig::default();
        change(&mut config);
        config
    };
    assert_invalid(
        &changed(|c| c.nodes[1].peers = c.nodes[0].requests),
        "used for nodes[0].requests and for nodes[1].peers",
    );
    assert_invalid(
        &changed(|c| c.nodes[1].peers.set_port(0)),
        "nodes[1].peers is 127.0.0.1:0, but others cannot send to port 0",
    );
    assert_invalid(
        &changed(|c| c.nodes[0].requests.set_ip(Ipv4Addr::UNSPECIFIED)),
        "nodes[0].requests is 0.0.0.0",
    );
    assert_invalid(
        &changed(|c| c.nodes[0].requests.set_ip(Ipv4Addr::new(239, 1, 1, 1))),
        "a multicast address",
    );
    assert_invalid(
        &changed(|c| c.request_group.set_ip(Ipv4Addr::LOCALHOST)),
        "request_group: 127.0.0.1",
    );
    assert_invalid(
        &changed(|c| c.peer_group.set_ip(Ipv4Addr::new(224, 0, 0, 1))),
        "peer_group: 224.0.0.1",
    );
    assert_invalid(
        &changed(|c| c.peer_group = c.request_group),
        "used for request_group and for peer_group",
    );
    assert_invalid(
        &changed(|c| {
            c.fan_out = FanOut::Unicast;
            c.nodes[1].group_requests = None;
            c.sessionless_clients = true;
        }),
        "nodes[1].group_requests",
    );

    // Unicast ignores the multicast addresses.
    let unicast = changed(|c| {
        c.fan_out = FanOut::Unicast;
        c.peer_group = c.request_group;
    });
    unicast.validate().unwrap();
}

#[test]
fn traffic_leaves_this_machine_only_with_a_key() {
    let at = |field: fn(&mut ClusterConfig) -> &mut Address| {
        let mut config = ClusterConfig::default();
        field(&mut config).set_ip(Ipv4Addr::new(192, 0, 2, 1));
        config
    };
    let peers = at(|config| &mut config.nodes[1].peers);
    assert_invalid(
        &peers,
        "nodes[1].peers is 192.0.2.1:7412, outside this machine",
    );
    assert_invalid(
        &at(|config| &mut config.nodes[1].requests),
        "hovercraft key new",
    );

    let with_key = ClusterConfig {
        key_file: Some("key".into()),
        ..peers.clone()
    };
    with_key.validate().unwrap();
    assert_eq!(with_key.packet_max(), ClusterConfig::PACKET_MAX_NETWORK);
    assert_eq!(with_key.key_source(), KeySource::File("key".into()));
    assert_invalid(
        &ClusterConfig {
            insecure: true,
            ..with_key
        },
        "remove one of the two",
    );

    let insecure = ClusterConfig {
        insecure: true,
        ..peers
    };
    insecure.validate().unwrap();
    assert_eq!(insecure.key_source(), KeySource::Insecure);
    assert!(
        insecure.warnings()[0].contains("nothing is authenticated"),
        "{:?}",
        insecure.warnings()
    );

    let mut config = ClusterConfig {
        interface: "192.0.2.1".to_owned(),
        ..ClusterConfig::default()
    };
    assert_invalid(
        &config,
        "interface = \"192.0.2.1\" carries multicast outside this machine",
    );
    config.fan_out = FanOut::Unicast;
    config.validate().unwrap();
    config.interface = "127.0.0.1".to_owned();
    config.fan_out = FanOut::Auto;
    config.validate().unwrap();
}

#[test]
fn the_key_of_a_local_cluster_lies_beside_its_state() {
    let own = |config: &ClusterConfig| match config.key_source() {
        KeySource::AutoCreated(path) => path,
        other => panic!("{other:?}"),
    };
    let config = ClusterConfig::default();
    assert_eq!(own(&config), config.runtime_dir().join("key"));
    let config = ClusterConfig {
        data_dir: Some("/data".into()),
        durability: Some(Durability::Os),
        ..config
    };
    assert_eq!(own(&config), Path::new("/data/key"));
}

#[test]
fn numbers_are_checked_at_the_limit_and_one_past_it() {
    let changed = |change: &dyn Fn(&mut ClusterConfig)| {
        let mut config = ClusterConfig::default();
        change(&mut config);
        config
    };
    for (field, least, limit) in [
        ("limits.request_max", 100, 16 << 20),
        ("limits.reply_max", 1, 16 << 20),
    ] {
        let with = |value: usize| {
            changed(&|c| {
                if field.contains("request") {
                    c.limits.request_max = value;
                } else {
                    c.limits.reply_max = value;
                }
            })
        };
        with(least).validate().unwrap();
        with(limit).validate().unwrap();
        assert_invalid(
            &with(least - 1),
            &format!(
                "{field} is {}, but must be from {least} to {limit}",
                least - 1
            ),
        );
        assert_invalid(&with(limit + 1), field);
    }
    assert_invalid(
        &changed(&|c| c.limits.packet_max = Some(100)),
        "limits.packet_max is 100",
    );
    assert_invalid(&changed(&|c| c.timing.tick_ms = 0), "timing.tick_ms is 0");
    assert_invalid(&changed(&|c| c.ttl = 256), "ttl is 256");
    for loss in [-0.1, 1.1, f64::NAN] {
        assert_invalid(&changed(&|c| c.faults.loss = loss), "faults.loss is");
    }
    assert_invalid(&changed(&|c| c.faults.duplicate = 2.0), "0.01 is 1%");

    let faulty = changed(&|c| c.faults.loss = 0.01);
    faulty.validate().unwrap();
    assert!(
        faulty.warnings()[0].contains("lose 1%"),
        "{:?}",
        faulty.warnings()
    );
}

#[test]
fn the_aggregator_needs_an_address_that_all_nodes_can_reach() {
    let config = ClusterConfig::parse("mode = \"hovercraft++\"").unwrap();
    assert_eq!(config.mode, Mode::HovercraftPlusPlus);
    assert_eq!(config.aggregator(), Some("127.0.0.1:7405".parse().unwrap()));
    let node = config.node_config(config.nodes[0].member(), 1, config.initial_membership());
    assert_eq!(node.aggregator, config.aggregator());
    assert_eq!(
        ClusterConfig::default().aggregator(),
        None,
        "other modes have no aggregator"
    );

    let group = config.aggregated_group();
    assert_eq!(
        (group.nodes.len(), group.multicast),
        (3, Some(config.peer_group))
    );

    let at = |address: &str| {
        let mut config = config.clone();
        config.aggregator.address = address.parse().unwrap();
        config
    };
    assert_invalid(&at("127.0.0.1:7402"), "127.0.0.1:7402");
    assert_invalid(&at("239.1.1.1:7405"), "a multicast address");
    assert_invalid(
        &at("10.0.0.9:7405"),
        "aggregator.address is 10.0.0.9:7405, outside this machine",
    );

    let mut elsewhere = config.clone();
    elsewhere.key_file = Some("key".into());
    elsewhere.nodes[1].peers = "10.0.0.2:7412".parse().unwrap();
    assert_invalid(&elsewhere, "which the node at 10.0.0.2:7412 cannot reach");
}

#[test]
fn the_default_runtime_directory_depends_on_user_and_group() {
    let mut config = ClusterConfig::default();
    let default = config.runtime_dir();
    assert!(
        default.starts_with(std::env::temp_dir()) && default.ends_with("group-1"),
        "{}",
        default.display()
    );
    config.group = 2;
    assert!(config.runtime_dir().ends_with("group-2"));
    config.runtime_dir = Some("/x".into());
    assert_eq!(config.runtime_dir(), Path::new("/x"));
}

#[test]
fn groups_on_one_machine_use_different_ports() {
    let free = LocalPorts::free(NODES_MAX).unwrap();
    ClusterConfig::local(NODES_MAX, &free).validate().unwrap();
    let one = LocalPorts::from_base(7000);
    let next = LocalPorts::from_base(7000 + LocalPorts::SPAN);
    let one = ClusterConfig::local(NODES_MAX, &one);
    let next = ClusterConfig::local(NODES_MAX, &next);
    one.validate().unwrap();

    let all = |config: &ClusterConfig| {
        let own = config
            .nodes
            .iter()
            .flat_map(|entry| [entry.requests, entry.group_requests.unwrap(), entry.peers]);
        own.chain([
            config.request_group,
            config.peer_group,
            config.aggregator.address,
        ])
        .collect::<Vec<_>>()
    };
    assert!(
        all(&one)
            .iter()
            .all(|address| !all(&next).contains(address))
    );
}

/// Reads `text` as a standalone file, as a `[hovercraft]` table, and as a field of an application's
/// settings.
fn read_in_every_way(text: &str) -> [Result<ClusterConfig, String>; 5] {
    #[derive(serde::Deserialize)]
    struct Settings {
        cluster: ClusterConfig,
    }

    let nested_in = |name: &str| {
        let mut file = toml::Table::new();
        file.insert("port".to_owned(), toml::Value::Integer(8080));
        file.insert(name.to_owned(), toml::Value::Table(text.parse().unwrap()));
        file.to_string()
    };
    let settings = toml::from_str::<Settings>(&nested_in("cluster"));
    [
        ClusterConfig::parse(text).map_err(|error| error.to_string()),
        ClusterConfig::parse(&nested_in("hovercraft")).map_err(|error| error.to_string()),
        toml::from_str(text).map_err(|error| error.to_string()),
        toml::from_str(&nested_in("hovercraft")).map_err(|error| error.to_string()),
        settings
            .map(|settings| settings.cluster)
            .map_err(|error| error.to_string()),
    ]
}

#[test]
fn a_configuration_means_the_same_however_it_is_read() {
    let same = |text: &str| {
        let [parsed, others @ ..] = read_in_every_way(text).map(Result::unwrap);
        for other in others {
            assert_eq!(other, parsed, "{text}");
        }
        parsed
    };
    assert_eq!(same(""), ClusterConfig::default());
    assert_eq!(
        same("data_dir = 'data'\n[limits]\nrequest_max = 1000")
            .limits
            .request_max,
        1000
    );

    let named = same("[[nodes]]\nid = 1\nadvertise = 'localhost:7400'");
    assert!(
        named.names.of_node(NodeId(1)).is_some(),
        "the node looks its name up again"
    );
    let discovered = same("nodes = 'localhost:7400'");
    assert_eq!(
        discovered.nodes[0].requests,
        "127.0.0.1:7400".parse().unwrap()
    );
    let ipv6 = same("[[nodes]]\nid = 1\nadvertise = '[::1]:7400'");
    assert!(ipv6.peer_group.ip().is_ipv6());
}

#[test]
fn a_configuration_is_refused_however_it_is_read() {
    for (text, kind, expected) in [
        (
            "gruop = 1",
            ConfigErrorKind::UnknownKey,
            "did you mean `group`?",
        ),
        (
            "early_commit = true",
            ConfigErrorKind::UnknownKey,
            "unknown key `early_commit`",
        ),
        (
            "mode = 'rfat'",
            ConfigErrorKind::Syntax,
            "unknown variant `rfat`",
        ),
        (
            "[limits]\nrequest_max = 'big'",
            ConfigErrorKind::Syntax,
            "limits.request_max` is invalid",
        ),
        (
            "[[nodes]]\nid = 'one'",
            ConfigErrorKind::Syntax,
            "nodes[0].id` is invalid",
        ),
        (
            "ttl = 256",
            ConfigErrorKind::Invalid,
            "must be from 0 to 255",
        ),
        (
            "durability = 'sync'",
            ConfigErrorKind::Invalid,
            "`data_dir` is not set",
        ),
        (
            "[[nodes]]\nid = 1\nadvertise = '10.0.0.1:7400'",
            ConfigErrorKind::Invalid,
            "need the same key",
        ),
    ] {
        assert_eq!(
            ClusterConfig::parse(text).unwrap_err().kind(),
            kind,
            "{text}"
        );
        for error in read_in_every_way(text).map(Result::unwrap_err) {
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
    assert_parse_error("port = 8080\n[hovercraft]\nmode = 'rfat'", "line 3");
}

#[test]
fn a_misspelt_table_is_reported_before_the_keys_of_the_application() {
    assert_parse_error(
        "address = 1\n[hovercarft]\ngroup = 2",
        "`hovercarft` (did you mean `hovercraft`?)",
    );
    ClusterConfig::parse("[hovercarft]\n[hovercraft]")
        .expect("the other table is the application's");
}

#[test]
fn keys_beside_the_table_cause_warnings() {
    let warnings = |text: &str| {
        let parsed = ClusterConfig::parse(text).unwrap().warnings();
        assert_eq!(
            toml::from_str::<ClusterConfig>(text).unwrap().warnings(),
            parsed
        );
        let others = parsed.into_iter();
        Vec::from_iter(others.filter(|warning| !warning.contains("only in memory")))
    };

    for (key, text) in [
        ("data_dir", "data_dir = 'data'\n[hovercraft]"),
        ("key_file", "key_file = 'key'\n[hovercraft]"),
        (
            "nodes",
            "[hovercraft]\n[[nodes]]\nid = 1\nadvertise = '127.0.0.1:7400'",
        ),
        ("limits", "[hovercraft]\n[limits]\nrequest_max = 1000"),
    ] {
        let found = warnings(text);
        assert!(
            found.len() == 1 && found[0].starts_with(&format!("`{key}` is outside")),
            "{found:?}"
        );
    }
    for own in [
        "port = 8080\n[hovercraft]",
        "[hovercraft]\n[limits]\ncart_items = 10",
        "group = 'staff'\n[hovercraft]\ngroup = 2",
        "data_dir = 'uploads'\n[hovercraft]\ndurability = 'memory'",
    ] {
        assert_eq!(warnings(own), [] as [&str; 0], "{own}");
    }
}

fn assert_parse_error(text: &str, expected: &str) {
    let error = ClusterConfig::parse(text).unwrap_err().to_string();
    assert!(error.contains(expected), "{text:?}: {error}");
}

fn assert_invalid(config: &ClusterConfig, expected: &str) {
    let error = config.validate().unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn listening_and_advertised_addresses_are_separate() {
    let node = |keys: &str| {
        ClusterConfig::parse(&format!("insecure = true\n[[nodes]]\nid = 1\n{keys}"))
            .map(|config| config.nodes[0])
    };
    let peers = |keys| {
        node(keys)
            .map(|entry| format!("{} {}", entry.peers, entry.bind_address(entry.peers)))
            .unwrap()
    };
    assert_eq!(
        peers("advertise = 'localhost:7400'"),
        "127.0.0.1:7401 127.0.0.1:7401"
    );
    assert_eq!(peers("listen = '[::1]:7400'"), "[::1]:7401 [::1]:7401");
    assert_eq!(
        peers("listen = '0.0.0.0:7400'\nadvertise = '192.0.2.1:9000'"),
        "192.0.2.1:9001 0.0.0.0:7401"
    );
    assert_eq!(
        peers("listen = '0.0.0.0:7400'\nadvertise = '192.0.2.1:9000'\npeers = '192.0.2.1:9001'"),
        "192.0.2.1:9001 0.0.0.0:9001"
    );
    assert_eq!(
        peers("listen = '::'\nadvertise = '192.0.2.1:9000'"),
        "192.0.2.1:9001 [::]:9001"
    );

    for (keys, advice) in [
        ("listen = '0.0.0.0:7400'", "`advertise`"),
        ("listen = '0.0.0.0'\nadvertise = '[fd00::1]:1'", "IP family"),
        ("advertise = 'none.invalid:1'", "none.invalid"),
    ] {
        assert!(
            node(keys).unwrap_err().to_string().contains(advice),
            "{keys}"
        );
    }
}

#[test]
fn a_written_file_binds_the_same_ports() {
    for peers in ["", "peers = '192.0.2.1:9001'"] {
        let node = "[[nodes]]\nid = 1\nlisten = '0.0.0.0:7400'\nadvertise = '192.0.2.1:9000'";
        let config = ClusterConfig::parse(&format!("insecure = true\n{node}\n{peers}")).unwrap();
        assert_eq!(ClusterConfig::parse(&config.to_toml()).unwrap(), config);
    }
}

#[test]
fn memory_is_a_warning_unless_the_file_asks_for_it() {
    let warnings = |text| ClusterConfig::parse(text).unwrap().warnings();
    assert!(warnings("")[0].contains("only in memory"));
    assert!(warnings("durability = 'memory'").is_empty());
    assert!(warnings("durability = 'memory'\ndata_dir = 'data'")[0].contains("no data is stored"));
    assert!(warnings("data_dir = '/data'").is_empty());
}

#[test]
fn every_path_key_refuses_a_path_that_was_not_expanded() {
    for key in ["data_dir", "key_file", "runtime_dir"] {
        assert_parse_error(
            &format!("{key} = '~/x'"),
            &format!("`{key}`: `~/x` starts with `~`"),
        );
        assert_parse_error(&format!("{key} = '$HOME/x'"), "`$` variable");
    }
}

#[test]
fn a_node_without_a_disk_sizes_its_log_from_its_memory() {
    let log_mib = |memory_mib: usize| {
        let mut config = ClusterConfig::parse("durability = 'memory'").unwrap();
        config.limits.memory_bytes = Some(memory_mib << 20);
        let node = config.node_config(config.nodes[0].member(), 1, config.initial_membership());
        (
            node.limits.retention.bytes_max >> 20,
            node.limits.snapshots.hold_bytes_max >> 20,
        )
    };
    assert_eq!(log_mib(128), (8, 32));
    assert_eq!(log_mib(1024), (64, 256));
    assert_eq!(log_mib(16 << 10), (256, 1024));
}

#[test]
fn the_default_limits_fit_into_256_mib_and_larger_ones_cause_a_warning() {
    let mut config = ClusterConfig::default();
    let mut settings = config.applier_config(NodeId(1)).settings;
    config.limits.memory_bytes = Some(256 << 20);
    assert_eq!(config.limits.memory_warning(&settings, true), None);

    settings.sessions.cache_bytes_max = 32 << 20;
    let warning = config.limits.memory_warning(&settings, true).unwrap();
    assert!(
        warning.contains("has 256 MiB of memory, but may need 280 MiB"),
        "{warning}"
    );
    assert_eq!(
        config.limits.memory_warning(&settings, false),
        None,
        "without tables their shares are free"
    );
}

#[test]
fn a_flag_that_is_on_by_default_is_written_when_it_is_off() {
    let mut config = ClusterConfig::local(3, &LocalPorts::default());
    config.client.direct_reads = false;
    assert!(
        !ClusterConfig::parse(&config.to_toml())
            .unwrap()
            .client
            .direct_reads
    );
}
