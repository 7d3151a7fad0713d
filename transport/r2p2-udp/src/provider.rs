//! The datapaths of this program, by their names.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::datapath::{Datapath, Setup, SetupError};
use crate::portable;

type Open = dyn Fn(Setup) -> Result<Box<dyn Datapath>, SetupError> + Send + Sync;
type Attach = dyn Fn(&str) -> Result<Provider, SetupError> + Send + Sync;

/// The implementations of UDP I/O (datapaths) that the program has registered in addition to the
/// built-in ones.
static REGISTERED: Mutex<Vec<Provider>> = Mutex::new(Vec::new());

/// A kind of [`Datapath`]: its name in a configuration, and a function that opens one.
///
/// | name | is |
/// |---|---|
/// | `linux` | UDP sockets with batched system calls, segmentation offload and epoll |
/// | `portable` | UDP sockets with one system call for each datagram |
/// | `auto` | `linux` where it exists and is permitted, otherwise `portable` |
/// | `xdp` | kernel bypass with AF_XDP, if the `xdp` feature has registered it |
#[derive(Clone)]
pub struct Provider {
    name: &'static str,
    open: Arc<Open>,
    attach: Option<Arc<Attach>>,
}

impl Provider {
    /// Name that selects the [default](Self::default) datapath (the backend for UDP I/O).
    pub const AUTO: &str = "auto";
    /// Name of the Linux-specific datapath (the backend for UDP I/O).
    pub const LINUX: &str = "linux";
    /// Name of the datapath that every system has.
    pub const PORTABLE: &str = "portable";
    /// Name of the AF_XDP datapath. Every binary knows it, so that clients without the `xdp`
    /// feature can read the configuration of nodes that use it.
    pub const XDP: &str = "xdp";
    /// The names that no program can [register](Self::register).
    pub const BUILT_IN: [&str; 3] = [Self::AUTO, Self::LINUX, Self::PORTABLE];

    /// Creates a provider: a named factory for datapaths (backends for UDP I/O). `open` creates one
    /// datapath. It may be called from any thread, once for each node, gateway, router, aggregator
    /// and client in the process. That includes the clients that a node uses internally, to join
    /// its group and for its metrics.
    pub fn new<D: Datapath + 'static>(
        name: &'static str,
        open: impl Fn(Setup) -> Result<D, SetupError> + Send + Sync + 'static,
    ) -> Self {
        Self {
            name,
            open: Arc::new(move |setup| Ok(Box::new(open(setup)?))),
            attach: None,
        }
    }

    /// Creates the provider of a datapath that bypasses the kernel on one network interface.
    ///
    /// `attach` gets the name of the interface, and returns the provider that opens datapaths on
    /// it. It is called before each of them, so later calls must reuse what the first has set up.
    /// It must do all that needs privileges, and must not start a thread, because the binary drops
    /// its capabilities after the first call.
    pub fn bypassing(
        name: &'static str,
        attach: impl Fn(&str) -> Result<Self, SetupError> + Send + Sync + 'static,
    ) -> Self {
        Self {
            name,
            open: Arc::new(move |_| Err(SetupError::NotAttached(name))),
            attach: Some(Arc::new(attach)),
        }
    }

    /// Returns whether this datapath [bypasses the kernel](Self::bypassing). Only one process can
    /// use it on each interface, and the firewall does not see its datagrams.
    pub fn bypasses_kernel(&self) -> bool {
        self.attach.is_some()
    }

    /// Returns whether the datapath of this name [bypasses the kernel](Self::bypassing). That is
    /// true for [`XDP`](Self::XDP) even if it is not registered.
    pub fn is_bypassing(name: &str) -> bool {
        name == Self::XDP
            || registered()
                .iter()
                .any(|provider| provider.name == name && provider.bypasses_kernel())
    }

    /// Returns a provider that opens datapaths on the network interface with this name. A provider
    /// that does not [bypass the kernel](Self::bypassing) works on all interfaces, and returns
    /// itself.
    ///
    /// # Errors
    /// If the process lacks a privilege, or the interface is unsuitable or in use.
    pub fn attach(&self, interface: &str) -> Result<Self, SetupError> {
        match &self.attach {
            Some(attach) => Ok(Self {
                open: attach(interface)?.open,
                ..self.clone()
            }),
            None => Ok(self.clone()),
        }
    }

    /// Registers this provider, so that all configurations that this process reads from now on can
    /// name it. It replaces an earlier provider of the same name.
    ///
    /// # Panics
    /// If the name is [built in](Self::BUILT_IN).
    pub fn register(self) {
        assert!(
            !Self::BUILT_IN.contains(&self.name),
            "the datapath `{}` is built in; choose another name",
            self.name
        );
        let mut all = registered();
        all.retain(|other| other.name != self.name);
        all.push(self);
    }

    /// Returns the built-in or registered provider of this name.
    ///
    /// # Errors
    /// If this process has none.
    pub fn named(name: &str) -> Result<Self, UnknownDatapath> {
        if name == Self::AUTO {
            return Ok(Self::default());
        }
        let mut all: Vec<Self> = Self::linux()
            .into_iter()
            .chain([Self::portable()])
            .collect();
        all.extend(registered().iter().cloned());
        all.iter()
            .find(|provider| provider.name == name)
            .cloned()
            .ok_or_else(|| UnknownDatapath {
                name: name.to_owned(),
                known: [Self::AUTO]
                    .into_iter()
                    .chain(all.iter().map(Self::name))
                    .collect(),
            })
    }

    /// Returns the name of this datapath (implementation of UDP I/O). It is never `auto`.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Opens a datapath.
    ///
    /// # Errors
    /// If an option is invalid or a system call fails. A buffer smaller than requested is not an
    /// error; see [`Datapath::advice`].
    pub fn open(&self, setup: Setup) -> Result<Box<dyn Datapath>, SetupError> {
        setup.validate()?;
        (self.open)(setup)
    }

    fn portable() -> Self {
        Self::new(Self::PORTABLE, portable::Portable::open)
    }

    fn linux() -> Option<Self> {
        #[cfg(target_os = "linux")]
        if hovercraft_platform::has_linux() {
            return Some(Self::new(Self::LINUX, crate::linux::Linux::open));
        }
        None
    }
}

