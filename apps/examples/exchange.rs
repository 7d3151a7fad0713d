//! An exchange with price-time priority, and the three ways to subscribe to a service: a public
//! feed of trades, the latest quote of a market, and each trader's private fills.
//!
//! ```console
//! $ cargo run --release --example exchange -- up
//! $ cargo run --release --example exchange -- http
//! $ curl -N localhost:8080/watch/trades &
//! $ curl -N 'localhost:8080/watch/top_of_book?market=X' &
//! $ cargo run --release --example exchange -- call order X Sell price=101 quantity=5
//! $ cargo run --release --example exchange -- call order X Buy price=101 quantity=2
//! ```
//!
//! docs/guide/subscriptions.md has the clients in Rust.

use std::collections::BTreeMap;
use std::process::ExitCode;

use hovercraft::feed::{Cursor, Page};
use hovercraft::{Context, Feed, QueryContext, Table};
use serde::{Deserialize, Serialize};

/// A subscriber that falls further behind than this is told that it has missed trades.
const TRADE_BYTES_KEPT: u64 = 64 << 20;
const MARKET_NAME_MAX: usize = 16;
const FILLS_PER_REPLY: usize = 256;

/// The number of a client key, or `None` in a cluster without keys.
type Trader = Option<u64>;

#[derive(Default, Serialize, Deserialize)]
struct Exchange {
    books: BTreeMap<String, Book>,
    trades: Feed<Trade>,
    /// By trader, and then in the order of their numbers.
    fills: Table<(Trader, u64), Fill>,
    last_fill: u64,
}

/// Open orders by price and id. Bid prices are negated, so the best order sorts first on both
/// sides.
#[derive(Default, Serialize, Deserialize)]
struct Book {
    bids: BTreeMap<(i64, u64), Order>,
    asks: BTreeMap<(i64, u64), Order>,
}

