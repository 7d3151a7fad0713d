//! This build reads what every release has written (see docs/reference/compatibility.md).
//! `tests/fixtures/samples` has one directory per release, described in its README.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use bytes::Bytes;
use hovercraft::command::from_hex;
use hovercraft_config::keys::{KeySource, Keys};
use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_core::admin::{AdminMessage, AdminReply};
use hovercraft_core::message::Message;
use hovercraft_multicast::message::{MessageError, VERSION};
use hovercraft_runtime::storage::backups::Backup;
use hovercraft_runtime::storage::files;
use r2p2::Address;
use r2p2::wire::{Header, Packet};
use r2p2_seal::{PacketProtector, ProtectorConfig, SocketRole};
use serde_json::Value;
use system_tests::{Scratch, Up, finish, root, run, unicast_config, until};

/// Set this variable to regenerate the datagram descriptions. Their bytes are never rewritten.
const UPDATE: &str = "HOVERCRAFT_UPDATE_DOCS";

/// Time at which the sealed samples are opened, in microseconds since 1970.
const NOW: u64 = 1_798_502_400_000_000;

fn releases() -> Vec<PathBuf> {
    let entries = fs::read_dir(root().join("tests/fixtures/samples")).expect("the folder exists");
    let folders: Vec<_> = entries
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_dir())
        .collect();
    assert!(!folders.is_empty());
    folders
}

/// Unpacks a `.tar.gz` file into a new directory.
pub(crate) fn unpack(file: &Path) -> Scratch {
    let scratch = Scratch::new();
    let mut tar = Command::new("tar");
    tar.args(["--no-same-owner", "-C", &scratch.path(""), "-xzf"])
        .arg(file);
    finish(tar, b"").good();
    scratch
}

/// Writes the configuration of a cluster with the sample key, and returns its path.
fn configure(scratch: &Scratch, nodes: usize, data: &str) -> String {
    let mut config = unicast_config(nodes);
    config.durability = Some(Durability::Os);
    config.data_dir = Some(scratch.path(data).into());
    config.key_file = Some(scratch.path("cluster.key").into());
    fs::write(scratch.path("cluster.toml"), config.to_toml()).expect("the file can be written");
    config.key_file = Some(scratch.path("alice.key").into());
    fs::write(scratch.path("alice.toml"), config.to_toml()).expect("the file can be written");
    scratch.path("cluster.toml")
}

/// Checks the entries that `tests/fixtures/samples/make` wrote before the backup.
fn assert_has_pairs(cluster: &Up, visits: &str) {
    for number in [1, 150, 300] {
        assert_eq!(
            cluster.kv(&["get", &format!("key-{number}")]).good(),
            format!("{number:01000}")
        );
    }
    assert_eq!(cluster.incr("visits"), visits);
}

#[test]
fn a_node_continues_from_the_data_directory_of_every_release() {
    for release in releases() {
        let scratch = unpack(&release.join("cluster.tar.gz"));
        let cluster = Up::start(&["--config", &configure(&scratch, 1, "data")]);
        // The last two increments are only in the WAL.
        assert_has_pairs(&cluster, "4");
        let as_reader = |arguments: &[&str]| {
            run([&["kv", "--config", &scratch.path("alice.toml")], arguments].concat())
        };
        assert_eq!(as_reader(&["--timeout=60", "get", "visits"]).good(), "4");
        as_reader(&["--timeout=60", "del", "visits"]).bad(1);
        assert_eq!(cluster.get("visits"), "4");
    }
}

#[test]
fn the_backup_of_every_release_is_restored_and_the_json_of_commands_keeps_its_fields() {
    for release in releases() {
        let scratch = unpack(&release.join("cluster.tar.gz"));
        let config = configure(&scratch, 3, "restored");
        run([
            "cluster",
            "restore",
            &scratch.path("backup"),
            "--config",
            &config,
        ])
        .good();
        let cluster = Up::start(&["--config", &config]);
        assert_has_pairs(&cluster, "2");

        for line in read(&release.join("fields.txt")).lines() {
            let (command, promised) = line
                .split_once(": ")
                .expect("a line has a command and its fields");
            let output = run(command.split(' ').chain(["--json", "--config", &config]));
            let mut found = BTreeSet::new();
            fields(
                "",
                &serde_json::from_str(&output.stdout).expect("the output is JSON"),
                &mut found,
            );
            let missing: Vec<_> = promised
                .split(' ')
                .filter(|field| !found.contains(*field))
                .collect();
            assert!(
                missing.is_empty(),
                "`{command} --json` has lost {missing:?}"
            );
        }
    }
}

