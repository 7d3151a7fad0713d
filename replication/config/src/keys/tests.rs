use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use r2p2_seal::{Batch, KeyName, PacketProtector, Purpose, Source};

use super::*;

fn directory() -> PathBuf {
    let path = std::env::temp_dir().join(format!("hovercraft-keys-{:016x}", entropy::random_u64()));
    fs::create_dir(&path).unwrap();
    path
}

#[test]
fn the_first_process_creates_the_key_and_all_others_read_it() {
    let directory = directory();
    let source = KeySource::AutoCreated(directory.join("own/key"));
    let all: Vec<_> = std::thread::scope(|scope| {
        let load = || source.load().unwrap().unwrap().cluster;
        let threads: Vec<_> = (0..8).map(|_| scope.spawn(load)).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    });

    assert!(all.windows(2).all(|two| two[0] == two[1]));
    assert_eq!(
        fs::read_dir(directory.join("own")).unwrap().count(),
        1,
        "no temporary file is left"
    );
    fs::remove_dir_all(&directory).unwrap();
}

#[test]
fn a_file_that_others_can_read_is_refused() {
    let directory = directory();
    let path = directory.join("key");
    create_cluster(&path).unwrap();
    assert_eq!(
        fs::metadata(&path).unwrap().permissions().mode() & 0o777,
        0o600
    );
    assert!(
        matches!(create_cluster(&path), Err(KeyError::Unwritable { .. })),
        "a key is never replaced"
    );

    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    let error = KeySource::File(path).load().unwrap_err().to_string();
    assert!(
        error.contains("mode 640") && error.contains("chmod 600"),
        "{error}"
    );
    fs::remove_dir_all(&directory).unwrap();
}

#[test]
fn each_file_serves_only_its_purpose() {
    let directory = directory();
    let [cluster, client, gateway] =
        ["cluster", "client", "gateway"].map(|name| directory.join(name));
    create_cluster(&cluster).unwrap();
    create_client(
        &cluster,
        &client,
        "alice",
        0,
        Some(Duration::from_secs(86_400)),
    )
    .unwrap();
    create_gateway(&cluster, &gateway).unwrap();
    let [cluster, client, gateway] =
        [cluster, client, gateway].map(|path| KeySource::File(path).load().unwrap().unwrap());
    let works = |keys: &Keys| {
        [
            keys.node_protector_config(Vec::new(), false).is_ok(),
            keys.aggregator(Vec::new()).is_ok(),
            keys.gateway(Address::new([127, 0, 0, 1], 1), false).is_ok(),
            keys.status_protector_config().is_ok(),
            keys.client(None).is_ok(),
        ]
    };

    assert_eq!(works(&cluster), [true; 5]);
    assert_eq!(works(&gateway), [false, false, true, true, false]);
    create_aggregator(&directory.join("cluster"), &directory.join("aggregator")).unwrap();
    let aggregator = Keys::read(&directory.join("aggregator")).unwrap();
    assert_eq!(works(&aggregator), [false, true, false, true, false]);
    assert_eq!(aggregator.digest_key(), DigestKey::default());
    assert_eq!(works(&client), [false, false, false, false, true]);

    let error = client
        .node_protector_config(Vec::new(), false)
        .unwrap_err()
        .to_string();
    assert_eq!(
        error,
        "the key file is for a client, but this process is a node; use the cluster's key file"
    );
    fs::remove_dir_all(&directory).unwrap();
}

/// A client with this key could craft two requests with the same identity, and replicas would
/// diverge.
#[test]
fn the_nodes_compute_identities_with_a_key_of_their_own() {
    let directory = directory();
    let [path, client] = ["key", "client"].map(|name| directory.join(name));
    create_cluster(&path).unwrap();
    create_client(&path, &client, "alice", 0, None).unwrap();
    let own = Keys::read(&path).unwrap().digest_key();
    assert_ne!(own, DigestKey::default());
    assert_eq!(
        Keys::read(&client).unwrap().digest_key(),
        DigestKey::default()
    );

    rotate(&path, Rotation::Add).unwrap();
    rotate(&path, Rotation::Use).unwrap();
    assert_eq!(
        Keys::read(&path).unwrap().digest_key(),
        own,
        "the log refers to this key"
    );
    fs::remove_dir_all(&directory).unwrap();
}

#[test]
fn keys_are_replaced_in_three_steps() {
    let directory = directory();
    let path = directory.join("key");
    create_cluster(&path).unwrap();

    let mut seen = Vec::new();
    for step in [Rotation::Add, Rotation::Use, Rotation::Drop] {
        rotate(&path, step).unwrap();
        assert!(
            matches!(rotate(&path, step), Err(KeyError::OutOfOrder { .. })),
            "{step:?} twice"
        );
        let keys = Keys::read(&path).unwrap();
        seen.push(
            keys.member_secrets()
                .iter()
                .map(|(epoch, _)| *epoch)
                .collect::<Vec<_>>(),
        );
    }
    assert_eq!(seen, [vec![1, 2], vec![2, 1], vec![2]]);
    fs::remove_dir_all(&directory).unwrap();
}

