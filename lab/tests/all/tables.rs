//! A user's service with a table, in simulated clusters (protocol.md §7.18).

use hovercraft_core::service::Migration;
use hovercraft_core::table::{MigratingTable, Table};
use hovercraft_core::{Class, Context, QueryContext, Service};
use serde::{Deserialize, Serialize};
use simulator::swarm::{Case, Options, seed_of};
use simulator::{Simulation, check};

/// Number of accounts at the start. Their migration takes several steps.
const ACCOUNTS: u16 = 600;
const RUNS: usize = 8;

/// Adds to an account if there is an amount, and returns the balance.
type Request = (u8, Option<u8>);

/// Implements a version of the service, whose field `accounts` has values of this type.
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

/// Has a further table, which the first version cannot store.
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
    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        self.accounts.migrate(context, id);
    },
    fn migration() -> Option<Migration<Self>> {
        Some(Migration::new(first, |old| Self { accounts: MigratingTable::new(old.accounts) }))
    }
);

fn first() -> First {
    First { accounts: accounts() }
}

/// Checks that runs with disks, checkpoints and an upgrade are clean.
#[track_caller]
fn assert_clean(simulation: impl Into<Simulation>) {
    let (simulation, mut saved) = (simulation.into(), 0);
    let is_wanted = |options: Options| options.upgrades() && options.disk.is_some() && options.tables.is_some();
    for seed in (0..).map(|number| seed_of(1, number)).filter(|seed| is_wanted(Options::draw(*seed))).take(RUNS) {
        let report = simulation.run(&Case::of(seed));
        assert!(!report.has_failed(), "seed {seed}: {}\n{}", report.verdict, report.log.join("\n"));
        saved += report.tally["checkpoints_saved"];
    }
    assert!(saved > 0);
}

#[test]
fn a_new_table_appears_in_a_rolling_upgrade() {
    assert_clean(check(|| Extended { calls: Table::new(), accounts: accounts() }).upgrade_from(first));
}

#[test]
fn a_table_migrates_in_steps_while_nodes_crash() {
    let is_whole = |bank: &Migrated| bank.accounts.len() == u64::from(ACCOUNTS);
    let new = || Migrated { accounts: MigratingTable::new(accounts()) };
    assert_clean(check(new).invariant(is_whole).upgrade_from(first));
}
