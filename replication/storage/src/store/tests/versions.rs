//! Stores in other format versions.

use super::*;

#[test]
fn a_newer_format_is_refused() {
    let directory = TestStore::new();
    drop(directory.load());
    let refused = |found: Result<Contents, StorageError>| {
        assert!(
            matches!(found, Err(StorageError::Version { found: 99, .. })),
            "{found:?}"
        );
    };

    for key in ["identity", "first", "last", "safe"] {
        let copy = directory.copy();
        let db = copy.database();
        let mut value = db.get(key).unwrap().unwrap();
        value[1] = 99;
        value.truncate(value.len() - 8);
        let sum = crate::codec::checksum(&value);
        value.extend(sum.to_be_bytes());
        db.put(&[(key, value)]).unwrap();
        refused(copy.try_load());
    }

    change_file(&directory.segment(1), |bytes| {
        bytes[9] = 99;
        let sum = crc32fast::hash(&bytes[..SEGMENT_HEADER_LEN - 4]);
        bytes[SEGMENT_HEADER_LEN - 4..SEGMENT_HEADER_LEN].copy_from_slice(&sum.to_be_bytes());
    });
    refused(directory.try_load());
}

#[test]
fn older_formats_are_refused_and_named() {
    for (file, version) in [("db", 1), ("journal-0000000001", 2)] {
        let directory = TestStore::new();
        directory.files().create_directory(data()).unwrap();
        directory.file(file).write([1]);
        assert_eq!(
            directory.try_load(),
            Err(StorageError::Version {
                found: version,
                known: 12
            })
        );
    }
}
