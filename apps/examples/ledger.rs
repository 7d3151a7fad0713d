//! A payments ledger that keeps its state in tables and publishes transfers to a feed.
//!
//! See docs/guide/tables.md and docs/guide/feeds.md.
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

/// How long a hold lasts before its money is returned.
const HOLD_FOR: Duration = Duration::from_secs(600);
/// Transfers per page of a statement.
const PAGE: usize = 50;
/// How much history the feed retains.
const FEED_BYTES: u64 = 16 << 20;

#[derive(Default, Serialize, Deserialize)]
struct Ledger {
    /// The available balance of each account.
    balances: Table<Uuid, u64>,
    /// The account and amount of each hold. A hold's id is also its timer id.
    holds: Table<u64, (Uuid, u64)>,
    transfers: Table<u64, Transfer>,
    /// An index of `transfers` by account.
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
    /// The client key that requested the transfer, for auditing.
    by: Option<u64>,
}

#[derive(Serialize, Deserialize)]
enum Request {
    /// Opens an account with an initial balance.
    Open(Uuid, u32),
    /// Sets money aside until it's captured or the hold expires.
    Hold(Uuid, u32),
    /// Transfers the held money to an account.
    Capture { hold: u64, to: Uuid },
    /// Returns an account's balance and a page of its transfers.
    Statement { account: Uuid, after: Option<u64> },
    /// Reads the feed after a cursor.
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
            Request::Open(account, amount) => self.open(account, amount.into()),
            Request::Hold(account, amount) => self.hold(account, amount.into(), context),
            Request::Capture { hold, to } => self.capture(hold, to, context),
            Request::Statement { .. } | Request::Changes(_) => self.query(request, context),
        }
    }

    fn open(&mut self, account: Uuid, amount: u64) -> Result<Reply, Error> {
        if self.balances.contains(&account) {
            return Err(Error::Exists);
        }
        self.balances.put(&account, &amount);
        Ok(Reply::Done)
    }

    fn hold(
        &mut self,
        account: Uuid,
        amount: u64,
        context: &mut Context<'_>,
    ) -> Result<Reply, Error> {
        let balance = self.balances.get(&account).ok_or(Error::NoAccount)?;
        let remaining = balance.checked_sub(amount).ok_or(Error::Insufficient)?;
        self.balances.put(&account, &remaining);

        let hold = context.token();
        let expiry = context.now() + HOLD_FOR;
        self.holds.put(&hold, &(account, amount));
        context.set_timer(hold, expiry).map_err(|_| Error::Busy)?;
        Ok(Reply::Held(hold))
    }

    fn capture(&mut self, hold: u64, to: Uuid, context: &mut Context<'_>) -> Result<Reply, Error> {
        // Timers can be late, so an expired hold may still be here. Its timer returns the money.
        if context.is_timer_overdue(hold) {
            return Err(Error::NoHold);
        }

        let (from, amount) = self.holds.delete(&hold).ok_or(Error::NoHold)?;
        context.cancel_timer(hold);
        // If this fails, the transaction restores the hold and its timer.
        self.credit(to, amount)?;

        let number = self.transfers.len();
        let transfer = Transfer {
            from,
            to,
            amount,
            by: context.client_key(),
        };
        self.transfers.put(&number, &transfer);
        self.by_account.put(&(from, number), &());
        self.by_account.put(&(to, number), &());

        self.changes
            .push(Change::Transferred { from, to, amount }, context)
            .expect("the event is small");
        self.changes.keep(FEED_BYTES);
        Ok(Reply::Done)
    }

    fn statement(&self, account: Uuid, after: Option<u64>) -> Result<Reply, Error> {
        let page = self
            .by_account
            .with_prefix(&account)
            .after(after.map(|number| (account, number)))
            .take(PAGE);
        let numbers: Vec<u64> = page.map(|((_, number), ())| number).collect();

        // An account's transfers are scattered over the disk, so start all the reads first.
        for number in &numbers {
            self.transfers.prefetch(number);
        }
        let transfers = numbers
            .into_iter()
            .filter_map(|number| Some((number, self.transfers.get(&number)?)))
            .collect();

        let balance = self.balances.get(&account).ok_or(Error::NoAccount)?;
        Ok(Reply::Statement { balance, transfers })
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

    /// Lets pending payments complete. They can't add much data, since new holds are rejected.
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

    /// Lets the disk read the rows of many queued requests at the same time.
    fn prefetch(&self, request: &Request) {
        match request {
            Request::Open(account, _)
            | Request::Hold(account, _)
            | Request::Statement { account, .. } => self.balances.prefetch(account),
            Request::Capture { hold, to } => {
                self.holds.prefetch(hold);
                self.balances.prefetch(to);
            }
            Request::Changes(_) => {}
        }
    }

    /// Holds that expire together are neighbors in their table, so reading them is cheap. Their
    /// accounts are scattered, though.
    fn prefetch_timer(&self, hold: u64) {
        if let Some((account, _)) = self.holds.get(&hold) {
            self.balances.prefetch(&account);
        }
    }

    fn timer(&mut self, hold: u64, _: &mut Context<'_>) {
        if let Some((account, amount)) = self.holds.delete(&hold) {
            self.credit(account, amount)
                .expect("no account is ever closed");
        }
    }
}

