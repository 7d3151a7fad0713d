//! The external programs that format and mount a disk.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use crate::DiskError;

/// Checks that this machine can emulate a disk.
///
/// # Errors
/// Names the first thing that is missing.
pub fn check() -> Result<(), DiskError> {
    if !cfg!(target_os = "linux") {
        return Err(DiskError::Missing("Linux".to_owned()));
    }
    for (path, module) in [("/dev/loop-control", "loop"), ("/dev/fuse", "fuse")] {
        if let Err(error) = File::options().read(true).write(true).open(path) {
            return Err(DiskError::Missing(format!(
                "root and the `{module}` kernel module, but {path} cannot be opened: {error}"
            )));
        }
    }
    for (program, package) in [
        ("mkfs.ext4", "e2fsprogs"),
        ("losetup", "mount"),
        ("mount", "mount"),
        ("setpriv", "util-linux"),
    ] {
        if let Err(error) = Command::new(program).arg("-V").output() {
            return Err(DiskError::Missing(format!(
                "`{program}`, which cannot be started: {error}; install the `{package}` package"
            )));
        }
    }
    Ok(())
}

/// Runs a command to completion, and returns its trimmed stdout.
pub(crate) fn run(command: &mut Command) -> Result<String, DiskError> {
    let line = format!("{command:?}").replace('"', "");
    let output = command
        .output()
        .map_err(DiskError::io(format!("start `{line}`")))?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(text(&output.stdout));
    }
    Err(DiskError::Tool {
        command: line,
        message: text(&output.stderr),
    })
}

/// Syncs the file system that contains `path`.
pub(crate) fn sync(path: &Path) -> Result<(), DiskError> {
    run(Command::new("sync").arg("--file-system").arg(path)).map(drop)
}
