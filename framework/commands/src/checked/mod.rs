//! Workloads whose history is verified afterwards.

mod clients;
mod load;
pub(crate) mod recorded;
pub(crate) mod replay;

pub use clients::{Clients, Crashes, Gap, Plan, Record, RoundProgress};
pub use load::{CheckedClient, CheckedLoad, ClientHistory, Judgement};
