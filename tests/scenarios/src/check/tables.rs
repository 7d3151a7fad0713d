//! A user's service with a table, in simulated clusters.
//!
//! See docs/internals/protocol/snapshots.md#tables.

use std::time::Duration;

use hovercraft_core::service::table::{MigratingTable, Table};
use hovercraft_core::service::{Migration, Needs, Parallel, ParallelService, Parts};
use hovercraft_core::{Class, Context, QueryContext, Service};
use prerequisites::{is_full_sweep, sample};
use serde::{Deserialize, Serialize};
use simulator::swarm::{Case, Options, seed_of};
use simulator::{Simulation, check};

/// Enough accounts that migrating them takes several steps.
const ACCOUNTS: u16 = 600;
const RUNS: usize = 8;

/// An account number and an optional deposit. The reply is the balance.
type Request = (u8, Option<u8>);

/// Implements one version of the service, whose `accounts` table holds `$balance` values.
macro_rules! bank {
    ($name:ident, $version:literal, $balance:ty, $($more:item),*) => {
        impl Service for $name {
            type Request = Request;
            type Reply = u64;
            type Event = ();
            const VERSION: u32 = $version;

            fn classify((_, amount): &Request) -> Class {
                if amount.is_some() { Class::Write } else { Class::Read }
            }

            fn apply(&mut self, request: Request, context: &mut Context<'_>) -> u64 {
                self.timer(0, context);
                let balance = self.query(request, context) + u64::from(request.1.unwrap_or(0));
                self.accounts.put(&account(request), &(balance as $balance));
                balance
            }

            fn query(&self, request: Request, _: &QueryContext) -> u64 {
                self.accounts.get(&account(request)).expect("no account is ever lost").into()
            }

            $($more)*
        }
    };
}

fn account((number, _): Request) -> u16 {
    u16::from(number) * 97 % ACCOUNTS
}

fn accounts() -> Table<u16, u32> {
    (0..ACCOUNTS).map(|number| (number, 0)).collect()
}

#[derive(Serialize, Deserialize)]
struct First {
    accounts: Table<u16, u32>,
}

/// Adds a table that the first version can't store.
#[derive(Serialize, Deserialize)]
struct Extended {
    #[serde(default)]
    calls: Table<u64, ()>,
    accounts: Table<u16, u32>,
}

#[derive(Serialize, Deserialize)]
struct Migrated {
    accounts: MigratingTable<u16, u32, u64>,
}

bank!(First, 1, u32,);
bank!(
    Extended,
    2,
    u32,
    fn timer(&mut self, _: u64, context: &mut Context<'_>) {
        self.calls.put(&(context.index() % 16), &());
    }
);
bank!(
    Migrated,
    2,
    u64,
    fn timer(&mut self, _: u64, context: &mut Context<'_>) {
        self.accounts.migrate(context);
    },
    fn upgraded(&mut self, _: u32, context: &mut Context<'_>) {
        self.accounts.migrate(context);
    },
    fn migration() -> Option<Migration<Self>> {
        Some(Migration::new(first, |old| Self {
            accounts: MigratingTable::new(old.accounts),
        }))
    }
);

fn first() -> First {
    First {
        accounts: accounts(),
    }
}

/// Asserts that runs with disks, checkpoints and an upgrade all pass.
#[track_caller]
fn assert_clean(simulation: impl Into<Simulation>) {
    let simulation = simulation.into();
    let mut saved = 0;
    let is_wanted = |options: Options| {
        options.upgrades() && options.disks.is_durable() && options.service.tables.is_some()
    };
    let seeds = (0..)
        .map(|number| seed_of(1, number))
        .filter(|seed| is_wanted(Options::generate(*seed)));

    for seed in sample(seeds.take(RUNS), 1) {
        let report = simulation.run(&Case::of(seed));
        assert!(
            !report.has_failed(),
            "seed {seed}: {}\n{}",
            report.verdict,
            report.log.join("\n")
        );
        saved += report.tally["checkpoints_saved"];
    }

    if is_full_sweep() {
        assert!(saved > 0);
    }
}

#[test]
fn a_new_table_appears_in_a_rolling_upgrade() {
    assert_clean(
        check(|| Extended {
            calls: Table::new(),
            accounts: accounts(),
        })
        .upgrade_from(first),
    );
}

#[test]
fn a_table_migrates_in_steps_while_nodes_crash() {
    let is_whole = |bank: &Migrated| bank.accounts.len() == u64::from(ACCOUNTS);
    let new = || Migrated {
        accounts: MigratingTable::new(accounts()),
    };
    assert_clean(check(new).invariant(is_whole).upgrade_from(first));
}

/// A row type. Version 1 has only a balance, and each later version adds a field.
trait Account: Default + Serialize + serde::de::DeserializeOwned + Send + Sync + 'static {
    const VERSION: u32;

    fn fields(&mut self) -> Vec<&mut u32>;
}

