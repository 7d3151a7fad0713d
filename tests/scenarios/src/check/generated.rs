//! How far the default generator gets into a service, and what the summary says about the rest.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hovercraft::Context;
use serde::{Deserialize, Serialize};
use simulator::{Simulation, check};

const QUIET_RUN: &str =
    "--seed 1 --mode hovercraft --without all --faults none --with clients=5,operations=60";

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "String")]
struct Price(String);

impl TryFrom<String> for Price {
    type Error = std::num::ParseFloatError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse::<f64>().map(|_| Self(text))
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Kind {
    Market,
    Limit {
        price: Price,
        expiry: Option<Expiry>,
    },
    Unsupported(Price),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Expiry {
    Today,
    Never,
}

#[derive(Debug, Serialize, Deserialize)]
struct Fill {
    trade: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Desk {
    orders: BTreeSet<u64>,
    has_cancelled: bool,
    has_busted: bool,
}

#[hovercraft::service]
impl Desk {
    type Event = Fill;

    pub fn place(&mut self, kind: Kind, context: &mut Context<'_, Fill>) -> Result<u64, ()> {
        if let Kind::Unsupported(_)
        | Kind::Limit {
            expiry: Some(Expiry::Never),
            ..
        } = kind
        {
            return Err(());
        }
        let order = context.new_id() as u64 | 1 << 40;
        self.orders.insert(order);
        if let Some(client) = context.client() {
            context.send(client, &Fill { trade: !order });
        }
        Ok(order)
    }

    pub fn cancel(&mut self, id: u64) -> Result<(), ()> {
        self.orders.take(&id).ok_or(())?;
        self.has_cancelled = true;
        Ok(())
    }

    pub fn bust(&mut self, trade: u64) -> Result<(), ()> {
        self.orders.get(&!trade).ok_or(())?;
        self.has_busted = true;
        Ok(())
    }

    /// An address is an enum in a request, but a string in the text of one.
    pub fn is_local(&self, address: IpAddr) -> bool {
        address.is_loopback()
    }
}

#[test]
fn a_run_reuses_ids_and_names_the_variants_that_never_succeeded() {
    let simulation = Simulation::from(check(Desk::default));
    let run = || simulation.run(&simulation.parse(QUIET_RUN).unwrap());
    let report = run();
    assert!(!report.has_failed(), "{}", report.verdict);
    assert!(report.exercised.has_gaps());
    assert_eq!(
        report.exercised.never_succeeded(),
        ["place with Expiry::Never", "place with Kind::Unsupported"]
    );
    assert_eq!(run().trace, report.trace);
}

#[test]
fn a_walk_reuses_ids_from_replies_and_events() {
    let desk = check(Desk::default).invariant(|desk| !(desk.has_cancelled && desk.has_busted));
    let failure = desk.walks(20).find(0).expect("both methods succeed");
    let calls = failure.calls.join("\n");
    assert!(
        calls.contains("cancel(id: ") && calls.contains("bust(trade: "),
        "{failure}"
    );
}
