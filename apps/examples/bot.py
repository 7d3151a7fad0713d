"""Quotes both sides of a market in exchange.rs, and replaces whatever gets filled.

Usage: bot.py URL...    docs/guide/python-typescript.md shows how to generate `exchange_client`.
"""

import sys

from exchange_client.api.methods import fills, order
from exchange_client.models import FillsArguments, OrderArguments, Side
from hovercraft_client import Client

PRICES = {Side.BUY: 99, Side.SELL: 101}

with Client(sys.argv[1:]) as exchange:

    def quote(side: Side, quantity: int) -> int:
        body = OrderArguments(market="X", side=side, price=PRICES[side], quantity=quantity)
        return exchange.call(order, body)

    sides = {quote(side, 10): side for side in PRICES}
    after = 0
    while True:
        for fill in exchange.wait(fills, FillsArguments(after=after)):
            after, trade = fill.number, fill.trade
            if side := sides.get(fill.order):
                print(side, trade.quantity, "at", trade.price, flush=True)
                sides[quote(side, trade.quantity)] = side
