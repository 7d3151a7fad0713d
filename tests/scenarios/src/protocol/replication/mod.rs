//! A request's path through the log: ordering, bodies, commits and replies.

mod aggregator;
mod bodies;
mod flow_control;
mod messages;
mod normal_operation;
mod packets;
mod single_writes;
mod transfers;
