use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::datapath::{Datapath, Setup, SetupError};
use crate::portable;

type Open = dyn Fn(Setup) -> Result<Box<dyn Datapath>, SetupError> + Send + Sync;
type Attach = dyn Fn(&str) -> Result<Provider, SetupError> + Send + Sync;

static REGISTERED: Mutex<Vec<Provider>> = Mutex::new(Vec::new());

/// A named factory for [`Datapath`]s.
///
/// | Name | Datapath |
/// |---|---|
/// | `linux` | UDP sockets with batched system calls, segmentation offload and epoll |
/// | `portable` | UDP sockets with one system call per datagram |
/// | `auto` | `linux` if available and permitted, otherwise `portable` |
/// | `xdp` | Kernel bypass with AF_XDP, if registered by the `xdp` feature |
#[derive(Clone)]
pub struct Provider {
    name: &'static str,
    open: Arc<Open>,
    attach: Option<Arc<Attach>>,
}

impl Provider {
    /// Selects the [default](Self::default) datapath.
    pub const AUTO: &str = "auto";
    /// Selects the Linux-specific datapath.
    pub const LINUX: &str = "linux";
    /// Selects the datapath that works everywhere.
    pub const PORTABLE: &str = "portable";
    /// Selects AF_XDP. Always defined, so that clients without the `xdp` feature can read a node's
    /// configuration.
    pub const XDP: &str = "xdp";
    /// Names that can't be [registered](Self::register).
    pub const BUILT_IN: [&str; 3] = [Self::AUTO, Self::LINUX, Self::PORTABLE];

    /// Creates a provider that opens datapaths with `open`.
    ///
    /// `open` may be called from any thread, once for each node, network role and client in the
    /// process, including the clients that a node uses internally.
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

    /// Creates a provider that bypasses the kernel on one network interface.
    ///
    /// `attach` maps an interface name to the provider for that interface. It's called before every
    /// open, so later calls must reuse what the first one set up. It must do all privileged work
    /// and must not spawn threads, because capabilities are dropped after the first call.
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

    /// Returns whether this datapath [bypasses the kernel](Self::bypassing), and hence the
    /// firewall. If so, only one process can use it per interface.
    pub fn bypasses_kernel(&self) -> bool {
        self.attach.is_some()
    }

    /// Like [`Self::bypasses_kernel`], by name. True for [`XDP`](Self::XDP) even if it isn't
    /// registered.
    pub fn is_bypassing(name: &str) -> bool {
        name == Self::XDP
            || lock_registry()
                .iter()
                .any(|provider| provider.name == name && provider.bypasses_kernel())
    }

    /// Returns a provider bound to `interface`, or a clone if this one doesn't [bypass the
    /// kernel](Self::bypassing).
    ///
    /// Fails if a privilege is missing, or the interface is unsuitable or in use.
    pub fn attach(&self, interface: &str) -> Result<Self, SetupError> {
        match &self.attach {
            Some(attach) => Ok(Self {
                open: attach(interface)?.open,
                ..self.clone()
            }),
            None => Ok(self.clone()),
        }
    }

    /// Makes this provider available to configurations loaded from now on, replacing any with the
    /// same name.
    ///
    /// # Panics
    /// Panics if the name is [built in](Self::BUILT_IN).
    pub fn register(self) {
        assert!(
            !Self::BUILT_IN.contains(&self.name),
            "the datapath `{}` is built in; choose another name",
            self.name
        );

        let mut providers = lock_registry();
        providers.retain(|other| other.name != self.name);
        providers.push(self);
    }

    /// Looks up a built-in or registered provider.
    pub fn named(name: &str) -> Result<Self, UnknownDatapath> {
        if name == Self::AUTO {
            return Ok(Self::default());
        }

        let mut providers: Vec<Self> = Self::linux()
            .into_iter()
            .chain([Self::portable()])
            .collect();
        providers.extend(lock_registry().iter().cloned());
        if let Some(provider) = providers.iter().find(|provider| provider.name == name) {
            return Ok(provider.clone());
        }

        let known = [Self::AUTO]
            .into_iter()
            .chain(providers.iter().map(Self::name));
        Err(UnknownDatapath {
            name: name.to_owned(),
            known: known.collect(),
        })
    }

    /// Returns the datapath's name, which is never `auto`.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Opens a datapath.
    ///
    /// Fails if an option is invalid or a system call fails. Getting smaller buffers than requested
    /// isn't an error; see [`Datapath::advice`].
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
    /// Returns the provider that `auto` selects.
    fn default() -> Self {
        #[cfg(target_os = "linux")]
        if hovercraft_platform::has_linux()
            && let Some(call) = crate::linux::forbidden_call()
        {
            static WARNING: std::sync::Once = std::sync::Once::new();
            return Self::new(Self::PORTABLE, move |setup| {
                WARNING.call_once(|| {
                    tracing::warn!(
                        "using the `portable` datapath: {}",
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

fn lock_registry() -> MutexGuard<'static, Vec<Provider>> {
    REGISTERED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// No [`Provider`] has the requested name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnknownDatapath {
    name: String,
    known: Vec<&'static str>,
}

impl fmt::Display for UnknownDatapath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "datapath = \"{}\" does not exist in this build on this system; ",
            self.name
        )?;
        if self.name == Provider::XDP {
            f.write_str(
                "it needs Linux and the `xdp` feature of `hovercraft` or `hovercraft-cli`, and an \
                 application that does not start a node first must call \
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
