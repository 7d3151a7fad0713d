"""Smoke test for redis-py. Takes the port as its first argument."""

import sys

import redis

for protocol in (2, 3):
    client = redis.Redis("127.0.0.1", int(sys.argv[1]), db=1, protocol=protocol, decode_responses=True)
    assert client.flushdb() and client.set("a", 1, ex=1000)
    assert client.pipeline().incr("a").hset("h", "f", "v").hgetall("h").execute() == [2, 1, {"f": "v"}]
    assert sorted(client.scan_iter()) == ["a", "h"]
    with client.lock("lock", timeout=1000):
        assert not client.lock("lock").acquire(blocking=False)
    assert client.blpop("none", 0.01) is None
    assert client.client_info()["db"] == 1
    with client.pubsub() as listener:
        listener.subscribe(f"news{protocol}")
        assert listener.get_message(timeout=60)["type"] == "subscribe"
        assert client.publish(f"news{protocol}", "hello") == 1
        assert listener.get_message(timeout=60)["data"] == "hello"
print("redis-py passed")
