//! Observation and diagnosis of a running cluster, for `status`, `top` and `doctor`.
//!
//! An [`Observer`] asks all nodes for their reports. Two rounds of reports make an [`Interval`],
//! and [`diagnose`] names what is wrong in it. Each finding has an entry in
//! `docs/operations/runbook.md`, and each that the metrics show has an alert of the same name in
//! `deploy/prometheus/alerts.yml`.

mod diagnosis;
mod finding;
mod interval;
mod observer;
mod outage;

pub use diagnosis::{OVERLOADED, diagnose};
pub(crate) use diagnosis::{
    SYNC_MAX, is_nearly_full, missing_room, other_group, overload_of, quota_too_large,
    two_clusters, unsafe_rollback,
};
pub use finding::{Finding, Severity};
pub use interval::{Activity, Interval};
pub use observer::Observer;
pub(crate) use observer::roles;
pub(crate) use outage::outage;
