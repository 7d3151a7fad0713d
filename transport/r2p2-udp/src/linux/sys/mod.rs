mod datagrams;
mod options;
mod result;
mod waiting;

pub(crate) use datagrams::{BUFFER_LEN, BufferMeta, RECEIVE_MAX, forbidden_call, receive, send};
pub(crate) use options::{
    enable_gro, enable_timestamps, force_buffer_size, kernel_drops, supports_gso,
};
pub(crate) use waiting::{create_timer, epoll, eventfd, poll, set_timer, unwatch, wait, watch};
