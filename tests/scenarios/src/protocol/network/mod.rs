//! Network limits, overload, and the processes between clients and nodes.

mod backlogs;
mod capacity;
mod congestion;
mod gateway;
mod group_commit;
mod multicast;
mod nat_and_mtu;
mod overload;
pub(crate) mod routers;
