//! The type-erased interface through which the server calls a service.

use hovercraft_program::any_app::Codec;

/// The service that a server offers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Api {
    /// Name of the service.
    pub(crate) name: &'static str,
    /// One line about it, for the OpenAPI description.
    pub(crate) about: &'static str,
    /// The form of its requests and replies.
    pub(crate) codec: &'static Codec,
}
