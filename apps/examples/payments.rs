//! Signed payments, which a node verifies on several cores.
//!
//! Checking an Ed25519 signature takes about 50 µs, so a single thread manages only 20,000 payments
//! per second. The accounts are therefore split into partitions, and payments that use different
//! partitions run in parallel. A partitioned service implements the [`Service`] trait by hand,
//! instead of using `#[hovercraft::service]`.
//!
//! ```console
//! $ cargo run --release --example payments -- up
//! $ cargo test --example payments
//! ```

use std::process::ExitCode;
use std::time::Duration;

use hovercraft::service::{Needs, Parallel, ParallelService, Parts, encode};
use hovercraft::{Class, Context, QueryContext, Service, Table};
use ring::signature::{ED25519, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

const OPENING_BALANCE: u64 = 100;

/// The accounts of one partition.
#[derive(Default, Serialize, Deserialize)]
struct Bank {
    accounts: Table<u64, Account>,
}

#[derive(Serialize, Deserialize)]
struct Account {
    public_key: Vec<u8>,
    balance: u64,
    last_serial: u64,
}

#[derive(Serialize, Deserialize)]
struct Payment {
    from: u64,
    to: u64,
    amount: u64,
    /// Must exceed that of the payer's previous payment, so that nobody can replay a signature.
    serial: u64,
}

#[derive(Serialize, Deserialize)]
enum Request {
    Open {
        account: u64,
        public_key: Vec<u8>,
    },
    Pay {
        payment: Payment,
        signature: Vec<u8>,
    },
    Balance(u64),
}

#[derive(PartialEq, Debug, Serialize, Deserialize)]
enum Error {
    AccountExists,
    NoAccount,
    SameAccount,
    InvalidSignature,
    Replayed,
    InsufficientFunds,
}

impl Bank {
    fn account(&self, number: u64) -> Result<Account, Error> {
        self.accounts.get(&number).ok_or(Error::NoAccount)
    }
}

impl Service for Bank {
    type Request = Request;
    /// The balance of the account, or of the payer.
    type Reply = Result<u64, Error>;
    type Event = ();

    fn classify(request: &Request) -> Class {
        match request {
            Request::Balance(_) => Class::Read,
            Request::Open { .. } | Request::Pay { .. } => Class::Write,
        }
    }

    fn apply(&mut self, request: Request, _: &mut Context<'_>) -> Self::Reply {
        let Request::Open {
            account,
            public_key,
        } = request
        else {
            unreachable!("no other write needs one partition")
        };
        if self.accounts.contains(&account) {
            return Err(Error::AccountExists);
        }

        let opened = Account {
            public_key,
            balance: OPENING_BALANCE,
            last_serial: 0,
        };
        self.accounts.put(&account, &opened);
        Ok(opened.balance)
    }

    fn query(&self, request: Request, _: &QueryContext) -> Self::Reply {
        let Request::Balance(account) = request else {
            unreachable!("there is no other read")
        };
        Ok(self.account(account)?.balance)
    }
}

impl ParallelService for Bank {
    const PARTITIONS: usize = 32;

    fn cost(request: &Request) -> Duration {
        match request {
            Request::Pay { .. } => Duration::from_micros(50),
            Request::Open { .. } | Request::Balance(_) => Duration::ZERO,
        }
    }

    fn needs(request: &Request) -> Needs {
        match request {
            Request::Pay { payment, .. } => Needs::several([payment.from, payment.to]),
            Request::Open { account, .. } | Request::Balance(account) => Needs::one(*account),
        }
    }

    fn apply_across(parts: &mut Parts<Self>, request: Request, _: &mut Context<'_>) -> Self::Reply {
        let Request::Pay { payment, signature } = request else {
            unreachable!("no other write needs several partitions")
        };
        let mut payer = parts[payment.from].account(payment.from)?;
        let mut payee = parts[payment.to].account(payment.to)?;
        payment.verify(&payer, &signature)?;

        payer.last_serial = payment.serial;
        payer.balance -= payment.amount;
        payee.balance += payment.amount;
        parts[payment.from].accounts.put(&payment.from, &payer);
        parts[payment.to].accounts.put(&payment.to, &payee);
        Ok(payer.balance)
    }
}

impl Payment {
    fn verify(&self, payer: &Account, signature: &[u8]) -> Result<(), Error> {
        let key = UnparsedPublicKey::new(&ED25519, &payer.public_key);
        if key.verify(&encode(self), signature).is_err() {
            Err(Error::InvalidSignature)
        } else if self.serial <= payer.last_serial {
            Err(Error::Replayed)
        } else if self.from == self.to {
            Err(Error::SameAccount)
        } else if self.amount > payer.balance {
            Err(Error::InsufficientFunds)
        } else {
            Ok(())
        }
    }
}

fn main() -> ExitCode {
    hovercraft::main("payments", Parallel::<Bank>::default)
}

#[cfg(test)]
mod tests {
    use hovercraft::testing::Harness;
    use ring::signature::{Ed25519KeyPair, KeyPair};

    use super::*;

    fn key_of(account: u64) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[account as u8; 32]).unwrap()
    }

    #[test]
    fn a_payment_needs_its_payers_signature_and_works_once() {
        let mut bank = Harness::new(Parallel::<Bank>::default);
        for account in [1, 2] {
            let public_key = key_of(account).public_key().as_ref().to_vec();
            bank.call(&Request::Open {
                account,
                public_key,
            })
            .unwrap()
            .unwrap();
        }

        for (signer, reply) in [
            (2, Err(Error::InvalidSignature)),
            (1, Ok(70)),
            (1, Err(Error::Replayed)),
        ] {
            let payment = Payment {
                from: 1,
                to: 2,
                amount: 30,
                serial: 1,
            };
            let signature = key_of(signer).sign(&encode(&payment)).as_ref().to_vec();
            assert_eq!(
                bank.call(&Request::Pay { payment, signature }).unwrap(),
                reply
            );
        }
        assert_eq!(bank.call(&Request::Balance(2)).unwrap(), Ok(130));
    }
}
