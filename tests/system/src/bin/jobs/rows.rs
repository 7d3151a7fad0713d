//! Three versions of a service with a large table. The second and the third each add a field to its
//! rows.

use hovercraft::{Class, Context, QueryContext, Service, Table};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The state, with the rows of one version.
#[derive(Default, Serialize, Deserialize)]
#[serde(bound = "R: Row")]
pub(super) struct Rows<R>(Table<u32, R>);

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Raises the counters of so many rows from a key on.
    Raise(u32, u32),
    /// Returns the number of rows, the sums of their three fields, and the size of the table.
    Sums,
}

pub(super) trait Row: Default + Serialize + DeserializeOwned + Send + 'static {
    const VERSION: u32;

    /// The counter, and the new fields that this type has.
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

/// Has dropped the default and the alias of the second version, although rows of the first are
/// left.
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
            sums[1..]
                .iter_mut()
                .zip(known)
                .for_each(|(sum, field)| *sum += *field);
        }
        sums
    }
}
