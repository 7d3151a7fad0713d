//! Disks small enough for a test to fill: tmpfs mounts visible only to that test's processes.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::Process;

/// File systems in a private mount namespace, which is destroyed on drop.
#[derive(Debug)]
pub struct Disks {
    /// Keeps the namespace alive.
    keeper: Process,
    user: User,
}

/// The identity under which the file systems are mounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum User {
    /// Root in a new user namespace, which may mount even if the current user may not.
    MappedRoot,
    Current,
}

impl Disks {
    /// Creates the namespace. If mounting isn't permitted, reports the test as
    /// [skipped](prerequisites) and returns `None`.
    pub fn new() -> Option<Self> {
        let disks = Self::try_new(User::MappedRoot)
            .or_else(|| Self::try_new(User::Current))
            .ok_or("mounting is not permitted, even in a new user namespace");
        prerequisites::check("mounts", disks)
    }

    fn try_new(user: User) -> Option<Self> {
        let mut command = Command::new("unshare");
        if user == User::MappedRoot {
            command.args(["--user", "--map-root-user"]);
        }
        command
            .args(["--mount", "sh", "-c", "echo ready; exec cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());

        let mut keeper = Process::spawn(&mut command).ok()?;
        let mut line = String::new();
        _ = BufReader::new(keeper.take_stdout()?).read_line(&mut line);
        if line != "ready\n" {
            return None;
        }

        let disks = Self { keeper, user };
        let probe = crate::fresh_directory();
        let can_mount = fs::create_dir(&probe).is_ok() && disks.try_mount(&probe, 1 << 20);
        _ = fs::remove_dir(&probe);
        if can_mount { Some(disks) } else { None }
    }

    /// Mounts an empty file system of size `bytes`, creating the mount point if necessary.
    ///
    /// # Panics
    /// If the mount fails.
    #[track_caller]
    pub fn mount(&self, at: &Path, bytes: usize) {
        if !self.inside(at).is_dir() {
            fs::create_dir_all(at).expect("the directory can be created");
        }
        assert!(
            self.try_mount(at, bytes),
            "cannot mount a file system on {}",
            at.display()
        );
    }

    fn try_mount(&self, at: &Path, bytes: usize) -> bool {
        // Unlike a real disk, a tmpfs is world-writable by default.
        let options = format!("size={bytes},mode=755");
        let arguments = ["mount", "-t", "tmpfs", "-o", &options, "tmpfs"].map(OsStr::new);
        let enter = self.enter();
        let mut command = Command::new(&enter[0]);
        command
            .args(&enter[1..])
            .args(arguments)
            .arg(at)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    }

    /// Returns the command prefix that enters the namespace.
    pub fn enter(&self) -> Vec<OsString> {
        let mut words: Vec<OsString> = vec!["nsenter".into(), "--mount".into()];
        if self.user == User::MappedRoot {
            words.extend(["--user", "--preserve-credentials"].map(OsString::from));
        }
        words.extend([
            "--target".into(),
            self.keeper.pid().to_string().into(),
            "--".into(),
        ]);
        words
    }

    /// Maps a path in the namespace to one that this process can open.
    pub fn inside(&self, path: &Path) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.keeper.pid()));
        root.join(path.strip_prefix("/").expect("the path is absolute"))
    }

    /// Writes until the file system is full.
    ///
    /// # Panics
    /// If a write fails for another reason.
    #[track_caller]
    pub fn fill(&self, mounted: &Path) {
        let path = self.ballast(mounted);
        let mut ballast = File::options()
            .create(true)
            .append(true)
            .open(path)
            .expect("the file can be created");

        for chunk in [1 << 16, 1 << 12, 1] {
            loop {
                match ballast.write(&vec![0; chunk]) {
                    Ok(_) => {}
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => panic!("{error}"),
                }
            }
        }
    }

    /// Fills a file system until exactly `bytes` are free, never dipping below that.
    ///
    /// # Panics
    /// If a write fails.
    #[track_caller]
    pub fn fill_except(&self, mounted: &Path, bytes: u64) {
        let mut ballast = File::options()
            .create(true)
            .append(true)
            .open(self.ballast(mounted))
            .expect("the file can be created");

        while let excess @ 1.. = self.available(mounted).saturating_sub(bytes) {
            ballast
                .write_all(&vec![0; excess.min(1 << 20) as usize])
                .expect("the disk has space");
        }
    }

    /// Returns the free space in bytes.
    ///
    /// # Panics
    /// If the file system does not exist.
    pub fn available(&self, mounted: &Path) -> u64 {
        hovercraft_platform::file::disk_space(&self.inside(mounted))
            .expect("the disk is mounted")
            .0
    }

    /// Frees the space taken by [`fill`](Self::fill) or [`fill_except`](Self::fill_except).
    ///
    /// # Panics
    /// If the file system was not filled.
    #[track_caller]
    pub fn remove_ballast(&self, mounted: &Path) {
        fs::remove_file(self.ballast(mounted)).expect("the disk was filled before");
    }

    fn ballast(&self, mounted: &Path) -> PathBuf {
        self.inside(mounted).join("ballast")
    }
}
