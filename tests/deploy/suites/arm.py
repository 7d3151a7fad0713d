"""x86-64 and ARM64 together, with the ARM64 binary under qemu.

The emulator keeps x86's memory ordering and page size, so these tests say nothing about either.
"""

import collections
import filecmp
import itertools
import json
import socket
import unittest
from pathlib import Path

from harness import arm
from harness.paths import LOGS, WORK
from harness.sandbox import ADDRESS
from harness.shell import CommandFailed, sh, spawn, wait_for
from harness.writer import Writer, over_http, over_redis

NEEDS = ["qemu-aarch64", "aarch64-linux-gnu-gcc", "apt-get", "redis-server", "redis-cli"]
prepare = arm.prepare

# The architectures as `uname -m` names them, and the binary for each.
X86, ARM = "x86_64", "aarch64"
PROGRAMS = {X86: WORK / "bin/hovercraft", ARM: arm.WRAPPERS / "hovercraft"}
BOTH_WAYS = [(X86, ARM), (ARM, X86)]

EXIT_INCOMPATIBLE = 78
PASSWORD = "secret"

_ports = itertools.count(7400, 10)


def setUpModule():
    arm.install_wrappers()
    sh(f"hovercraft key new cluster.key; umask 077; echo {PASSWORD} >password")


def stop(process):
    process.terminate()
    process.wait(60)


class Cluster:
    """Durable nodes in the sandbox. Commands run on the architecture that `on` names."""

    def __init__(self, app, size):
        ports = [next(_ports) for _ in range(size)]
        self.app = app
        self.name = f"{app}-{ports[0]}"
        self.config = f"{self.name}.toml"
        self.nodes = {}
        self._clients = []
        # Emulated nodes are slow, so they get the longest tick, and no node spins.
        text = f"""
            data_dir = "{self.name}"
            key_file = "cluster.key"
            fan_out = "unicast"
            spin_us = 0
            timing.tick_ms = 25
        """
        for node, port in enumerate(ports, 1):
            text += f'[[nodes]]\nid = {node}\nadvertise = "{ADDRESS}:{port}"\n'
        Path(self.config).write_text(text)

    @classmethod
    def create(cls, app, architectures):
        cluster = cls(app, len(architectures))
        cluster.start_all(architectures)
        cluster.run("cluster init --timeout 120")
        cluster.wait_until_ready()
        return cluster

    def run(self, arguments, *, on=X86):
        return sh(f"{PROGRAMS[on]} {arguments} --config {self.config}")

    def spawn(self, name, arguments, *, on):
        command = [PROGRAMS[on], *arguments.split(), "--config", self.config]
        return spawn(f"{self.name}-{name}", command)

    def log(self, name):
        return (LOGS / f"{self.name}-{name}").read_text()

    def start(self, node, *, on):
        self.nodes[node] = self.spawn(f"n{node}", f"node --id {node} --app {self.app}", on=on)

    def start_all(self, architectures):
        for node, architecture in enumerate(architectures, 1):
            self.start(node, on=architecture)

    def close(self):
        for process in [*self._clients, *self.nodes.values()]:
            stop(process)

    def wait_until_ready(self):
        self.run("cluster wait --timeout 120")

    def status(self):
        return json.loads(self.run("status --json --timeout 10"))

    def commit_index(self):
        return max(node["commit"] for node in self.status()["nodes"])

    def wait_for_agreement(self):
        """Waits until each node has compared its hashes with the others' for every write so far."""
        written = self.commit_index()

        def has_agreed():
            nodes = self.status()["nodes"]
            for node in nodes:
                # A diverged node repairs itself, and would then agree again.
                times = node["counters"]["node.states_diverged"]
                assert times == 0, f"n{node['node']} has diverged"
            confirmed = [node for node in nodes if node["confirmed"] >= written]
            return len(confirmed) == len(self.nodes)

        wait_for(f"all nodes to confirm their hashes at entry {written}", has_agreed)

    def archive(self, write, *, on):
        """Returns an archive whose log has what `write()` does, and a hash of the result."""
        directory = f"{self.name}-archive"
        archiver = self.spawn("archiver", f"cluster backup {directory} --follow", on=on)
        wait_for("the base backup", lambda: "up to date" in self.log("archiver"))
        write()
        written = self.commit_index()

        def has_hash():
            replay = self.replay(directory, sh("mktemp --directory"), on=on)
            return (replay["verified"] or 0) >= written

        wait_for(f"a hash of entry {written} in the archive", has_hash)
        stop(archiver)
        return directory

    def replay(self, archive, out, *, on):
        """Fails if the state differs from any hash in the archive."""
        command = f"cluster replay {archive} --until end --out {out} --json"
        return json.loads(self.run(command, on=on))

    def start_http(self, *, on):
        """Starts `hovercraft http`, and returns its address."""
        address = ("127.0.0.1", next(_ports))
        # qemu doesn't support sock_diag, through which the server would identify its callers.
        arguments = f"http --listen 127.0.0.1:{address[1]} --any-user"
        self._clients.append(self.spawn(f"http-{on}", arguments, on=on))
        wait_for("the HTTP server", lambda: socket.create_connection(address).close() or True)
        return address

    def start_front_end(self, *, on):
        """Starts `hovercraft redis`, and returns its port."""
        port = next(_ports)
        arguments = f"redis --listen 127.0.0.1:{port} --password default=password"
        self._clients.append(self.spawn(f"front-end-{port}", arguments, on=on))
        wait_for("the front end", lambda: redis(port, "DBSIZE").isdigit())
        return port


