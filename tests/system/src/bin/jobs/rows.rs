//! Three versions of a service with a large table. Versions 2 and 3 each add a field to the rows.

use hovercraft::{Class, Context, QueryContext, Service, Table};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
#[serde(bound = "R: Row")]
pub(super) struct Rows<R>(Table<u32, R>);

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Increments the counters in a range of rows, given as first key and count.
    Raise(u32, u32),
    /// Returns the row count, the sum of each of the three fields, and the table size.
    Sums,
}

pub(super) trait Row: Default + Serialize + DeserializeOwned + Send + 'static {
    const VERSION: u32;

    /// Returns the counter, followed by the fields added up to this version.
    fn fields(&mut self) -> Vec<&mut u64>;
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct First {
    count: u64,
    text: [[u8; 32]; 2],
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Second {
    #[serde(default = "seven")]
    limit: u64,
    #[serde(alias = "count")]
    raised: u64,
    text: [[u8; 32]; 2],
}

/// Drops version 2's default and alias, even though rows written by version 1 remain.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Third {
    limit: u64,
    raised: u64,
    #[serde(default = "seven")]
    level: u64,
    text: [[u8; 32]; 2],
}

fn seven() -> u64 {
    7
}

macro_rules! rows {
    ($($row:ident $version:literal: $($field:ident)*;)*) => {
        $(impl Row for $row {
            const VERSION: u32 = $version;

            fn fields(&mut self) -> Vec<&mut u64> {
                vec![$(&mut self.$field),*]
            }
        })*
    };
}

rows! { First 1: count; Second 2: raised limit; Third 3: raised limit level; }

impl<R: Row> Service for Rows<R> {
    type Request = Request;
    type Reply = [u64; 5];
    type Event = ();

    const VERSION: u32 = R::VERSION;

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Sums) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: Request, _: &mut Context<'_>) -> [u64; 5] {
        let Request::Raise(first, count) = request else {
            return [0; 5];
        };
        for key in first..first + count {
            let mut row = self.0.get(&key).unwrap_or_default();
            *row.fields()[0] += 1;
            self.0.put(&key, &row);
        }
        [self.0.len(), 0, 0, 0, self.0.size()]
    }

    fn query(&self, _: Request, context: &QueryContext) -> [u64; 5] {
        let mut sums = [self.0.len(), 0, 0, 0, self.0.size()];
        for (_, mut row) in self.0.iter() {
            let known = row.fields().into_iter().take(context.version() as usize);
            for (sum, field) in sums[1..].iter_mut().zip(known) {
                *sum += *field;
            }
        }
        sums
    }
}
