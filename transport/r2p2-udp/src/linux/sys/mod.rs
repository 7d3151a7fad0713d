//! Safe wrappers of the system calls.

mod datagrams;
mod options;
mod result;
mod waiting;

pub(crate) use datagrams::{BUFFER_LEN, Head, RECEIVE_MAX, forbidden_call, receive, send};
pub(crate) use options::{
    can_cut_runs, force_buffer_size, kernel_drops, receive_runs, stamp_arrivals,
};
pub(crate) use waiting::{epoll, event_file, poll, set_timer, timer, unwatch, wait, watch};
