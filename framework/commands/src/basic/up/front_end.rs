//! The front end that `up` starts beside the nodes: see [`FrontEnd`].

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use crate::any_app::FrontEnd;
use crate::local;
use crate::output::Failure;
use crate::place::ClusterFiles;
use crate::processes::{self, Event, Events, Process, Role};

/// Interval between attempts to connect to the front end (such as the Redis proxy) while waiting
/// for its process to start.
const PACE: Duration = Duration::from_millis(5);

/// The child process of a local cluster's front end, a TCP server through which clients use the
/// service. The process is killed when this value is dropped.
pub(super) struct LocalFrontEnd {
    kind: FrontEnd,
    pub(super) address: SocketAddr,
    pub(super) process: Process,
}

impl LocalFrontEnd {
    /// Starts a front end, a TCP server through which clients use the service. It listens on
    /// `port`, or on any free port if `port` is 0 or in use.
    pub(super) fn start(kind: FrontEnd, port: u16, files: &ClusterFiles) -> Result<Self, Failure> {
        let free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port))?.local_addr();
        let cannot = |error| {
            Failure::new(format!(
                "cannot start the process of the front end: {error}"
            ))
        };
        let address = free(port).or_else(|_| free(0)).map_err(cannot)?;
        Self::spawn(kind, address, files)
    }

    fn spawn(kind: FrontEnd, address: SocketAddr, files: &ClusterFiles) -> Result<Self, Failure> {
        let role = Role::FrontEnd(kind.command);
        let mut command = processes::this_program();
        command
            .args(role.arguments(&files.config()))
            .args(["--listen", &address.to_string()]);
        Ok(Self {
            kind,
            address,
            process: local::launch(role, &mut command, files)?,
        })
    }

    /// Waits until the front end, a child process that serves clients over TCP, accepts
    /// connections. Returns false if this program is asked to stop before then.
    pub(super) fn wait_ready(&mut self, events: &Events) -> Result<bool, Failure> {
        while TcpStream::connect(self.address).is_err() {
            if let Some(status) = self.process.just_ended() {
                return Err(Failure::new(format!(
                    "the front end {} at its start",
                    processes::describe(status)
                ))
                .means(format!("Its log ends with:\n{}", self.process.log_tail()))
                .todo("The whole cluster is stopped. Fix the cause, then start it again."));
            }
            if events.wait(PACE) == Some(Event::Stop) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) fn replace_if_killed(&mut self, files: &ClusterFiles) -> Result<(), Failure> {
        if self
            .process
            .needs_replacement(Role::FrontEnd(self.kind.command))
        {
            *self = Self::spawn(self.kind, self.address, files)?;
        }
        Ok(())
    }

    /// Returns the command line of a client that connects to this front end, for `up` to suggest.
    pub(super) fn client(&self) -> String {
        (self.kind.client)(self.address.port())
    }
}
