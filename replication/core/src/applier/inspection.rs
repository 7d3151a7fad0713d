//! Lets operators see the service's data, and what its callbacks have done.

use bytes::Bytes;
use r2p2::Address;
use r2p2::server::write_response;
use r2p2::wire::Extensions;

use super::{Applier, Effect, Transmit};
use crate::panics::catch;
use crate::service::data::{Data, DataQuery, DataReport, Detail};
use crate::service::trail::Trail;
use crate::service::{Caller, DESCRIPTOR_LEN_MAX};

/// Every operator can receive a reply as large as a descriptor. This leaves space for the framing
/// of 1,000 rows, and for the next key.
const ROW_BYTES_MAX: usize = DESCRIPTOR_LEN_MAX - (8 << 10);

/// A query for data, and how to address its reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Inspection {
    pub(crate) query: DataQuery,
    pub(crate) reply_to: AdminReplyTo,
}

/// Where an admin reply goes, and what its header says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct AdminReplyTo {
    pub(crate) address: Address,
    pub(crate) rid: u16,
    pub(crate) extensions: Extensions,
    pub(crate) packet_max: usize,
}

impl AdminReplyTo {
    pub(crate) fn send(self, body: &[u8], send: &mut dyn FnMut(Bytes)) {
        let written = write_response(
            self.rid,
            self.extensions,
            body,
            self.packet_max,
            &mut |packet| send(packet),
        );
        verify!(written.is_ok(), "admin replies fit in an R2P2 message");
    }
}

impl Applier {
    /// Returns the callbacks and events since the last call. The first call starts the recording.
    pub fn take_trail(&mut self) -> Trail {
        self.replicated.take_trail()
    }

    /// Returns the service's tables and fields.
    pub fn data(&self, detail: Detail) -> Result<Data<'_>, String> {
        let context = self.context_of(Caller::OPERATOR);
        self.replicated.service().data(detail, &context)
    }

    /// Answers `query` with rows that have at most `bytes_max` bytes together.
    pub fn query_data(&self, query: &DataQuery, bytes_max: usize) -> DataReport {
        let answer = catch(|| self.data(Detail::Tables)?.answer(query, bytes_max));
        let report = answer.flatten().unwrap_or_else(|why| DataReport {
            error: Some(why),
            ..DataReport::default()
        });
        DataReport {
            index: self.applied(),
            ..report
        }
    }

    #[cold]
    pub(super) fn inspect(&mut self, inspection: Inspection, send: &mut Transmit<'_>) -> Effect {
        let Inspection { query, reply_to } = inspection;
        let report = self.query_data(&query, ROW_BYTES_MAX);
        let mut reply = report.emit();
        if reply.len() > DESCRIPTOR_LEN_MAX {
            let error = Some("the answer is too large for a node; use `data export`".to_owned());
            reply = DataReport {
                error,
                index: report.index,
                ..DataReport::default()
            }
            .emit();
        }

        let to = reply_to.address;
        reply_to.send(&reply, &mut |packet| send(to, packet));
        Effect::ReadLocally
    }
}
