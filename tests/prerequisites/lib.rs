//! Decides which tests can run on this machine, and how much of a sweep they run.
//!
//! # Sweeps
//!
//! A sweep repeats one check for many seeds, crash points or configurations. By default it runs
//! only a [`sample`], so that `cargo test` stays quick. With `HOVERCRAFT_FULL_TESTS=1` it runs
//! every case. `.ci/full` sets the variable.
//!
//! # Tools, permissions and kernel features
//!
//! A test that lacks a prerequisite is skipped: it prints a line that begins with `SKIPPED`, and
//! passes. `cargo test` shows that line, although it hides all other output of a passing test.
//!
//! If the variable `HOVERCRAFT_MAY_SKIP` is set, it lists the prerequisites that may be missing,
//! separated by spaces. A test that lacks any other one fails. `.ci/common` sets the variable.

#![forbid(unsafe_code)]

mod sweep;

use std::fmt::Display;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::Command;
use std::{env, thread};

pub use sweep::{is_full_sweep, sample, sample_size};

/// Name of the variable that lists the prerequisites that may be missing.
const MAY_SKIP: &str = "HOVERCRAFT_MAY_SKIP";

/// Start of the line that reports a skipped test.
const SKIPPED: &str = "SKIPPED ";

/// Returns the value of a successful trial of a prerequisite, or else returns from the test.
///
/// The arguments are those of [`check`]: `require!("python3", runs("python3 --version"))`.
#[macro_export]
macro_rules! require {
    ($name:expr, $trial:expr) => {
        match $crate::check($name, $trial) {
            Some(found) => found,
            None => return,
        }
    };
}

/// Returns the value of a successful trial of the prerequisite `name`. Otherwise reports that the
/// current test is skipped, with the error as the reason, and returns `None`.
///
/// # Panics
/// If the trial has failed, and `HOVERCRAFT_MAY_SKIP` is set and does not contain `name`.
#[track_caller]
pub fn check<T>(name: &str, trial: Result<T, impl Display>) -> Option<T> {
    let why = match trial {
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

/// Shows the reports of skipped tests in the standard error of a test that ran as a child process.
pub fn show_skips_in(stderr: &str) {
    stderr
        .lines()
        .filter(|line| line.starts_with(SKIPPED))
        .for_each(show);
}

fn may_skip(name: &str, list: Option<&str>) -> bool {
    list.is_none_or(|list| list.split_whitespace().any(|listed| listed == name))
}

/// Prints a line past the test harness, which captures only the printing macros.
fn show(line: &str) {
    _ = io::stderr().write_all(format!("{line}\n").as_bytes());
}

/// Tries a condition, for [`check`].
///
/// # Errors
/// `why`, if the condition is false.
pub fn holds(condition: bool, why: &str) -> Result<(), &str> {
    if condition { Ok(()) } else { Err(why) }
}

/// Tries a command line whose words are separated by spaces, for [`check`].
///
/// # Errors
/// The reason, if the command cannot be started or fails.
pub fn runs(command: &str) -> Result<(), String> {
    let mut words = command.split(' ');
    match Command::new(words.next().unwrap_or_default())
        .args(words)
        .output()
    {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!(
            "`{command}` fails: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )),
        Err(error) => Err(format!("`{command}` cannot be started: {error}")),
    }
}

/// Finds the browser Chromium, for [`check`].
///
/// # Errors
/// Advice, if it is neither on the `PATH` nor named by `HOVERCRAFT_CHROMIUM`.
pub fn chromium() -> Result<PathBuf, &'static str> {
    let path = env::var_os("PATH").unwrap_or_default();
    let names = ["chromium", "chromium-browser", "google-chrome"];
    let mut candidates =
        env::split_paths(&path).flat_map(|folder| names.map(|name| folder.join(name)));
    let given = env::var_os("HOVERCRAFT_CHROMIUM").map(PathBuf::from);
    given
        .or_else(|| candidates.find(|candidate| candidate.is_file()))
        .ok_or("it is not on the PATH; install it, or set HOVERCRAFT_CHROMIUM to its path")
}

#[cfg(test)]
mod tests {
    use super::*;

    const AS_CHILD: &str = "HOVERCRAFT_TEST_AS_CHILD";

    /// The test starts itself as a child process, in which it lacks a tool.
    #[test]
    fn a_missing_tool_is_listed_unless_that_is_forbidden() {
        if env::var_os(AS_CHILD).is_some() {
            require!("tool", runs("no-such-tool --version"));
            panic!("a skipped test does not go on");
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
