//! Checks that the simulated disk is as unreliable as the contract allows, and no more.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use hovercraft_core::file_system::{Access, File};

use super::*;

fn create(disk: &SimulatedDisk, name: &str, bytes: &[u8]) -> Box<dyn File> {
    let file = disk.files().open(Path::new(name), Access::Write).unwrap();
    file.write_all_at(bytes, 0).unwrap();
    file.sync_data().unwrap();
    disk.files().sync_directory(Path::new("/")).unwrap();
    file
}

/// Returns the first byte of each sector of a file.
fn sectors(disk: &SimulatedDisk, name: &str) -> Vec<u8> {
    let file = disk.files().open(Path::new(name), Access::Read).unwrap();
    let mut bytes = vec![0; file.size().unwrap() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes.into_iter().step_by(512).collect()
}

/// The distinct results of `look` across many power losses.
fn outcomes<T: Ord>(disk: &SimulatedDisk, look: impl Fn(&SimulatedDisk) -> T) -> Vec<T> {
    let mut seen = BTreeSet::new();
    for seed in 0..200 {
        let copy = disk.copy(seed);
        copy.lose_power(Loss::Random);
        seen.insert(look(&copy));
    }
    seen.into_iter().collect()
}

#[test]
fn a_power_loss_tears_and_reorders_only_unsynced_writes() {
    let disk = SimulatedDisk::new(1);
    let file = create(&disk, "/a", &[1; 1024]);
    file.write_all_at(&[2; 1024], 512).unwrap();
    let expected: [&[u8]; 6] = [
        &[1, 1],
        &[1, 1, 0],
        &[1, 1, 2],
        &[1, 2],
        &[1, 2, 0],
        &[1, 2, 2],
    ];
    assert_eq!(outcomes(&disk, |disk| sectors(disk, "/a")), expected);

    file.sync_data().unwrap();
    assert_eq!(outcomes(&disk, |disk| sectors(disk, "/a")), [[1, 2, 2]]);
}

#[test]
fn a_power_loss_forgets_each_unsynced_change_of_a_name_on_its_own() {
    let disk = SimulatedDisk::new(1);
    let root = Path::new("/");
    let _open = [create(&disk, "/a", &[1]), create(&disk, "/c", &[1])];
    let files = disk.files();
    files.rename(Path::new("/a"), Path::new("/b")).unwrap();
    files.remove(Path::new("/c")).unwrap();
    files
        .open(Path::new("/d"), Access::Write)
        .unwrap()
        .sync_all()
        .unwrap();

    let names = |disk: &SimulatedDisk| disk.files().list(root).unwrap().concat();
    assert_eq!(
        outcomes(&disk, names),
        ["a", "ac", "acd", "ad", "b", "bc", "bcd", "bd"]
    );

    files.sync_directory(root).unwrap();
    assert_eq!(outcomes(&disk, names), ["bd"]);
}

#[test]
fn a_later_sync_does_not_write_what_a_failed_one_gave_up() {
    let disk = SimulatedDisk::new(1);
    let file = create(&disk, "/a", &[1; 64 << 10]);
    file.write_all_at(&[2; 64 << 10], 0).unwrap();
    disk.set_trap(Some((Trap::FailedSync, 0)));
    assert!(file.sync_data().is_err() && file.sync_data().is_ok());
    assert!(!sectors(&disk, "/a").contains(&1));
    file.bypass_cache(0..64 << 10);
    assert!(sectors(&disk, "/a").contains(&1));
}

#[test]
fn a_dead_process_changes_nothing_and_holds_no_lock() {
    let disk = SimulatedDisk::new(1);
    let root = Path::new("/");
    let files = disk.files();
    let file = create(&disk, "/a", &[1]);
    let _lock = files.lock(root).unwrap();
    assert!(files.lock(root).is_err());

    disk.set_trap(Some((Trap::Crash, 1)));
    assert!(file.write_all_at(&[2], 0).is_ok() && file.sync_data().is_err() && disk.has_crashed());

    disk.end_process();
    assert!(file.write_all_at(&[3], 0).is_err() && files.remove(Path::new("/a")).is_err());
    assert!(disk.files().lock(root).is_ok());
    assert_eq!(sectors(&disk, "/a"), [2], "the system still has the write");

    disk.lose_power(Loss::Everything);
    assert_eq!(sectors(&disk, "/a"), [1]);
}

#[test]
fn a_full_disk_refuses_new_pages() {
    let disk = SimulatedDisk::new(1);
    let file = create(&disk, "/a", &[1; 4096]);
    disk.set_fault(Some(Fault::Full));
    assert!(file.write_all_at(&[2], 0).is_ok());
    assert_eq!(
        file.write_all_at(&[2], 4096).unwrap_err().kind(),
        ErrorKind::StorageFull
    );

    disk.set_fault(Some(Fault::FullForAllWrites));
    assert_eq!(
        file.write_all_at(&[2], 0).unwrap_err().kind(),
        ErrorKind::StorageFull
    );
}
