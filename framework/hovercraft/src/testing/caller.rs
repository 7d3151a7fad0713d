//! The credentials of a client in a test: [`Caller`].

use hovercraft_core::log::entry::RequestHead;

/// How a client of a [`Harness`](super::Harness) authenticates, for tests of access control.
///
/// The default is an ordinary application: it has client key 1000, may write, is not an operator,
/// and has a session that the service sees.
///
/// ```
/// use hovercraft::testing::Caller;
///
/// let auditor = Caller::default().key(7).read_only();
/// let web_user = Caller::default().anonymous();
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[must_use]
pub struct Caller {
    key: u32,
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
    /// Sets the number that [`client_key`](crate::QueryContext::client_key) returns. Idempotency
    /// keys belong to it.
    ///
    /// 0 stands for a cluster without keys, in which every client is an operator.
    pub const fn key(self, number: u32) -> Self {
        Self {
            key: number,
            ..self
        }
    }

    /// Permits only reads, like `key client --read`. A write is refused before it reaches the
    /// service.
    pub const fn read_only(self) -> Self {
        Self {
            permission: Permission::Read,
            ..self
        }
    }

    /// Makes [`is_operator`](crate::QueryContext::is_operator) true, like `key client --operate`.
    pub const fn operator(self) -> Self {
        Self {
            permission: Permission::Operate,
            ..self
        }
    }

    /// Hides the session from the service, as for an HTTP call outside of a session.
    /// [`client`](crate::QueryContext::client) is then `None`, no session callback runs, and no
    /// event arrives.
    pub const fn anonymous(self) -> Self {
        Self {
            is_anonymous: true,
            ..self
        }
    }

    pub(super) const fn is_anonymous(self) -> bool {
        self.is_anonymous
    }

    /// Returns the part of a request that a node derives from the client's key.
    pub(super) fn request_head(self) -> RequestHead {
        RequestHead {
            key: self.key,
            only_reads: self.permission == Permission::Read,
            operates: self.permission == Permission::Operate,
            ..RequestHead::NONE
        }
    }
}
