//! A user's service whose messages gain fields, and which has alarms, in simulated clusters.

use prerequisites::sample_size;
use simulator::check;

macro_rules! version {
    ($name:ident $version:literal { $($terms:tt)* } { $($fill:tt)* } { $($values:tt)* }) => {
        mod $name {
            use std::time::Duration;

            use hovercraft::feed::{Cursor, Page};
            use hovercraft::{Alarms, Context, Feed, QueryContext, Table};
            use serde::{Deserialize, Serialize};

            /// An argument, a result and a row.
            #[derive(Clone, Serialize, Deserialize)]
            pub(super) struct Terms { millis: u8, $($terms)* }

            /// An event, both of sessions and of the feed.
            #[derive(Clone, Serialize, Deserialize)]
            pub(super) struct Fill { $($fill)* order: u8 }

            #[derive(Default, Serialize, Deserialize)]
            pub(super) struct Venue {
                orders: Table<u8, Terms>,
                expiries: Alarms<u8>,
                fills: Feed<Fill>,
            }

            #[hovercraft::service]
            impl Venue {
                const VERSION: u32 = $version;
                type Event = Fill;

                pub fn place(
                    &mut self,
                    order: u8,
                    terms: Terms,
                    context: &mut Context<'_, Fill>,
                ) -> Option<Terms> {
                    let fill = Fill { $($values)* order };
                    if let Some(client) = context.client() {
                        context.send(client, &fill);
                    }
                    self.fills.push(fill, context).expect("a fill is small");
                    self.fills.keep(800);

                    let expiry = context.wall_clock() + Duration::from_millis(terms.millis.into());
                    self.expiries.set(&order, expiry, context);
                    let earlier = self.orders.get(&order);
                    self.orders.put(&order, &terms);
                    earlier
                }

                pub fn terms(&self, order: u8, context: &QueryContext) -> Option<Terms> {
                    let is_open = !self.expiries.is_due(&order, context);
                    self.orders.get(&order).filter(|_| is_open)
                }

                pub fn fills(&self) -> Page<Fill> {
                    self.fills.read(Cursor::default())
                }

                fn timer(&mut self, timer: u64, context: &mut Context<'_, Fill>) {
                    for order in self.expiries.take_due(timer, context) {
                        self.orders.delete(&order).expect("an alarm rings once");
                    }
                }
            }

            pub(super) fn has_one_alarm_per_order(venue: &Venue) -> bool {
                venue.orders.len() == venue.expiries.len()
            }
        }
    };
}

version!(first 1 {} {} {});
version!(second 2 {
    #[serde(default, with = "hovercraft::Since::<2>")] post_only: bool,
} {
    #[serde(default, with = "hovercraft::Since::<2>")] fee: u32,
} { fee: 300, });

#[test]
fn each_alarm_rings_once_under_faults() {
    check(first::Venue::default)
        .invariant(first::has_one_alarm_per_order)
        .runs(sample_size(40, 5));
}

/// The new build fills in `fee` even before the switch.
#[test]
fn clients_of_both_versions_work_while_messages_gain_fields() {
    check(second::Venue::default)
        .invariant(second::has_one_alarm_per_order)
        .upgrade_from(first::Venue::default)
        .runs(sample_size(40, 6));
}
