//! The reasons with which the applier refuses a request without calling the service
//! (docs/internals/protocol/sessions.md).
//!
//! A refusal is cached and hashed like a reply. So these texts depend only on replicated state, and
//! changing one makes replicas with different programs diverge.

use crate::reasons::{ONLY_READS, OVER_QUOTA};
use crate::service::Descriptor;
use crate::session::Compatibility;

/// Error text for a request that made the service panic on the leader, while it was decoded or
/// classified as a read or write.
pub(super) const OF_PANIC: &str = "the service has panicked when it decoded or classified this \
                                   request; the log of the leader has the message";

/// Maximum length in bytes of the rejection text in the reply to a ClientHello (the request that
/// opens a session).
const REJECTION_LEN_MAX: usize = 1024;

/// Number of bytes by which the reply to a ClientHello may be longer than the ClientHello. The
/// client need not have proved its address, so the reply must not amplify its request much.
const REJECTION_EXCESS_MAX: usize = 256;

/// Returns the error text for a client with read-only rights that has sent a request which the
/// service does not classify as a read. `in_force` is the service version that the cluster runs. A
/// different text is returned if `compatibility` shows that the client has request types unknown to
/// that version.
pub(super) fn of_reader(compatibility: Compatibility, in_force: &Descriptor) -> String {
    if !compatibility.is_ahead() {
        return format!("{ONLY_READS}, and the service does not take this request for a read");
    }
    format!(
        "{}, which does not know this request as a read; if it is a newer read, repeat it after \
         the upgrade, and if it is a write, use a key that permits more than reads",
        cluster_runs(in_force)
    )
}

pub(super) fn of_quota(bytes: u64) -> String {
    format!(
        "{OVER_QUOTA} of {bytes} bytes; delete data, or raise the quota with larger disks or \
         `cluster quota`"
    )
}

/// Returns the error text with which a node refuses the requests of an incompatible client. The
/// text names `in_force`, the service version that the cluster runs.
pub(super) fn of_incompatibility(in_force: &Descriptor) -> String {
    format!(
        "{}; use a client that was built for that",
        cluster_runs(in_force)
    )
}

/// Returns the text that tells a client why it is incompatible with the running service version
/// `in_force`. It is the text of [`of_incompatibility`] followed by `difference`, and the client
/// reports it in place of that shorter text.
///
/// It is truncated to a limit that depends on `len`, the length of the client's handshake message
/// (ClientHello).
pub(super) fn of_client_hello(len: usize, difference: &str, in_force: &Descriptor) -> String {
    let mut reason = format!(
        "{}. The difference: {difference}",
        of_incompatibility(in_force)
    );
    let len_max = (len + REJECTION_EXCESS_MAX).min(REJECTION_LEN_MAX);
    reason.truncate(
        (0..=len_max)
            .rfind(|at| reason.is_char_boundary(*at))
            .unwrap_or(0),
    );
    reason
}

fn cluster_runs(in_force: &Descriptor) -> String {
    match in_force.version() {
        // Mode `unreplicated` has no log that states a version.
        0 => format!("the node runs the service `{}`", in_force.name()),
        version => format!(
            "the cluster runs version {version} of the service `{}`",
            in_force.name()
        ),
    }
}
