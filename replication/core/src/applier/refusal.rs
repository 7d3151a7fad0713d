//! Error texts for requests that are refused without calling the service.
//!
//! Refusals are cached and hashed like replies, so they must depend only on replicated state.
//! Changing a text makes replicas with different builds diverge.

use crate::reasons::{OVER_QUOTA, READ_ONLY_KEY};
use crate::service::Descriptor;
use crate::session::Compatibility;

pub(super) const CLASSIFY_PANICKED: &str =
    "the service panicked while decoding or classifying this request; see the leader's log";

const REJECTION_LEN_MAX: usize = 1024;

/// How much larger than a ClientHello its reply may be. Limits amplification, because the client's
/// address may be unverified.
const REJECTION_EXCESS_MAX: usize = 256;

pub(super) fn read_only_key(compatibility: Compatibility, active: &Descriptor) -> String {
    if !compatibility.is_ahead() {
        return format!(
            "{READ_ONLY_KEY}, and the service does not classify this request as a read"
        );
    }
    format!(
        "{}, which does not know this request as a read; if it is a newer read, repeat it after \
         the upgrade, and if it is a write, use a key that permits more than reads",
        describe_active_service(active)
    )
}

pub(super) fn over_quota(bytes: u64) -> String {
    format!(
        "{OVER_QUOTA} of {bytes} bytes; delete data, or raise the quota with larger disks or \
         `cluster quota`"
    )
}

pub(super) fn incompatible_client(active: &Descriptor) -> String {
    format!(
        "{}; use a client built for it",
        describe_active_service(active)
    )
}

/// Adds as much of the `difference` as the reply to a ClientHello of `hello_len` bytes may hold.
pub(super) fn incompatible_client_hello(
    hello_len: usize,
    difference: &str,
    active: &Descriptor,
) -> String {
    let mut reason = format!("{}. Difference: {difference}", incompatible_client(active));

    let len_max = (hello_len + REJECTION_EXCESS_MAX).min(REJECTION_LEN_MAX);
    reason.truncate(reason.floor_char_boundary(len_max));
    reason
}

fn describe_active_service(active: &Descriptor) -> String {
    match active.version() {
        // In `unreplicated` mode there is no log to set a version.
        0 => format!("the node runs the service `{}`", active.name()),
        version => format!(
            "the cluster runs version {version} of the service `{}`",
            active.name()
        ),
    }
}
