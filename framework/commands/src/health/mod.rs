//! Observes and diagnoses a running cluster, for `status`, `top` and `doctor`.
//!
//! An [`Observer`] collects reports from all nodes. Two rounds of reports form an [`Interval`],
//! which [`diagnose`] turns into findings. Each finding has an entry in
//! `docs/operations/runbook.md` and, if metrics can detect it, an alert of the same name in
//! `deploy/prometheus/alerts.yml`.

mod diagnosis;
mod finding;
mod interval;
mod observer;
mod outage;

pub use diagnosis::{OVERLOADED, diagnose};
pub(crate) use diagnosis::{
    SYNC_MAX, is_nearly_full, low_disk_space, other_group, overload_of, quota_too_large,
    two_clusters, unsafe_rollback,
};
pub use finding::{Finding, Severity};
pub use interval::{Activity, Interval};
pub use observer::Observer;
pub(crate) use observer::roles;
pub(crate) use outage::outage;