def redis(port, command):
    return sh(f"REDISCLI_AUTH={PASSWORD} redis-cli -p {port} {command}")


class ClusterTest(unittest.TestCase):
    def create(self, app, architectures):
        cluster = Cluster.create(app, architectures)
        self.addCleanup(cluster.close)
        return cluster


class Mixed(ClusterTest):
    """The `kv` service, whose nodes, clients and files may be on either architecture."""

    def fill(self, cluster, prefix, *, on):
        """Writes a timer, bytes with the high bit set, a large number and a large value."""
        cluster.run(f"kv --timeout 60 set --ttl 86400 {prefix}/timer yes", on=on)
        cluster.run(f"kv --timeout 60 --hex set {prefix.encode().hex()}ff80 00ff807f", on=on)
        cluster.run(f"kv --timeout 60 set {prefix}/number {2**62}", on=on)
        cluster.run(f"kv --timeout 60 incr {prefix}/number", on=on)
        cluster.run(f"kv --timeout 60 set {prefix}/large $(seq -s , 9000)", on=on)

    def contents(self, cluster, *, on):
        return cluster.run("kv --timeout 60 --hex scan", on=on)

    def assert_restores(self, backup, contents, *, on):
        restored = Cluster("kv", 1)
        restored.run(f"cluster restore {backup}", on=on)
        restored.start(1, on=on)
        restored.wait_until_ready()
        self.assertEqual(self.contents(restored, on=on), contents)
        restored.close()

    def test_a_mixed_cluster_agrees_on_its_hashes_whoever_leads(self):
        cluster = self.create("kv", [X86, X86, ARM])
        x86_client, arm_client = (over_http(cluster.start_http(on=on)) for on in (X86, ARM))
        with Writer(x86_client, connections=2), Writer(arm_client, connections=2):
            for leader, client in [(3, X86), (1, ARM), (3, ARM)]:
                cluster.run(f"cluster transfer {leader} --timeout 120", on=client)
                self.fill(cluster, f"{leader}-{client}", on=client)
                cluster.wait_for_agreement()

        def hashes_at_the_same_entry():
            nodes = cluster.status()["nodes"]
            if len(nodes) == 3 and len({node["applied"] for node in nodes}) == 1:
                return {node["state_hash"] for node in nodes}

        hashes = wait_for("the nodes to execute the same entries", hashes_at_the_same_entry)
        self.assertEqual(len(hashes), 1, hashes)
        self.assertNotIn(None, hashes)

    def test_backups_and_archives_move_both_ways(self):
        for source, destination in BOTH_WAYS:
            cluster = self.create("kv", [source])
            self.fill(cluster, "base", on=source)
            archive = cluster.archive(lambda: self.fill(cluster, "log", on=source), on=source)
            contents = self.contents(cluster, on=source)
            cluster.run(f"cluster backup backup-{source}", on=source)

            self.assert_restores(f"backup-{source}", contents, on=destination)
            replay = cluster.replay(archive, f"replayed-{source}", on=destination)
            self.assertIsNotNone(replay["verified"])
            self.assert_restores(f"replayed-{source}", contents, on=destination)

    def test_data_directories_move_both_ways(self):
        for source, destination in BOTH_WAYS:
            # A single node has no peer from which it could repair what it fails to read.
            cluster = self.create("kv", [source])
            self.fill(cluster, "tables", on=source)
            cluster.run("cluster snapshot --timeout 120")
            self.fill(cluster, "wal", on=source)
            contents = self.contents(cluster, on=source)

            stop(cluster.nodes[1])
            cluster.start(1, on=destination)
            cluster.wait_until_ready()
            self.assertEqual(self.contents(cluster, on=destination), contents)
            cluster.wait_for_agreement()


