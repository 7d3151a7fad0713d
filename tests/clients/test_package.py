"""Tests the installed Python package against real nodes. `run` prepares the working directory."""

import json
import os
import signal
import subprocess
import sys
import time
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any, assert_type
from unittest import mock

import httpx
from book_client import models as book
from book_client.api.methods import add, show, take
from counter_client import models as counter
from counter_client.api.default import post_call as call_counter
from exchange_client import models as exchange
from exchange_client.api.methods import fills, order, top_of_book, trades
from hovercraft_client import (
    CallError,
    Client,
    FeedError,
    MethodError,
    Opened,
    SessionEnded,
    Unreadable,
)
from kv_client import models as kv
from kv_client.api.default import post_call as call_kv
from locks_client import models as locks
from locks_client.api.default import post_call as call_locks
from older_client import models as older
from older_client.api.methods import trades as older_trades

HERE = Path(__file__).parent

if TYPE_CHECKING:
    typed = Client("")
    assert_type(typed.call(take, book.TakeArguments(item="", count=1)), int)
    assert_type(typed.wait(fills, exchange.FillsArguments(0)), list[exchange.Fill])
    assert_type(next(typed.watch(top_of_book, exchange.TopOfBookArguments(""))), exchange.Top)
    start = exchange.TradesArguments(exchange.Cursor(0, 0))
    assert_type(next(typed.follow(trades, start)), exchange.Entry)
    typed.call(take, book.AddArguments(item="", count=1))  # type: ignore[misc]
    typed.call(take)  # type: ignore[arg-type]


