//! Version 2 of a service, which adds an index to a large table while it keeps serving.
//!
//! Version 1, which is in the tests, keeps orders by id. Version 2 must list those of one customer.
//!
//! 1. **Add the index and a cursor** as new fields, and raise `VERSION`. The cursor is replicated
//!    state, so the work survives restarts and leader changes.
//! 2. **Maintain the index in every write,** once version 2 is active. Do so on both sides of the
//!    cursor: the backfill never returns to a row behind it, and it does no harm if a row ahead of
//!    it is indexed twice.
//! 3. **Start a timer in `upgraded`,** and index one batch each time that it fires. Requests wait
//!    meanwhile, so keep a batch small, and limit its bytes too if your rows can be large.
//! 4. **Don't read the index until it's complete,** because a partial answer would look like a
//!    correct one. Return an error, or fall back on a scan if version 1 used one.
//!
//! A cluster that is founded at version 2 never calls `upgraded`. Its cursor is `None` from the
//! start, which is right, because its writes have indexed every order.
//!
//! ```console
//! $ cargo test --example add_index
//! ```

use std::process::ExitCode;
use std::time::Duration;

use hovercraft::{Context, Table};
use serde::{Deserialize, Serialize};

/// The id of the only timer.
const BACKFILL: u64 = 0;
/// Tests have few rows, but need several batches.
const BATCH_ROWS: usize = if cfg!(test) { 2 } else { 128 };
const BATCH_PAUSE: Duration = Duration::from_millis(5);

const PAGE_ROWS: usize = 100;

#[derive(Default, Serialize, Deserialize)]
struct Orders {
    orders: Table<u64, Order>,
    /// The customer and id of each order.
    #[serde(default)]
    by_customer: Table<(u32, u64), ()>,
    /// The first order that the index may be missing, or `None` if it is complete.
    #[serde(default)]
    backfill_from: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Order {
    customer: u32,
    cents: u64,
}

/// The index is still being built. Try again later.
#[derive(PartialEq, Debug, Serialize, Deserialize)]
struct NotReady;

#[hovercraft::service]
impl Orders {
    const VERSION: u32 = 2;

    /// Creates or replaces an order.
    pub fn put(&mut self, id: u64, customer: u32, cents: u64, context: &mut Context<'_>) {
        self.remove(id);
        self.orders.put(&id, &Order { customer, cents });
        if context.version() >= 2 {
            self.by_customer.put(&(customer, id), &());
        }
    }

    /// Removes an order, if it exists.
    pub fn remove(&mut self, id: u64) {
        if let Some(order) = self.orders.delete(&id) {
            self.by_customer.delete(&(order.customer, id));
        }
    }

    /// Returns up to 100 ids of a customer's orders, starting after the given one.
    #[since(2)]
    pub fn orders_of(&self, customer: u32, after: Option<u64>) -> Result<Vec<u64>, NotReady> {
        if self.backfill_from.is_some() {
            return Err(NotReady);
        }
        let last_key = after.map(|id| (customer, id));
        let keys = self.by_customer.with_prefix(&customer).after(last_key);
        Ok(keys.take(PAGE_ROWS).map(|((_, id), ())| id).collect())
    }

    fn upgraded(&mut self, from: u32, context: &mut Context<'_>) {
        if from < 2 && context.version() >= 2 {
            self.backfill_from = Some(0);
            schedule_batch(context);
        }
    }

    fn timer(&mut self, _: u64, context: &mut Context<'_>) {
        let Some(first) = self.backfill_from else {
            return;
        };

        let mut rows = self.orders.range(first..);
        for (id, order) in rows.by_ref().take(BATCH_ROWS) {
            self.by_customer.put(&(order.customer, id), &());
        }

        self.backfill_from = rows.next().map(|(id, _)| id);
        if self.backfill_from.is_some() {
            schedule_batch(context);
        }
    }
}

fn schedule_batch(context: &mut Context<'_>) {
    context
        .set_timer(BACKFILL, context.now() + BATCH_PAUSE)
        .expect("there is no other timer");
}

fn main() -> ExitCode {
    hovercraft::main("orders", Orders::default)
}

#[cfg(test)]
mod tests {
    use hovercraft::testing::Harness;

