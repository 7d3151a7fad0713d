use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use crate::any_app::FrontEnd;
use crate::cluster_files::ClusterFiles;
use crate::local;
use crate::output::Failure;
use crate::processes::{self, Event, Events, Process, Role};

const CONNECT_INTERVAL: Duration = Duration::from_millis(5);

pub(super) struct LocalFrontEnd {
    kind: FrontEnd,
    pub(super) address: SocketAddr,
    pub(super) process: Process,
}

impl LocalFrontEnd {
    /// Starts a front end on `port`, or on any free port if that is 0 or in use.
    pub(super) fn start(kind: FrontEnd, port: u16, files: &ClusterFiles) -> Result<Self, Failure> {
        let try_bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port))?.local_addr();
        let address = try_bind(port)
            .or_else(|_| try_bind(0))
            .map_err(|error| Failure::new(format!("cannot start the front end: {error}")))?;
        Self::spawn(kind, address, files)
    }

    fn spawn(kind: FrontEnd, address: SocketAddr, files: &ClusterFiles) -> Result<Self, Failure> {
        let role = Role::FrontEnd(kind.command);
        let mut command = processes::current_binary_command();
        command
            .args(role.arguments(&files.config()))
            .args(["--listen", &address.to_string()]);
        Ok(Self {
            kind,
            address,
            process: local::launch(role, &mut command, files)?,
        })
    }

    /// Waits until the front end accepts connections. Returns `false` on a stop signal.
    pub(super) fn wait_ready(&mut self, events: &Events) -> Result<bool, Failure> {
        while TcpStream::connect(self.address).is_err() {
            if let Some(status) = self.process.poll_new_exit() {
                return Err(Failure::new(format!(
                    "the front end {} during startup",
                    processes::describe_exit(status)
                ))
                .means(format!("Its log ends with:\n{}", self.process.log_tail()))
                .todo("The whole cluster was stopped. Fix the cause and start it again."));
            }
            if events.wait(CONNECT_INTERVAL) == Some(Event::Stop) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) fn replace_if_killed(&mut self, files: &ClusterFiles) -> Result<(), Failure> {
        let role = Role::FrontEnd(self.kind.command);
        if self.process.check_needs_restart(role) {
            *self = Self::spawn(self.kind, self.address, files)?;
        }
        Ok(())
    }

    pub(super) fn client_command(&self) -> String {
        (self.kind.client)(self.address.port())
    }
}
