//! Decides which tests can run on this machine, and how much of each sweep they cover.
//!
//! # Sweeps
//!
//! A sweep repeats one check over many seeds, crash points or configurations. By default it runs
//! only a [`sample`] to keep `cargo test` fast. Set `HOVERCRAFT_FULL_TESTS=1`, as `.ci/full` does,
//! to run every case.
//!
//! # Tools, permissions and kernel features
//!
//! A test whose prerequisite is missing prints a line starting with `SKIPPED` and passes. That line
//! bypasses output capturing, so `cargo test` always shows it.
//!
//! To keep tests from being skipped unnoticed, `.ci/common` sets `HOVERCRAFT_MAY_SKIP` to a
//! space-separated list of the prerequisites that may be missing. Any other missing prerequisite
//! then fails the test.

#![forbid(unsafe_code)]

mod sweep;

use std::fmt::Display;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::Command;
use std::{env, thread};

pub use sweep::{is_full_sweep, sample, sample_size};

const MAY_SKIP: &str = "HOVERCRAFT_MAY_SKIP";

const SKIPPED: &str = "SKIPPED ";

/// Unwraps the result of probing a prerequisite, or skips the test by returning from it.
///
/// Takes the same arguments as [`check`]: `require!("python3", runs("python3 --version"))`.
#[macro_export]
macro_rules! require {
    ($name:expr, $probe:expr) => {
        match $crate::check($name, $probe) {
            Some(found) => found,
            None => return,
        }
    };
}

/// Unwraps the result of probing the prerequisite `name`, or reports the current test as skipped
/// and returns `None`.
///
/// # Panics
/// If the probe failed, and `HOVERCRAFT_MAY_SKIP` is set but doesn't list `name`.
#[track_caller]
pub fn check<T>(name: &str, probe: Result<T, impl Display>) -> Option<T> {
    let why = match probe {
        Ok(found) => return Some(found),
        Err(why) => why.to_string().replace('\n', " "),
    };

    let list = env::var(MAY_SKIP).ok();
    assert!(
        may_skip(name, list.as_deref()),
        "this test needs {name}, which is not in {MAY_SKIP}: {why}"
    );

    show(&format!(
        "{SKIPPED}{}: needs {name}: {why}",
        thread::current().name().unwrap_or("a test")
    ));
    None
}

/// Forwards the `SKIPPED` lines from the stderr of a test that ran as a child process.
pub fn show_skips_in(stderr: &str) {
    for line in stderr.lines().filter(|line| line.starts_with(SKIPPED)) {
        show(line);
    }
}

fn may_skip(name: &str, list: Option<&str>) -> bool {
    list.is_none_or(|list| list.split_whitespace().any(|listed| listed == name))
}

/// Bypasses the test harness's output capturing, which only affects the print macros.
fn show(line: &str) {
    _ = io::stderr().write_all(format!("{line}\n").as_bytes());
}

/// Turns a condition into a probe result for [`check`].
///
/// # Errors
/// Returns `why` if the condition is false.
pub fn holds(condition: bool, why: &str) -> Result<(), &str> {
    if condition { Ok(()) } else { Err(why) }
}

/// Probes for a tool by running a space-separated command line. For use with [`check`].
///
/// # Errors
/// Fails if the command cannot be started or exits unsuccessfully.
pub fn runs(command: &str) -> Result<(), String> {
    let mut words = command.split(' ');
    let executable = words.next().unwrap_or_default();
    match Command::new(executable).args(words).output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!(
            "`{command}` failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )),
        Err(error) => Err(format!("`{command}` cannot be started: {error}")),
    }
}

/// Locates Chromium. For use with [`check`].
///
/// # Errors
/// Fails if it isn't on the `PATH` and `HOVERCRAFT_CHROMIUM` isn't set.
pub fn chromium() -> Result<PathBuf, &'static str> {
    let path = env::var_os("PATH").unwrap_or_default();
    let names = ["chromium", "chromium-browser", "google-chrome"];
    let mut candidates =
        env::split_paths(&path).flat_map(|folder| names.map(|name| folder.join(name)));
    env::var_os("HOVERCRAFT_CHROMIUM")
        .map(PathBuf::from)
        .or_else(|| candidates.find(|candidate| candidate.is_file()))
        .ok_or("it is not on the PATH; install it, or set HOVERCRAFT_CHROMIUM to its path")
}

#[cfg(test)]
mod tests {
    use super::*;

    const AS_CHILD: &str = "HOVERCRAFT_TEST_AS_CHILD";

    /// Reruns itself as a child process that requires a nonexistent tool.
    #[test]
    fn a_missing_tool_is_listed_unless_that_is_forbidden() {
        if env::var_os(AS_CHILD).is_some() {
            require!("tool", runs("no-such-tool --version"));
            panic!("a skipped test must return early");
        }

        let name = thread::current().name().unwrap().to_owned();
        for (list, passes) in [
            (None, true),
            (Some("root tool"), true),
            (Some("tools"), false),
            (Some(""), false),
        ] {
            let mut child = Command::new(env::current_exe().unwrap());
            child
                .args(["--exact", &name])
                .env(AS_CHILD, "1")
                .env_remove(MAY_SKIP);
            let output = child
                .envs(list.map(|list| (MAY_SKIP, list)))
                .output()
                .unwrap();

            let line =
                format!("SKIPPED {name}: needs tool: `no-such-tool --version` cannot be started");
            let is_listed = String::from_utf8_lossy(&output.stderr).contains(&line);
            assert_eq!(
                (output.status.success(), is_listed),
                (passes, passes),
                "{list:?}: {output:?}"
            );
        }
    }
}