/// Restores the pre-release backup of `app` in the sample `file`. Returns the restored cluster's
/// directory and the path of its configuration.
pub(crate) fn restore_earlier_backup(file: &str, app: &str) -> (Scratch, String) {
    let scratch = unpack(&root().join("tests/fixtures/samples").join(file));
    let config = configure(&scratch, 3, "restored");
    run([
        "cluster",
        "restore",
        &scratch.path(app),
        "--app",
        app,
        "--config",
        &config,
    ])
    .good();
    (scratch, config)
}

#[test]
fn the_backups_of_earlier_builds_of_kv_with_partitions_are_restored() {
    let (_scratch, config) = restore_earlier_backup("earlier-backups.tar.gz", "kv");
    assert_has_pairs(&Up::start(&["--config", &config]), "2");

    let scratch = unpack(&root().join("tests/fixtures/samples/06caff1e.tar.gz"));
    let config = configure(&scratch, 1, "restored");
    run([
        "cluster",
        "restore",
        &scratch.path("archive"),
        "--config",
        &config,
    ])
    .good();
    assert_eq!(Up::start(&["--config", &config]).get("greeting"), "hello");
}

/// Returns the deadlines (in log time) in a `kv` backup, for keys with `prefix` and two digits.
fn deadlines(backup: &str, prefix: &str) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let backups = Backup::list(&files(), Path::new(backup)).unwrap();
    let mut opened = backups.last().unwrap().read(&files()).unwrap();
    let mut state = Vec::new();
    opened.state.read_to_end(&mut state).unwrap();

    // A row of the queue is a deadline and a key, between their length and that of an empty value.
    let len = 8 + prefix.len() + 2;
    let rows = state.windows(4 + len + 4).filter_map(|row| {
        let row = row.strip_prefix(&(len as u32).to_be_bytes())?;
        let (deadline, key) = row.strip_suffix(&[0; 4])?.split_at(8);
        key.starts_with(prefix.as_bytes())
            .then(|| (key.to_vec(), deadline.to_vec()))
    });
    rows.collect()
}

