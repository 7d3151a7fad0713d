//! What the clients of `demo` send, and whether their history is correct: [`CheckedLoad`].

mod load;
pub(crate) mod recorded;
pub(crate) mod replay;

pub use load::{CheckedClient, CheckedLoad, ClientHistory, Judgement};
