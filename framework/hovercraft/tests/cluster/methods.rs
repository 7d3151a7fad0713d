//! The code that `#[hovercraft::service]` generates.

use std::time::Duration;

use hovercraft::client::CallErrorKind;
use hovercraft::config::FanOut;
use hovercraft::service::{Interface, encode};
use hovercraft::testing::{Caller, Harness};
use hovercraft::{CallError, Class, Context, QueryContext, Service, Table};
use hovercraft_core::service::MethodTable;
use serde::{Deserialize, Serialize};

use crate::harness::Cluster;

#[derive(Default, Serialize, Deserialize)]
struct Stock {
    counts: Table<String, u32>,
    reminders: u32,
    attempts: u32,
}

#[derive(PartialEq, Debug, Serialize, Deserialize)]
struct NotEnough;

/// Only its type says that a method with this result needs a transaction.
type Outcome = Result<u32, NotEnough>;

#[hovercraft::service]
impl Stock {
    type Event = u32;

    const REMINDER: u64 = 7;

    /// Adds items.
    pub fn add(&mut self, item: &str, count: u32) -> u32 {
        let total = self.count(item) + count;
        self.counts.put(item, &total);
        total
    }

    /// Does everything that can be rolled back before it checks the count.
    #[over_quota]
    pub fn take(&mut self, item: &str, count: u32, context: &mut Context<'_, u32>) -> Outcome {
        let before = self.counts.delete(item).unwrap_or(0);
        let deadline = context.now() + Duration::from_secs(1);
        context.set_timer(Self::REMINDER, deadline).unwrap();
        if let Some(client) = context.client() {
            context.send(client, &count);
        }

        let left = before.checked_sub(count).ok_or(NotEnough)?;
        self.counts.put(item, &left);
        Ok(left)
    }

    pub fn fail_carelessly(&mut self) -> Outcome {
        self.attempts += 1;
        Err(NotEnough)
    }

    pub fn count(&self, item: &str) -> u32 {
        self.counts.get(item).unwrap_or(0)
    }

    pub fn total(&self, items: &[String]) -> u32 {
        items.iter().map(|item| self.count(item)).sum()
    }

    /// The channels have a method of this name too.
    pub fn close(&self, context: &QueryContext) -> Option<u64> {
        context.client_key()
    }

    #[read_view(total)]
    fn view(&self, items: &[String]) -> Option<Self> {
        (items.len() > 1).then(Self::default)
    }

    #[prefetch(add, take)]
    fn prefetch_item(&self, item: &str) {
        assert_ne!(item, "observed", "the item was prefetched");
    }

    fn timer(&mut self, _: u64, _: &mut Context<'_, u32>) {
        self.reminders += 1;
    }
}

#[test]
fn an_error_rolls_back_tables_timers_and_events() -> Result<(), CallError> {
    let mut stock = StockClient::from(Harness::new(Stock::default));
    let session = stock.session();
    stock.add("bolt", 3)?;

    assert_eq!(stock.take("bolt", 4)?, Err(NotEnough));
    assert_eq!(stock.count("bolt")?, 3);
    assert_eq!(stock.next_timer(), None);
    assert!(stock.events(session).is_empty());

    assert_eq!(stock.take("bolt", 2)?, Ok(1));
    assert_eq!(stock.events(session), [2]);
    stock.advance(Duration::from_secs(1));
    assert_eq!(stock.state().reminders, 1);
    Ok(())
}

#[test]
fn a_method_that_changes_a_field_and_returns_an_error_is_rolled_back() {
    let mut stock = StockClient::from(Harness::new(Stock::default));
    assert_eq!(stock.fail_carelessly(), Ok(Err(NotEnough)));
    assert_eq!(stock.state().attempts, 0);
}

#[test]
fn the_harness_has_sessions_keys_and_a_quota() -> Result<(), CallError> {
    let mut stock = StockClient::from(Harness::new(Stock::default));
    let ada = stock.connect_as(Caller::default().key(7));
    assert_eq!(stock.in_session(ada).close()?, Some(7));

    for _ in 0..2 {
        assert_eq!(stock.idempotent("delivery").add("bolt", 3)?, 3);
    }

    stock.set_quota(1);
    assert!(stock.add("bolt", 1).is_err());
    assert_eq!(stock.take("bolt", 1)?, Ok(2));
    Ok(())
}

#[test]
fn the_receiver_decides_the_class_and_companions_get_their_arguments() {
    let class = <Stock as Service>::classify;
    assert_eq!(class(&StockRequest::count("bolt")), Class::Read);
    assert_eq!(class(&StockRequest::add("bolt", 1)), Class::Write);

    let stock = Stock::default();
    let has_view = |request| stock.read_view(&request).is_some();
    let items = ["bolt".to_owned(), "nut".to_owned()];
    assert!(has_view(StockRequest::total(&items)));
    assert!(!has_view(StockRequest::total(&items[..1])));
    assert!(!has_view(StockRequest::count("bolt")));

    let prefetches = |request| {
        let prefetch = move || Stock::default().prefetch(&request);
        std::panic::catch_unwind(prefetch).is_err()
    };
    assert!(prefetches(StockRequest::take("observed", 1)));
    assert!(!prefetches(StockRequest::count("observed")));
}

