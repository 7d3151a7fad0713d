use std::fmt::Display;
use std::net::IpAddr;

use r2p2_seal::is_equal;

/// Maximum request size, in bytes.
pub(super) const REQUEST_MAX: usize = 8 << 10;
const HEADERS_MAX: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Request {
    Metrics,
    Live,
    Ready,
    /// `GET /metrics` without the required bearer token.
    Unauthorized,
    OtherPath,
    OtherMethod,
    TooLong,
    Invalid,
}

impl Request {
    /// Returns `None` until the request is complete. `/metrics` requires one of the bearer
    /// `tokens`, if given, unless the client `is_exempt` and isn't a web page.
    pub(super) fn parse(
        received: &[u8],
        tokens: Option<&[String]>,
        is_exempt: bool,
    ) -> Option<Self> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        match request.parse(received) {
            Ok(httparse::Status::Complete(_)) => {}
            Ok(httparse::Status::Partial) if received.len() < REQUEST_MAX => return None,
            Ok(httparse::Status::Partial) | Err(httparse::Error::TooManyHeaders) => {
                return Some(Self::TooLong);
            }
            Err(_) => return Some(Self::Invalid),
        }

        let is_exempt = is_exempt && !request.headers.iter().any(is_from_web_page);
        let is_authorized =
            is_exempt || tokens.is_none_or(|tokens| has_bearer(request.headers, tokens));

        let path = request
            .path
            .map(|path| path.split('?').next().unwrap_or(path));
        Some(match (request.method, path) {
            (Some("GET"), Some("/metrics")) if !is_authorized => Self::Unauthorized,
            (Some("GET"), Some("/metrics")) => Self::Metrics,
            (Some("GET"), Some("/livez")) => Self::Live,
            (Some("GET"), Some("/readyz")) => Self::Ready,
            (Some("GET"), _) => Self::OtherPath,
            _ => Self::OtherMethod,
        })
    }

    pub(super) fn error_response(self) -> Option<Response> {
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

fn has_bearer(headers: &[httparse::Header<'_>], tokens: &[String]) -> bool {
    headers
        .iter()
        .find(|header| header.name.eq_ignore_ascii_case("authorization"))
        .and_then(|header| header.value.strip_prefix(b"Bearer "))
        .is_some_and(|bearer| {
            tokens
                .iter()
                .any(|token| is_equal(bearer, token.as_bytes()))
        })
}

/// Whether `header` suggests that a web page sent the request. Using DNS rebinding, such a page
/// could read the response.
fn is_from_web_page(header: &httparse::Header<'_>) -> bool {
    if !header.name.eq_ignore_ascii_case("host") {
        return header.name.eq_ignore_ascii_case("origin");
    }

    // DNS rebinding needs a domain name, so IP addresses and `localhost` are safe.
    let value = str::from_utf8(header.value).unwrap_or_default();
    let host = match value.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => host,
        _ => value,
    };
    let is_ip = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    !is_ip && !host.eq_ignore_ascii_case("localhost")
}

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
                Some(&["s".to_owned(), "t".to_owned()]),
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
