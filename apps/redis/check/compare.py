#!/usr/bin/env python3
"""Benchmarks the service on small machines simulated with network namespaces. Requires root.

  compare.py HOVERCRAFT faults [ROUNDS]   lost writes and pauses, vs. Redis Sentinel; needs redis-py
  compare.py HOVERCRAFT scale [ROUNDS]    GET with 3 and 7 nodes, as on the testbed of `bench scale`

The host's network is left untouched. docs/reference/performance.md has the results.
"""

import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time

PROGRAM = os.path.abspath(sys.argv[1])
# How long a client waits for an unresponsive server, in seconds.
CLIENT_TIMEOUT = 0.5
# CPU quota for each machine's processes, in µs per 10 ms.
QUOTA = 1500
SIGNALS = {"the master is stopped": signal.SIGTERM, "the master is killed": signal.SIGKILL}
SILENCE, PARTITION = "the leader's machine falls silent", "a partition cuts the leader off"


def shell(command):
    subprocess.run(command, shell=True, check=True)


def until(condition):
    end = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < end, "timed out waiting for the system to become ready"
        time.sleep(0.05)


def host(machine):
    return f"10.9.0.{machine}"


class Machines:
    """Machines 1 to `count` on one switch, which this process is also connected to."""

    def __init__(self, count):
        self.numbers, self.processes, self.directory = range(1, count + 1), {}, tempfile.TemporaryDirectory()
        shell(f"ip link add eth0 up type bridge mcast_snooping 0 && ip address add {host(100)}/24 dev eth0")
        for it in self.numbers:
            shell(f"ip netns add m{it} && ip link add m{it} up master eth0 type veth peer name eth0 netns m{it}")
            shell(f"ip -n m{it} address add {host(it)}/24 dev eth0; ip -n m{it} link set eth0 up; ip -n m{it} link set lo up")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.processes.values():
            process.kill()
            process.wait()
        shell("".join(f"ip link delete m{it}; ip netns delete m{it}; " for it in self.numbers) + "ip link delete eth0")
        self.directory.cleanup()

    def write(self, name, text):
        with open(f"{self.directory.name}/{name}", "w") as file:
            file.write(text)
            return file.name

    def start(self, machine, role, *command):
        command = ["nsenter", f"--net=/run/netns/m{machine}", *map(str, command)]
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        self.processes[machine, role] = subprocess.Popen(command, cwd=self.directory.name, **quiet)

    def cut(self, machine, others):
        """Silently drops all packets between `machine` and `others`."""
        names = ", ".join(map(host, others))
        chains = [f"chain {hook} {{ type filter hook {hook} priority 0; ip {end} {{ {names} }} drop; }}"
                  for hook, end in [("input", "saddr"), ("postrouting", "daddr")]]
        shell(f"ip netns exec m{machine} nft 'table ip cut {{ {'; '.join(chains)}; }}'")

    def heal(self, machine):
        shell(f"ip netns exec m{machine} nft flush ruleset")


class HovercRaft(Machines):
    """A node and a front end on each machine."""

    port = 6379

    def __init__(self, count=3):
        super().__init__(count)
        nodes = "".join(f'[[nodes]]\nid = {it}\nadvertise = "{host(it)}:7400"\n' for it in self.numbers)
        key = f"{self.directory.name}/key"
        settings = f'durability = "memory"\ninterface = "eth0"\nkey_file = "{key}"\n'
        self.config = ["--config", self.write("cluster.toml", settings + nodes)]
        subprocess.run([PROGRAM, "key", "new", key], check=True, capture_output=True)
        for it in self.numbers:
            self.start(it, "node", PROGRAM, "node", "--app", "redis", "--id", it, *self.config)
        for command in "init", "wait":
            subprocess.run([PROGRAM, "cluster", command, "--timeout", "60", *self.config], check=True, capture_output=True)

    def start_front_ends(self, order):
        """Sentinel clients use the first one in `order` that is running."""
        for it in order:
            self.start(it, "server", PROGRAM, "redis", "--listen", f"{host(it)}:6379", "--any-user", *self.config)
            until(lambda: cli(it, 6379, "ping") == "PONG\n")

    def leader(self):
        status = json.loads(subprocess.check_output([PROGRAM, "status", "--json", *self.config]))
        return next(node["node"] for node in status["nodes"] if node.get("role") == "leader")


class Sentinel(Machines):
    """A Redis and a sentinel on each machine."""

    port = 26379

    def __init__(self):
        super().__init__(3)
        watch = f"sentinel monitor mymaster {host(1)} 6379 2\nsentinel down-after-milliseconds mymaster 1000\n"
        for it in self.numbers:
            options = ["--save", "", "--protected-mode", "no", "--dbfilename", f"{it}.rdb", "--repl-diskless-sync-delay", 0]
            self.start(it, "server", "redis-server", *options, *(["--replicaof", host(1), 6379] if it > 1 else []))
        until(lambda: cli(1, 6379, "info").count("state=online") == 2)
        for it in self.numbers:
            self.start(it, "sentinel", "redis-server", self.write(f"{it}.conf", f"protected-mode no\n{watch}"), "--sentinel")
        until(lambda: all("slaves=2,sentinels=3" in cli(it, self.port, "info") for it in self.numbers))

    def leader(self):
        return 1


