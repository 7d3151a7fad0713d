use super::*;
use crate::session::SnapshotError;

#[test]
fn a_snapshot_is_the_whole_state() {
    let mut group = Group::new();
    let session = group.open();
    group.execute(1, Some((session, 1, 1)), "append x");
    let bytes = group.nodes[0].snapshot();
    let mut restored = Applier::new(Text::default(), config(2));
    restored.restore(&mut &bytes[..]).unwrap();
    assert_eq!(restored.state_hash(), group.nodes[0].state_hash());
    assert_eq!(restored.applied(), 2);
    assert_eq!(restored.snapshot(), bytes);

    group.nodes[1] = restored;
    let (effects, packets) = group.execute(2, Some((session, 1, 1)), "append x");
    assert_eq!(
        (effects, only(packets).body),
        (vec![Effect::Duplicate; 2], b"x".to_vec())
    );
}

#[test]
fn snapshots_of_other_versions_are_refused_and_change_nothing() {
    let mut group = Group::new();
    group.execute(1, None, "append x");
    let bytes = group.nodes[0].snapshot();
    let mut node = Applier::new(Text::default(), config(1));
    let before = node.state_hash();

    let mut newer = bytes.clone();
    newer[..2].copy_from_slice(&u16::to_be_bytes(9));
    let refused = node.restore(&mut &newer[..]);
    assert_eq!(
        refused,
        Err(SnapshotError::Version {
            found: 9,
            expected: 7
        }
        .into())
    );

    // The format is known, but the snapshot needs a newer version of the service.
    let mut newer = Group::with(|config| {
        config.settings = config.settings.with_service_version(Text::VERSION + 1)
    });
    newer.execute(1, None, "append x");
    let refused = node
        .restore(&mut &newer.nodes[0].snapshot()[..])
        .unwrap_err();
    assert_eq!(
        refused,
        crate::service::Incompatibility::TooOld { needed: 2, has: 1 }.into()
    );
    assert!(
        refused
            .to_string()
            .contains("version 2 of the service, but this build has only version 1"),
        "{refused}"
    );

    // The layout is the same, but a later format is active.
    let has = Format::NEWEST;
    let needed = Format::NEWEST.next();
    let mut newer = Group::with(|config| {
        config.settings.service = config
            .settings
            .service
            .with_version(Text::VERSION)
            .with_format(needed)
            .into();
        config.format = needed;
    });
    newer.found();
    newer.execute(1, None, "append x");
    let refused = node.restore(&mut &newer.nodes[0].snapshot()[..]);
    assert_eq!(
        refused,
        Err(crate::service::Incompatibility::UnknownFormat { has, needed }.into())
    );

    let mut later = Applier::new(
        Text::default(),
        ApplierConfig {
            format: needed,
            ..config(1)
        },
    );
    assert_eq!(later.restore(&mut &newer.nodes[0].snapshot()[..]), Ok(()));
    assert_eq!(node.state_hash(), before);
    assert_eq!(node.restore(&mut &bytes[..]), Ok(()));
}

#[test]
fn damaged_and_stale_snapshots_are_refused() {
    let mut group = Group::new();
    group.found();
    let session = group.open();
    group.execute(1, Some((session, 1, 1)), "append x");
    let bytes = group.nodes[0].snapshot();
    let restore = |bytes: &[u8]| Applier::new(Text::default(), config(1)).restore(&mut &*bytes);

    for len in 0..bytes.len() {
        assert_eq!(
            restore(&bytes[..len]),
            Err(SnapshotError::Truncated.into()),
            "{len} bytes"
        );
    }
    assert!(matches!(
        restore(&[&bytes[..], &[0]].concat()),
        Err(RestoreError::Snapshot(SnapshotError::Damaged(_)))
    ));

    for at in 0..bytes.len() {
        let mut bytes = bytes.clone();
        bytes[at] ^= 0x10;
        assert!(restore(&bytes).is_err(), "byte {at}");
    }

    // The snapshot's settings override the configuration.
    let mut other = config(1);
    other.settings.sessions.sessions_max = 1;
    let mut restored = Applier::new(Text::default(), other);
    assert_eq!(restored.restore(&mut &bytes[..]), Ok(()));
    assert_eq!(restored.settings(), group.nodes[0].settings());

    // An older snapshot is refused and changes nothing, but one at the same index is accepted.
    group.execute(1, Some((session, 2, 1)), "append y");
    let stale = Err(RestoreError::Stale {
        found: 3,
        applied: 4,
    });
    assert_eq!(group.nodes[0].restore(&mut &bytes[..]), stale);
    assert_eq!(group.nodes[0].state_hash(), group.nodes[1].state_hash());
    let bytes = group.nodes[1].snapshot();
    assert_eq!(group.nodes[0].restore(&mut &bytes[..]), Ok(()));
}

#[test]
fn errors_of_the_service_while_restoring_are_reported() {
    let mut group = Group::new();
    group.execute(1, None, "append unrestorable");
    let bytes = group.nodes[0].snapshot();
    let mut restored = Applier::new(Text::default(), config(1));
    assert_eq!(
        restored.restore(&mut &bytes[..]),
        Err(RestoreError::Service("the state is invalid".into()))
    );

    let mut group = Group::new();
    group.execute(1, None, "append unspeakable");
    let bytes = group.nodes[0].snapshot();
    let mut restored = Applier::new(Text::default(), config(1));
    assert_eq!(
        restored.restore(&mut &bytes[..]),
        Err(RestoreError::Service("it panicked: (no message)".into()))
    );

    let mut group = Group::new();
    group.execute(1, None, "append forgettable");
    let bytes = group.nodes[0].snapshot();
    let mut restored = Applier::new(Text::default(), config(1));
    assert!(matches!(
        restored.restore(&mut &bytes[..]),
        Err(RestoreError::StateHash { .. })
    ));
    assert!(
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| restored.snapshot())).is_err()
    );
}
