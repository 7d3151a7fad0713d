//! The commands that have heavy dependencies. Each exists with the feature of its name.

#[cfg(feature = "http")]
pub(crate) mod http;
#[cfg(feature = "sim")]
pub(crate) mod sim;
#[cfg(feature = "top")]
pub(crate) mod top;
