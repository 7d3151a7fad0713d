use r2p2::wire::ClientKey;

/// The [`client_key`](crate::QueryContext::client_key) of everyone who uses the cluster's own key
/// file. No name has this number.
pub const CLUSTER_KEY: u64 = ClientKey::OWNER;

/// Returns the [`client_key`](crate::QueryContext::client_key) of the client whose key was created
/// with `hovercraft key client NAME`.
///
/// The number is the first eight bytes of the name's SHA-256 hash, big-endian. It's the same in
/// every cluster and release, so a service can compute it while it executes a request, or store it.
/// Knowing the number doesn't let anyone act as that client.
///
/// ```
/// use hovercraft::{QueryContext, client_key_of};
///
/// fn may_acknowledge(context: &QueryContext) -> bool {
///     context.client_key() == Some(client_key_of("mailer"))
/// }
///
/// assert_eq!(client_key_of("alice"), 0x2bd8_06c9_7f0e_00af);
/// ```
#[must_use]
pub fn client_key_of(name: &str) -> u64 {
    hovercraft_config::keys::client_number(name)
}
