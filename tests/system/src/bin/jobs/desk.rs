//! Offers that expire at a time of day, and no method that shows them.

use std::time::Duration;

use hovercraft::{Alarms, ClientId, Context, Feed, Table};
use serde::{Deserialize, Serialize};

/// Expiring an offer with this text panics.
const POISON: &str = "poison";

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Desk {
    offered: u64,
    offers: Table<(String, u32), Offer>,
    expiries: Alarms<(String, u32)>,
    expired: Feed<u32>,
}

#[derive(Serialize, Deserialize)]
struct Offer {
    text: String,
    by: Option<ClientId>,
}

#[hovercraft::service]
impl Desk {
    type Event = String;

    pub fn offer(
        &mut self,
        market: String,
        id: u32,
        text: String,
        millis: u64,
        context: &mut Context<'_, String>,
    ) {
        let by = context.client();
        if let Some(client) = by {
            context.send(client, &format!("offered {id}"));
        }

        let key = (market, id);
        self.offered += 1;
        self.offers.put(&key, &Offer { text, by });
        let expiry = context.wall_clock() + Duration::from_millis(millis);
        self.expiries.set(&key, expiry, context);
    }

    pub fn remind(&mut self, timer: u64, context: &mut Context<'_, String>) {
        context.set_timer(timer, context.now()).unwrap();
    }

    fn timer(&mut self, timer: u64, context: &mut Context<'_, String>) {
        for key in self.expiries.take_due(timer, context) {
            let offer = self.offers.delete(&key).unwrap();
            assert_ne!(offer.text, POISON);
            self.expired.push(key.1, context).unwrap();
            if let Some(client) = offer.by {
                context.send(client, &format!("expired {}", key.1));
            }
        }
    }
}