class Seeds(unittest.TestCase):
    SEEDS = {"kv": [1, 3, 4, 6, 12, 18], "locks": [9, 10], "counter": [9, 10]}

    def test_a_seed_gives_the_same_trace_and_the_same_datagrams(self):
        faults = collections.Counter()
        for app, seeds in self.SEEDS.items():
            for seed in seeds:
                replay = f"sim replay --app {app} --seed {seed} --json --datagrams 1000000"
                x86, emulated = (
                    json.loads(sh(f"{PROGRAMS[on]} {replay} --pcap {on}.pcap", timeout=900))
                    for on in (X86, ARM)
                )
                self.assertEqual(x86, emulated, replay)
                self.assertTrue(filecmp.cmp(f"{X86}.pcap", f"{ARM}.pcap", shallow=False), replay)
                faults.update(x86["faults"])
                print(f"    {app}, seed {seed}: trace {x86['trace']}")

        for fault in ["datagrams lost", "nodes killed", "nodes restarted from disk", "clock jumps"]:
            self.assertGreater(faults[fault], 0, f"no seed has {fault}; choose others")


class Redis(ClusterTest):
    """The `redis` service, whose nodes must all have one architecture."""

    # The sum needs more than the 64 bits of precision that x86's `long double` has.
    SUMS = {X86: "1000.09999999999999998", ARM: "1000.1"}

    def add_floats(self, port, key):
        redis(port, f"SET {key} 1000")
        return redis(port, f"INCRBYFLOAT {key} 0.1")

    def assert_names_the_remedy(self, output, recorded, own):
        self.assertRegex(
            " ".join(output.split()),
            rf"with `Redis [\d.]+ for {recorded}`, but this machine has `Redis [\d.]+ for {own}`"
            ".* export the data and import it into a new cluster",
        )

    def assert_node_refuses(self, cluster, node, recorded, own):
        earlier = len(cluster.log(f"n{node}"))
        cluster.start(node, on=own)
        self.assertEqual(cluster.nodes[node].wait(180), EXIT_INCOMPATIBLE)
        self.assert_names_the_remedy(cluster.log(f"n{node}")[earlier:], recorded, own)

    def test_a_node_of_the_other_architecture_neither_restarts_nor_joins(self):
        for ours, other in BOTH_WAYS:
            cluster = self.create("redis", [ours] * 3)
            # A front end executes no commands, so its architecture doesn't matter.
            port = cluster.start_front_end(on=other)
            with Writer(over_redis(("127.0.0.1", port), PASSWORD), connections=2):
                stop(cluster.nodes[3])
                self.assert_node_refuses(cluster, 3, ours, other)
                sh(f"rm -r {cluster.name}/*3")
                self.assert_node_refuses(cluster, 3, ours, other)

                cluster.start(3, on=ours)
                cluster.wait_until_ready()
                cluster.wait_for_agreement()
            cluster.close()

    def test_replays_and_restores_refuse_the_other_architecture(self):
        for ours, other in BOTH_WAYS:
            cluster = self.create("redis", [ours])
            port = cluster.start_front_end(on=ours)
            archive = cluster.archive(lambda: self.add_floats(port, "sum"), on=ours)

            replay = f"cluster replay {archive} --until end --out replayed-{ours}"
            read = f"call --backup replayed-{ours} 'GET sum'"
            restore = f"cluster restore replayed-{ours}"
            restored = Cluster("redis", 1)
            for target, command in [
                (cluster, f"cluster log {archive} --until end"),
                (cluster, replay),
                (cluster, read),
                (restored, restore),
            ]:
                with self.assertRaises(CommandFailed, msg=command) as refusal:
                    target.run(command, on=other)
                self.assert_names_the_remedy(refusal.exception.output, ours, other)
                target.run(command, on=ours)
            self.assertEqual(json.loads(cluster.run(read, on=ours)), self.SUMS[ours])

    def test_export_and_import_move_the_data_both_ways(self):
        for source, destination in BOTH_WAYS:
            old, new = self.create("redis", [source]), self.create("redis", [destination])
            old_port = old.start_front_end(on=source)
            self.assertEqual(self.add_floats(old_port, "sum"), self.SUMS[source])
            redis(old_port, "ZADD scores 0.1 low 1e300 high")

            old.run(f"redis export {source}.rdb", on=destination)
            new.run(f"redis import {source}.rdb", on=destination)

            new_port = new.start_front_end(on=destination)
            for read in ["GET sum", "ZRANGE scores 0 -1 WITHSCORES"]:
                self.assertEqual(redis(new_port, read), redis(old_port, read))
            self.assertEqual(self.add_floats(new_port, "sum"), self.SUMS[destination])
