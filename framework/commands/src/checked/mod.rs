//! Load whose history is checked afterwards. A [`CheckedLoad`] draws the requests and judges the
//! replies. [`Clients`] send them, for `demo`, the system tests and chaos.

mod clients;
mod load;
pub(crate) mod recorded;
pub(crate) mod replay;

pub use clients::{Clients, Gap, Plan, Progress, Record};
pub use load::{CheckedClient, CheckedLoad, ClientHistory, Judgement};
