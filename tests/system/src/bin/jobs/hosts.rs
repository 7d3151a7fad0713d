//! A list of hosts, in builds that differ only in a serde attribute on the port.

const fn usual_port() -> u16 {
    443
}

macro_rules! hosts {
    ($module:ident $(, $attribute:meta)?) => {
        pub(super) mod $module {
            use serde::{Deserialize, Serialize};

            #[derive(Serialize, Deserialize)]
            struct Host {
                name: String,
                $(#[$attribute])?
                port: u16,
            }

            #[derive(Default, Serialize, Deserialize)]
            pub(crate) struct Hosts {
                hosts: Vec<Host>,
            }

            #[hovercraft::service]
            impl Hosts {
                pub fn add(&mut self, name: String, port: u16) {
                    self.hosts.push(Host { name, port });
                }

                pub fn ports(&self) -> Vec<u16> {
                    self.hosts.iter().map(|host| host.port).collect()
                }
            }
        }
    };
}

const fn is_usual(port: &u16) -> bool {
    *port == usual_port()
}

hosts!(plain);
hosts!(
    flawed,
    serde(
        default = "super::usual_port",
        skip_serializing_if = "super::is_usual"
    )
);
// Without a default, no generated value has the port that is left out.
hosts!(hidden, serde(skip_serializing_if = "super::is_usual"));
