use super::*;

#[test]
fn lower_limits_end_what_exceeds_them() {
    let lowered = |change: fn(&mut SessionLimits)| {
        let mut table = sample();
        let mut limits = limits();
        change(&mut limits);
        table.set_limits(limits);
        assert_eq!(table.check(), Ok(()));
        let restored = SessionTable::restore(limits, &table.snapshot()).unwrap();
        assert_eq!(restored.hash(), table.hash());
        (table.len(), table.cached_replies())
    };

    let whole = sample();
    assert_eq!(lowered(|_| ()), (whole.len(), whole.cached_replies()));
    assert_eq!(lowered(|limits| limits.sessions_max = 1).0, 1);
    assert_eq!(
        lowered(|limits| limits.cache_bytes_max = REPLY_OVERHEAD + 5),
        (2, 1)
    );
    assert_eq!(
        lowered(|limits| limits.seq_window += 1),
        (0, 0),
        "a window cannot change its size"
    );
    assert_eq!(
        lowered(|limits| limits.session_expiry = TICK).0,
        1,
        "the other session has been idle too long"
    );
}

#[test]
fn a_snapshot_of_another_version_is_refused() {
    for found in [0, 1, 9] {
        let mut bytes = sample().snapshot();
        bytes[..2].copy_from_slice(&u16::to_be_bytes(found));
        let error = SessionTable::restore(limits(), &bytes).unwrap_err();
        assert_eq!(error, SnapshotError::Version { found, expected: 4 });
        assert!(
            error.to_string().contains(&format!(
                "layout version {found}, but this build reads version 4"
            )),
            "{error}"
        );
    }
}

#[test]
fn a_damaged_snapshot_is_refused() {
    let bytes = sample().snapshot();
    assert!(SessionTable::restore(limits(), &bytes).is_ok());
    for len in 0..bytes.len() {
        assert_eq!(
            SessionTable::restore(limits(), &bytes[..len]).unwrap_err(),
            SnapshotError::Truncated,
            "{len}"
        );
    }

    let longer = [&bytes[..], &[0]].concat();
    assert!(matches!(
        SessionTable::restore(limits(), &longer),
        Err(SnapshotError::Damaged(_))
    ));

    for at in 0..bytes.len() {
        for bit in 0..8 {
            let mut bytes = bytes.clone();
            bytes[at] ^= 1 << bit;
            assert!(
                SessionTable::restore(limits(), &bytes).is_err(),
                "byte {at} bit {bit}"
            );
        }
    }
}