fn seven() -> u32 {
    7
}

macro_rules! account {
    ($name:ident $version:literal: $($(#[$meta:meta])* $field:ident),*) => {
        #[derive(Default, Serialize, Deserialize)]
        struct $name { $($(#[$meta])* $field: u32),* }

        impl Account for $name {
            const VERSION: u32 = $version;

            fn fields(&mut self) -> Vec<&mut u32> {
                vec![$(&mut self.$field),*]
            }
        }
    };
}

account!(Plain 1: balance);
account!(Limited 2: balance, #[serde(default = "seven")] limit);
account!(Rated 3: balance, #[serde(default = "seven")] limit, #[serde(default)] rate);

/// A parallel bank whose writes fail halfway if the amount is odd.
///
/// With `COUNTS`, writes also increment a counter outside the table.
#[derive(Serialize, Deserialize)]
#[serde(bound = "A: Account")]
struct Branch<A, const COUNTS: bool = false> {
    accounts: Table<u16, A>,
    writes: u64,
}

fn branches<A: Account, const COUNTS: bool>() -> Parallel<Branch<A, COUNTS>> {
    Parallel::new(|_| Branch {
        accounts: (0..ACCOUNTS / 4)
            .map(|number| (number, A::default()))
            .collect(),
        writes: 0,
    })
}

impl<A: Account, const COUNTS: bool> Service for Branch<A, COUNTS> {
    type Request = Request;
    /// The row's fields in the active version, and the size of the table.
    type Reply = Result<(Vec<u32>, u64), ()>;
    type Event = ();
    const VERSION: u32 = A::VERSION;

    fn classify(request: &Request) -> Class {
        First::classify(request)
    }

    fn apply(
        &mut self,
        request @ (number, amount): Request,
        context: &mut Context<'_>,
    ) -> Self::Reply {
        context.transaction(self, |branch, context| {
            let mut row = branch.accounts.get(&u16::from(number)).unwrap_or_default();
            for field in row.fields() {
                *field += u32::from(amount.unwrap_or(0));
            }
            branch.accounts.put(&u16::from(number), &row);
            branch.writes += u64::from(COUNTS);

            context
                .set_timer(number.into(), context.now() + Duration::from_millis(5))
                .map_err(drop)?;
            let reply = branch.query(request, context)?;
            match amount {
                Some(amount) if amount % 2 == 0 => Ok(reply),
                _ => Err(()),
            }
        })
    }

    fn query(&self, (number, _): Request, context: &QueryContext) -> Self::Reply {
        let mut row = self.accounts.get(&u16::from(number)).ok_or(())?;
        let fields = row.fields().into_iter().take(context.version() as usize);
        Ok((fields.map(|field| *field).collect(), self.accounts.size()))
    }
}

impl<A: Account, const COUNTS: bool> ParallelService for Branch<A, COUNTS> {
    const PARTITIONS: usize = 2;

    fn cost(_: &Request) -> Duration {
        Duration::from_micros(100)
    }

    fn needs((number, _): &Request) -> Needs {
        if number % 5 == 0 {
            Needs::ALL
        } else {
            Needs::one((*number).into())
        }
    }

    fn apply_across(
        parts: &mut Parts<Self>,
        request: Request,
        context: &mut Context<'_>,
    ) -> Self::Reply {
        context.transaction(parts, |parts, context| {
            parts[0].apply((request.0, Some(2)), context)?;
            parts[1].apply(request, context)
        })
    }

    fn query_across(parts: &Parts<Self>, request: Request, context: &QueryContext) -> Self::Reply {
        parts[1].query(request, context)
    }
}

#[test]
fn rows_get_new_fields_while_workers_undo_writes() {
    let is_even = |bank: &Parallel<Branch<Limited>>| {
        bank.iter().all(|branch| {
            branch
                .accounts
                .iter()
                .take(8)
                .all(|(_, account)| account.balance % 2 == 0)
        })
    };

    assert_clean(
        check(branches::<Limited, false>)
            .invariant(is_even)
            .upgrade_from(branches::<Plain, false>),
    );
    assert_clean(check(branches::<Rated, false>).upgrade_from(branches::<Limited, false>));
}

#[test]
fn a_failed_write_that_has_raised_a_counter_is_reported_with_one_call() {
    let simulation = Simulation::from(check(branches::<Plain, true>));
    let report = simulation.run(
        &simulation
            .parse("--seed 1 --without all --faults none")
            .unwrap(),
    );

    let text = report.verdict.to_string();
    assert!(
        text.contains("a field that is not rolled back") && text.contains(".writes"),
        "{text}"
    );
    assert_eq!(
        text.split_once("this suffices:\n")
            .map(|(_, calls)| calls.lines().count()),
        Some(1),
        "{text}"
    );
}
