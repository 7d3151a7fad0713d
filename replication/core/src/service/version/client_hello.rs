//! The service that a client expects: [`ClientHello`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::descriptor::MESSAGES;
use super::{DESCRIPTOR_LEN_MAX, Descriptor, Schemas};
use crate::mixing::mix_bytes;
use crate::service::schema::{Schema, compare};
use crate::service::{Service, decode, encode};

/// Maximum number of characters in the text of [`Fit::Foreign`]. The text repeats names that a
/// client has chosen.
const DIFFERENCE_LEN_MAX: usize = 300;

/// The name of the service that a client expects, and the schemas of its requests, replies and
/// events. A client may leave out either. The default states nothing, and is compatible with every
/// service.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClientHello {
    name: Option<String>,
    messages: Option<[Schema; 3]>,
}

/// How compatible a client's request, reply and event types are with the version of the service
/// that the cluster currently executes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fit {
    /// The service version that the cluster runs knows every request, reply and event that the
    /// client knows.
    Covered,
    /// The client knows additional variants at the end of an enum. All other values mean the same
    /// to the client and the service.
    Ahead,
    /// The client is incompatible: the same bytes may mean something else to the service. The text
    /// states the first difference.
    Foreign(String),
}

impl ClientHello {
    pub(super) fn new(messages: Option<[Schema; 3]>) -> Self {
        Self {
            name: None,
            messages,
        }
    }

    /// Returns the ClientHello with which a client of the service `S` opens a session. It describes
    /// the request, reply and event types of `S`.
    ///
    /// # Errors
    /// A sentence that names a type of `S` that cannot be encoded.
    pub fn of<S: Service>() -> Result<Self, String> {
        Ok(Self::new(Some(Schemas::of::<S>()?.messages().clone())))
    }

    /// Returns this ClientHello with `name` as the name of the service that the client expects.
    #[must_use]
    pub fn named(self, name: &str) -> Self {
        Self {
            name: Some(name.to_owned()),
            ..self
        }
    }

    /// Whether the client has stated the schemas of its types. If not, its compatibility is the
    /// same for all service versions.
    pub fn is_typed(&self) -> bool {
        self.messages.is_some()
    }

    /// Checks whether the client is compatible with `in_force`, the version of the service that the
    /// cluster currently runs.
    ///
    /// A [`StateMachine`](crate::StateMachine) encodes its messages itself, and has no schemas for
    /// them. A client that states message schemas is compatible with such a service only if the
    /// client also states the service's name.
    pub fn fit(&self, in_force: &Descriptor) -> Fit {
        let foreign = |difference: String| {
            Fit::Foreign(difference.chars().take(DIFFERENCE_LEN_MAX).collect())
        };
        if let Some(name) = self.name.as_ref().filter(|name| *name != in_force.name()) {
            return foreign(format!("the client is one of the service `{name}`"));
        }
        let (ours, theirs) = match (&self.messages, in_force.schemas()) {
            (Some(ours), Some(theirs)) => (ours, theirs.messages()),
            (Some(_), None) if self.name.is_none() => {
                return foreign(
                    "the client sends values, and the service has an encoding of its own"
                        .to_owned(),
                );
            }
            _ => return Fit::Covered,
        };
        let mut fit = Fit::Covered;
        for ((role, rules), (ours, theirs)) in MESSAGES.into_iter().zip(ours.iter().zip(theirs)) {
            match compare(ours, theirs, rules) {
                Ok(mapping) if mapping.removed().is_some() => fit = Fit::Ahead,
                Ok(_) => {}
                Err(difference) => {
                    // The advice behind the semicolon is for the author of the service.
                    let difference = difference.split(';').next().unwrap_or_default();
                    return foreign(format!(
                        "from the {role} of the client to those of the service, {difference}"
                    ));
                }
            }
        }
        fit
    }

    /// Returns a hash of the service name and the message schemas that the client expects.
    pub fn fingerprint(&self) -> u64 {
        mix_bytes(&self.emit())
    }

    /// Returns whether a client uses exactly the request, reply and event types of the service
    /// version `descriptor`. `fingerprint` is the hash of the client's ClientHello, the message
    /// that describes those types. The ClientHello may include the service's name or omit it.
    pub fn is_of(fingerprint: u64, descriptor: &Descriptor) -> bool {
        let named = descriptor.client_hello();
        named.fingerprint() == fingerprint
            || Self {
                name: None,
                ..named
            }
            .fingerprint()
                == fingerprint
    }

    /// Encodes the ClientHello with postcard. The default value, which states nothing, is encoded
    /// as zero bytes.
    pub fn emit(&self) -> Bytes {
        if *self == Self::default() {
            Bytes::new()
        } else {
            encode(self)
        }
    }

    /// Decodes a ClientHello; `None` if the bytes are malformed or too long. It is safe to call
    /// with untrusted input.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        match bytes.len() {
            0 => Some(Self::default()),
            1..=DESCRIPTOR_LEN_MAX => decode(bytes).ok(),
            _ => None,
        }
    }
}