impl Default for Provider {
    /// Returns the provider that `auto` stands for on this system.
    fn default() -> Self {
        #[cfg(target_os = "linux")]
        if hovercraft_platform::has_linux()
            && let Some(call) = crate::linux::forbidden_call()
        {
            static WARNING: std::sync::Once = std::sync::Once::new();
            return Self::new(Self::PORTABLE, move |setup| {
                WARNING.call_once(|| {
                    tracing::warn!(
                        "using the datapath `portable`: {}",
                        SetupError::Forbidden(call)
                    )
                });
                portable::Portable::open(setup)
            });
        }
        Self::linux().unwrap_or_else(Self::portable)
    }
}

impl fmt::Debug for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Provider").field(&self.name).finish()
    }
}

fn registered() -> MutexGuard<'static, Vec<Provider>> {
    REGISTERED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Error: the requested datapath (a backend for sending and receiving UDP) does not exist. No
/// [`Provider`] in this process has that name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnknownDatapath {
    name: String,
    known: Vec<&'static str>,
}

impl fmt::Display for UnknownDatapath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "datapath = \"{}\" does not exist in this program on this system; ",
            self.name
        )?;
        if self.name == Provider::XDP {
            f.write_str(
                "it needs Linux and the `xdp` feature of `hovercraft` or `hovercraft-cli`, and an \
                 application that starts no node first must call \
                 `hovercraft::datapath::register_xdp`. Otherwise ",
            )?;
        }
        write!(
            f,
            "choose one of {}. Each process may have its own value",
            self.known.join(", ")
        )
    }
}

impl std::error::Error for UnknownDatapath {}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, UdpSocket};

    use super::*;
    use crate::{Clock, DATAGRAM_MAX, SocketOptions};

    #[test]
    fn a_name_is_known_once_it_is_registered() {
        let error = Provider::named("own")
            .expect_err("it is not registered")
            .to_string();
        assert!(
            error.contains("\"own\" does not exist")
                && error.contains("auto, ")
                && error.contains("portable")
        );
        Provider::new("own", portable::Portable::open).register();
        assert_eq!(
            Provider::named("own").map(|provider| provider.name()),
            Ok("own")
        );
        let best = if hovercraft_platform::has_linux() {
            "linux"
        } else {
            "portable"
        };
        assert_eq!(
            Provider::named("auto").map(|provider| provider.name()),
            Ok(best)
        );
    }

    #[test]
    fn invalid_lengths_are_refused() {
        for (datagram_max, is_valid) in [
            (0, false),
            (1, true),
            (DATAGRAM_MAX, true),
            (DATAGRAM_MAX + 1, false),
        ] {
            let mut setup = Setup::new(Clock::new());
            let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback can be bound");
            setup.add_socket(
                socket,
                SocketOptions {
                    datagram_max,
                    ..SocketOptions::default()
                },
            );
            assert_eq!(
                Provider::default().open(setup).is_ok(),
                is_valid,
                "{datagram_max}"
            );
        }
    }
}
