//! A payments ledger whose state is in tables. docs/guide/tables.md explains it, and
//! docs/guide/feeds.md its feed of transfers.
//!
//! ```console
//! $ cargo run --release --example ledger -- up --data ./data --dir ./run
//! $ cargo run --release --example ledger -- follow ./run/default.toml
//! $ cargo run --release --example ledger -- call --config ./run/default.toml \
//!     '{"Open": ["67e55044-10b1-426f-9247-bb680e5fe0c8", 100]}'
//! ```

use std::process::ExitCode;
use std::time::Duration;

use hovercraft::feed::{Consumer, Cursor, FeedError, Page, Start};
use hovercraft::service::BoxError;
use hovercraft::{Class, Client, ClusterConfig, Context, Feed, QueryContext, Service, Table};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

const HOLD_FOR: Duration = Duration::from_secs(600);
const PAGE: usize = 50;
const FEED_BYTES: u64 = 16 << 20;

#[derive(Default, Serialize, Deserialize)]
struct Ledger {
    /// The money that each account can spend.
    balances: Table<Uuid, u64>,
    /// Money that is set aside. The number of a hold is also the id of its timer.
    holds: Table<u64, (Uuid, u64)>,
    transfers: Table<u64, Transfer>,
    /// An index: the numbers of the transfers of each account.
    by_account: Table<(Uuid, u64), ()>,
    changes: Feed<Change>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Change {
    Transferred { from: Uuid, to: Uuid, amount: u64 },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Transfer {
    from: Uuid,
    to: Uuid,
    amount: u64,
    /// The number of the key with which it was ordered, for audits.
    by: Option<u32>,
}

#[derive(Serialize, Deserialize)]
enum Request {
    Open(Uuid, u32),
    Hold(Uuid, u32),
    /// Pays the money of a hold into an account.
    Capture {
        hold: u64,
        to: Uuid,
    },
    Statement {
        account: Uuid,
        after: Option<u64>,
    },
    Changes(Cursor),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Reply {
    Done,
    Held(u64),
    Statement {
        balance: u64,
        transfers: Vec<(u64, Transfer)>,
    },
    Changes(Page<Change>),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Error {
    Exists,
    NoAccount,
    NoHold,
    Insufficient,
    Busy,
}

impl Ledger {
    fn write(&mut self, request: Request, context: &mut Context<'_>) -> Result<Reply, Error> {
        match request {
            Request::Open(account, _) if self.balances.contains(&account) => {
                return Err(Error::Exists);
            }
            Request::Open(account, amount) => self.balances.put(&account, &amount.into()),
            Request::Hold(account, amount) => {
                let balance = self.balances.get(&account).ok_or(Error::NoAccount)?;
                self.balances.put(
                    &account,
                    &balance
                        .checked_sub(amount.into())
                        .ok_or(Error::Insufficient)?,
                );
                self.holds.put(&context.token(), &(account, amount.into()));
                context
                    .set_timer(context.token(), context.now() + HOLD_FOR)
                    .map_err(|_| Error::Busy)?;
                return Ok(Reply::Held(context.token()));
            }
            Request::Capture { hold, to } => {
                let (from, amount) = self.holds.delete(&hold).ok_or(Error::NoHold)?;
                context.cancel_timer(hold);
                // If this fails, the hold and its timer come back.
                self.credit(to, amount)?;
                let number = self.transfers.len();
                self.transfers.put(
                    &number,
                    &Transfer {
                        from,
                        to,
                        amount,
                        by: context.client_key(),
                    },
                );
                [from, to]
                    .iter()
                    .for_each(|account| self.by_account.put(&(*account, number), &()));

                self.changes
                    .push(Change::Transferred { from, to, amount }, context)
                    .expect("the event is small");
                self.changes.keep(FEED_BYTES);
            }
            Request::Statement { .. } | Request::Changes(_) => return self.query(request, context),
        }
        Ok(Reply::Done)
    }

    fn statement(&self, account: Uuid, after: Option<u64>) -> Result<Reply, Error> {
        let page = self
            .by_account
            .with_prefix(&account)
            .after(after.map(|number| (account, number)))
            .take(PAGE);
        let transfers = page
            .filter_map(|((_, number), ())| Some((number, self.transfers.get(&number)?)))
            .collect();
        Ok(Reply::Statement {
            balance: self.balances.get(&account).ok_or(Error::NoAccount)?,
            transfers,
        })
    }

    fn credit(&mut self, account: Uuid, amount: u64) -> Result<(), Error> {
        let balance = self.balances.get(&account).ok_or(Error::NoAccount)?;
        self.balances.put(&account, &(balance + amount));
        Ok(())
    }
}

impl Service for Ledger {
    type Request = Request;
    type Reply = Result<Reply, Error>;
    type Event = ();

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Statement { .. } | Request::Changes(_)) {
            Class::Read
        } else {
            Class::Write
        }
    }

    /// A payment that has started can complete. That adds little, because no new holds are
    /// accepted.
    fn allow_over_quota(request: &Request) -> bool {
        matches!(request, Request::Capture { .. })
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_>) -> Self::Reply {
        context.transaction(self, |ledger, context| ledger.write(request, context))
    }

    fn query(&self, request: Request, _: &QueryContext) -> Self::Reply {
        match request {
            Request::Statement { account, after } => self.statement(account, after),
            Request::Changes(after) => Ok(Reply::Changes(self.changes.read(after))),
            _ => Ok(Reply::Done),
        }
    }

    fn timer(&mut self, hold: u64, _: &mut Context<'_>) {
        if let Some((account, amount)) = self.holds.delete(&hold) {
            self.credit(account, amount)
                .expect("no account is ever closed");
        }
    }
}

/// Prints the transfers that the feed still has, and then each new one.
fn follow(config: &str) -> Result<(), BoxError> {
    let client = Client::<Ledger>::connect(&ClusterConfig::load(config)?.client_options())?;
    let mut consumer = Consumer::new(
        client,
        Start::After(Cursor::default()),
        Request::Changes,
        |reply| match reply {
            Ok(Reply::Changes(page)) => Some(page),
            _ => None,
        },
    );

    while let Some(batch) = consumer.next() {
        match batch {
            Ok(batch) => batch
                .entries
                .iter()
                .for_each(|entry| println!("{}: {:?}", entry.cursor, entry.event)),
            Err(FeedError::Trimmed { oldest } | FeedError::Diverged { oldest }) => {
                eprintln!("the list has a gap, and continues after {oldest}");
                consumer.seek(oldest);
            }
            Err(error) => eprintln!("retrying: {error}"),
        }
    }
    Ok(())
}

fn main() -> Result<ExitCode, BoxError> {
    match Vec::from_iter(std::env::args()).as_slice() {
        [_, command, config] if command == "follow" => follow(config).map(|()| ExitCode::SUCCESS),
        _ => Ok(hovercraft::main("ledger", Ledger::default)),
    }
}

#[cfg(test)]
mod tests {
    use hovercraft::simulator::{self, rand::Rng};
    use hovercraft::testing::Harness;

    use super::*;

    const ADA: Uuid = Uuid::from_u128(1);

    #[test]
    fn money_is_conserved_under_faults() {
        let is_conserved = |ledger: &Ledger| {
            let held = ledger.holds.iter().map(|(_, (_, amount))| amount);
            ledger
                .balances
                .iter()
                .map(|(_, balance)| balance)
                .chain(held)
                .sum::<u64>()
                == 100 * ledger.balances.len()
        };
        let check = simulator::check(Ledger::default)
            .invariant(is_conserved)
            .requests(|rng, client| {
                let account = Uuid::from_u128(rng.random_range(0..4));
                match (
                    client.last_reply::<Result<Reply, Error>>(),
                    rng.random_range(0..4),
                ) {
                    (Some(Ok(Reply::Held(hold))), 0..3) => Request::Capture { hold, to: account },
                    // Account 0 is never opened, so that captures fail half-way.
                    (_, 0) => Request::Open(account.max(ADA), 100),
                    (_, 1) => Request::Statement {
                        account,
                        after: None,
                    },
                    _ => Request::Hold(account, rng.random_range(1..20)),
                }
            });
        let check =
            check.invariant(|ledger| ledger.changes.head().number() == ledger.transfers.len());
        check.runs(prerequisites::sample_size(20, 5));
    }

    #[test]
    fn a_failed_capture_keeps_its_hold_and_a_statement_has_pages() {
        let mut ledger = Harness::new(Ledger::default);
        assert_eq!(
            ledger.call(&Request::Open(ADA, 100)).unwrap(),
            Ok(Reply::Done)
        );
        for _ in 0..60 {
            let Ok(Reply::Held(hold)) = ledger.call(&Request::Hold(ADA, 1)).unwrap() else {
                panic!("no hold")
            };
            assert_eq!(
                ledger
                    .call(&Request::Capture {
                        hold,
                        to: Uuid::nil()
                    })
                    .unwrap(),
                Err(Error::NoAccount)
            );
            assert!(ledger.next_timer().is_some());
            assert_eq!(
                ledger.call(&Request::Capture { hold, to: ADA }).unwrap(),
                Ok(Reply::Done)
            );
            assert_eq!(ledger.next_timer(), None);
        }

        let page = ledger
            .call(&Request::Statement {
                account: ADA,
                after: Some(49),
            })
            .unwrap();
        let Ok(Reply::Statement { transfers, .. }) = page else {
            panic!("no statement")
        };
        assert!(transfers.iter().map(|(number, _)| *number).eq(50..60));
    }

    #[test]
    fn a_hold_expires_even_after_a_restart() {
        let mut ledger = Harness::new(Ledger::default);
        ledger.call(&Request::Open(ADA, 100)).unwrap().unwrap();
        ledger.call(&Request::Hold(ADA, 30)).unwrap().unwrap();

        ledger.restart();
        assert_eq!(ledger.state().balances.get(&ADA), Some(70));
        ledger.advance(HOLD_FOR);
        assert_eq!(ledger.state().balances.get(&ADA), Some(100));
    }
}
