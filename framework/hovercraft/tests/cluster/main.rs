//! In-process clusters, with real threads, loopback sockets and clients.

#[cfg(not(loom))]
mod calls;
mod failover;
#[cfg(not(loom))]
mod feeds;
mod forwarders;
mod harness;
mod hung_calls;
mod ledger;
mod local_reads;
#[cfg(not(loom))]
mod methods;
mod requests;
mod restarts;
mod rollback;
#[cfg(not(loom))]
mod signatures;
mod slow_reads;
mod start_errors;
#[cfg(not(loom))]
mod subscriptions;
mod supervision;
#[cfg(not(loom))]
mod tasks;
mod testing;
mod workers;
