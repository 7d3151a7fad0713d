use super::command::{InvalidCommand, parse_host_address, parse_node_id};
use crate::id::{Incarnation, NodeId};
use crate::membership::{Addresses, HostName, UNCLAIMED};

/// A node to be added to the group (docs/internals/protocol/restart.md).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Applicant {
    /// The node's id.
    pub node: NodeId,
    /// The node's addresses.
    pub addresses: Addresses,
    /// The node's host name, if any.
    pub name: Option<HostName>,
    /// Boot id of the joining process, or [`UNCLAIMED`] if an operator adds the node in advance.
    pub boot_id: u64,
    /// The joining process's last known incarnation, or 0. The leader removes it if it is still a
    /// member, but never a later one, so a delayed duplicate is harmless.
    pub last_incarnation: Incarnation,
    /// Whether the node stays a learner instead of being promoted once it has caught up.
    pub learner: bool,
    /// Whether the node may join as a newcomer. Otherwise the membership must be awaiting its id,
    /// or already list it with this address or host name.
    pub join: bool,
}

impl Applicant {
    /// Creates an operator's request to add `node` before it has started.
    pub fn announced(node: NodeId, addresses: Addresses, learner: bool) -> Self {
        Self {
            node,
            addresses,
            name: None,
            boot_id: UNCLAIMED,
            last_incarnation: Incarnation(0),
            learner,
            join: true,
        }
    }
}

/// An unvalidated [`Applicant`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Application {
    #[prost(uint32, tag = "1")]
    node: u32,
    #[prost(uint32, tag = "2")]
    after: u32,
    #[prost(string, tag = "3")]
    requests: String,
    #[prost(string, optional, tag = "4")]
    group_requests: Option<String>,
    #[prost(string, tag = "5")]
    peers: String,
    #[prost(bool, tag = "6")]
    learner: bool,
    #[prost(string, optional, tag = "7")]
    name: Option<String>,
    #[prost(fixed64, tag = "8")]
    boot_id: u64,
    #[prost(bool, tag = "9")]
    join: bool,
}

impl Application {
    /// Returns the node that an operator is adding, or `None` if a process is applying for itself.
    pub fn announced_node(&self) -> Option<NodeId> {
        if self.boot_id != UNCLAIMED {
            return None;
        }
        parse_node_id(self.node).ok()
    }

    pub(crate) fn to_applicant(&self) -> Result<Applicant, InvalidCommand> {
        let parse_address =
            |text: &str, what| parse_host_address(text).ok_or(InvalidCommand::Invalid { what });
        let parse_name = |text: &String| {
            HostName::parse(text.as_bytes()).ok_or(InvalidCommand::Invalid { what: "name" })
        };

        let addresses = Addresses {
            requests: parse_address(&self.requests, "requests")?,
            group_requests: self
                .group_requests
                .as_ref()
                .map(|text| parse_address(text, "group_requests"))
                .transpose()?,
            peers: parse_address(&self.peers, "peers")?,
        };

        Ok(Applicant {
            node: parse_node_id(self.node)?,
            addresses,
            name: self.name.as_ref().map(parse_name).transpose()?,
            boot_id: self.boot_id,
            last_incarnation: Incarnation(self.after),
            learner: self.learner,
            join: self.join,
        })
    }
}

impl From<Applicant> for Application {
    fn from(applicant: Applicant) -> Self {
        let Applicant {
            node,
            addresses,
            name,
            boot_id,
            last_incarnation: after,
            learner,
            join,
        } = applicant;
        Self {
            node: node.into(),
            after: after.0,
            requests: addresses.requests.to_string(),
            group_requests: addresses.group_requests.map(|address| address.to_string()),
            peers: addresses.peers.to_string(),
            learner,
            name: name.map(|name| name.as_str().to_owned()),
            boot_id,
            join,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applicant() -> Applicant {
        let at = |port| r2p2::Address::new([10, 0, 0, 4], port);
        let addresses = Addresses {
            requests: at(1),
            group_requests: Some(at(2)),
            peers: at(3),
        };
        let announced = Applicant::announced(NodeId(4), addresses, true);
        Applicant {
            name: HostName::parse(b"four"),
            boot_id: 9,
            last_incarnation: Incarnation(7),
            ..announced
        }
    }

    #[test]
    fn an_applicant_survives_its_wire_format() {
        assert_eq!(
            Application::from(applicant()).to_applicant(),
            Ok(applicant())
        );
    }

    #[test]
    fn invalid_fields_are_refused() {
        let valid = Application::from(applicant());
        let invalid = [
            (
                "node",
                Application {
                    node: 0,
                    ..valid.clone()
                },
            ),
            (
                "node",
                Application {
                    node: 256,
                    ..valid.clone()
                },
            ),
            (
                "node",
                Application {
                    node: 1 << 16 | 1,
                    ..valid.clone()
                },
            ),
            (
                "requests",
                Application {
                    requests: String::new(),
                    ..valid.clone()
                },
            ),
            (
                "requests",
                Application {
                    requests: "10.0.0.4:0".into(),
                    ..valid.clone()
                },
            ),
            (
                "requests",
                Application {
                    requests: "0.0.0.0:1".into(),
                    ..valid.clone()
                },
            ),
            (
                "group_requests",
                Application {
                    group_requests: Some("239.0.0.1:1".into()),
                    ..valid.clone()
                },
            ),
            (
                "name",
                Application {
                    name: Some("a b".into()),
                    ..valid.clone()
                },
            ),
            (
                "peers",
                Application {
                    peers: "here".into(),
                    ..valid
                },
            ),
        ];
        for (what, application) in invalid {
            assert_eq!(
                application.to_applicant(),
                Err(InvalidCommand::Invalid { what })
            );
        }
    }
}
