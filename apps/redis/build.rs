//! Compiles `module/` into a shared library that the crate embeds, because stable Cargo can't
//! depend on another crate's `cdylib`.

use std::env;
use std::process::Command;

fn main() {
    let cargo_env = |name| env::var(name).unwrap_or_else(|_| panic!("cargo sets {name}"));
    if cargo_env("CARGO_CFG_TARGET_OS") != "linux" {
        return;
    }

    for source in [
        "module",
        "src/event.rs",
        "src/table.rs",
        "src/resp/write.rs",
        "src/server/handover.rs",
    ] {
        println!("cargo::rerun-if-changed={source}");
    }

    let mut rustc = Command::new(cargo_env("RUSTC"));
    rustc.args([
        "module/lib.rs",
        "--edition=2024",
        "--crate-type=cdylib",
        "--target",
        &cargo_env("TARGET"),
    ]);
    rustc.args([
        "-Cpanic=abort",
        "-Ccodegen-units=1",
        "-Cstrip=symbols",
        "-Ctarget-feature=-crt-static",
    ]);
    let opt_level = if cargo_env("PROFILE") == "release" {
        2
    } else {
        1
    };
    rustc.arg(format!("-Copt-level={opt_level}"));
    if let Ok(linker) = env::var("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }
    rustc.arg("-o").arg(cargo_env("OUT_DIR") + "/module.so");

    let status = rustc.status();
    assert!(
        status.is_ok_and(|status| status.success()),
        "cannot compile module/lib.rs"
    );
}
