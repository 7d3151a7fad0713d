//! A parallel service whose transfers run on worker threads.

use std::time::Duration;

use hovercraft::service::{Needs, ParallelService, Parts};
use hovercraft::{Class, Context, QueryContext, Service, Table};
use serde::{Deserialize, Serialize};

use super::first::class;

/// Account balances in one partition.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Accounts(Table<u64, i64>);

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    Balance(u64),
    Transfer { from: u64, to: u64, amount: u16 },
}

impl Accounts {
    /// Returns the new balance.
    fn add(&mut self, account: u64, amount: i64) -> i64 {
        let balance = self.0.get(&account).unwrap_or(0) + amount;
        self.0.put(&account, &balance);
        balance
    }
}

impl Service for Accounts {
    type Request = Request;
    type Reply = i64;
    type Event = ();

    fn classify(request: &Request) -> Class {
        class(matches!(request, Request::Balance(_)))
    }

    fn apply(&mut self, _: Request, _: &mut Context<'_>) -> i64 {
        unreachable!("every write declares several partitions")
    }

    fn query(&self, request: Request, _: &QueryContext) -> i64 {
        let Request::Balance(account) = request else {
            unreachable!("there is no other read")
        };
        self.0.get(&account).unwrap_or(0)
    }
}

impl ParallelService for Accounts {
    const PARTITIONS: usize = 4;

    fn cost(_: &Request) -> Duration {
        Duration::from_millis(1)
    }

    fn needs(request: &Request) -> Needs {
        match *request {
            Request::Balance(account) => Needs::one(account),
            Request::Transfer { from, to, .. } => Needs::several([from, to]),
        }
    }

    fn apply_across(parts: &mut Parts<Self>, request: Request, _: &mut Context<'_>) -> i64 {
        let Request::Transfer { from, to, amount } = request else {
            unreachable!("there is no other write")
        };
        parts[from].add(from, -i64::from(amount));
        parts[to].add(to, amount.into())
    }
}
