//! A replicated service: the stock of some items.

use std::collections::BTreeMap;
use std::process::ExitCode;

use hovercraft::{Class, Context, QueryContext, Service};
use serde::{Deserialize, Serialize};

/// The state, of which every node has a copy: how many pieces there are of each item.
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

    /// Raise this when the types or the behaviour change, and then run `cargo run -- record`.
    const VERSION: u32 = 1;

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Show) {
            Class::Read
        } else {
            Class::Write
        }
    }

    /// Every node executes this for each write, in the same order. It may depend only on the state,
    /// the request and the context.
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

    /// One node executes this for each read.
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
        let item = || "bolt".to_owned();
        assert_eq!(
            service.call(&Request::Add {
                item: item(),
                count: 3
            }),
            Ok(Reply::Left(3))
        );
        assert_eq!(
            service.call(&Request::Take {
                item: item(),
                count: 4
            }),
            Ok(Reply::NotEnough(3))
        );

        service.restart();
        assert_eq!(
            service.call(&Request::Take {
                item: item(),
                count: 3
            }),
            Ok(Reply::Left(0))
        );
    }

    /// Simulates whole clusters with random faults, and checks every reply. If a run fails, the
    /// message explains the smallest one that does.
    #[test]
    fn clients_get_correct_replies_under_faults() {
        simulator::check(Book::default).runs(50);
    }

    /// Replays the file of each version, and fails if today's code would break a cluster that has
    /// that version.
    #[test]
    fn recorded_versions_still_work() {
        hovercraft::check_versions(Book::default, "versions");
    }
}
