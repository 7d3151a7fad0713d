//! Compiles `module/` to a shared library, which is embedded in the program. Stable cargo cannot
//! make one crate depend on the shared library of another.

use std::env;
use std::process::Command;

fn main() {
    let variable = |name| env::var(name).unwrap_or_else(|_| panic!("cargo sets {name}"));
    if variable("CARGO_CFG_TARGET_OS") != "linux" {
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
    let mut rustc = Command::new(variable("RUSTC"));
    rustc.args([
        "module/lib.rs",
        "--edition=2024",
        "--crate-type=cdylib",
        "--target",
        &variable("TARGET"),
    ]);
    rustc.args([
        "-Cpanic=abort",
        "-Ccodegen-units=1",
        "-Cstrip=symbols",
        "-Ctarget-feature=-crt-static",
    ]);
    rustc.arg(if variable("PROFILE") == "release" {
        "-Copt-level=2"
    } else {
        "-Copt-level=1"
    });
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    let status = rustc
        .arg("-o")
        .arg(variable("OUT_DIR") + "/module.so")
        .status();
    assert!(
        status.is_ok_and(|status| status.success()),
        "cannot compile module/lib.rs"
    );
}