/// Prints the transfers retained in the feed, then each new one as it happens.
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
            Ok(batch) => {
                for entry in &batch.entries {
                    println!("{}: {:?}", entry.cursor, entry.event);
                }
            }
            Err(FeedError::Trimmed { oldest } | FeedError::Diverged { oldest }) => {
                eprintln!("missed some transfers, resuming after {oldest}");
                consumer.seek(oldest);
            }
            Err(error) => eprintln!("retrying: {error}"),
        }
    }
    Ok(())
}

fn main() -> Result<ExitCode, BoxError> {
    let args: Vec<String> = std::env::args().collect();
    if let [_, command, config] = args.as_slice()
        && command == "follow"
    {
        follow(config)?;
        return Ok(ExitCode::SUCCESS);
    }

    Ok(hovercraft::main("ledger", Ledger::default))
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
            let available: u64 = ledger.balances.iter().map(|(_, balance)| balance).sum();
            let held: u64 = ledger.holds.iter().map(|(_, (_, amount))| amount).sum();
            available + held == 100 * ledger.balances.len()
        };

        simulator::check(Ledger::default)
            .invariant(is_conserved)
            .invariant(|ledger| ledger.changes.head().number() == ledger.transfers.len())
            .requests(|rng, client| {
                let account = Uuid::from_u128(rng.random_range(0..4));
                let last_reply = client.last_reply::<Result<Reply, Error>>();
                match (last_reply, rng.random_range(0..4)) {
                    (Some(Ok(Reply::Held(hold))), 0..3) => Request::Capture { hold, to: account },
                    // Never open account 0, so that some captures fail halfway.
                    (_, 0) => Request::Open(account.max(ADA), 100),
                    (_, 1) => Request::Statement {
                        account,
                        after: None,
                    },
                    _ => Request::Hold(account, rng.random_range(1..20)),
                }
            })
            .runs(prerequisites::sample_size(20, 5));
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

            let to = Uuid::nil();
            let reply = ledger.call(&Request::Capture { hold, to }).unwrap();
            assert_eq!(reply, Err(Error::NoAccount));
            assert!(ledger.next_timer().is_some());

            assert_eq!(
                ledger.call(&Request::Capture { hold, to: ADA }).unwrap(),
                Ok(Reply::Done)
            );
            assert_eq!(ledger.next_timer(), None);
        }

        let request = Request::Statement {
            account: ADA,
            after: Some(49),
        };
        let Ok(Reply::Statement { transfers, .. }) = ledger.call(&request).unwrap() else {
            panic!("no statement")
        };
        assert!(transfers.iter().map(|(number, _)| *number).eq(50..60));
    }

    #[test]
    fn an_expired_hold_cannot_be_captured_while_its_timer_is_late() {
        let mut ledger = Harness::new(Ledger::default);
        ledger.call(&Request::Open(ADA, 100)).unwrap().unwrap();
        let Ok(Reply::Held(hold)) = ledger.call(&Request::Hold(ADA, 30)).unwrap() else {
            panic!("no hold")
        };

        ledger.advance(HOLD_FOR);
        let reply = ledger.call(&Request::Capture { hold, to: ADA }).unwrap();
        assert_eq!(reply, Err(Error::NoHold));
        assert_eq!(ledger.state().balances.get(&ADA), Some(100));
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
