use hovercraft_core::log::entry::{Credential, RequestHead};
use r2p2::wire::ClientKey;

/// The credentials of a [`Harness`](super::Harness) client, for testing access control.
///
/// The default is an ordinary application. It has client key 1000, may write, isn't an operator,
/// and has a session that is visible to the service.
///
/// ```
/// use hovercraft::client_key_of;
/// use hovercraft::testing::Caller;
///
/// let auditor = Caller::default().key(client_key_of("auditor")).read_only();
/// let web_user = Caller::default().anonymous();
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[must_use]
pub struct Caller {
    key: u64,
    permission: Permission,
    is_anonymous: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Permission {
    Read,
    Write,
    Operate,
}

impl Default for Caller {
    fn default() -> Self {
        Self {
            key: 1000,
            permission: Permission::Write,
            is_anonymous: false,
        }
    }
}

impl Caller {
    /// Sets the number that [`client_key`](crate::QueryContext::client_key) returns, which also
    /// scopes idempotency keys. [`client_key_of`](crate::client_key_of) computes it from a name.
    ///
    /// Use 0 to model a cluster without keys, where every client is an operator.
    pub const fn key(self, number: u64) -> Self {
        Self {
            key: number,
            ..self
        }
    }

    /// Allows only reads, like `key client --read`. Writes are refused before they reach the
    /// service.
    pub const fn read_only(self) -> Self {
        Self {
            permission: Permission::Read,
            ..self
        }
    }

    /// Makes [`is_operator`](crate::QueryContext::is_operator) return `true`, like
    /// `key client --operate`.
    pub const fn operator(self) -> Self {
        Self {
            permission: Permission::Operate,
            ..self
        }
    }

    /// Hides the session from the service, as for an HTTP call made outside a session.
    ///
    /// [`client`](crate::QueryContext::client) then returns `None`, no session callbacks run, and
    /// no events are delivered.
    pub const fn anonymous(self) -> Self {
        Self {
            is_anonymous: true,
            ..self
        }
    }

    pub(super) const fn is_anonymous(self) -> bool {
        self.is_anonymous
    }

    pub(super) fn request_head(self) -> RequestHead {
        let rights = match self.permission {
            Permission::Read => 0,
            Permission::Write => ClientKey::WRITE,
            Permission::Operate => ClientKey::WRITE | ClientKey::OPERATE,
        };
        RequestHead {
            key: self.key,
            credential: Credential::new(0, rights),
            ..RequestHead::NONE
        }
    }
}