def cli(machine, port, *command):
    return subprocess.run(["redis-cli", "-h", host(machine), "-p", str(port), *command], capture_output=True, text=True).stdout


def suffer(system, fault):
    """Writes during a fault. Returns the number of lost writes, and the longest pause in seconds."""
    import redis
    from redis.backoff import NoBackoff
    from redis.retry import Retry

    leader = system.leader()
    others = [it for it in system.numbers if it != leader]
    order = [*others, leader] if fault == SILENCE else [leader, *others]
    if isinstance(system, HovercRaft):
        system.start_front_ends(order)
    options = {"socket_timeout": CLIENT_TIMEOUT, "socket_connect_timeout": CLIENT_TIMEOUT, "retry": Retry(NoBackoff(), 0)}
    sentinels = [(host(it), system.port) for it in order]
    master = redis.Sentinel(sentinels, **options).master_for("mymaster", **options)
    acknowledged, stop = {}, threading.Event()

    def write():
        number = 0
        while not stop.wait(0.002):
            number += 1
            try:
                master.sadd("written", number)
                acknowledged[number] = time.monotonic()
            except redis.RedisError:
                master.connection_pool.disconnect()

    writer = threading.Thread(target=write)
    writer.start()
    time.sleep(1)
    if fault in SIGNALS:
        system.processes[leader, "server"].send_signal(SIGNALS[fault])
    else:
        system.cut(leader, others + [100] * (fault == SILENCE))
    time.sleep(6)
    system.heal(leader)
    # Sentinel demotes an old master only after a while.
    until(lambda: fault in SIGNALS or isinstance(system, HovercRaft) or "role:slave" in cli(leader, 6379, "info"))
    time.sleep(1)
    stop.set()
    writer.join()
    times = [*acknowledged.values(), time.monotonic()]
    kept = redis.Sentinel(sentinels[::-1], **options).master_for("mymaster").smembers("written")
    return len(acknowledged.keys() - set(map(int, kept))), max(b - a for a, b in zip(times, times[1:]))


def faults(rounds):
    print("| fault | system | lost writes | longest pause, ms |\n|---|---|---|---|")
    for fault in [*SIGNALS, SILENCE, PARTITION]:
        results = {HovercRaft: [], Sentinel: []}
        for kind in list(results) * rounds:
            print(f"{fault}: {kind.__name__}", file=sys.stderr, flush=True)
            with kind() as system:
                results[kind].append(suffer(system, fault))
        for kind, runs in results.items():
            lost, pauses = (", ".join(f"{run[at] * scale:.0f}" for run in runs) for at, scale in [(0, 1), (1, 1000)])
            print(f"| {fault} | {kind.__name__} | {lost} | {pauses} |", flush=True)


def limit(group, pids):
    """Puts the processes and their children under a shared CPU quota."""
    os.mkdir(group)
    is_first_version = os.path.exists(f"{group}/cpu.cfs_quota_us")
    quota = {"cpu.cfs_period_us": 10000, "cpu.cfs_quota_us": QUOTA} if is_first_version else {"cpu.max": f"{QUOTA} 10000"}
    children = subprocess.run(["pgrep", "-P", ",".join(map(str, pids))], capture_output=True, text=True).stdout.split()
    for name, value in [*quota.items(), *(("cgroup.procs", pid) for pid in pids + children)]:
        with open(f"{group}/{name}", "w") as file:
            file.write(str(value))


def get_rate(count):
    root = "/sys/fs/cgroup/cpu" if os.path.isdir("/sys/fs/cgroup/cpu") else "/sys/fs/cgroup"
    groups = {it: f"{root}/hovercraft-compare-{it}" for it in range(1, count + 1)}
    try:
        with HovercRaft(count) as system:
            system.start_front_ends(system.numbers)
            cli(1, 6379, "set", "key", "x" * 24)
            for it, group in groups.items():
                limit(group, [system.processes[it, role].pid for role in ("node", "server")])
                system.start(100, it, "redis-benchmark", "-h", host(it), "-c", 50, "-n", 10**9, "-q", "get", "key")

            def hits(after):
                time.sleep(after)
                return time.monotonic(), int(cli(1, 6379, "info").split("keyspace_hits:")[1].split()[0])

            (start, before), (end, after) = hits(2), hits(10)
            return (after - before) / (end - start)
    finally:
        for group in filter(os.path.isdir, groups.values()):
            until(lambda: not open(f"{group}/cgroup.procs").read())
            os.rmdir(group)


def scale(rounds):
    rates = [(get_rate(3), get_rate(7)) for _ in range(rounds)]
    for three, seven in rates:
        print(f"GET per second: {three:.0f} with 3 nodes, {seven:.0f} with 7")
    print(f"median gain: {statistics.median(seven / three for three, seven in rates):.2f}")


if os.getpid() != 1:
    os.execvp("unshare", ["unshare", "-nmpf", "--mount-proc", "--kill-child", sys.executable, *sys.argv])
shell("mount -t tmpfs none /run && mkdir /run/netns && ip netns attach m100 1 && ip link set lo up")
{"faults": faults, "scale": scale}[sys.argv[2]](int(sys.argv[3]) if len(sys.argv) > 3 else 3)
