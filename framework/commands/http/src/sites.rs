//! Protection against web pages. A browser sends the requests of any page with the rights of its
//! user, also to loopback. Its headers tell the server which page has asked.

use std::net::IpAddr;

use hovercraft_tls::Certified;
use hyper::header::{HOST, HeaderValue, ORIGIN};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;

use crate::problem::Problem;

/// The host names under which the HTTP server may be addressed, and the origins of the web pages
/// that may send it requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sites {
    hosts: Vec<String>,
    origins: Vec<String>,
}

impl Sites {
    /// Creates a policy that accepts these host names and these origins of web pages, in addition
    /// to the server's own.
    ///
    /// # Errors
    /// A sentence about the first host name or origin that is malformed.
    pub(crate) fn new(hosts: &[String], origins: &[String]) -> Result<Self, String> {
        let host = |host: &String| {
            name_of(host)
                .ok_or_else(|| format!("`{host}` is no host name; write it as in api.example.com"))
        };
        let origin = |origin: &String| match origin.trim_end_matches('/').split_once("://") {
            Some((scheme, rest)) if name_of(rest).is_some() => {
                Ok(format!("{scheme}://{rest}").to_ascii_lowercase())
            }
            _ => Err(format!(
                "`{origin}` is no origin; write it as in https://app.example.com:8443"
            )),
        };
        let hosts = hosts.iter().map(host).collect::<Result<_, _>>()?;
        Ok(Self {
            hosts,
            origins: origins.iter().map(origin).collect::<Result<_, _>>()?,
        })
    }

    /// Refuses a request for an unknown host name, or from a web page that is not permitted.
    /// Returns the origin of the page, if any, which may then read the response. `local` is the
    /// address at which the request has arrived.
    pub(crate) fn check(
        &self,
        request: &Parts,
        local: IpAddr,
        tls: Option<&Certified>,
    ) -> Result<Option<HeaderValue>, Problem> {
        let text =
            |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
        let stated = request.uri.authority().map(Authority::to_string);
        let hosts: Vec<String> = request
            .headers
            .get_all(HOST)
            .iter()
            .map(text)
            .chain(stated)
            .collect();
        // The owner of a page can point the page's own name at this server (DNS rebinding). The
        // browser then lets the page read the replies, and only the host shows the difference.
        if let Some(host) = hosts.iter().find(|host| !self.is_own(host, local, tls)) {
            let detail = format!(
                "this server is not `{host}`; if that is its name, start it with --allow-host"
            );
            return Err(Problem::forbidden("foreign host", detail));
        }
        let scheme = if tls.is_some() { "https" } else { "http" };
        let own = hosts.first().map(|host| format!("{scheme}://{host}"));
        let mut origins = request.headers.get_all(ORIGIN).iter().map(text);
        if let Some(origin) =
            origins.find(|origin| !self.origins.contains(origin) && own.as_ref() != Some(origin))
        {
            let detail = format!(
                "pages of `{origin}` may not use this server; if they should, start it with \
                 --allow-origin"
            );
            return Err(Problem::forbidden("foreign origin", detail));
        }
        let origin = request.headers.get(ORIGIN).cloned();
        // Requests for images, scripts and frames have no origin.
        let site = request.headers.get("sec-fetch-site");
        if origin.is_none() && site.is_some_and(|site| site != "same-origin" && site != "none") {
            return Err(Problem::forbidden(
                "foreign origin",
                "pages of other sites may not embed this server",
            ));
        }
        Ok(origin)
    }

    /// Whether `host` names this server. The port does not count, because tunnels change it.
    fn is_own(&self, host: &str, local: IpAddr, tls: Option<&Certified>) -> bool {
        let Some(name) = name_of(host) else {
            return false;
        };
        let address = name.parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
        // 0.0.0.0 also reaches this server, but browsers do not say there which site has asked.
        let is_here = address.is_some_and(|ip| ip.is_loopback() || ip == local.to_canonical());
        is_here
            || name == "localhost"
            || self.hosts.contains(&name)
            || tls.is_some_and(|tls| tls.names(&name))
    }
}

/// The name or address in `host[:port]`, in lower case and without brackets.
fn name_of(host: &str) -> Option<String> {
    let authority = host
        .parse::<Authority>()
        .ok()
        .filter(|_| !host.contains(['@', '*']))?;
    Some(
        authority
            .host()
            .trim_matches(['[', ']'])
            .to_ascii_lowercase(),
    )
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
