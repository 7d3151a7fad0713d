//! Determines the commit that `--version` prints, and exports it as `HOVERCRAFT_COMMIT`.

use std::process::Command;
use std::{env, fs};

fn main() {
    println!("cargo::rerun-if-env-changed=HOVERCRAFT_COMMIT");
    let from_env = env::var("HOVERCRAFT_COMMIT")
        .ok()
        .filter(|commit| !commit.is_empty());
    let commit = from_env
        .or_else(packaged_commit)
        .or_else(checked_out_commit)
        .unwrap_or_else(|| "unknown".to_owned());
    println!("cargo::rustc-env=HOVERCRAFT_COMMIT={commit:.12}");
}

fn packaged_commit() -> Option<String> {
    let vcs_info = fs::read_to_string(".cargo_vcs_info.json").ok()?;
    let (_, rest) = vcs_info.split_once("\"sha1\"")?;
    rest.split('"').nth(1).map(str::to_owned)
}

/// Asks git for the current commit. Returns `None` if git fails or doesn't track this file, in
/// which case the repository is another project's.
fn checked_out_commit() -> Option<String> {
    let git = |arguments: &[&str]| {
        let output = Command::new("git")
            .args(arguments)
            .output()
            .ok()
            .filter(|output| output.status.success())?;
        Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
    };

    git(&["ls-files", "--error-unmatch", "build.rs"])?;

    // Git appends to the reflog on every commit and checkout. Watching a missing file would rerun
    // this script on every build.
    let reflog = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    if fs::exists(&reflog).ok()? {
        println!("cargo::rerun-if-changed={reflog}");
    }

    git(&["rev-parse", "HEAD"])
}