class Case(unittest.TestCase):
    def setUp(self) -> None:
        self.name = uuid.uuid4().hex[:12]
        self.processes: dict[str, subprocess.Popen[str]] = {}
        self.one_more = book.AddArguments(item=self.name, count=1)
        self.increment = kv.RequestIncr(kv.RequestIncrFields(key=self.name, delta=1))

    def spawn(self, *command: str) -> subprocess.Popen[str]:
        process = self.enterContext(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        self.addCleanup(process.kill)
        return process

    def start(self, *command: str) -> str:
        process = self.spawn(*command)
        assert process.stdout
        url = process.stdout.readline().split()[-1]
        self.processes[url] = process
        return url

    def server(self, app: str, *options: str) -> str:
        return self.start(f"./{app}.http", *options)

    def proxy(self, app: str, *faults: str) -> str:
        return self.start(sys.executable, str(HERE / "proxy.py"), self.server(app), *faults)

    def keys(self, proxy: str) -> Any:
        return httpx.get(f"{proxy}/keys").json()

    def kill(self, url: str) -> None:
        self.processes[url].kill()
        self.processes[url].wait()

    def client(self, *urls: str, **options: Any) -> Client:
        return self.enterContext(Client(urls, **options))

    def failure(self, call: Any, *arguments: Any, **options: Any) -> CallError:
        with self.assertRaises(CallError) as raised:
            call(*arguments, **options)
        return raised.exception

    def place(self, client: Client, side: exchange.Side, price: int, quantity: int = 1) -> int:
        body = exchange.OrderArguments(market=self.name, side=side, price=price, quantity=quantity)
        return client.call(order, body)

    def trade(self, client: Client, price: int) -> None:
        for side in exchange.Side:
            self.place(client, side, price)


class Calls(Case):
    def test_no_write_is_lost_or_doubled_when_servers_are_killed(self) -> None:
        urls = [self.server("book") for _ in range(4)]
        client = self.client(*urls)
        [node] = json.loads(Path("book.cluster").read_text())["nodes"]

        def write(number: int) -> int:
            if number in (100, 200, 300):
                # Python is too slow to have writes in flight, unless the node holds them up.
                os.kill(node["pid"], signal.SIGSTOP)
                time.sleep(0.2)
                self.kill(urls[number // 100 - 1])
                os.kill(node["pid"], signal.SIGCONT)
            return client.call(add, self.one_more)

        with ThreadPoolExecutor(8) as pool:
            self.assertEqual(sorted(pool.map(write, range(400))), list(range(1, 401)))
        self.assertEqual(client.call(show)[self.name], 400)

    def test_a_write_is_retried_under_one_key(self) -> None:
        proxy = self.proxy("book", "drop", "html", "504:perhaps", "502:yes", "503:no")
        client = self.client(proxy)
        self.assertEqual([client.call(add, self.one_more) for _ in range(2)], [1, 2])
        *first, second = self.keys(proxy)
        self.assertEqual(first, first[:1] * 6)
        self.assertNotEqual(first[0], second)

    def test_a_frozen_server_is_left(self) -> None:
        urls = [self.server("book") for _ in range(2)]
        client = self.client(*urls, attempt_timeout=1)
        client.call(show)
        self.processes[urls[0]].send_signal(signal.SIGSTOP)
        self.assertEqual(client.call(add, self.one_more), 1)

    def test_an_error_covers_all_attempts(self) -> None:
        for faults, executed in [
            (["409:no"], "no"),
            (["drop", "409:no"], "perhaps"),
            (["502:yes", "drop", "409:no"], "yes"),
            (["502:yes", "502:yes"], "yes"),
        ]:
            client = self.client(self.proxy("book", *faults))
            error = self.failure(client.call, add, self.one_more)
            self.assertEqual((error.executed, error.status), (executed, int(faults[-1][:3])))
        client = self.client(self.proxy("book", "drop", "409:no"))
        self.assertEqual(self.failure(client.call, show).executed, "no")

    def test_a_refused_connection_executes_nothing(self) -> None:
        url = self.server("book")
        client = self.client(url, timeout=2)
        client.call(show)
        self.kill(url)
        error = self.failure(client.call, add, self.one_more)
        self.assertEqual((error.executed, error.status), ("no", None))

    def test_retries_end_within_the_lifetime_of_a_key(self) -> None:
        proxy = self.proxy("book", "drop")
        self.client(proxy, timeout=90)
        self.assertRaises(ValueError, Client, proxy, timeout=91)

        # The machine is suspended for an hour during the first pause.
        client, now = self.client(proxy), [time.time()]
        with (
            mock.patch("time.time", lambda: now[-1]),
            mock.patch("time.sleep", lambda _: now.append(now[-1] + 3600)),
        ):
            error = self.failure(client.call, add, self.one_more)
        self.assertEqual((error.executed, len(self.keys(proxy))), ("perhaps", 1))
        self.assertEqual(client.call(add, self.one_more, idempotency_key=error.idempotency_key), 1)

    def test_without_keys_a_write_of_unknown_outcome_is_not_retried(self) -> None:
        proxy = self.proxy("kv", "drop", "504:perhaps", "503:no")
        client = self.client(proxy)
        for _ in range(2):
            self.assertEqual(self.failure(client.call, call_kv, self.increment).executed, "perhaps")
        self.assertEqual(client.call(call_kv, self.increment), kv.ReplyNumber(2))
        self.assertEqual(self.keys(proxy), [None] * 4)
        error = self.failure(client.call, call_kv, self.increment, idempotency_key="mine")
        self.assertEqual((error.executed, error.status), ("no", 400))

        client = self.client(self.proxy("book", "drop", "drop"), idempotency_keys=False)
        self.assertEqual(self.failure(client.call, add, self.one_more).executed, "perhaps")
        self.assertEqual(client.call(show)[self.name], 1)

    def test_without_keys_an_unsent_write_fails_over(self) -> None:
        urls = [self.server("kv") for _ in range(2)]
        client = self.client(*urls)
        client.call(call_kv, self.increment)
        self.kill(urls[0])
        self.assertEqual(client.call(call_kv, self.increment), kv.ReplyNumber(2))

    def test_the_error_of_a_method_is_decoded(self) -> None:
        client = self.client(self.server("book"))
        error = self.failure(client.call, take, book.TakeArguments(item=self.name, count=1))
        assert isinstance(error, MethodError)
        self.assertEqual((error.error, error.executed), (book.NotEnough(left=0), "yes"))

    def test_a_token_is_sent(self) -> None:
        url = self.server("book", "--tokens", "tokens")
        self.assertEqual(self.failure(self.client(url).call, show).status, 401)
        self.assertEqual(self.client(url, token="0123456789abcdef").call(add, self.one_more), 1)

    def test_large_integers_are_exact(self) -> None:
        client = self.client(self.server("counter"))
        before = client.call(call_counter, counter.RequestGet.GET)
        self.assertEqual(
            client.call(call_counter, counter.RequestAdd(2**60 + 1)) - before, 2**60 + 1
        )
        rounded: Any = 2.0**60
        error = self.failure(client.call, call_counter, counter.RequestAdd(rounded))
        self.assertEqual((error.executed, error.status), ("no", 400))


class Watches(Case):
    def test_a_watch_survives_a_killed_and_a_frozen_server(self) -> None:
        urls = [self.server("exchange") for _ in range(3)]
        writer = self.client(urls[2])
        body = exchange.TopOfBookArguments(self.name)
        with closing(self.client(*urls, attempt_timeout=1).watch(top_of_book, body)) as tops:
            self.assertIsNone(next(tops).bid)
            for price, fault in enumerate([signal.SIGKILL, signal.SIGSTOP]):
                self.processes[urls[price]].send_signal(fault)
                self.place(writer, exchange.Side.BUY, price)
                self.assertEqual(next(tops).bid, price)

    def test_a_feed_resumes_without_a_gap_or_a_repeat(self) -> None:
        urls = [self.server("exchange") for _ in range(3)]
        writer = self.client(urls[2])
        body = exchange.TradesArguments(exchange.Cursor(0, 0))
        with closing(self.client(*urls).follow(trades, body)) as entries:
            prices = (it.event.price for it in entries if it.event.market == self.name)
            faults = {1: signal.SIGKILL, 3: signal.SIGTERM}
            for price in range(6):
                self.trade(writer, price)
                self.assertEqual(next(prices), price)
                if price in faults:
                    self.processes[urls[price // 2]].send_signal(faults[price])

    def test_a_foreign_cursor_ends_a_feed(self) -> None:
        body = exchange.TradesArguments(exchange.Cursor(number=10**9, hash_=1))
        with self.assertRaises(FeedError) as raised:
            next(self.client(self.server("exchange")).follow(trades, body))
        self.assertEqual(raised.exception.kind, "Diverged")
        self.assertIsInstance(raised.exception.oldest, exchange.Cursor)

    def test_the_error_of_a_watched_read_is_raised_or_handled(self) -> None:
        stream = 'stream:event: failed\nid: a\ndata: "Closed"\n\n:\n\nid: b\ndata: {"\u2028":1}\n\n'
        client = self.client(self.proxy("book", stream, stream))
        self.assertIsInstance(self.failure(next, client.watch(show)), MethodError)
        errors: list[MethodError] = []
        self.assertEqual(next(client.watch(show, on_error=errors.append)).to_dict(), {"\u2028": 1})
        self.assertEqual([it.error for it in errors], ["Closed"])

    def test_a_write_cannot_be_watched(self) -> None:
        watch = self.client(self.server("book")).watch(add, self.one_more)
        self.assertEqual(self.failure(next, watch).status, 400)

    def test_an_older_client_accepts_a_new_field(self) -> None:
        client = self.client(self.server("exchange"))
        self.trade(client, 7)
        with closing(
            client.follow(older_trades, older.TradesArguments(older.Cursor(0, 0)))
        ) as feed:
            trade = next(it.event for it in feed if it.event.market == self.name)
        self.assertEqual((trade.price, trade.additional_properties), (7, {"quantity": 1}))

    def test_the_bot_hears_its_fills_and_quotes_again(self) -> None:
        urls = [self.server("exchange") for _ in range(2)]
        client, self.name = self.client(urls[1]), "X"
        bot = self.spawn(sys.executable, str(HERE / "../../apps/examples/bot.py"), *urls)
        assert bot.stdout
        for quantity in 10, 4:
            client.wait(top_of_book, exchange.TopOfBookArguments("X"), until=lambda top: top.ask)
            self.place(client, exchange.Side.BUY, 101, quantity)
            self.assertEqual(bot.stdout.readline(), f"Sell {quantity} at 101\n")
            self.kill(urls[0])


class Sessions(Case):
    def watch_request(self) -> kv.RequestWatch:
        return kv.RequestWatch(kv.RequestWatchFields(prefix=self.name))

    def test_a_session_outlasts_its_expiry_until_it_is_closed(self) -> None:
        with self.client(self.server("book")).session(expiry=2) as session:
            time.sleep(3)
            self.assertEqual((session.is_alive, session.call(add, self.one_more)), (True, 1))
        error = self.failure(session.call, add, self.one_more)
        self.assertEqual((type(error), error.executed), (SessionEnded, "no"))
        self.assertEqual(list(session.events()), [])

    def test_closing_a_session_releases_its_lock(self) -> None:
        client = self.client(self.server("locks"))
        lease = locks.Duration(secs=2, nanos=0)
        fields = locks.RequestClaimFields(name=self.name, owner="me", lease=lease, wait=False)
        claim = locks.RequestClaim(fields)
        with client.session() as first, client.session() as second:
            while isinstance(first.call(call_locks, claim), locks.ReplyTooEarly):
                time.sleep(0.1)
            first.close()
            self.assertIsInstance(second.call(call_locks, claim), locks.ReplyHeld)

    def test_events_continue_where_they_stopped(self) -> None:
        client = self.client(self.server("kv"))
        with client.session() as session:
            session.call(call_kv, self.watch_request())
            for _ in range(3):
                client.call(call_kv, self.increment)
            first = kv.EventSet(kv.EventSetFields(key=self.name, value="1"))
            self.assertEqual(next(session.events(kv.EventDeleted, kv.EventSet)), first)
            self.assertEqual(next(session.events()), {"Set": {"key": self.name, "value": "2"}})
            self.assertIsInstance(next(session.events(kv.EventDeleted)), Unreadable)

    def test_a_session_ends_with_its_server(self) -> None:
        url = self.server("kv")
        with self.client(url).session(expiry=2) as session:
            self.kill(url)
            self.assertIsInstance(self.failure(next, session.events()), SessionEnded)
            self.assertFalse(session.is_alive)

    def test_a_listener_subscribes_again_on_another_server(self) -> None:
        urls = [self.server("kv") for _ in range(2)]
        client = self.client(*urls)
        notices = client.listen(
            lambda it: it.call(call_kv, self.watch_request()), kv.EventSet, expiry=2
        )
        with closing(notices):
            for value in "12":
                self.assertEqual(next(notices), Opened())
                client.call(call_kv, self.increment)
                event = kv.EventSet(kv.EventSetFields(key=self.name, value=value))
                self.assertEqual(next(notices), event)
                self.kill(urls[0])


if __name__ == "__main__":
    unittest.main()
