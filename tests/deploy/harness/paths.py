"""Where things are."""

import os
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[3]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", SOURCE / "target")).resolve()

# Downloads and tools, which later runs reuse.
TOOLS = TARGET / "tools/deploy"
# The Debian system that every host boots from.
ROOT = TOOLS / "root"
# Kubernetes, etcd and CoreDNS. Hosts see this directory as /opt/kubernetes.
KUBERNETES = TOOLS / "kubernetes/bin"

# These exist only inside the sandbox. WORK is the current directory there, and hosts see SHARED as
# /shared. If a test fails, it prints the end of each file in LOGS.
WORK = Path("/run/work")
SHARED = WORK / "shared"
LOGS = WORK / "logs"


def program():
    """Returns the binary under test."""
    return Path(os.environ["HOVERCRAFT"])
