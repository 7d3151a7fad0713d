//! A service with methods, for `call` and `http`.

use std::collections::BTreeMap;

use hovercraft::feed::{Cursor, Page};
use hovercraft::{Context, Feed, QueryContext};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Till {
    balances: BTreeMap<String, u128>,
    changes: Feed<Change>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Change {
    Ordered { item: String },
}

#[derive(Serialize, Deserialize)]
pub(super) struct Overdrawn {
    balance: u128,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Caller {
    key: Option<u64>,
    is_operator: bool,
    has_session: bool,
}

#[hovercraft::service]
impl Till {
    const VERSION: u32 = 2;

    /// Pays into an account.
    ///
    /// Returns the new balance.
    #[was(add)]
    pub fn deposit(&mut self, account: &str, amount: u128, #[since(2)] cap: Option<u128>) -> u128 {
        let balance = self.balances.entry(account.to_owned()).or_default();
        *balance = balance.saturating_add(amount).min(cap.unwrap_or(u128::MAX));
        *balance
    }

    pub fn withdraw(&mut self, account: &str, amount: u128) -> Result<u128, Overdrawn> {
        let balance = self.balances.get(account).copied().unwrap_or(0);
        let left = balance.checked_sub(amount).ok_or(Overdrawn { balance })?;
        self.balances.insert(account.to_owned(), left);
        Ok(left)
    }

    pub fn balances(&self, accounts: &[String]) -> Vec<Result<u128, String>> {
        let balance = |name: &String| self.balances.get(name).copied().ok_or(name.clone());
        accounts.iter().map(balance).collect()
    }

    pub fn caller(&self, context: &QueryContext) -> Caller {
        Caller {
            key: context.client_key(),
            is_operator: context.is_operator(),
            has_session: context.client().is_some(),
        }
    }

    pub fn order(&mut self, item: String, context: &mut Context<'_>) -> Result<(), String> {
        match self.changes.push(Change::Ordered { item }, context) {
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }

    pub fn changes(&self, after: Cursor) -> Page<Change> {
        self.changes.read(after)
    }

    pub fn ack(&mut self, cursor: Cursor) -> Cursor {
        self.changes.trim(cursor)
    }
}