/// Nodes rotate one at a time, so adjacent steps must interoperate. 16 rotations cover every epoch.
#[test]
fn only_neighbouring_steps_of_a_replacement_understand_each_other() {
    let directory = directory();
    let path = directory.join("key");
    create_cluster(&path).unwrap();

    let at: Address = "127.0.0.1:1".parse().unwrap();
    let now = wall_time();
    let protector = |keys: &Keys| ProtectorConfig {
        started: 0,
        ..keys.node_protector_config(Vec::new(), false).unwrap()
    };
    let reaches = |from: &Keys, to: &Keys| {
        let message = bytes::Bytes::from_static(&[0xcc, 8, 0x71, 0xc0, 0, 0, 0, 1]);
        let sealed = PacketProtector::new(protector(from))
            .seal(Batch { now, random: 0 }, 0, at, &message, true)
            .unwrap();
        PacketProtector::new(protector(to))
            .open(now, 0, at, &mut sealed.to_vec())
            .is_some()
    };

    for _ in 0..16 {
        let removed = Keys::read(&path).unwrap();
        for step in [Rotation::Add, Rotation::Use, Rotation::Drop] {
            let before = Keys::read(&path).unwrap();
            rotate(&path, step).unwrap();
            let after = Keys::read(&path).unwrap();
            assert!(
                reaches(&before, &after) && reaches(&after, &before),
                "{step:?}"
            );
            assert_eq!(
                protector(&before).addresses,
                protector(&after).addresses,
                "tokens stay valid"
            );
            assert_eq!(reaches(&removed, &after), step != Rotation::Drop);
        }
    }
    fs::remove_dir_all(&directory).unwrap();
}

#[test]
fn an_aggregator_cannot_send_feedback() {
    let directory = directory();
    let [cluster, gateway, aggregator] =
        ["cluster", "gateway", "aggregator"].map(|name| directory.join(name));
    create_cluster(&cluster).unwrap();
    create_gateway(&cluster, &gateway).unwrap();
    create_aggregator(&cluster, &aggregator).unwrap();
    let [cluster, gateway, aggregator] =
        [cluster, gateway, aggregator].map(|path| Keys::read(&path).unwrap());

    let at: Address = "127.0.0.1:1".parse().unwrap();
    let now = wall_time();
    let reaches = |from: ProtectorConfig| {
        let members = r2p2::wire::write_nodes(1, u64::MAX, 0, std::iter::empty());
        let sealed = PacketProtector::new(from)
            .seal(Batch { now, random: 0 }, 0, at, &members, false)
            .unwrap();
        let mut to = PacketProtector::new(ProtectorConfig {
            started: 0,
            ..gateway.gateway(at, false).unwrap()
        });
        to.open(now, 0, at, &mut sealed.to_vec()).is_some()
    };

    assert!(reaches(
        cluster.node_protector_config(Vec::new(), false).unwrap()
    ));
    assert!(aggregator.cluster.is_none() && aggregator.gateway.is_none());
    let AggregatorKeys { roles, aggregation } = aggregator.aggregator.unwrap();
    for (epoch, secret) in roles.iter().chain(&aggregation) {
        for purpose in [
            Purpose::Roles,
            Purpose::Aggregation,
            Purpose::Feedback,
            Purpose::Announcement,
        ] {
            let key = Source::new(secret).key(KeyName::shared(purpose, *epoch));
            assert!(!reaches(ProtectorConfig {
                announcements: Some(key),
                ..base_protector_config()
            }));
        }
    }
    fs::remove_dir_all(&directory).unwrap();
}

#[test]
fn a_signature_that_began_during_the_download_covers_the_final_file_with_the_current_key() {
    use hovercraft_storage::snapshot_store::{RECEIVING, file_name};

    let snapshot = SnapshotInfo {
        id: 1,
        index: 1,
        term: 1,
        len: 5,
    };
    // Each download has 2.4 MB, and is reported with these numbers of chunks.
    let is_valid = |downloads: &[&[u64]], rotation: &[Rotation]| {
        let directory = directory();
        let key_file = directory.join("key");
        create_cluster(&key_file).unwrap();
        let keys = || Keys::read(&key_file).unwrap();

        let partial = directory.join(RECEIVING);
        let mut early = keys().begin_signing(&directory).unwrap();
        for (number, reports) in downloads.iter().enumerate() {
            _ = fs::remove_file(&partial);
            fs::write(&partial, vec![number as u8; 2_400_000]).unwrap();
            for chunks in *reports {
                early.advance(*chunks);
            }
        }
        fs::rename(&partial, directory.join(file_name(&snapshot))).unwrap();
        for step in rotation {
            rotate(&key_file, *step).unwrap();
        }

        keys()
            .sign_download(&directory, &snapshot, Some(early))
            .unwrap();
        let verified = keys().verify_backup(&directory);
        fs::remove_dir_all(&directory).unwrap();
        verified.is_ok()
    };

    assert!(is_valid(&[&[0, 150, 293]], &[]));
    assert!(is_valid(&[&[0, 150], &[0, 200]], &[]));
    assert!(is_valid(
        &[&[150]],
        &[Rotation::Add, Rotation::Use, Rotation::Drop]
    ));
    assert!(
        !is_valid(&[&[0, 150], &[]], &[]),
        "the start of the file isn't hashed a second time"
    );
}

#[test]
fn a_removed_node_cannot_sign_backups() {
    let directory = directory();
    let path = directory.join("key");
    create_cluster(&path).unwrap();
    let snapshot = SnapshotInfo {
        id: 1,
        index: 1,
        term: 1,
        len: 5,
    };
    fs::write(
        directory.join(hovercraft_storage::snapshot_store::file_name(&snapshot)),
        "state",
    )
    .unwrap();

    Keys::read(&path)
        .unwrap()
        .sign_backup(&directory, &snapshot)
        .unwrap();
    for step in [Rotation::Add, Rotation::Use, Rotation::Drop] {
        rotate(&path, step).unwrap();
        assert_eq!(
            Keys::read(&path).unwrap().verify_backup(&directory).is_ok(),
            step != Rotation::Drop
        );
    }
    fs::remove_dir_all(&directory).unwrap();
}
