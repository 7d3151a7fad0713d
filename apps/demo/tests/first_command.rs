//! The README's first command, whose binary is put together differently from `hovercraft`.

use std::process::Command;

#[test]
fn the_demo_passes_with_its_default_settings() {
    let output = Command::new(env!("CARGO_BIN_EXE_demo")).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);

    assert!(output.status.success(), "{output:?}");
    assert!(printed.contains("with durability sync"), "{printed}");
    assert!(printed.contains("PASSED"), "{printed}");
}
