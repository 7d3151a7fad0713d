//! The reply about the service that a group executes.

use std::sync::Arc;

use bytes::Bytes;

use crate::service::Descriptor;

/// First byte of a report. It differs from that of a refusal, which is protobuf.
const MARK: u8 = 0xfe;

/// Describes the service that a group executes, according to the latest cluster settings that the
/// replying node knows.
///
/// A report can have many packets. So, like a status request, the request needs a key with the
/// right to operate the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServiceReport {
    /// Name, version and schemas of the active service; `None` if the node's log has no settings
    /// entry yet.
    pub in_force: Option<Arc<Descriptor>>,
}

impl ServiceReport {
    /// Encodes the report: the byte 0xfe, and [`Descriptor::emit`] if there is a service.
    pub fn encode(&self) -> Bytes {
        [MARK]
            .into_iter()
            .chain(self.in_force.iter().flat_map(|service| service.emit()))
            .collect()
    }

    /// Decodes a report from arbitrary bytes. Returns `None` if they are not a valid report.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let in_force = match bytes.strip_prefix(&[MARK])? {
            [] => None,
            descriptor => Some(Arc::new(Descriptor::parse(descriptor)?)),
        };
        Some(Self { in_force })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::{AdminReply, RefusalReason};

    #[test]
    fn a_report_is_decoded_unchanged_and_differs_from_a_refusal() {
        for in_force in [None, Some(Arc::new(Descriptor::bytewise("jobs", 2)))] {
            let report = ServiceReport { in_force };
            assert_eq!(AdminReply::decode(&report.encode()), None);
            assert_eq!(ServiceReport::decode(&report.encode()), Some(report));
        }
        assert_eq!(
            ServiceReport::decode(
                &AdminReply::refused(RefusalReason::InvalidCommand, "no").encode()
            ),
            None
        );
    }
}
