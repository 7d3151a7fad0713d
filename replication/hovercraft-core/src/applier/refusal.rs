//! The reasons with which the applier refuses a request without calling the service (protocol.md
//! §3.3).
//!
//! A refusal is cached and hashed like a reply. So these texts depend only on replicated state,
//! and changing one makes replicas with different programs diverge.

/// Start of the reason with which a node refuses a write of a client whose key lacks that right.
pub const ONLY_READS: &str = "the key of this client permits only reads";

/// Reason for a request that is no read, from a client whose key permits only reads.
pub(super) fn of_reader() -> String {
    format!("{ONLY_READS}, and the service does not take this request for a read")
}
