//! The services whose data is in `tests/fixtures/samples`.
//!
//! Never change their types or behaviour, because the samples can't be written again. This file
//! stands alone, so that it also compiles against the release that wrote them.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft::feed::{Cursor, Page};
use hovercraft::service::{Needs, ParallelService, Parts};
use hovercraft::{Class, ClientId, Context, Feed, QueryContext, Service, SessionEnd, Table};
use serde::{Deserialize, Serialize};

/// A typed service with plain fields, a table, a feed, timers and events.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Depot {
    deliveries: u64,
    rung: Vec<u64>,
    listeners: Vec<ClientId>,
    notes: BTreeMap<String, Note>,
    stock: Table<(String, i32), Item>,
    changes: Feed<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Note {
    Empty,
    Text(String),
    Weight { kilograms: f64, is_exact: bool },
}

#[derive(Serialize, Deserialize)]
pub(super) struct Item {
    count: u64,
    label: Option<Vec<u8>>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Contents {
    deliveries: u64,
    notes: BTreeMap<String, Note>,
    stock: Vec<((String, i32), Item)>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Refused;

#[hovercraft::service]
impl Depot {
    type Event = String;

    /// Returns the number of deliveries so far, which shows whether a retry was executed.
    pub fn deliver(
        &mut self,
        name: String,
        shelf: i32,
        count: u32,
        label: Option<Vec<u8>>,
        context: &mut Context<'_, String>,
    ) -> Result<u64, Refused> {
        let key = (name.clone(), shelf);
        let count = u64::from(count) + self.stock.get(&key).map_or(0, |item| item.count);
        self.stock.put(&key, &Item { count, label });
        for &listener in &self.listeners {
            context.send(listener, &name);
        }
        self.changes.push(name, context).or(Err(Refused))?;
        self.deliveries += 1;
        Ok(self.deliveries)
    }

    pub fn remove(&mut self, name: String, shelf: i32) -> Option<Item> {
        self.stock.delete(&(name, shelf))
    }

    pub fn note(&mut self, name: String, note: Note) {
        self.notes.insert(name, note);
    }

    pub fn listen(&mut self, context: &mut Context<'_, String>) {
        self.listeners.extend(context.client());
    }

    pub fn remind(&mut self, id: u64, seconds: u32, context: &mut Context<'_, String>) -> bool {
        let at = context.now() + Duration::from_secs(seconds.into());
        context.set_timer(id, at).is_ok()
    }

    /// Returns whether the timer was pending.
    pub fn cancel(&mut self, id: u64, context: &mut Context<'_, String>) -> bool {
        context.cancel_timer(id)
    }

    pub fn contents(&self) -> Contents {
        Contents {
            deliveries: self.deliveries,
            notes: self.notes.clone(),
            stock: self.stock.iter().collect(),
        }
    }

    pub fn changes(&self, after: Cursor) -> Page<String> {
        self.changes.read(after)
    }

    pub fn rung(&self) -> Vec<u64> {
        self.rung.clone()
    }

    fn timer(&mut self, id: u64, _: &mut Context<'_, String>) {
        self.rung.push(id);
    }

    fn session_closed(&mut self, client: ClientId, _: SessionEnd, _: &mut Context<'_, String>) {
        self.listeners.retain(|&listener| listener != client);
    }
}

/// One partition of a parallel service with a table, a plain field and timers.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Vault {
    balances: Table<u64, i64>,
    rung: Vec<u64>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    Balances,
    /// Lists each timer that has fired, with its partition.
    Rung,
    Transfer {
        from: u64,
        to: u64,
        amount: u16,
    },
    /// Sets a timer in the partition of `id`.
    Remind {
        id: u64,
        seconds: u32,
    },
}

impl Vault {
    fn add(&mut self, account: u64, amount: i64) -> (u64, i64) {
        let balance = self.balances.get(&account).unwrap_or(0) + amount;
        self.balances.put(&account, &balance);
        (account, balance)
    }
}

impl Service for Vault {
    type Request = Request;
    type Reply = Vec<(u64, i64)>;
    type Event = ();

    fn classify(request: &Request) -> Class {
        match request {
            Request::Balances | Request::Rung => Class::Read,
            Request::Transfer { .. } | Request::Remind { .. } => Class::Write,
        }
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_>) -> Self::Reply {
        if let Request::Remind { id, seconds } = request {
            _ = context.set_timer(id, context.now() + Duration::from_secs(seconds.into()));
        }
        Vec::new()
    }

    fn query(&self, _: Request, _: &QueryContext) -> Self::Reply {
        unreachable!("every read declares all partitions")
    }

    fn timer(&mut self, id: u64, _: &mut Context<'_>) {
        self.rung.push(id);
    }
}

impl ParallelService for Vault {
    const PARTITIONS: usize = 4;

    fn cost(_: &Request) -> Duration {
        Duration::from_millis(1)
    }

    fn needs(request: &Request) -> Needs {
        match *request {
            Request::Balances | Request::Rung => Needs::ALL,
            Request::Transfer { from, to, .. } => Needs::several([from, to]),
            Request::Remind { id, .. } => Needs::one(id),
        }
    }

    fn apply_across(parts: &mut Parts<Self>, request: Request, _: &mut Context<'_>) -> Self::Reply {
        let Request::Transfer { from, to, amount } = request else {
            unreachable!("no other write declares several partitions")
        };
        let debit = parts[from].add(from, -i64::from(amount));
        vec![debit, parts[to].add(to, amount.into())]
    }

    fn query_across(parts: &Parts<Self>, request: Request, _: &QueryContext) -> Self::Reply {
        let mut reply = Vec::new();
        for (partition, vault) in (0..).zip(parts.iter()) {
            match request {
                Request::Rung => reply.extend(vault.rung.iter().map(|&id| (id, partition))),
                _ => reply.extend(vault.balances.iter()),
            }
        }
        reply
    }
}
