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
mod probe;

pub use diagnosis::{OVERLOADED, diagnose};
pub(crate) use diagnosis::{
    SYNC_LATENCY_MAX, check_disk_shortage, check_group, check_node_overload, check_quota_fits_disk,
    check_rollback_safety, check_single_cluster, is_nearly_full,
};
pub use finding::{Finding, Severity};
pub use interval::{Activity, Interval, RoleActivity};
pub use observer::Observer;
pub(crate) use observer::configured_roles;
pub(crate) use outage::outage;
pub use probe::Listening;
pub(crate) use probe::{UNREADABLE_REMEDY, describe_listening, listening_members};
