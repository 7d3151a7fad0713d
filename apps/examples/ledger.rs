//! A payments ledger that keeps its state in tables and publishes transfers to a feed.
//!
//! See docs/guide/tables.md and docs/guide/feeds.md.
//!
//! ```console
//! $ cargo run --release --example ledger -- up --dir ./run
//! $ cargo run --release --example ledger -- follow ./run/default.toml
//! $ cargo run --release --example ledger -- call --config ./run/default.toml \
//!     open account=67e55044-10b1-426f-9247-bb680e5fe0c8 amount=100
//! ```

use std::process::ExitCode;
use std::time::Duration;

use hovercraft::feed::{Consumer, Cursor, FeedError, Page, Start};
use hovercraft::service::BoxError;
use hovercraft::{Alarms, ClusterConfig, Context, Feed, Table};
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
    /// The account and amount of each hold.
    holds: Table<u64, (Uuid, u64)>,
    expiries: Alarms<u64>,
    transfers: Table<u64, Transfer>,
    /// An index of `transfers` by account.
    by_account: Table<(Uuid, u64), ()>,
    changes: Feed<Change>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Change {
    Transferred { from: Uuid, to: Uuid, amount: u64 },
}

#[derive(Serialize, Deserialize)]
struct Transfer {
    from: Uuid,
    to: Uuid,
    amount: u64,
    /// The client key that requested the transfer, for auditing.
    by: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Statement {
    balance: u64,
    /// The transfers, each with its number.
    transfers: Vec<(u64, Transfer)>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Error {
    Exists,
    NoAccount,
    NoHold,
    Insufficient,
}

#[hovercraft::service]
impl Ledger {
    /// Opens an account with an initial balance.
    pub fn open(&mut self, account: Uuid, amount: u32) -> Result<(), Error> {
        if self.balances.contains(&account) {
            return Err(Error::Exists);
        }
        self.balances.put(&account, &u64::from(amount));
        Ok(())
    }

    /// Sets money aside until it's captured or the hold expires, and returns the hold's id.
    pub fn hold(
        &mut self,
        account: Uuid,
        amount: u64,
        context: &mut Context<'_>,
    ) -> Result<u64, Error> {
        let balance = self.balances.get(&account).ok_or(Error::NoAccount)?;
        let remaining = balance.checked_sub(amount).ok_or(Error::Insufficient)?;
        self.balances.put(&account, &remaining);

        let hold = context.token();
        let expiry = context.wall_clock() + HOLD_FOR;
        self.holds.put(&hold, &(account, amount));
        self.expiries.set(&hold, expiry, context);
        Ok(hold)
    }

    /// Transfers the held money to an account.
    // Pending payments can't add much data, since new holds are rejected over the quota.
    #[over_quota]
    pub fn capture(&mut self, hold: u64, to: Uuid, context: &mut Context<'_>) -> Result<(), Error> {
        // Alarms can be late, so an expired hold may still be here. Its alarm returns the money.
        if self.expiries.is_due(&hold, context) {
            return Err(Error::NoHold);
        }

        let (from, amount) = self.holds.delete(&hold).ok_or(Error::NoHold)?;
        self.expiries.cancel(&hold);
        // If this fails, the rollback restores the hold and its alarm.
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
        Ok(())
    }

    /// Returns an account's balance, and a page of its transfers after the given number.
    pub fn statement(&self, account: Uuid, after: Option<u64>) -> Result<Statement, Error> {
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
        Ok(Statement { balance, transfers })
    }

    /// Returns the sum of all balances and holds.
    pub fn total(&self) -> u64 {
        let available: u64 = self.balances.iter().map(|(_, balance)| balance).sum();
        let held: u64 = self.holds.iter().map(|(_, (_, amount))| amount).sum();
        available + held
    }

    /// Reads the feed of transfers after a cursor.
    pub fn changes(&self, after: Cursor) -> Page<Change> {
        self.changes.read(after)
    }

    /// Lets payments continue while `total` scans the tables.
    #[read_view(total)]
    fn view_of_money(&self) -> Option<Self> {
        Some(Self {
            balances: self.balances.read_view()?,
            holds: self.holds.read_view()?,
            ..Self::default()
        })
    }

    /// Lets the disk read the rows of many queued requests at the same time.
    #[prefetch(open, hold, statement)]
    fn prefetch_balance(&self, account: &Uuid) {
        self.balances.prefetch(account);
    }

    #[prefetch(capture)]
    fn prefetch_capture(&self, hold: &u64, to: &Uuid) {
        self.holds.prefetch(hold);
        self.balances.prefetch(to);
    }

    fn timer(&mut self, timer: u64, context: &mut Context<'_>) {
        let due = self.expiries.take_due(timer, context);
        let holds = Vec::from_iter(due.iter().filter_map(|hold| self.holds.delete(hold)));
        // Their accounts are scattered over the disk, so start all the reads first.
        for (account, _) in &holds {
            self.balances.prefetch(account);
        }
        for (account, amount) in holds {
            self.credit(account, amount)
                .expect("no account is ever closed");
        }
    }

    fn credit(&mut self, account: Uuid, amount: u64) -> Result<(), Error> {
        let balance = self.balances.get(&account).ok_or(Error::NoAccount)?;
        self.balances.put(&account, &(balance + amount));
        Ok(())
    }
}

/// Prints the transfers retained in the feed, then each new one as it happens.
fn follow(config: &str) -> Result<(), BoxError> {
    let ledger = LedgerClient::connect(&ClusterConfig::load(config)?.client_options())?;
    let start = Start::After(Cursor::default());
    let mut consumer = Consumer::new(ledger, start, LedgerClient::changes);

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

    fn ledger_with_ada() -> LedgerClient<Harness<Ledger>> {
        let mut ledger = LedgerClient::from(Harness::new(Ledger::default));
        assert_eq!(ledger.open(ADA, 100), Ok(Ok(())));
        ledger
    }

    #[test]
    fn money_is_conserved_under_faults() {
        simulator::check(Ledger::default)
            .invariant(|ledger| ledger.total() == 100 * ledger.balances.len())
            .invariant(|ledger| ledger.changes.head().number() == ledger.transfers.len())
            .requests(|rng, client| {
                let account = Uuid::from_u128(rng.random_range(0..4));
                match (client.last_reply::<LedgerReply>(), rng.random_range(0..8)) {
                    (Some(LedgerReply::Hold(Ok(hold))), 0..6) => {
                        LedgerRequest::capture(hold, account)
                    }
                    // Never open account 0, so that some captures fail halfway.
                    (_, 0..2) => LedgerRequest::open(account.max(ADA), 100),
                    (_, 2) => LedgerRequest::statement(account, None),
                    (_, 3) => LedgerRequest::total(),
                    (_, 4) => LedgerRequest::changes(Cursor::default()),
                    _ => LedgerRequest::hold(account, rng.random_range(1..20)),
                }
            })
            .runs(prerequisites::sample_size(20, 5));
    }

    #[test]
    fn a_failed_capture_keeps_its_hold_and_a_statement_has_pages() {
        let mut ledger = ledger_with_ada();
        for _ in 0..60 {
            let hold = ledger.hold(ADA, 1).unwrap().unwrap();
            assert_eq!(ledger.capture(hold, Uuid::nil()), Ok(Err(Error::NoAccount)));
            assert_eq!(ledger.state().expiries.len(), 1);

            assert_eq!(ledger.capture(hold, ADA), Ok(Ok(())));
            assert!(ledger.state().expiries.is_empty());
        }

        let Statement { transfers, .. } = ledger.statement(ADA, Some(49)).unwrap().unwrap();
        assert!(transfers.iter().map(|(number, _)| *number).eq(50..60));
    }

    #[test]
    fn an_expired_hold_cannot_be_captured_while_its_alarm_is_late() {
        let mut ledger = ledger_with_ada();
        let hold = ledger.hold(ADA, 30).unwrap().unwrap();

        ledger.advance(HOLD_FOR);
        assert_eq!(ledger.capture(hold, ADA), Ok(Err(Error::NoHold)));
        assert_eq!(ledger.state().balances.get(&ADA), Some(100));
    }

    #[test]
    fn a_hold_expires_even_after_a_restart() {
        let mut ledger = ledger_with_ada();
        ledger.hold(ADA, 30).unwrap().unwrap();

        ledger.restart();
        assert_eq!(ledger.state().balances.get(&ADA), Some(70));
        assert_eq!(ledger.total(), Ok(100));
        ledger.advance(HOLD_FOR);
        assert_eq!(ledger.state().balances.get(&ADA), Some(100));
    }
}
