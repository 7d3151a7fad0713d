pub(super) mod handle;
mod host;
pub(super) mod hosts;
