//! Whether the client of a session is compatible with the service version in force:
//! [`Compatibility`] (docs/internals/protocol/sessions.md).
//!
//! The compatibility follows from the client's ClientHello and the descriptors in the log, never
//! from the program of a node. The session table stores no ClientHello, because one may have many
//! kilobytes.

use std::io::{self, Write};

use super::SnapshotError;
use super::fields::{FieldReader, write_u64s};
use crate::mixing::mix;
use crate::service::{ClientHello, Descriptor, Fit};

/// Whether a session's client is compatible with the service version that the cluster currently
/// runs. The default value is that of a client that states neither a service name nor types.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Compatibility {
    verdict: Verdict,
    /// Hash of the service name and message schemas that the client stated when it opened the
    /// session; 0 if it stated no schemas.
    fingerprint: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
#[repr(u8)]
enum Verdict {
    /// The service version that the cluster runs understands every request that the client can
    /// send.
    #[default]
    Covered,
    /// The client is newer than the service version that the cluster runs, and knows enum variants
    /// that this version lacks. The service refuses only the requests that use them.
    Ahead,
    /// The client's message types are incompatible with the active service version, but were
    /// compatible with an earlier one. The service was told about the client's session at that
    /// time.
    Outdated,
    /// The client expects a different service name or incompatible message types, and has done so
    /// since its session began. The service was therefore never told about the session.
    Foreign,
}

/// How the types of requests, replies and events differ between two consecutive versions of the
/// service.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Change {
    /// Both service versions have the same types for requests, replies and events.
    Same,
    /// The new service version has appended variants to an enum in its requests, replies or events.
    Extended,
    /// An enum in the service's requests, replies or events has lost its last variants in the new
    /// version.
    Reduced,
    /// The two service versions are incompatible for clients: the same encoded bytes may mean
    /// something else in the new one.
    Broken,
    /// Only one of the two versions has schemas for its types, so they cannot be compared.
    Unknown,
}

impl Change {
    pub(super) fn between(former: &Descriptor, new: &Descriptor) -> Self {
        let client = former.client_hello();
        match client.fit(new) {
            _ if client == new.client_hello() => Self::Same,
            _ if !former.is_typed() || !new.is_typed() => Self::Unknown,
            Fit::Covered => Self::Extended,
            Fit::Ahead => Self::Reduced,
            Fit::Foreign(_) => Self::Broken,
        }
    }
}

impl Compatibility {
    /// Checks whether a client that opens a session is compatible with `in_force`, the version of
    /// the service that the cluster runs. `client_hello` is the client's encoded description of the
    /// service that it expects. For an incompatible client, also returns a text that states the
    /// difference.
    pub(crate) fn of(client_hello: &[u8], in_force: &Descriptor) -> (Self, Option<String>) {
        if client_hello.is_empty() || mutated!(ClientHelloIgnored) {
            return (Self::default(), None);
        }
        let Some(client_hello) = ClientHello::parse(client_hello) else {
            return (
                Self {
                    verdict: Verdict::Foreign,
                    fingerprint: 0,
                },
                Some("its ClientHello is malformed".into()),
            );
        };
        let fingerprint = if client_hello.is_typed() {
            client_hello.fingerprint()
        } else {
            0
        };
        let (verdict, difference) = match client_hello.fit(in_force) {
            Fit::Covered => (Verdict::Covered, None),
            Fit::Ahead => (Verdict::Ahead, None),
            Fit::Foreign(difference) => (Verdict::Foreign, Some(difference)),
        };
        (
            Self {
                verdict,
                fingerprint,
            },
            difference,
        )
    }

    /// Returns the compatibility of this session's client with the service after an upgrade to the
    /// version `new`. Returns `None` if the stored hash of the client's message types is not enough
    /// to decide. The client must then open a new session, and send its types again in the
    /// handshake (ClientHello).
    pub(super) fn after(self, change: Change, new: &Descriptor) -> Option<Self> {
        // The name of a service never changes.
        if self.fingerprint == 0 || change == Change::Same {
            return Some(self);
        }
        let verdict = match (self.verdict, change) {
            _ if ClientHello::is_of(self.fingerprint, new) => Verdict::Covered,
            (Verdict::Covered, Change::Extended) => Verdict::Covered,
            (Verdict::Covered, Change::Reduced) => Verdict::Ahead,
            (Verdict::Covered, Change::Broken) => Verdict::Outdated,
            _ => return None,
        };
        Some(Self { verdict, ..self })
    }

    /// Whether the client is compatible: its encoded values have the same meaning for the service
    /// version in force.
    #[inline]
    pub(crate) fn fits(self) -> bool {
        matches!(self.verdict, Verdict::Covered | Verdict::Ahead)
    }

    /// Whether the client's request, reply or event types have variants that the cluster's active
    /// service version does not know.
    pub(crate) fn is_ahead(self) -> bool {
        self.verdict == Verdict::Ahead
    }

    /// Whether the session is hidden from the service, because its client has never been compatible
    /// with the service's version.
    pub(super) fn is_hidden(self) -> bool {
        self.verdict == Verdict::Foreign
    }

    /// Hashes this compatibility status together with the session id `client`. The result goes into
    /// the hash of the session table. It is 0 for the default status.
    pub(super) fn hash(self, client: u64) -> u64 {
        if self == Self::default() {
            0
        } else {
            mix(&[7, client, self.verdict as u64, self.fingerprint])
        }
    }

    /// Appends the encoding to `to`: the verdict on the client's compatibility as a `u8`, then the
    /// hash of the client's schemas as a `u64`.
    pub(super) fn write(self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&[self.verdict as u8])?;
        write_u64s(to, [self.fingerprint])
    }

    /// Decodes what [`write`](Self::write) has written. It is safe to call with untrusted input.
    pub(super) fn parse(from: &mut FieldReader<'_>) -> Result<Self, SnapshotError> {
        let verdict = match from.u8()? {
            0 => Verdict::Covered,
            1 => Verdict::Ahead,
            2 => Verdict::Outdated,
            3 => Verdict::Foreign,
            _ => return Err(SnapshotError::Damaged("a session has an unknown verdict")),
        };
        Ok(Self {
            verdict,
            fingerprint: from.u64()?,
        })
    }
}
