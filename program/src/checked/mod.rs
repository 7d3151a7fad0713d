//! Requests of the clients of `demo`, and the check of their history: [`CheckedLoad`].

mod load;
pub(crate) mod recorded;
pub(crate) mod replay;

pub use load::{CheckedClient, CheckedLoad, ClientHistory, Judgement};
