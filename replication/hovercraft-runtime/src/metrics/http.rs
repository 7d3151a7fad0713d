//! A minimal form of HTTP: one request per connection, with a limit on its length.

use r2p2_seal::is_equal;

/// Maximum length of a request in bytes.
pub(super) const REQUEST_MAX: usize = 8 << 10;
/// Maximum number of header fields in a request.
const FIELDS_MAX: usize = 64;

/// A request to the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Request {
    /// `GET /metrics`
    Metrics,
    /// `GET /livez`: whether the process responds.
    Live,
    /// `GET /readyz`: whether it takes its full part in the group.
    Ready,
    /// `/metrics` without the token that this address demands.
    Unauthorized,
    OtherPath,
    OtherMethod,
    TooLong,
    Invalid,
}

impl Request {
    /// Parses what a connection has sent so far. `None` if the request is not complete. If there is
    /// a `token`, a request for the metrics has to carry it (`Authorization: Bearer`).
    pub(super) fn parse(received: &[u8], token: Option<&str>) -> Option<Self> {
        let mut fields = [httparse::EMPTY_HEADER; FIELDS_MAX];
        let mut request = httparse::Request::new(&mut fields);
        match request.parse(received) {
            Ok(httparse::Status::Complete(_)) => {
                let path = request.path.map(|path| path.split('?').next().unwrap_or(path));
                let mut fields =
                    request.headers.iter().filter(|field| field.name.eq_ignore_ascii_case("authorization"));
                let stated = fields.next().and_then(|field| field.value.strip_prefix(b"Bearer "));
                let may_read =
                    token.is_none_or(|token| stated.is_some_and(|stated| is_equal(stated, token.as_bytes())));
                Some(match (request.method, path) {
                    (Some("GET"), Some("/metrics")) if !may_read => Self::Unauthorized,
                    (Some("GET"), Some("/metrics")) => Self::Metrics,
                    (Some("GET"), Some("/livez")) => Self::Live,
                    (Some("GET"), Some("/readyz")) => Self::Ready,
                    (Some("GET"), _) => Self::OtherPath,
                    _ => Self::OtherMethod,
                })
            }
            Ok(httparse::Status::Partial) => (received.len() >= REQUEST_MAX).then_some(Self::TooLong),
            Err(httparse::Error::TooManyHeaders) => Some(Self::TooLong),
            Err(_) => Some(Self::Invalid),
        }
    }
}

/// An answer to a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Answer {
    pub(super) status: &'static str,
    pub(super) body: String,
}

impl Answer {
    pub(super) fn new(status: &'static str, body: impl Into<String>) -> Self {
        Self { status, body: body.into() }
    }

    /// Returns the bytes to send.
    pub(super) fn emit(&self) -> Vec<u8> {
        let Self { status, body } = self;
        format!(
            "HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\nContent-Length: {}\r\n\
             Connection: close\r\n\r\n{body}",
            body.len()
        )
        .into_bytes()
    }
}
