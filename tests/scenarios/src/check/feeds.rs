//! A user's service with a feed, in simulated clusters.

use std::time::Duration;

use hovercraft::feed::{Cursor, Page};
use hovercraft::service::Message;
use hovercraft::{Class, Context, Feed, QueryContext, Service, Table};
use prerequisites::sample_size;
use rand::RngExt;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};
use simulator::check;
use simulator::check::SimulatedClient;

/// Holds about 40 events, which keeps the invariant cheap and the feed within one page.
const FEED_BYTES: u64 = 800;

/// A shop that publishes events of type `C`.
#[derive(Serialize, Deserialize)]
#[serde(bound = "C: Change")]
struct Shop<C> {
    /// Items sold, keyed by sale number starting at 1.
    sales: Table<u64, u8>,
    /// Number of successful sales, counted outside their transactions.
    sold: u64,
    changes: Feed<C>,
}

trait Change: Message {
    const VERSION: u32;

    fn new(item: u8, active_version: u32) -> Self;
    fn item(&self) -> u8;
}

#[derive(Serialize, Deserialize)]
enum First {
    Sold(u8),
}

#[derive(Serialize, Deserialize)]
enum Second {
    Sold(u8),
    SoldWithReceipt(u8, String),
}

impl Change for First {
    const VERSION: u32 = 1;

    fn new(item: u8, _: u32) -> Self {
        Self::Sold(item)
    }

    fn item(&self) -> u8 {
        let Self::Sold(item) = self;
        *item
    }
}

impl Change for Second {
    const VERSION: u32 = 2;

    fn new(item: u8, active_version: u32) -> Self {
        if active_version < 2 {
            Self::Sold(item)
        } else {
            Self::SoldWithReceipt(item, "paid".to_owned())
        }
    }

    fn item(&self) -> u8 {
        let (Self::Sold(item) | Self::SoldWithReceipt(item, _)) = self;
        *item
    }
}

#[derive(Serialize, Deserialize)]
enum Request {
    Sell(u8),
    /// Sells the item from a timer.
    SellLater(u8),
    Events(Cursor),
    Ack(Cursor),
}

impl<C: Change> Shop<C> {
    fn new() -> Self {
        Self {
            sales: Table::new(),
            sold: 0,
            changes: Feed::new(),
        }
    }

    /// Sells an item. For every fourth item, the transaction fails after making all its changes.
    fn sell(&mut self, item: u8, context: &mut Context<'_>) {
        let result = context.transaction(self, |shop, context| {
            shop.sales.put(&(shop.sold + 1), &item);
            shop.changes
                .push(C::new(item, context.version()), context)
                .expect("the event is small");
            shop.changes.keep(FEED_BYTES);
            if item.is_multiple_of(4) {
                Err(())
            } else {
                Ok(())
            }
        });
        if result.is_ok() {
            self.sold += 1;
        }
    }

    fn has_one_event_for_each_sale(&self) -> bool {
        let oldest = self.changes.oldest();
        let Page::Events { entries, head } = self.changes.read(oldest) else {
            return false;
        };
        let events = entries
            .iter()
            .map(|entry| (entry.cursor.number(), entry.event.item()));
        head.number() == self.sold && events.eq(self.sales.iter().after(oldest.number()))
    }
}

impl<C: Change> Service for Shop<C> {
    type Request = Request;
    type Reply = Option<Page<C>>;
    type Event = ();

    const VERSION: u32 = C::VERSION;

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Events(_)) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_>) -> Self::Reply {
        match request {
            Request::Sell(item) => self.sell(item, context),
            Request::SellLater(item) => {
                context
                    .set_timer(item.into(), context.now() + Duration::from_millis(5))
                    .expect("there are few timers");
            }
            Request::Ack(cursor) => _ = self.changes.trim(cursor),
            Request::Events(_) => return self.query(request, context),
        }
        None
    }

    fn query(&self, request: Request, _: &QueryContext) -> Self::Reply {
        let Request::Events(after) = request else {
            return None;
        };
        Some(self.changes.read(after))
    }

    fn timer(&mut self, item: u64, context: &mut Context<'_>) {
        self.sell(item as u8, context);
    }
}

/// Generates requests for a client that both sells items and consumes the feed.
fn request<C: Change>(rng: &mut SmallRng, client: &SimulatedClient) -> Request {
    match client.last_reply::<Option<Page<C>>>().flatten() {
        Some(Page::Trimmed { oldest } | Page::Diverged { oldest }) if rng.random_ratio(3, 4) => {
            Request::Events(oldest)
        }
        Some(Page::Events { entries, .. }) if !entries.is_empty() && rng.random() => {
            Request::Ack(entries[rng.random_range(0..entries.len())].cursor)
        }
        _ => match rng.random_range(0..5) {
            0 => Request::Events(Cursor::default()),
            1 => Request::SellLater(rng.random()),
            _ => Request::Sell(rng.random()),
        },
    }
}

#[test]
fn an_event_exists_exactly_if_its_write_took_effect() {
    check(Shop::<First>::new)
        .requests(request::<First>)
        .invariant(Shop::has_one_event_for_each_sale)
        .runs(sample_size(40, 5));
}

/// Old clients send the default random requests, so most of their cursors are unknown.
#[test]
fn a_feed_survives_an_upgrade_that_adds_a_variant_to_its_events() {
    check(Shop::<Second>::new)
        .requests(request::<Second>)
        .invariant(Shop::has_one_event_for_each_sale)
        .upgrade_from(Shop::<First>::new)
        .runs(sample_size(20, 3));
}
