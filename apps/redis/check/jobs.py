"""Runs Sidekiq and BullMQ as Sentinel clients, kills leaders and front ends, and counts the jobs.

Arguments: the binary, and the JSON line printed by `hovercraft up`. This script uses redis-py, and
BullMQ uses ioredis.

Sidekiq fetches jobs with BRPOP, so even with plain Redis it loses a job whose reply is in flight
when the server dies. We therefore kill its front end while the workers are idle, and push jobs
right afterwards. Leaders are killed at any time, and BullMQ stays busy during all faults.
"""

import itertools
import json
import os
import socket
import subprocess
import sys
import tempfile
import time

import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry

HERE = os.path.dirname(os.path.abspath(__file__))
PROGRAM, UP = sys.argv[1], json.loads(sys.argv[2])
CONFIG = ["--config", UP["config"]]
# Seconds after which a wait counts as a hang.
HANG = 120
started = []


def start(*command, **options):
    started.append(subprocess.Popen(command, **options))
    return started[-1]


def until(what, condition):
    end = time.monotonic() + HANG
    while not condition():
        assert time.monotonic() < end, f"timed out waiting until {what}"
        time.sleep(0.02)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def start_front_end(port):
    passwords = ["--password", f"default={secrets}/data", "--sentinel-password", f"{secrets}/sentinel"]
    options = ["--listen", f"127.0.0.1:{port}", "--master-name", "shop", *passwords, *CONFIG]
    process = start(PROGRAM, "redis", *options, stdout=subprocess.PIPE, env={**os.environ, "RUST_LOG": "warn"})
    assert process.stdout.readline().startswith(b"listening")
    return process


def blocked_workers(port):
    clients = redis.Redis("127.0.0.1", port, password="data").client_list()
    return sum(client["cmd"] == "brpop" and "b" in client["flags"] for client in clients)


def push(count, client):
    for number in itertools.islice(numbers, count):
        job = {"class": "Job", "args": [number], "jid": f"{number:024x}", "queue": "default", "retry": True}
        client.lpush("queue:default", json.dumps(job))
        pushed.add(str(number))


def drain():
    until("Sidekiq has run all jobs", lambda: master.smembers("done:sidekiq") == pushed)
    done = master.scard("done:bullmq")
    until("BullMQ makes progress", lambda: master.scard("done:bullmq") > done)


def kill_leader():
    status = json.loads(subprocess.check_output([PROGRAM, "status", "--json", *CONFIG]))
    leader = next(node["node"] for node in status["nodes"] if node.get("role") == "leader")
    # `up` exits once all its child processes are dead, so never kill node 1.
    if leader == 1:
        leader = 2
        subprocess.run([PROGRAM, "cluster", "transfer", "2", "--timeout", str(HANG), *CONFIG], check=True)
    push(100, master)
    os.kill(nodes[leader], 9)
    push(100, master)
    drain()
    nodes[leader] = start(PROGRAM, "node", "--app", "redis", "--id", str(leader), *CONFIG, stderr=subprocess.DEVNULL).pid
    subprocess.run([PROGRAM, "cluster", "wait", "--timeout", str(HANG), *CONFIG], check=True, stdout=subprocess.DEVNULL)


def kill_front_end():
    until("all workers wait", lambda: sum(map(blocked_workers, front_ends)) == 5)
    port = max(front_ends, key=blocked_workers)
    front_ends[port].kill()
    front_ends[port].wait()
    # The sentinels still name the dead front end, whose workers must not be given these jobs.
    survivor = next(other for other in front_ends if other != port)
    push(100, redis.Redis("127.0.0.1", survivor, password="data"))
    drain()
    front_ends[port] = start_front_end(port)


with tempfile.TemporaryDirectory() as secrets:
    for name in ("data", "sentinel"):
        with open(os.open(f"{secrets}/{name}", os.O_WRONLY | os.O_CREAT, 0o600), "w") as file:
            file.write(name)
    try:
        nodes = {node["id"]: node["pid"] for node in UP["nodes"]}
        front_ends = {port: start_front_end(port) for port in (free_port() for _ in range(3))}
        sentinel = redis.Sentinel([("127.0.0.1", port) for port in front_ends], sentinel_kwargs={"password": "sentinel"})
        master = sentinel.master_for("shop", password="data", decode_responses=True, retry=Retry(ConstantBackoff(0.05), 400))
        numbers, pushed = itertools.count(), set()
        environment = {**os.environ, "PORTS": " ".join(map(str, front_ends))}
        start("sidekiq", "-c", "5", "-r", f"{HERE}/jobs.rb", env=environment)
        bullmq = start("node", f"{HERE}/jobs.cjs", env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        push(1, master)
        drain()
        for fault in [kill_front_end, kill_leader] * 3:
            fault()
            print(f"no jobs lost after {fault.__name__}", flush=True)
        bullmq.stdin.close()
        added = int(bullmq.stdout.readline())
        until("BullMQ has run all jobs", lambda: master.scard("done:bullmq") == added)
        print(f"Sidekiq has run all {len(pushed)} jobs, and BullMQ all {added}")
    finally:
        for process in started:
            process.kill()
            process.wait()
