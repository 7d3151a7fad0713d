//! A minimal form of HTTP: one request per connection, with a limit on its length.

use std::fmt::Display;
use std::net::IpAddr;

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
    /// `GET /readyz`: whether the process is ready, that is, participates fully in the group.
    Ready,
    /// `GET /metrics` without the required bearer token.
    Unauthorized,
    OtherPath,
    OtherMethod,
    TooLong,
    Invalid,
}

impl Request {
    /// Parses the bytes received so far as an HTTP request. Returns `None` if the request is
    /// incomplete. If `token` is set, a request for the metrics must carry it
    /// (`Authorization: Bearer`). `is_exempt` waives the token, except for requests that a browser
    /// sends on behalf of a web page.
    pub(super) fn parse(received: &[u8], token: Option<&str>, is_exempt: bool) -> Option<Self> {
        let mut fields = [httparse::EMPTY_HEADER; FIELDS_MAX];
        let mut request = httparse::Request::new(&mut fields);
        match request.parse(received) {
            Ok(httparse::Status::Complete(_)) => {
                let path = request
                    .path
                    .map(|path| path.split('?').next().unwrap_or(path));
                let mut fields = request
                    .headers
                    .iter()
                    .filter(|field| field.name.eq_ignore_ascii_case("authorization"));
                let stated = fields
                    .next()
                    .and_then(|field| field.value.strip_prefix(b"Bearer "));
                let may_read = is_exempt && !request.headers.iter().any(is_of_web_page)
                    || token.is_none_or(|token| {
                        stated.is_some_and(|stated| is_equal(stated, token.as_bytes()))
                    });
                Some(match (request.method, path) {
                    (Some("GET"), Some("/metrics")) if !may_read => Self::Unauthorized,
                    (Some("GET"), Some("/metrics")) => Self::Metrics,
                    (Some("GET"), Some("/livez")) => Self::Live,
                    (Some("GET"), Some("/readyz")) => Self::Ready,
                    (Some("GET"), _) => Self::OtherPath,
                    _ => Self::OtherMethod,
                })
            }
            Ok(httparse::Status::Partial) => {
                (received.len() >= REQUEST_MAX).then_some(Self::TooLong)
            }
            Err(httparse::Error::TooManyHeaders) => Some(Self::TooLong),
            Err(_) => Some(Self::Invalid),
        }
    }

    /// Returns the error response, or `None` for a request that the server answers.
    pub(super) fn refusal(self) -> Option<Response> {
        Some(match self {
            Self::Metrics | Self::Live | Self::Ready => return None,
            Self::OtherPath => Response::new(
                "404 Not Found",
                "not found; try /metrics, /livez or /readyz\n",
            ),
            Self::Unauthorized => {
                let why = "unauthorized; `hovercraft key metrics` prints the bearer token of this \
                           cluster\n";
                Response::new("401 Unauthorized", why)
            }
            Self::OtherMethod => {
                Response::new("405 Method Not Allowed", "method not allowed; use GET\n")
            }
            Self::TooLong => Response::new("431 Request Header Fields Too Large", ""),
            Self::Invalid => Response::new("400 Bad Request", ""),
        })
    }
}

/// Whether a header field suggests that a web page has sent the request. A page can read the reply
/// if the name of its own host resolves to this machine (DNS rebinding).
fn is_of_web_page(field: &httparse::Header<'_>) -> bool {
    let value = str::from_utf8(field.value).unwrap_or_default();
    let host = value
        .rsplit_once(':')
        .filter(|(_, port)| !port.ends_with(']'))
        .map_or(value, |(host, _)| host);
    let is_local = host.eq_ignore_ascii_case("localhost")
        || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    field.name.eq_ignore_ascii_case("origin")
        || field.name.eq_ignore_ascii_case("host") && !is_local
}

/// A reply to a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Response {
    pub(super) status: &'static str,
    pub(super) body: String,
}

impl Response {
    pub(super) fn new(status: &'static str, body: impl Into<String>) -> Self {
        Self {
            status,
            body: body.into(),
        }
    }

    pub(super) fn not_ready(reason: impl Display) -> Self {
        Self::new("503 Service Unavailable", format!("not ready: {reason}\n"))
    }

    /// Returns the bytes to send.
    pub(super) fn emit(&self) -> Vec<u8> {
        let Self { status, body } = self;
        format!(
            "HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4; \
             charset=utf-8\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
            body.len()
        )
        .into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_web_page_in_the_browser_of_this_user_needs_the_token() {
        let parse = |field| {
            Request::parse(
                format!("GET /metrics HTTP/1.1\r\n{field}\r\n\r\n").as_bytes(),
                Some("t"),
                true,
            )
        };
        for own in [
            "Host: localhost:7409",
            "Host: 127.0.0.1",
            "Host: [::1]:7409",
            "Host: [::1]",
            "Host: a\r\nAuthorization: Bearer t",
        ] {
            assert_eq!(parse(own), Some(Request::Metrics), "{own}");
        }
        for foreign in [
            "Host: example.com:7409",
            "Host: localhost.example.com",
            "Origin: http://example.com",
        ] {
            assert_eq!(parse(foreign), Some(Request::Unauthorized), "{foreign}");
        }
    }
}
