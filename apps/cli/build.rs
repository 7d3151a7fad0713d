//! Finds the commit that `--version` names, and passes it on as `HOVERCRAFT_COMMIT`.

use std::process::Command;
use std::{env, fs};

fn main() {
    println!("cargo::rerun-if-env-changed=HOVERCRAFT_COMMIT");
    let stated = env::var("HOVERCRAFT_COMMIT")
        .ok()
        .filter(|commit| !commit.is_empty());
    let commit = stated
        .or_else(of_package)
        .or_else(of_checkout)
        .unwrap_or_else(|| "unknown".to_owned());
    println!("cargo::rustc-env=HOVERCRAFT_COMMIT={commit:.12}");
}

/// The commit that `cargo package` has recorded.
fn of_package() -> Option<String> {
    let recorded = fs::read_to_string(".cargo_vcs_info.json").ok()?;
    Some(
        recorded
            .split_once("\"sha1\"")?
            .1
            .split('"')
            .nth(1)?
            .to_owned(),
    )
}

/// Returns the commit that git has checked out. `None` if git fails, or if the repository does not
/// track this file and so belongs to another project.
fn of_checkout() -> Option<String> {
    let git = |arguments: &[&str]| {
        let output = Command::new("git")
            .args(arguments)
            .output()
            .ok()
            .filter(|output| output.status.success())?;
        Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
    };
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    // Git appends to this file at every commit and checkout. A missing file would count as changed
    // in every build.
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    if fs::exists(&log).ok()? {
        println!("cargo::rerun-if-changed={log}");
    }
    git(&["rev-parse", "HEAD"])
}
