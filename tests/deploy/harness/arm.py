"""An ARM64 build of the binary and Debian's ARM64 Redis, both run by qemu's user-mode emulator."""

import os
import shutil
import subprocess
from pathlib import Path

from . import machine
from .paths import SOURCE, TOOLS, WORK
from .shell import sh

TRIPLE = "aarch64-unknown-linux-gnu"
# Only used if the target isn't installed. conda-forge has no newer standard library for it.
RUST_VERSION = "1.94.0"

DIRECTORY = TOOLS / "arm"
# Redis and the libraries that it and our binary need.
ROOT = DIRECTORY / "root"
# Inside the sandbox, this has wrappers that start `hovercraft` and `redis-server` under qemu.
WRAPPERS = WORK / "arm"


def prepare():
    """Downloads Redis, and builds the binary unless HOVERCRAFT_ARM names one."""
    if not ROOT.exists():
        download_redis()
    program = Path(os.environ.get("HOVERCRAFT_ARM") or build())
    os.environ["HOVERCRAFT_ARM"] = str(program.resolve(strict=True))


def download_redis():
    """Uses this machine's apt sources, so that both architectures get the same Redis version."""
    print(f"installing Redis for ARM64 in {ROOT}", flush=True)
    apt = DIRECTORY / "apt"
    shutil.rmtree(apt, ignore_errors=True)
    sh(f"""
        mkdir -p '{apt}'/{{lists/partial,archives/partial,root/usr/lib}}
        cd '{apt}'
        # With a state of its own, apt considers nothing installed, and changes nothing outside.
        touch status
        options=(-qq -o APT::Architecture=arm64 -o APT::Architectures=arm64
            -o Dir::State="$PWD" -o Dir::State::status="$PWD/status" -o Dir::Cache="$PWD")
        apt-get "${{options[@]}}" update
        apt-get "${{options[@]}}" install --download-only --no-install-recommends redis-server

        ln -s usr/lib root/lib
        for package in archives/*.deb; do
            dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C root
        done
        # qemu prefers a path under this root to the real one, so keep only programs and libraries.
        mkdir new
        mv root/usr root/lib new
        mv new '{ROOT}'
    """)
    shutil.rmtree(apt)


def build():
    """Makes a release build, because an unoptimized node is too slow under emulation."""
    environment = {
        **os.environ,
        "CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER": "aarch64-linux-gnu-gcc",
    }
    if not Path(sh(f"rustc --print target-libdir --target {TRIPLE}", cwd=SOURCE)).is_dir():
        toolchain = DIRECTORY / "rust"
        if not toolchain.exists():
            packages = ["rust", f"rust-std-{TRIPLE}", "rust-std-x86_64-unknown-linux-gnu"]
            machine.conda(toolchain, [f"{package}={RUST_VERSION}" for package in packages])
        environment["PATH"] = f"{toolchain}/bin:{environment['PATH']}"

    target = DIRECTORY / "target"
    command = f"cargo build --release --locked -p hovercraft-cli --bin hovercraft --target {TRIPLE}"
    command += " --ignore-rust-version"
    subprocess.run(
        [*command.split(), "--target-dir", target], cwd=SOURCE, env=environment, check=True
    )
    return target / TRIPLE / "release/hovercraft"


def install_wrappers():
    """Wrappers take the place of binfmt_misc, which would affect the whole machine."""
    # The CPU of common ARM servers. qemu's default has every extension, and is slower to emulate.
    qemu = f"qemu-aarch64 -cpu neoverse-n1 -L '{ROOT}'"
    scripts = {
        "hovercraft": f"PATH={WRAPPERS}:$PATH exec {qemu} '{os.environ['HOVERCRAFT_ARM']}' \"$@\"",
        "redis-server": f"exec {qemu} '{ROOT}/usr/bin/redis-server' \"$@\"",
    }
    WRAPPERS.mkdir()
    for name, script in scripts.items():
        (WRAPPERS / name).write_text(f"#!/bin/sh\n{script}\n")
        (WRAPPERS / name).chmod(0o755)
