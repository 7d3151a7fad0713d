"""Calls four services through clients from openapi-python-client. Started by `run`."""

import importlib, json, sys, time

import httpx

COUNTER, LOCKS, KV, BOOK, SHAPES = sys.argv[1:]


def connect(app, url, **options):
    """Returns the classes of a generated client, and a function that runs its operations."""
    client = importlib.import_module(f"{app}_client").Client(base_url=url, **options)

    def run(operation, tag="default", **arguments):
        module = importlib.import_module(f"{app}_client.api.{tag}.{operation}")
        return module.sync_detailed(client=client, **arguments).parsed

    return importlib.import_module(f"{app}_client.models"), run


def counter():
    m, run = connect("counter", COUNTER)
    assert run("post_call", body=m.RequestGet.GET) == 0
    for _ in range(2):
        assert run("post_call", body=m.RequestAdd(add=2**53 + 1), idempotency_key="once") == 2**53 + 1
    problem = run("post_call", body=m.RequestAdd(add=-1))
    assert (problem.status, problem.executed) == (400, m.ProblemExecuted.NO), problem
    assert run("get_limits")["body_bytes"].used == 0


def locks():
    m, run = connect("locks", LOCKS)
    lease = m.Duration(secs=2, nanos=0)
    claim = m.RequestClaim(m.RequestClaimFields(name="python", owner="me", lease=lease, wait=False))
    assert run("post_call", body=claim) == m.ReplyRefused(m.Refusal.NOSESSION)
    first, second = (run("open_session", body=m.HttpSessionOptions(expiry=60)).session for _ in range(2))
    while isinstance(reply := run("post_session_call", session=first, body=claim), m.ReplyTooEarly):
        time.sleep(reply.too_early.left.secs + 0.1)
    assert run("post_session_call", session=second, body=claim) == m.ReplyBusy.BUSY
    [lock] = run("post_call", body=m.RequestList(m.RequestListFields())).locks
    assert (lock.name, lock.token) == ("python", reply.held.token)
    assert run("keep_alive", session=first) is None and run("close_session", session=first) is None
    assert isinstance(run("keep_alive", session=first), m.Problem)


def kv():
    m, run = connect("kv", KV)
    assert run("post_call", body=m.RequestSet(m.RequestSetFields(key="py", value=[255, 0]))) == m.ReplyStored.STORED
    assert run("post_call", body=m.RequestGet(m.RequestGetFields(key="py"))).value == [255, 0]
    assert run("post_call", body=m.RequestGet(m.RequestGetFields(key="none"))).value is None
    assert run("post_call", body=m.RequestIncr(m.RequestIncrFields(key="pz", delta=-(2**63)))).number == -(2**63)
    page = run("post_call", body=m.RequestScan(m.RequestScanFields(start="p", limit=1))).page
    assert (page.pairs, page.next_) == ([["py", [255, 0]]], "pz"), page


def book():
    m, run = connect("book", BOOK)
    for _ in range(2):
        assert run("add", "methods", body=m.AddArguments(item="py", count=3), idempotency_key="once") == 3
    problem = run("take", "methods", body=m.TakeArguments(item="py", count=4))
    assert (problem.error, problem.executed) == (m.NotEnough(left=3), m.ProblemExecuted.YES), problem
    assert isinstance(run("take", "methods", body=m.TakeArguments(item="py", count=-1)), m.Problem)
    session = run("open_session").session
    assert run("session_take", "session_methods", session=session, body=m.TakeArguments(item="py", count=1)) == 2
    assert run("show", "methods")["py"] == 2
    assert not [name for name in m.__all__ if name.startswith(("Request", "Reply", "Result"))], m.__all__


def shapes():
    """Checks that each sample decodes to its variant's class and encodes back to the same JSON."""
    samples, sent = json.load(open(SHAPES))["samples"], []

    def reply(request):
        sent.append(json.loads(request.content))
        return httpx.Response(200, json=sample)

    m, run = connect("shapes", "http://mock", httpx_args={"transport": httpx.MockTransport(reply)})
    for sample in samples:
        value = run("post_call", body=m.RequestPing.PING)
        assert type(value).__name__.startswith("Reply"), (sample, value)
        run("post_call", body=m.RequestEcho(m.RequestEchoFields(value)))
        assert sent[-2:] == ["Ping", {"Echo": {"value": sample}}], (sample, sent[-1])


for check in counter, locks, kv, book, shapes:
    check()
