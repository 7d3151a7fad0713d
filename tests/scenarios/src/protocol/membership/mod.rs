//! Forming a cluster, and nodes that join, leave, move or come back.

mod address_changes;
mod amnesia;
mod bootstrap;
mod cluster_identity;
mod disaster_recovery;
mod interrupted_changes;
mod reconfiguration;
mod rejoins;
