use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::descriptor::MESSAGE_KINDS;
use super::{DESCRIPTOR_LEN_MAX, Descriptor, Schemas};
use crate::mixing::mix_bytes;
use crate::service::schema::{Schema, compare};
use crate::service::{Service, decode, encode};

/// Limits the characters in [`Fit::Foreign`], which echoes names chosen by the client.
const DIFFERENCE_LEN_MAX: usize = 300;

/// The service name and message schemas that a client expects.
///
/// Both are optional. The default states neither, and is compatible with every service.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClientHello {
    name: Option<String>,
    messages: Option<[Schema; 3]>,
}

/// How compatible a client's message types are with the active version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fit {
    /// The active version knows every request, reply and event that the client does.
    Covered,
    /// The client knows extra variants or marked fields, but all other values mean the same to
    /// both.
    Ahead,
    /// The same bytes may mean something else to the service. Holds the first difference.
    Foreign(String),
}

impl ClientHello {
    /// The flag says that the client [reads trailers](Self::reads_trailers).
    pub(super) fn new(messages: Option<&[Schema; 3]>) -> Self {
        let flag = |[requests, replies, events]: [Schema; 3]| [requests.flagged(), replies, events];
        Self {
            name: None,
            messages: messages.cloned().map(flag),
        }
    }

    /// Returns the hello of a client that was built with release 0.1 and the types of `descriptor`.
    #[doc(hidden)]
    pub fn of_release_0_1(descriptor: &Descriptor) -> Self {
        Self {
            name: Some(descriptor.name().to_owned()),
            messages: descriptor.schemas().map(|it| it.messages().clone()),
        }
    }

    /// Describes the message types of `S`, or names one that can't be encoded.
    pub fn of<S: Service>() -> Result<Self, String> {
        Ok(Self::new(Some(Schemas::of::<S>()?.messages())))
    }

    /// Sets the name of the expected service.
    #[must_use]
    pub fn named(self, name: &str) -> Self {
        Self {
            name: Some(name.to_owned()),
            ..self
        }
    }

    /// Returns whether the client stated its schemas. If not, its compatibility doesn't depend on
    /// the version.
    pub fn is_typed(&self) -> bool {
        self.messages.is_some()
    }

    /// Whether the client skips marked fields that it doesn't know. Those of release 0.1 don't.
    pub(crate) fn reads_trailers(&self) -> bool {
        let messages = self.messages.as_ref();
        messages.is_some_and(|[requests, ..]| requests.is_flagged())
    }

    /// Like [`fit`](Self::fit), for the verdict on a session, which all nodes must agree on.
    #[doc(hidden)]
    pub fn fit_of_session(&self, active: &Descriptor) -> Fit {
        if !active.may_run_on_release_0_1() {
            return self.fit(active);
        }
        let unmarked = Self {
            name: self.name.clone(),
            messages: self
                .messages
                .clone()
                .map(|it| it.map(Schema::without_marks)),
        };
        unmarked.fit(active)
    }

    /// Checks the client against the `active` version.
    ///
    /// A [`StateMachine`](crate::StateMachine) has no schemas, so a client that states some is only
    /// compatible with it if it also states the service's name.
    pub fn fit(&self, active: &Descriptor) -> Fit {
        let foreign = |difference: String| {
            Fit::Foreign(difference.chars().take(DIFFERENCE_LEN_MAX).collect())
        };
        if let Some(name) = &self.name
            && name != active.name()
        {
            return foreign(format!("this client is for the service `{name}`"));
        }

        let (client_schemas, service_schemas) = match (&self.messages, active.schemas()) {
            (Some(client), Some(service)) => (client, service.messages()),
            (Some(_), None) if self.name.is_none() => {
                return foreign(
                    "the client sends values, and the service has an encoding of its own"
                        .to_owned(),
                );
            }
            _ => return Fit::Covered,
        };

        let mut fit = Fit::Covered;
        let schema_pairs = client_schemas.iter().zip(service_schemas);
        for ((role, rules), (client, service)) in MESSAGE_KINDS.into_iter().zip(schema_pairs) {
            match compare(client, service, rules) {
                Ok(mapping) if mapping.removed().is_some() => fit = Fit::Ahead,
                Ok(_) => {}
                Err(difference) => {
                    let difference = difference.to_string();
                    // Drop the advice after the semicolon, which is for the service's author.
                    let difference = difference.split(';').next().unwrap_or_default();
                    return foreign(format!(
                        "from the {role} of the client to those of the service, {difference}"
                    ));
                }
            }
        }

        if !self.reads_trailers()
            && let Some(field) = active.field_in_trailer()
        {
            return foreign(format!(
                "a client built with HovercRaft 0.1 cannot skip the new field `{field}`. Build it \
                 with a later release"
            ));
        }
        fit
    }

    /// Returns a hash of the name and schemas.
    pub fn fingerprint(&self) -> u64 {
        mix_bytes(&self.emit())
    }

    /// Returns whether `fingerprint` is that of a client with exactly the message types of
    /// `descriptor`, with or without its name.
    pub fn is_of(fingerprint: u64, descriptor: &Descriptor) -> bool {
        Self::of_release_0_1(descriptor).has_fingerprint(fingerprint)
            || (!descriptor.may_run_on_release_0_1()
                && descriptor.client_hello().has_fingerprint(fingerprint))
    }

    /// Returns whether `fingerprint` is that of this hello, with or without its name.
    pub(crate) fn has_fingerprint(self, fingerprint: u64) -> bool {
        self.fingerprint() == fingerprint
            || Self { name: None, ..self }.fingerprint() == fingerprint
    }

    /// Encodes this with postcard. The default value encodes to no bytes.
    pub fn emit(&self) -> Bytes {
        if *self == Self::default() {
            Bytes::new()
        } else {
            encode(self)
        }
    }

    /// Decodes untrusted bytes, returning `None` if they are malformed or too large.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        match bytes.len() {
            0 => Some(Self::default()),
            1..=DESCRIPTOR_LEN_MAX => decode(bytes).ok(),
            _ => None,
        }
    }
}
