//! A user's service with slow reads, in simulated clusters.
//!
//! See docs/internals/protocol/services.md#slow-reads.

use hovercraft_core::service::table::Table;
use hovercraft_core::{Class, Context, QueryContext, Service};
use serde::{Deserialize, Serialize};
use simulator::{Simulation, check};

/// Unless `IS_COMPLETE`, its view omits the fees.
#[derive(Default, Serialize, Deserialize)]
struct Sales<const IS_COMPLETE: bool> {
    amounts: Table<u64, u8>,
    fees: u64,
}

#[derive(Serialize, Deserialize)]
enum Request {
    Sell(u8),
    Report,
}

impl<const IS_COMPLETE: bool> Service for Sales<IS_COMPLETE> {
    type Request = Request;
    type Reply = u64;
    type Event = ();

    fn classify(request: &Request) -> Class {
        match request {
            Request::Sell(_) => Class::Write,
            Request::Report => Class::Read,
        }
    }

    fn apply(&mut self, request: Request, _: &mut Context<'_>) -> u64 {
        if let Request::Sell(amount) = request {
            self.amounts.put(&self.fees, &amount);
            self.fees += 1;
        }
        self.fees
    }

    fn query(&self, _: Request, _: &QueryContext) -> u64 {
        let amounts = self.amounts.iter().map(|(_, amount)| u64::from(amount));
        amounts.sum::<u64>() + self.fees
    }

    fn read_view(&self, _: &Request) -> Option<Self> {
        Some(Self {
            amounts: self.amounts.read_view()?,
            fees: if IS_COMPLETE { self.fees } else { 0 },
        })
    }
}

#[test]
fn reports_on_views_pass_under_faults() {
    check(Sales::<true>::default).runs(prerequisites::sample_size(40, 8));
}

#[test]
fn a_view_that_omits_a_field_is_reported() {
    let simulation = Simulation::from(check(Sales::<false>::default));
    let case = simulation.parse("--seed 1 --without all --faults none");
    let text = simulation.run(&case.unwrap()).verdict.to_string();
    assert!(
        text.contains("`read_view` must copy") && text.contains("Report"),
        "{text}"
    );
}
