use std::sync::Arc;

use bytes::Bytes;

use crate::service::Descriptor;

/// Distinguishes a report from a protobuf refusal.
const REPORT_PREFIX: u8 = 0xfe;

/// The service that a group runs, according to the responding node's latest settings.
///
/// The report can span many packets, so the query requires operator permission, like `status`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServiceReport {
    /// The active service, or `None` if the log has no settings entry yet.
    pub active: Option<Arc<Descriptor>>,
}

impl ServiceReport {
    /// Encodes the report as 0xfe, followed by [`Descriptor::emit`] if there is a service.
    pub fn encode(&self) -> Bytes {
        [REPORT_PREFIX]
            .into_iter()
            .chain(self.active.iter().flat_map(|service| service.emit()))
            .collect()
    }

    /// Decodes a report.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let active = match bytes.strip_prefix(&[REPORT_PREFIX])? {
            [] => None,
            descriptor => Some(Arc::new(Descriptor::parse(descriptor)?)),
        };
        Some(Self { active })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::{AdminReply, RefusalReason};

    #[test]
    fn a_report_is_decoded_unchanged_and_differs_from_a_refusal() {
        for in_force in [None, Some(Arc::new(Descriptor::bytewise("jobs", 2)))] {
            let report = ServiceReport { active: in_force };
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
