/// A host name without a port: 1 to 254 letters, digits, dots, hyphens and underscores.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostName(Box<str>);

impl HostName {
    const LEN_MAX: usize = 254;

    /// Parses and validates a host name.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b".-_".contains(byte);
        if !(1..=Self::LEN_MAX).contains(&bytes.len()) || !bytes.iter().all(is_allowed) {
            return None;
        }
        Some(Self(str::from_utf8(bytes).ok()?.into()))
    }

    /// Returns the name.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns `name:port`.
    pub fn with_port(&self, port: u16) -> String {
        format!("{}:{port}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_bounded_and_printable() {
        assert!(HostName::parse(&[b'a'; HostName::LEN_MAX]).is_some());
        for wrong in [&[b'a'; HostName::LEN_MAX + 1][..], b"", b"a:1", b"a\x1b[2J"] {
            assert_eq!(HostName::parse(wrong), None);
        }
    }
}
