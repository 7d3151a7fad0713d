//! The front end that `up` starts beside the nodes: see [`FrontEnd`].

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use crate::any_app::FrontEnd;
use crate::output::Failure;
use crate::place::ClusterFiles;
use crate::processes::{self, Event, Events, NodeProcess};

/// Interval between two attempts to connect to a front end that starts.
const PACE: Duration = Duration::from_millis(5);

/// The process of a front end. Killed when dropped.
pub(crate) struct LocalFrontEnd {
    kind: FrontEnd,
    pub(crate) address: SocketAddr,
    pub(crate) process: NodeProcess,
}

impl LocalFrontEnd {
    /// Starts a front end at `port`, or at any free port if that is 0 or in use.
    pub(crate) fn start(kind: FrontEnd, port: u16, files: &ClusterFiles) -> Result<Self, Failure> {
        let free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port))?.local_addr();
        let address = free(port).or_else(|_| free(0)).map_err(cannot_start)?;
        Self::spawn(kind, address, files)
    }

    fn spawn(kind: FrontEnd, address: SocketAddr, files: &ClusterFiles) -> Result<Self, Failure> {
        let process =
            NodeProcess::spawn_front_end(kind.command, &files.config(), &address.to_string(), files.front_end_log());
        Ok(Self { kind, address, process: process.map_err(cannot_start)? })
    }

    /// Waits until the front end listens. Returns false if this program is asked to end.
    pub(crate) fn wait_ready(&mut self, events: &Events) -> Result<bool, Failure> {
        while TcpStream::connect(self.address).is_err() {
            if let Some(status) = self.process.just_ended() {
                return Err(Failure::new(format!("the front end {} at its start", processes::describe(status)))
                    .means(format!("Its log ends with:\n{}", self.process.log_tail()))
                    .todo("The whole cluster is stopped. Fix the cause, then start it again."));
            }
            if events.wait(PACE) == Some(Event::Stop) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(crate) fn replace_if_killed(&mut self, files: &ClusterFiles) -> Result<(), Failure> {
        if self.process.needs_replacement() {
            *self = Self::spawn(self.kind, self.address, files)?;
        }
        Ok(())
    }

    /// Returns the command line of a client that connects to this front end, for `up` to suggest.
    pub(crate) fn client(&self) -> String {
        (self.kind.client)(self.address.port())
    }
}

fn cannot_start(error: io::Error) -> Failure {
    Failure::new(format!("cannot start the process of the front end: {error}"))
}