#[derive(Serialize, Deserialize)]
struct Order {
    trader: Trader,
    quantity: u32,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Side {
    Buy,
    Sell,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Trade {
    market: String,
    price: u32,
    quantity: u32,
}

/// One trader's part in a trade.
#[derive(PartialEq, Debug, Serialize, Deserialize)]
struct Fill {
    number: u64,
    order: u64,
    trade: Trade,
}

#[derive(PartialEq, Debug, Default, Serialize, Deserialize)]
struct Top {
    bid: Option<u32>,
    ask: Option<u32>,
}

#[derive(Debug, Serialize, Deserialize)]
struct MarketNameTooLong;

#[hovercraft::service]
impl Exchange {
    /// Places an order to trade at `price` or better, and returns its id.
    pub fn order(
        &mut self,
        market: String,
        side: Side,
        price: u32,
        quantity: u32,
        context: &mut Context<'_>,
    ) -> Result<u64, MarketNameTooLong> {
        if market.len() > MARKET_NAME_MAX {
            return Err(MarketNameTooLong);
        }

        let id = context.token();
        let trader = context.client_key();
        let book = self.books.entry(market.clone()).or_default();
        for ((price, other_id), other) in book.place(id, side, price, Order { trader, quantity }) {
            let trade = Trade {
                market: market.clone(),
                price: price.unsigned_abs() as u32,
                quantity: other.quantity,
            };
            self.add_fill(other.trader, other_id, &trade, context);
            self.add_fill(trader, id, &trade, context);
            self.trades.push(trade, context).expect("a trade is small");
            self.trades.keep(TRADE_BYTES_KEPT);
        }
        Ok(id)
    }

    /// Cancels the caller's order, and returns whether it was still open.
    pub fn cancel(&mut self, market: &str, id: u64, context: &mut Context<'_>) -> bool {
        let Some(Book { bids, asks }) = self.books.get_mut(market) else {
            return false;
        };
        let is_it = |&(_, its_id): &(i64, u64), order: &mut Order| {
            its_id == id && order.trader == context.client_key()
        };
        bids.extract_if(.., is_it).count() + asks.extract_if(.., is_it).count() > 0
    }

    /// Returns the trades after a cursor. A consumer that follows this misses none.
    pub fn trades(&self, after: Cursor) -> Page<Trade> {
        self.trades.read(after)
    }

    /// Returns the best bid and ask. Watching this needs no help from the service.
    pub fn top_of_book(&self, market: &str) -> Top {
        self.books.get(market).map(Book::top).unwrap_or_default()
    }

    /// Returns the caller's fills with a number above `after`.
    pub fn fills(&self, after: u64, context: &QueryContext) -> Vec<Fill> {
        let trader = context.client_key();
        let newer = self.fills.range((trader, after)..=(trader, u64::MAX));
        let newer = newer.map(|(_, fill)| fill).filter(|it| it.number > after);
        let fills: Vec<Fill> = newer.take(FILLS_PER_REPLY).collect();
        if fills.is_empty() {
            context.wait_for(&trader);
        }
        fills
    }

    fn add_fill(&mut self, trader: Trader, order: u64, trade: &Trade, context: &Context<'_>) {
        self.last_fill += 1;
        let fill = Fill {
            number: self.last_fill,
            order,
            trade: trade.clone(),
        };
        self.fills.put(&(trader, fill.number), &fill);
        context.wake(&trader);
    }
}

impl Book {
    /// Matches an order against the opposite side, and leaves any remainder in the book. Returns
    /// the parts of the other orders that it has taken.
    fn place(
        &mut self,
        id: u64,
        side: Side,
        price: u32,
        mut order: Order,
    ) -> Vec<((i64, u64), Order)> {
        let (same_side, opposite_side, signed_price) = match side {
            Side::Buy => (&mut self.bids, &mut self.asks, -i64::from(price)),
            Side::Sell => (&mut self.asks, &mut self.bids, i64::from(price)),
        };

        let mut taken = Vec::new();
        while order.quantity > 0
            && let Some(mut best) = opposite_side.first_entry()
            // The two sides store prices with opposite signs.
            && best.key().0 <= -signed_price
        {
            let quantity = order.quantity.min(best.get().quantity);
            let trader = best.get().trader;
            taken.push((*best.key(), Order { trader, quantity }));

            order.quantity -= quantity;
            best.get_mut().quantity -= quantity;
            if best.get().quantity == 0 {
                best.remove();
            }
        }

        if order.quantity > 0 {
            same_side.insert((signed_price, id), order);
        }
        taken
    }

    fn top(&self) -> Top {
        let best = |side: &BTreeMap<(i64, u64), Order>| {
            let (price, _) = side.keys().next()?;
            Some(price.unsigned_abs() as u32)
        };
        Top {
            bid: best(&self.bids),
            ask: best(&self.asks),
        }
    }
}

fn main() -> ExitCode {
    hovercraft::main("exchange", Exchange::default)
}

#[cfg(test)]
mod tests {
    use hovercraft::feed::{Consumer, Start};
    use hovercraft::simulator;
    use hovercraft::testing::{Caller, Harness};

    use super::*;

    fn exchange() -> ExchangeClient<Harness<Exchange>> {
        ExchangeClient::from(Harness::new(Exchange::default))
    }

    #[test]
    fn bids_stay_below_asks_under_faults() {
        let is_uncrossed = |book: &Book| {
            let Top { bid, ask } = book.top();
            bid.zip(ask).is_none_or(|(bid, ask)| bid < ask)
        };
        simulator::check(Exchange::default)
            .invariant(move |exchange: &Exchange| exchange.books.values().all(is_uncrossed))
            .runs(prerequisites::sample_size(50, 5));
    }

    #[test]
    fn the_best_price_and_then_the_oldest_order_matches_first() {
        let mut exchange = exchange();
        let mut sell = |price| exchange.order("X".into(), Side::Sell, price, 5);
        let [expensive, older, newer] = [102, 101, 101].map(|it| sell(it).unwrap().unwrap());

        let session = exchange.connect_as(Caller::default().key(7));
        let mut buyer = exchange.in_session(session);
        let bought = buyer.order("X".into(), Side::Buy, 102, 11);
        let bought = bought.unwrap().unwrap();
        assert_eq!(buyer.cancel("X", expensive), Ok(false));

        let orders = |fills: Vec<Fill>| Vec::from_iter(fills.iter().map(|it| it.order));
        assert_eq!(orders(buyer.waiting().fills(0).unwrap()), [bought; 3]);
        let sold = exchange.waiting().fills(0).unwrap();
        assert_eq!(exchange.waiting().fills(sold[2].number), Ok(vec![]));
        assert_eq!(orders(sold), [older, newer, expensive]);

        let start = Start::After(Cursor::default());
        let batches = Consumer::new(exchange, start, ExchangeClient::trades).waiting();
        let trades = batches.flat_map(|batch| batch.unwrap().entries);
        let trades = trades.map(|entry| (entry.event.price, entry.event.quantity));
        assert_eq!(Vec::from_iter(trades), [(101, 5), (101, 5), (102, 1)]);
    }

    #[test]
    fn a_watch_yields_only_changes() {
        let mut exchange = exchange();
        let mut tops = exchange.watch().top_of_book("X");
        assert_eq!(tops.next(), Some(Ok(Top::default())));

        for (price, bid) in [(100, Some(100)), (99, None), (101, Some(101))] {
            let order = tops.client().order("X".into(), Side::Buy, price, 1);
            assert!(order.unwrap().is_ok());
            assert_eq!(tops.next().and_then(|top| top.unwrap().bid), bid);
        }
    }
}
