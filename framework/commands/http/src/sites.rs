//! Protects against requests from web pages. A browser lets any page send requests, even to
//! loopback, but its headers reveal which page they came from.

use std::net::IpAddr;

use hovercraft_tls::Certified;
use hyper::header::{HOST, HeaderValue, ORIGIN};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;

use crate::problem::Problem;

/// The allowed host names and page origins, in addition to the server's own.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sites {
    hosts: Vec<String>,
    origins: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidSite {
    #[error("`{0}` is not a host name; expected something like api.example.com")]
    Host(String),
    #[error("`{0}` is not an origin; expected something like https://app.example.com:8443")]
    Origin(String),
}

impl Sites {
    pub(crate) fn new(hosts: &[String], origins: &[String]) -> Result<Self, InvalidSite> {
        let parse_host =
            |host: &String| host_name(host).ok_or_else(|| InvalidSite::Host(host.clone()));
        let parse_origin = |origin: &String| match origin.trim_end_matches('/').split_once("://") {
            Some((scheme, rest)) if host_name(rest).is_some() => {
                Ok(format!("{scheme}://{rest}").to_ascii_lowercase())
            }
            _ => Err(InvalidSite::Origin(origin.clone())),
        };

        Ok(Self {
            hosts: hosts.iter().map(parse_host).collect::<Result<_, _>>()?,
            origins: origins.iter().map(parse_origin).collect::<Result<_, _>>()?,
        })
    }

    /// Rejects a request for an unknown host or from a disallowed page. Returns the origin, if any,
    /// that may read the response. `local` is the address that the request arrived at.
    pub(crate) fn check(
        &self,
        request: &Parts,
        local: IpAddr,
        tls: Option<&Certified>,
    ) -> Result<Option<HeaderValue>, Problem> {
        let lowercase =
            |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
        let authority = request.uri.authority().map(Authority::to_string);
        let host_headers = request.headers.get_all(HOST).iter().map(lowercase);
        let hosts: Vec<String> = host_headers.chain(authority).collect();

        // With DNS rebinding, a page's own name points at this server. The browser then lets the
        // page read our replies, and only the host name gives it away.
        if let Some(host) = hosts
            .iter()
            .find(|host| !self.is_own_host(host, local, tls))
        {
            let detail = format!(
                "this server is not `{host}`; if that is its name, start it with --allow-host"
            );
            return Err(Problem::forbidden("foreign host", detail));
        }

        let scheme = if tls.is_some() { "https" } else { "http" };
        let own_origin = hosts.first().map(|host| format!("{scheme}://{host}"));
        let is_allowed =
            |origin: &String| self.origins.contains(origin) || own_origin.as_ref() == Some(origin);
        let mut origins = request.headers.get_all(ORIGIN).iter().map(lowercase);
        if let Some(origin) = origins.find(|origin| !is_allowed(origin)) {
            let detail = format!(
                "pages from `{origin}` may not use this server; to allow them, start it with \
                         --allow-origin"
            );
            return Err(Problem::forbidden("foreign origin", detail));
        }

        // Requests for images, scripts and frames carry no `Origin`, so check where they were made.
        let origin = request.headers.get(ORIGIN).cloned();
        let fetch_site = request.headers.get("sec-fetch-site");
        let is_cross_site = fetch_site.is_some_and(|site| site != "same-origin" && site != "none");
        if origin.is_none() && is_cross_site {
            return Err(Problem::forbidden(
                "foreign origin",
                "pages from other sites may not embed this server",
            ));
        }
        Ok(origin)
    }

    /// Whether `host` refers to this server. The port is ignored, because tunnels change it.
    fn is_own_host(&self, host: &str, local: IpAddr, tls: Option<&Certified>) -> bool {
        let Some(name) = host_name(host) else {
            return false;
        };

        let address = name.parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
        // Don't accept 0.0.0.0: it reaches this server, but browsers don't identify the requesting
        // site there.
        let is_own_address =
            address.is_some_and(|ip| ip.is_loopback() || ip == local.to_canonical());
        is_own_address
            || name == "localhost"
            || self.hosts.contains(&name)
            || tls.is_some_and(|tls| tls.is_valid_for(&name))
    }
}

/// Extracts the host from `host[:port]`, in lowercase and without brackets.
fn host_name(host: &str) -> Option<String> {
    if host.contains(['@', '*']) {
        return None;
    }

    let authority = host.parse::<Authority>().ok()?;
    let name = authority.host().trim_matches(['[', ']']);
    Some(name.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_served(target: &str, headers: &[(&str, &str)]) -> bool {
        let sites = Sites::new(&["API.example".into()], &["https://app.example/".into()]).unwrap();
        let request = headers
            .iter()
            .fold(hyper::Request::get(target), |request, (name, value)| {
                request.header(*name, *value)
            });
        sites
            .check(
                &request.body(()).unwrap().into_parts().0,
                [10, 0, 0, 1].into(),
                None,
            )
            .is_ok()
    }

    #[test]
    fn only_names_of_the_server_are_hosts() {
        for host in [
            "localhost:80",
            "LOCALHOST",
            "127.0.0.1:1",
            "[::1]:8080",
            "10.0.0.1",
            "api.example:443",
        ] {
            assert!(is_served("/", &[("host", host)]), "{host}");
        }
        for host in [
            "page.example",
            "localhost.page.example",
            "127.0.0.1.page.example",
            "a@localhost",
            "10.0.0.2",
            "",
        ] {
            assert!(!is_served("/", &[("host", host)]), "{host}");
        }
        assert!(!is_served(
            "/",
            &[("host", "localhost"), ("host", "page.example")]
        ));
        assert!(!is_served("http://page.example/", &[("host", "localhost")]));
    }

    #[test]
    fn only_configured_pages_are_served() {
        let from =
            |more: &[(&str, &str)]| is_served("/", &[&[("host", "localhost:8080")], more].concat());
        assert!(from(&[
            ("origin", "https://app.example"),
            ("sec-fetch-site", "cross-site")
        ]));
        assert!(
            from(&[("origin", "http://localhost:8080")]) && from(&[("sec-fetch-site", "none")])
        );
        for origin in [
            "null",
            "http://app.example",
            "https://app.example.org",
            "http://localhost:3000",
        ] {
            assert!(!from(&[("origin", origin)]), "{origin}");
        }
        assert!(
            !from(&[("sec-fetch-site", "cross-site")]) && !from(&[("sec-fetch-site", "same-site")])
        );
        for wrong in [
            "*",
            "null",
            "app.example",
            "https://*.example",
            "https://app.example/page",
        ] {
            assert!(Sites::new(&[], &[wrong.into()]).is_err(), "{wrong}");
        }
    }
}
