//! Disks that are small enough for a test to fill. They are in-memory file systems that only the
//! processes of one test see.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::Process;

/// File systems in a mount namespace, which a process of its own keeps alive. They are removed when
/// this value is dropped.
#[derive(Debug)]
pub struct Disks {
    keeper: Process,
    has_users: bool,
}

impl Disks {
    /// Creates a namespace without any file system. Returns `None` if the system does not permit
    /// mounts, and the test is [skipped](prerequisites).
    pub fn new() -> Option<Self> {
        // Without the permission to mount, a process still has it as root of a new user namespace.
        let found = [true, false].into_iter().find_map(|has_users| {
            let mut command = Command::new("unshare");
            if has_users {
                command.args(["--user", "--map-root-user"]);
            }
            command.args(["--mount", "sh", "-c", "echo ready; exec cat"]);
            let mut keeper = Process::spawn(
                command
                    .stdin(Stdio::piped())
                    .stdout(Stdio::piped())
                    .stderr(Stdio::null()),
            )
            .ok()?;
            let mut line = String::new();
            _ = BufReader::new(keeper.take_stdout()?).read_line(&mut line);
            let disks = Self { keeper, has_users };
            let probe = crate::fresh_directory();
            let works = line == "ready\n"
                && fs::create_dir(&probe).is_ok()
                && disks.try_mount(&probe, 1 << 20);
            _ = fs::remove_dir(&probe);
            works.then_some(disks)
        });
        prerequisites::check(
            "mounts",
            found.ok_or("the system permits none, not even in a new user namespace"),
        )
    }

    /// Mounts an empty file system of `bytes` bytes on a directory, which is created if necessary.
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
        // A real disk belongs to its owner, but a tmpfs is open to all users by default.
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

    /// Returns the command prefix that runs a program in the namespace.
    pub fn enter(&self) -> Vec<OsString> {
        let mut words: Vec<OsString> = vec!["nsenter".into(), "--mount".into()];
        if self.has_users {
            words.extend(["--user", "--preserve-credentials"].map(OsString::from));
        }
        words.extend([
            "--target".into(),
            self.keeper.pid().to_string().into(),
            "--".into(),
        ]);
        words
    }

    /// Path under which this process finds a file of the namespace.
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

    /// Fills a file system until only `bytes` are free, without ever going below that.
    ///
    /// # Panics
    /// If the filler cannot be written.
    #[track_caller]
    pub fn fill_except(&self, mounted: &Path, bytes: u64) {
        let mut filler = File::options()
            .create(true)
            .append(true)
            .open(self.ballast(mounted))
            .expect("the file can be created");
        while let excess @ 1.. = self.available(mounted).saturating_sub(bytes) {
            filler
                .write_all(&vec![0; excess.min(1 << 20) as usize])
                .expect("the disk has space");
        }
    }

    /// Returns the free bytes of a file system.
    ///
    /// # Panics
    /// If it does not exist.
    pub fn available(&self, mounted: &Path) -> u64 {
        hovercraft_platform::file::disk_space(&self.inside(mounted))
            .expect("the disk is mounted")
            .0
    }

    /// Removes the file that filled the file system.
    ///
    /// # Panics
    /// If the file system was not filled.
    #[track_caller]
    pub fn make_room(&self, mounted: &Path) {
        fs::remove_file(self.ballast(mounted)).expect("the disk was filled before");
    }

    fn ballast(&self, mounted: &Path) -> PathBuf {
        self.inside(mounted).join("ballast")
    }
}