#[test]
fn tools_know_the_methods_and_their_errors() {
    assert_eq!(Stock::METHODS[0].doc, " Adds items.\n");

    let table = MethodTable::of::<Stock>();
    let method = table.method_of(&encode(&StockRequest::take("bolt", 1)));
    assert_eq!(table.names()[method.unwrap()], "take");
    assert_eq!(table.method_of(&[100]), None);

    assert!(table.is_error(&encode(&StockReply::Take(Err(NotEnough)))));
    assert!(!table.is_error(&encode(&StockReply::Take(Ok(1)))));
    assert!(!table.is_error(&encode(&StockReply::Add(1))));
}

#[test]
fn every_client_reaches_a_cluster() -> Result<(), Box<dyn std::error::Error>> {
    let unicast = |config: &mut hovercraft::ClusterConfig| config.fan_out = FanOut::Unicast;
    let cluster = Cluster::with_service(3, unicast, Stock::default);
    let node = cluster.node(1);
    node.blocking_ready()?;

    let mut blocking = StockClient::connect(&cluster.options())?;
    assert_eq!(blocking.idempotent("first").add("bolt", 3)?, 3);
    let mut replica = node.blocking_stale_after(blocking.position());
    assert_eq!(replica.count("bolt")?, 3);

    tokio::runtime::Runtime::new()?.block_on(async {
        let stock = AsyncStockClient::connect(&cluster.options())?;
        assert_eq!(stock.idempotent("first").add("bolt", 3).await?, 3);
        let reused = stock.idempotent("first").add("nut", 1).await;
        assert_eq!(
            reused.unwrap_err().kind(),
            CallErrorKind::IdempotencyKeyReused
        );

        // Neither the client nor the argument outlives this statement.
        let call = stock.clone().take(&"BOLT".to_lowercase(), 1);
        assert_eq!(tokio::spawn(call).await??, Ok(2));
        assert_eq!(node.stale_after(stock.position()).count("bolt").await?, 2);
        Ok(())
    })
}

/// Defines a module with a counter that has these items.
macro_rules! counter {
    ($module:ident { $($items:tt)* }) => {
        mod $module {
            #[derive(Default, serde::Serialize, serde::Deserialize)]
            pub(super) struct Counter {
                count: u64,
            }

            #[hovercraft::service]
            impl Counter { $($items)* }
        }
    };
}

counter!(first {
    pub fn get(&self) -> u64 { self.count }
    pub fn set(&mut self, value: u64) { self.count = value; }
});

counter!(renamed {
    pub fn set(&mut self, #[was(value)] count: u64) { self.count = count; }
    #[was(get, fetch)]
    pub fn value(&self) -> u64 { self.count }
});

counter!(grown {
    const VERSION: u32 = 3;

    #[since(2)]
    pub fn clear(&mut self) { self.count = 0; }
    pub fn get(&self) -> u64 { self.count }
    pub fn set(&mut self, #[since(3)] bonus: u64, value: u64, #[since(2)] limit: Option<u64>) {
        self.count = (value + bonus).min(limit.unwrap_or(u64::MAX));
    }
});

#[test]
fn reordering_and_renaming_change_nothing_on_the_wire() {
    let hello = first::Counter::client_hello();
    assert_eq!(hello, renamed::Counter::client_hello());
    assert_ne!(hello, grown::Counter::client_hello());
}

#[test]
fn a_client_sends_the_oldest_form_that_has_its_arguments() -> Result<(), CallError> {
    let set = |bonus, limit| encode(&grown::CounterRequest::set(bonus, 5, limit));
    assert_eq!(set(0, None), encode(&first::CounterRequest::set(5)));
    let newest = grown::CounterRequest::SetV3 {
        bonus: 0,
        value: 5,
        limit: None,
    };
    assert_eq!(encode(&grown::Counter::oldest_form(newest)), set(0, None));
    // `Get` and `Set` are followed by `Clear` and `SetV2`, and then by `SetV3`.
    assert_eq!([set(0, Some(4))[0], set(1, None)[0]], [3, 4]);

    let mut counter = grown::CounterClient::from(Harness::new(grown::Counter::default));
    for (bonus, limit, expected) in [(0, None, 5), (0, Some(4), 4), (2, Some(6), 6)] {
        counter.set(bonus, 5, limit)?;
        assert_eq!(counter.get()?, expected);
    }
    Ok(())
}