    use super::{BATCH_PAUSE, BATCH_ROWS, NotReady, Orders, OrdersClient};

    mod v1 {
        use hovercraft::Table;
        use serde::{Deserialize, Serialize};

        use crate::Order;

        #[derive(Default, Serialize, Deserialize)]
        pub(super) struct Orders {
            orders: Table<u64, Order>,
        }

        #[hovercraft::service]
        impl Orders {
            pub fn put(&mut self, id: u64, customer: u32, cents: u64) {
                self.orders.put(&id, &Order { customer, cents });
            }

            pub fn remove(&mut self, id: u64) {
                self.orders.delete(&id);
            }
        }
    }

    /// Gives customer 7 the orders 0 to 9, and switches to version 2.
    fn just_upgraded() -> OrdersClient<Harness<Orders>> {
        let mut harness = Harness::new(v1::Orders::default);
        let mut old = v1::OrdersClient::from(&mut harness);
        for id in 0..10 {
            old.put(id, 7, 100).unwrap();
        }
        OrdersClient::from(harness.upgrade(Orders::default))
    }

    #[test]
    fn the_index_is_built_in_batches_also_across_a_restart() {
        let mut orders = just_upgraded();
        for batches in 0..10 / BATCH_ROWS {
            assert_eq!(
                orders.state().by_customer.len(),
                (batches * BATCH_ROWS) as u64
            );
            assert_eq!(orders.orders_of(7, None), Ok(Err(NotReady)));
            orders.restart();
            orders.advance(BATCH_PAUSE);
        }

        assert_eq!(orders.next_timer(), None);
        assert_eq!(orders.orders_of(7, Some(6)), Ok(Ok(vec![7, 8, 9])));
    }

    #[test]
    fn writes_on_both_sides_of_the_cursor_reach_the_index() {
        let mut orders = just_upgraded();
        orders.advance(BATCH_PAUSE);
        assert_eq!(orders.state().backfill_from, Some(2));

        for id in [0, 8, 10] {
            orders.put(id, 5, 100).unwrap();
        }
        for id in [1, 2, 9] {
            orders.remove(id).unwrap();
        }
        orders.advance(BATCH_PAUSE * 10);
        orders.fire_timers();

        assert_eq!(orders.orders_of(5, None), Ok(Ok(vec![0, 8, 10])));
        assert_eq!(orders.orders_of(7, None), Ok(Ok(vec![3, 4, 5, 6, 7])));
    }

    #[test]
    fn a_backup_of_version_1_is_indexed_after_its_restore() {
        let mut harness = Harness::new(v1::Orders::default);
        v1::OrdersClient::from(&mut harness).put(1, 7, 100).unwrap();
        let backup = harness.backup();

        let mut orders = OrdersClient::from(harness.upgrade(Orders::default));
        orders.put(2, 7, 100).unwrap();
        orders.restore(&backup);
        orders.advance(BATCH_PAUSE);
        orders.fire_timers();
        assert_eq!(orders.orders_of(7, None), Ok(Ok(vec![1])));
    }

    #[test]
    fn a_new_cluster_needs_no_backfill() {
        let mut orders = OrdersClient::from(Harness::new(Orders::default));
        orders.put(1, 7, 100).unwrap();
        assert_eq!(orders.orders_of(7, None), Ok(Ok(vec![1])));
    }

    fn index_has_no_stale_key(state: &Orders) -> bool {
        let customer_of = |id: u64| state.orders.get(&id).map(|order| order.customer);
        let mut keys = state.by_customer.iter();
        keys.all(|((customer, id), ())| customer_of(id) == Some(customer))
    }

    fn index_is_complete_up_to_the_cursor(state: &Orders) -> bool {
        let mut rows = state.orders.iter().before(state.backfill_from);
        // The index is empty until the switch.
        state.by_customer.is_empty()
            || rows.all(|(id, order)| state.by_customer.contains(&(order.customer, id)))
    }

    #[test]
    fn the_index_matches_the_table_throughout_an_upgrade_with_faults() {
        hovercraft::simulator::check(Orders::default)
            .upgrade_from(v1::Orders::default)
            .invariant(index_has_no_stale_key)
            .invariant(index_is_complete_up_to_the_cursor)
            .runs(prerequisites::sample_size(50, 3));
    }
}
