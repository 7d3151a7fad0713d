//! A replicated service that tracks items in stock.

use std::collections::BTreeMap;
use std::process::ExitCode;

use serde::{Deserialize, Serialize};

/// The replicated state. Every node has a copy.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Book {
    stock: BTreeMap<String, u32>,
}

/// There are fewer items in stock than the caller asked for.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct NotEnough {
    left: u32,
}

// Clients call the `pub` methods. One with `&self` is a read, and runs on a single node. One with
// `&mut self` is a write. Every node runs the same writes in the same order, so a write must depend
// only on the state and its arguments.
#[hovercraft::service]
impl Book {
    /// Increase this when the types or behaviour change, then run `cargo run -- record`.
    const VERSION: u32 = 1;

    /// Adds items to the stock, and returns how many there are now.
    pub fn add(&mut self, item: String, count: u32) -> u32 {
        let left = self.stock.entry(item).or_default();
        *left = left.saturating_add(count);
        *left
    }

    /// Takes items from the stock if there are enough, and returns how many are left.
    pub fn take(&mut self, item: &str, count: u32) -> Result<u32, NotEnough> {
        let left = self.stock.get(item).copied().unwrap_or(0);
        if left < count {
            return Err(NotEnough { left });
        }

        self.stock.insert(item.to_owned(), left - count);
        Ok(left - count)
    }

    /// Returns how many of each item are in stock.
    pub fn show(&self) -> BTreeMap<String, u32> {
        self.stock.clone()
    }
}

fn main() -> ExitCode {
    hovercraft::main("book", Book::default)
}

#[cfg(test)]
mod tests {
    use hovercraft::testing::Harness;
    use hovercraft::{CallError, simulator};

    use super::*;

    #[test]
    fn nothing_is_taken_that_is_not_there() -> Result<(), CallError> {
        // With a cluster, this would be `BookClient::connect(&options)?`.
        let mut client = BookClient::from(Harness::new(Book::default));

        assert_eq!(client.add("bolt".to_owned(), 3)?, 3);
        assert_eq!(client.take("bolt", 4)?, Err(NotEnough { left: 3 }));
        assert_eq!(client.take("nut", 1)?, Err(NotEnough { left: 0 }));

        client.restart();
        assert_eq!(client.take("bolt", 2)?, Ok(1));
        assert_eq!(client.show()?, BTreeMap::from([("bolt".to_owned(), 1)]));
        Ok(())
    }

    /// Simulates whole clusters under random faults and checks every reply. A failure is shrunk to
    /// the smallest run that reproduces it.
    #[test]
    fn clients_get_correct_replies_under_faults() {
        simulator::check(Book::default).runs(10);
    }

    /// Replays each recorded version, and fails if this code would break a cluster that runs it.
    #[test]
    fn recorded_versions_still_work() {
        hovercraft::check_versions(Book::default, "versions");
    }
}
