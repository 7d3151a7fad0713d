//! A replicated order book with price-time priority.
//!
//! ```console
//! $ cargo run --release --example order_book -- up
//! $ cargo run --release --example order_book -- call sell price=101 quantity=5
//! $ cargo run --release --example order_book -- demo
//! ```

use std::collections::BTreeMap;
use std::process::ExitCode;

use hovercraft::Context;
use serde::{Deserialize, Serialize};

/// The quantities of open orders, keyed by price and id. Bid prices are negated, so the best order
/// sorts first on both sides.
type Side = BTreeMap<(i64, u64), u32>;

#[derive(Default, Serialize, Deserialize)]
struct Book {
    bids: Side,
    asks: Side,
}

#[derive(Serialize, Deserialize)]
struct Placed {
    id: u64,
    fills: Vec<Fill>,
}

#[derive(PartialEq, Debug, Serialize, Deserialize)]
struct Fill {
    order: u64,
    price: u32,
    quantity: u32,
}

#[derive(Serialize, Deserialize)]
struct Quote {
    bid: Option<u32>,
    ask: Option<u32>,
}

#[derive(Clone, Copy)]
enum Direction {
    Buy,
    Sell,
}

#[hovercraft::service]
impl Book {
    /// Places an order to buy at `price` or less.
    pub fn buy(&mut self, price: u32, quantity: u32, context: &mut Context<'_>) -> Placed {
        self.place(context.token(), Direction::Buy, price, quantity)
    }

    /// Places an order to sell at `price` or more.
    pub fn sell(&mut self, price: u32, quantity: u32, context: &mut Context<'_>) -> Placed {
        self.place(context.token(), Direction::Sell, price, quantity)
    }

    /// Cancels an order, and returns whether it was still open.
    pub fn cancel(&mut self, id: u64) -> bool {
        let orders_before = self.bids.len() + self.asks.len();
        self.bids.retain(|(_, order), _| *order != id);
        self.asks.retain(|(_, order), _| *order != id);
        self.bids.len() + self.asks.len() < orders_before
    }

    /// Returns the best bid and ask.
    pub fn quote(&self) -> Quote {
        let best_price = |side: &Side| {
            let (price, _) = side.keys().next()?;
            Some(price.unsigned_abs() as u32)
        };
        Quote {
            bid: best_price(&self.bids),
            ask: best_price(&self.asks),
        }
    }

    /// Matches an order against the opposite side, and leaves any remainder in the book.
    fn place(&mut self, id: u64, direction: Direction, price: u32, mut quantity: u32) -> Placed {
        let (same_side, opposite_side, signed_price) = match direction {
            Direction::Buy => (&mut self.bids, &mut self.asks, -i64::from(price)),
            Direction::Sell => (&mut self.asks, &mut self.bids, i64::from(price)),
        };

        let mut fills = Vec::new();
        while quantity > 0
            && let Some(mut best) = opposite_side.first_entry()
        {
            let (best_price, order) = *best.key();
            // The two sides store prices with opposite signs.
            let prices_cross = best_price <= -signed_price;
            if !prices_cross {
                break;
            }

            let filled = quantity.min(*best.get());
            fills.push(Fill {
                order,
                price: best_price.unsigned_abs() as u32,
                quantity: filled,
            });

            quantity -= filled;
            *best.get_mut() -= filled;
            if *best.get() == 0 {
                best.remove();
            }
        }

        if quantity > 0 {
            same_side.insert((signed_price, id), quantity);
        }
        Placed { id, fills }
    }
}

fn main() -> ExitCode {
    hovercraft::main("order_book", Book::default)
}

#[cfg(test)]
mod tests {
    use hovercraft::simulator;
    use hovercraft::testing::Harness;

    use super::*;

    #[test]
    fn bids_stay_below_asks_under_faults() {
        let is_uncrossed = |book: &Book| match (book.bids.keys().next(), book.asks.keys().next()) {
            (Some((bid, _)), Some((ask, _))) => -bid < *ask,
            _ => true,
        };
        simulator::check(Book::default)
            .invariant(is_uncrossed)
            .runs(prerequisites::sample_size(50, 5));
    }

    #[test]
    fn the_best_price_and_then_the_oldest_order_matches_first() {
        let mut book = BookClient::from(Harness::new(Book::default));
        let [expensive, older, newer] =
            [102, 101, 101].map(|price| book.sell(price, 5).unwrap().id);

        let fill = |order, price, quantity| Fill {
            order,
            price,
            quantity,
        };
        assert_eq!(
            book.buy(102, 11).unwrap().fills,
            [
                fill(older, 101, 5),
                fill(newer, 101, 5),
                fill(expensive, 102, 1)
            ]
        );
        assert_eq!(book.buy(100, 1).unwrap().fills, []);

        let quote = book.quote().unwrap();
        assert_eq!((quote.bid, quote.ask), (Some(100), Some(102)));
    }
}
