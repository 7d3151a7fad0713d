//! A replicated service that tracks items in stock.

use std::collections::BTreeMap;
use std::process::ExitCode;

use hovercraft::{Class, Context, QueryContext, Service};
use serde::{Deserialize, Serialize};

/// The replicated state: how many of each item are in stock. Every node has a copy.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Book(BTreeMap<String, u32>);

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    Add { item: String, count: u32 },
    Take { item: String, count: u32 },
    Show,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Reply {
    Left(u32),
    NotEnough(u32),
    Stock(BTreeMap<String, u32>),
}

impl Service for Book {
    type Request = Request;
    type Reply = Reply;
    type Event = ();

    /// Increase this when the types or behaviour change, then run `cargo run -- record`.
    const VERSION: u32 = 1;

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Show) {
            Class::Read
        } else {
            Class::Write
        }
    }

    /// Executes a write. Every node runs the same writes in the same order, so the result must
    /// depend only on the state, the request and the context.
    fn apply(&mut self, request: Request, _: &mut Context<'_>) -> Reply {
        match request {
            Request::Add { item, count } => {
                let left = self.0.entry(item).or_default();
                *left = left.saturating_add(count);
                Reply::Left(*left)
            }
            Request::Take { item, count } => {
                let left = self.0.entry(item).or_default();
                if *left < count {
                    return Reply::NotEnough(*left);
                }
                *left -= count;
                Reply::Left(*left)
            }
            Request::Show => Reply::Stock(self.0.clone()),
        }
    }

    /// Executes a read, on a single node.
    fn query(&self, _: Request, _: &QueryContext) -> Reply {
        Reply::Stock(self.0.clone())
    }
}

fn main() -> ExitCode {
    hovercraft::main("book", Book::default)
}

#[cfg(test)]
mod tests {
    use hovercraft::simulator;
    use hovercraft::testing::Harness;

    use super::*;

    #[test]
    fn nothing_is_taken_that_is_not_there() {
        let mut service = Harness::new(Book::default);
        let add = |count| Request::Add {
            item: "bolt".to_owned(),
            count,
        };
        let take = |count| Request::Take {
            item: "bolt".to_owned(),
            count,
        };

        assert_eq!(service.call(&add(3)), Ok(Reply::Left(3)));
        assert_eq!(service.call(&take(4)), Ok(Reply::NotEnough(3)));

        service.restart();
        assert_eq!(service.call(&take(3)), Ok(Reply::Left(0)));
    }

    /// Simulates whole clusters under random faults and checks every reply. A failure is shrunk to
    /// the smallest run that reproduces it.
    #[test]
    fn clients_get_correct_replies_under_faults() {
        simulator::check(Book::default).runs(50);
    }

    /// Replays each recorded version, and fails if this code would break a cluster that runs it.
    #[test]
    fn recorded_versions_still_work() {
        hovercraft::check_versions(Book::default, "versions");
    }
}
