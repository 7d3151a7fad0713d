//! The reasons with which the applier refuses a request without calling the service (protocol.md
//! §3.3).
//!
//! A refusal is cached and hashed like a reply. So these texts depend only on replicated state,
//! and changing one makes replicas with different programs diverge.

use crate::service::Descriptor;
use crate::session::Compatibility;

/// Start of the reason with which a node refuses a write of a client whose key lacks that right.
pub const ONLY_READS: &str = "the key of this client permits only reads";

/// Reason for a request on which the leader's service has panicked before it was ordered.
pub(super) const OF_PANIC: &str =
    "the service has panicked when it decoded or classified this request; the log of the leader has the message";

/// Maximum length in bytes of the rejection text in the reply to a ClientHello (the request that
/// opens a session).
const REJECTION_LEN_MAX: usize = 1024;

/// Number of bytes by which the reply to a ClientHello may be longer than the ClientHello. The
/// client need not have proved its address, so the reply must not amplify its request much.
const REJECTION_EXCESS_MAX: usize = 256;

/// Returns the refusal text for a request that is not a read, from a client whose key permits only
/// reads.
pub(super) fn of_reader(compatibility: Compatibility, in_force: &Descriptor) -> String {
    if !compatibility.is_ahead() {
        return format!("{ONLY_READS}, and the service does not take this request for a read");
    }
    format!(
        "{}, which does not know this request as a read; if it is a newer read, repeat it after the upgrade, and if \
         it is a write, use a key that permits more than reads",
        cluster_runs(in_force)
    )
}

/// Returns the refusal text for each request of a client that is incompatible with the active
/// version of the service.
pub(super) fn of_incompatibility(in_force: &Descriptor) -> String {
    format!("{}; use a client that was built for that", cluster_runs(in_force))
}

/// Returns the refusal text for an incompatible client, including the `difference` between client
/// and service. It is truncated for the reply to a ClientHello of `len` bytes. The client reports
/// it instead of the text of [`of_incompatibility`].
pub(super) fn of_client_hello(len: usize, difference: &str, in_force: &Descriptor) -> String {
    let mut reason = format!("{}. The difference: {difference}", of_incompatibility(in_force));
    let len_max = (len + REJECTION_EXCESS_MAX).min(REJECTION_LEN_MAX);
    reason.truncate((0..=len_max).rfind(|at| reason.is_char_boundary(*at)).unwrap_or(0));
    reason
}

fn cluster_runs(in_force: &Descriptor) -> String {
    match in_force.version() {
        // Mode `unreplicated` has no log that states a version.
        0 => format!("the node runs the service `{}`", in_force.name()),
        version => format!("the cluster runs version {version} of the service `{}`", in_force.name()),
    }
}