#[test]
fn a_backup_of_kv_with_partitions_keeps_its_values_and_ttls() {
    let scratch = unpack(&root().join("tests/fixtures/samples/00f63028-kv.tar.gz"));
    let config = configure(&scratch, 3, "restored");
    let [old, new] = ["backup", "new"].map(|name| scratch.path(name));

    // A read of the backup happens at its time, when nothing had expired.
    let get = r#"{"Get": {"key": "brief-17"}}"#;
    let value = run(["call", "--backup", &old, get, "--config", &config]);
    assert_eq!(value.good(), r#"{"Value":"brief 17"}"#);

    // Machines restore on their own, and must still form one cluster.
    for id in ["1", "2", "3"] {
        run(["cluster", "restore", &old, "--id", id, "--config", &config]).good();
    }
    let cluster = Up::start(&["--config", &config]);

    // Only the timer removes rows, because nothing writes to these keys.
    assert_eq!(deadlines(&old, "brief-").len(), 64);
    until("the expired keys are removed", || {
        cluster.cluster(&["backup", &new]).good();
        deadlines(&new, "brief-").is_empty()
    });
    assert_eq!(deadlines(&old, "lasting-").len(), 64);
    assert_eq!(deadlines(&new, "lasting-"), deadlines(&old, "lasting-"));

    let scan = cluster.kv(&["scan", "--hex", "--limit=1000"]);
    assert_eq!(scan.stdout, read(Path::new(&scratch.path("scan.tsv"))));
    cluster.set("lasting-17", "forever");
    cluster.cluster(&["backup", &new]).good();
    assert_eq!(deadlines(&new, "lasting-").len(), 63);
}

#[test]
fn the_logs_of_kv_with_partitions_are_refused() {
    let scratch = unpack(&root().join("tests/fixtures/samples/06caff1e.tar.gz"));
    // One node has a checkpoint, and the other only a WAL.
    for data in ["data", "data-without-checkpoint"] {
        let config = configure(&scratch, 1, data);
        // The file format has changed since, and is checked before the number of partitions.
        let node = run(["node", "--id=1", "--config", &config]);
        assert!(node.bad(78).contains("an older build"), "{node:?}");
    }

    let [archive, out, config] = ["archive", "out", "cluster.toml"].map(|name| scratch.path(name));
    let replay = ["cluster", "replay", &archive, "--until=end", "--out", &out];
    let replay = run([&replay[..], &["--config", &config]].concat());
    assert!(
        replay.bad(1).contains("`kv` with 8 partitions"),
        "{replay:?}"
    );
}

fn unpack_commit_00f63028() -> Scratch {
    unpack(&root().join("tests/fixtures/samples/00f63028.tar.gz"))
}

/// Like [`restore_earlier_backup`], for the `backup` or `archive` of commit 00f63028.
pub(crate) fn restore_commit_00f63028(directory: &str) -> (Scratch, String) {
    let scratch = unpack_commit_00f63028();
    let config = configure(&scratch, 3, "restored");
    run([
        "cluster",
        "restore",
        &scratch.path(directory),
        "--app=counter",
        "--config",
        &config,
    ])
    .good();
    (scratch, config)
}

#[test]
fn the_log_and_the_client_keys_of_commit_00f63028_are_refused() {
    let scratch = unpack_commit_00f63028();
    let config = configure(&scratch, 1, "data");
    let manifest = || fs::read(scratch.path("data/node-1/registers/db")).unwrap();
    let before = manifest();
    let node = run(["node", "--id=1", "--app=counter", "--config", &config]);
    assert_eq!(manifest(), before);
    assert!(node.bad(78).contains("an older build"), "{node:?}");
    assert!(
        node.bad(78).contains("take a backup with the old"),
        "{node:?}"
    );

    let [archive, out] = ["archive", "out"].map(|name| scratch.path(name));
    let replay = run([
        "cluster",
        "replay",
        &archive,
        "--until=end",
        "--out",
        &out,
        "--config",
        &config,
    ]);
    assert!(replay.bad(1).contains("another release"), "{replay:?}");
    let listing = run(["cluster", "log", &archive]);
    listing.good();
    assert!(listing.stderr.contains("another release"), "{listing:?}");

    let error = KeySource::File(scratch.path("alice.key").into())
        .load()
        .unwrap_err()
        .to_string();
    assert!(error.contains("`hovercraft key client`"), "{error}");
}

/// Collects the paths of all fields in `jq` syntax.
fn fields(path: &str, value: &Value, found: &mut BTreeSet<String>) {
    found.insert(path.to_owned());
    match value {
        Value::Array(items) => {
            for item in items {
                fields(&format!("{path}[]"), item, found);
            }
        }
        Value::Object(object) => {
            for (name, value) in object {
                fields(&format!("{path}.{name}"), value, found);
            }
        }
        _ => {}
    }
}

#[test]
fn the_configuration_of_every_release_is_valid() {
    for release in releases() {
        ClusterConfig::parse(&read(&release.join("cluster.toml")))
            .unwrap_or_else(|error| panic!("{error}"));
    }
}

fn keys(scratch: &Scratch, name: &str) -> Keys {
    KeySource::File(scratch.path(name).into())
        .load()
        .expect("the file is valid")
        .expect("it has keys")
}

/// Decodes and describes a sample, and checks that re-encoding it gives the same bytes.
fn describe(layer: &str, bytes: &Bytes, scratch: &Scratch) -> String {
    let (description, encoded) = match layer {
        "packet" => {
            let packet = Packet::new_checked(&bytes[..]).unwrap();
            let header = Header::parse(&packet).unwrap();
            let mut encoded = vec![0; header.header_len()];
            header.emit(&mut encoded);
            (
                format!("{header:?}"),
                [&encoded, packet.payload()].concat().into(),
            )
        }
        "message" => Message::parse(bytes)
            .map(|(head, body)| (format!("{body:?} {head:?}"), body.emit(&head).into()))
            .unwrap(),
        "command" => AdminMessage::decode(bytes)
            .map(|command| (format!("{command:?}"), command.encode()))
            .unwrap(),
        "reply" => AdminReply::decode(bytes)
            .map(|reply| (format!("{reply:?}"), reply.encode()))
            .unwrap(),
        "sealed" => {
            let address: Address = "127.0.0.1:7400".parse().unwrap();
            let config = keys(scratch, "cluster.key")
                .node_protector_config(
                    vec![SocketRole {
                        address,
                        answers: 0,
                    }],
                    false,
                )
                .unwrap();
            let mut protector = PacketProtector::new(ProtectorConfig {
                started: 0,
                ..config
            });
            let mut packet = bytes.to_vec();
            let opened = protector
                .open(NOW, 0, address, &mut packet)
                .unwrap_or_else(|| panic!("{:?}", protector.counters()));
            (
                format!("{:?}", Bytes::copy_from_slice(&packet[opened])),
                bytes.clone(),
            )
        }
        other => panic!("there is no layer `{other}`"),
    };
    assert_eq!(encoded, bytes, "{description}");
    description
}

#[test]
fn the_datagrams_of_every_release_keep_their_meaning() {
    let mut messages = BTreeMap::new();
    let released = releases().into_iter();
    let released = released.map(|release| (release.join("datagrams.txt"), release));
    let unreleased = root().join("tests/fixtures/samples/unreleased-datagrams.txt");
    for (file, release) in released.chain([(unreleased, releases().remove(0))]) {
        let scratch = unpack(&release.join("cluster.tar.gz"));
        let mut described = String::new();
        for line in read(&file).lines() {
            let [layer, hex, ..] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            let bytes = Bytes::from(from_hex(hex).unwrap());
            _ = writeln!(
                described,
                "{layer} {hex} {}",
                describe(layer, &bytes, &scratch)
            );
            if layer == "message" && bytes[0] == VERSION {
                messages.insert(bytes[1], bytes);
            }
        }

        if env::var_os(UPDATE).is_some() {
            fs::write(&file, &described).unwrap();
        }
        for (found, recorded) in described.lines().zip(read(&file).lines()) {
            assert_eq!(
                found, recorded,
                "if only a name has changed, run this test with {UPDATE}=1"
            );
        }

        assert!(
            keys(&scratch, "gateway.key")
                .status_protector_config()
                .is_ok()
        );
        assert!(
            keys(&scratch, "aggregator.key")
                .aggregator(Vec::new())
                .is_ok()
        );
    }

    for kind in (0..=u8::MAX).filter(|kind| !messages.contains_key(kind)) {
        let mut bytes = messages[&1].to_vec();
        bytes[1] = kind;
        assert_eq!(
            Message::parse(&bytes.into()),
            Err(MessageError::UnknownKind(kind)),
            "this kind has no sample"
        );
    }
}

#[test]
fn the_promised_metrics_exist_and_are_all_that_alerts_and_dashboard_use() {
    let names = |file: &str| -> BTreeSet<String> {
        let text = read(&root().join(file));
        let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let series = words.filter(|word| word.starts_with("hovercraft_"));
        let metric = |name: &str| {
            ["_bucket", "_count", "_sum"]
                .iter()
                .fold(name, |name, end| name.trim_end_matches(end))
                .to_owned()
        };
        series.map(metric).collect()
    };

    let promised = names("docs/reference/compatibility.md");
    let all = names("docs/reference/metrics.md");
    assert!(!promised.is_empty());
    assert_eq!(
        Vec::from_iter(promised.difference(&all)),
        [] as [&String; 0]
    );

    for file in [
        "deploy/prometheus/alerts.yml",
        "deploy/grafana/hovercraft.json",
    ] {
        let internal: Vec<_> = names(file)
            .into_iter()
            .filter(|name| all.contains(name) && !promised.contains(name))
            .collect();
        assert!(internal.is_empty(), "{file} uses {internal:?}");
    }
}

fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}
