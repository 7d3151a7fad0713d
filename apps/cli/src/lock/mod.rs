//! `hovercraft lock`: runs a command while holding a distributed lock.

mod command;
mod keeper;
mod signals;

use std::ffi::OsString;
use std::io;
use std::os::fd::RawFd;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::sync::mpsc::Receiver;
use std::time::Duration;

use hovercraft::Instant;
use hovercraft::client::{
    CallError, CallErrorKind, Client, ClientOptions, LastError, Notification, PipelinedClient,
};
use hovercraft::command::{ClusterArgs, Failure, say, tell};
use hovercraft_commands::command::{SECOND, Table, parse_duration};
use hovercraft_locks::{Claim, LEASE_MAX, LEASE_MIN, Locks, Refusal, Reply, Request, State};
use hovercraft_platform::machine::uptime_nanos;
use libc::c_int;
use r2p2_udp::Clock;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};

use self::command::RunningCommand;

/// Run a command while holding a cluster-wide lock, like `flock` across machines.
///
/// Only one command at a time runs under a lock; the others queue in order of arrival. The cluster
/// must run the lock service: `hovercraft up --app locks`.
///
/// If the cluster doesn't hear from this process for a whole lease, it passes the lock on. So if
/// the lease cannot be renewed, all of COMMAND's processes get SIGTERM when a quarter of it is
/// left, and SIGKILL when a twentieth is left. They are also killed if this process is killed with
/// `kill -9`, or is stopped or suspended until the lease ends.
///
/// Two commands can still overlap for a moment after a machine resumes, or if a clock drifts by
/// more than 1% during a lease. To guard against that, pass the fencing token in
/// HOVERCRAFT_LOCK_TOKEN to the protected resource. Each holder gets a larger token than the last,
/// so the resource can reject stale ones.
///
/// A cluster that has started empty, or was restored or recovered, may have forgotten a holder. So
/// it grants no lock until --lease seconds have passed, and the longest lease that its data knows
/// for that lock, and `timing.lease_wait_s`. Tokens still increase.
///
/// Waiting for the lock fails once the cluster has been silent for a whole lease and at least 10
/// seconds (`client.operation_timeout_ms`).
///
/// Signals that would terminate this process are forwarded to all of COMMAND's processes, except
/// SIGHUP, SIGINT and SIGQUIT, which the terminal sends them anyway. After a signal, the lock is
/// held until they have all exited. Otherwise, any that COMMAND leaves in the background keep
/// running without the lock.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit codes: that of COMMAND, or 128 plus the number of the signal that killed \
                  it.\n2 invalid arguments, 124 the lock was not free in time, 125 the lock was \
                  lost or the cluster does not answer, 127 COMMAND cannot be \
                  started.\n\nExamples:\n  hovercraft lock backup -- tar cf /nfs/backup.tar \
                  /home\n  hovercraft lock --wait 0 nightly -- ./report.sh      do nothing if it \
                  runs elsewhere\n  hovercraft lock --list\n  hovercraft lock --end-wait \
                  backup"
)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Seconds of silence after which this process loses the lock, at least 0.5.
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = parse_lease)]
    lease: Duration,
    /// Seconds to wait for the lock; 0 fails immediately if it's taken [default: no limit].
    #[arg(long, value_name = "SECONDS", value_parser = parse_wait)]
    wait: Option<Duration>,
    /// List the held locks and their owners instead of running a command.
    #[arg(long, conflicts_with_all = ["name", "command"])]
    list: bool,
    /// End the wait after a restore, a recovery or an empty start, for the lock NAME.
    ///
    /// First make sure that no earlier holder is still running. Needs operator permission.
    #[arg(long, conflicts_with_all = ["list", "command", "lease", "wait"])]
    end_wait: bool,
    /// With --end-wait: end the wait for all locks.
    #[arg(long, requires = "end_wait", conflicts_with_all = ["name", "list", "command"])]
    all: bool,
    /// Runs as the keeper of another `lock` process, with this socket.
    #[arg(long, hide = true, requires = "command")]
    keeper: Option<RawFd>,
    /// Name of the lock, which exists only while it's held.
    #[arg(required_unless_present_any = ["list", "all", "keeper"])]
    name: Option<String>,
    /// The command to run, with its arguments.
    #[arg(last = true, required_unless_present_any = ["list", "end_wait"], value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// The same code as in `timeout(1)`.
const EXIT_BUSY: u8 = 124;
/// The same code as in `timeout(1)` and `env(1)`.
const EXIT_LOCK_FAILED: u8 = 125;
const EXIT_NOT_STARTED: u8 = 127;

const WHY_DELAYED: &str = "the cluster has just been started empty, restored or recovered, and an \
                           earlier holder may still be running";

/// The command gets SIGTERM when only this fraction of the lease is left.
const SIGTERM_LEASE_DIVISOR: u32 = 4;
/// The command gets SIGKILL when only this fraction of the lease is left.
const SIGKILL_LEASE_DIVISOR: u32 = 20;
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
/// For leaving the lock's queue. Kept short because it adds to `--wait`.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_millis(250);

fn parse_wait(text: &str) -> Result<Duration, String> {
    parse_duration(text, SECOND, Duration::ZERO..=Duration::MAX)
}

fn parse_lease(text: &str) -> Result<Duration, String> {
    parse_duration(text, SECOND, LEASE_MIN..=LEASE_MAX)
}

pub(crate) fn run(args: Args) -> Result<ExitCode, Failure> {
    if let Some(socket) = args.keeper {
        keeper::run(socket, &args.command)
            .map_err(|error| Failure::new(format!("cannot watch the command: {error}")))?;
        return Ok(ExitCode::SUCCESS);
    }

    if !args.command.is_empty() {
        hovercraft_platform::child::adopt_orphans().map_err(|error| {
            Failure::usage(format!("cannot run a command under a lock: {error}"))
                .means("The command's processes could keep running after the lock is lost.")
                .todo("Run it on Linux. `lock --list` and lock clients also work here.")
        })?;
    }

    let clock = Clock::new();
    let max_wait = args.wait.filter(|wait| !wait.is_zero());
    let config = match max_wait {
        Some(max_wait) => args.cluster.load_within(max_wait)?,
        None => args.cluster.load()?,
    };
    let lookup_time = clock.now().since(Instant::ZERO);
    let options = ClientOptions {
        service: Some(hovercraft_bundled::LOCKS.to_owned()),
        ..config.client_options().without_bypass()
    };

    if args.end_wait {
        return end_wait(&options, args.name);
    }
    let name = match args.name {
        Some(name) if !args.list => name,
        _ => return list_locks(&options),
    };

    let options = ClientOptions {
        session_expiry: Some(args.lease),
        // A lease is counted from its request, so a fresh request is worth more than a late reply.
        timeout: args.lease / 3,
        ..options
    };
    let may_wait = args.wait != Some(Duration::ZERO);
    let claim = Claim::new(name, owner_label(), args.lease, may_wait);
    let mut holder = Holder::connect(&options, claim)?;

    let started = holder.client.now();
    let limits = WaitLimits {
        max_silence: config.client_options().timeout,
        deadline: max_wait.map_or(Instant::FAR_FUTURE, |wait| {
            started + wait.saturating_sub(lookup_time)
        }),
    };

    let result = holder.run(&args.command, &limits);
    if let Err(abort) = &result {
        tell(&abort.failure);
    }
    holder.release();
    Ok(result.map_or_else(|abort| abort.code.into(), exit_code))
}

/// Converts the command's status to an exit code, as a shell would. If the command died of SIGINT,
/// so does this process, so that a calling script stops too.
fn exit_code(status: ExitStatus) -> ExitCode {
    let Some(signal) = status.signal() else {
        return (status.code().unwrap_or_default() as u8).into();
    };
    if signal == SIGINT {
        _ = signal_hook::low_level::emulate_default_handler(SIGINT);
    }
    (128 + signal as u8).into()
}

fn owner_label() -> String {
    const HOST_CHARS_MAX: usize = 60;

    let full_host = hovercraft_platform::machine::names().host;
    let host: String = full_host.chars().take(HOST_CHARS_MAX).collect();
    format!("{host}, pid {}", std::process::id())
}

struct WaitLimits {
    /// How long to keep waiting while the cluster is silent.
    max_silence: Duration,
    deadline: Instant,
}

enum WaitOutcome {
    Acquired { token: u64 },
    Interrupted { signal: c_int },
}

/// Why the command didn't start or was cut short.
struct Abort {
    code: u8,
    failure: Failure,
}

impl From<Failure> for Abort {
    fn from(failure: Failure) -> Self {
        Self {
            code: EXIT_LOCK_FAILED,
            failure,
        }
    }
}

struct Holder {
    client: PipelinedClient<Locks>,
    claim: Claim,
    signals: Receiver<c_int>,
    has_received_reply: bool,
    /// When the cluster stopped answering, or `None` if it seems healthy.
    silent_since: Option<Instant>,
    last_request_failed: bool,
}

impl Holder {
    fn connect(options: &ClientOptions, claim: Claim) -> Result<Self, Failure> {
        let client = PipelinedClient::connect(options)?;
        let signals = signals::receive(client.waker())
            .map_err(|error| Failure::new(format!("cannot handle signals: {error}")))?;
        Ok(Self {
            silent_since: Some(client.now()),
            client,
            claim,
            signals,
            has_received_reply: false,
            last_request_failed: false,
        })
    }

    /// Waits for the lock and runs the command.
    fn run(&mut self, argv: &[OsString], limits: &WaitLimits) -> Result<ExitStatus, Abort> {
        let token = match self.wait_for_lock(limits)? {
            WaitOutcome::Acquired { token } => token,
            // Exit as if the signal had killed the command.
            WaitOutcome::Interrupted { signal } => return Ok(ExitStatus::from_raw(signal)),
        };

        let deadline = self.keeper_deadline_in_uptime();
        let mut command = RunningCommand::start(argv, token, deadline).map_err(|error| Abort {
            code: EXIT_NOT_STARTED,
            failure: Failure::new(format!("cannot start {}: {error}", argv[0].display())),
        })?;
        signals::ignore_sent_faults();
        // Log on another thread, so that a blocked stderr can't delay signalling the command.
        hovercraft_control::log_output::start();

        let result = self.supervise(&mut command);
        if result.is_err() {
            command.kill();
        }
        command.leave();
        result.map_err(Abort::from)
    }

    /// Blocks until the lock is granted or a signal arrives. Fails once one of the `limits` is
    /// reached.
    fn wait_for_lock(&mut self, limits: &WaitLimits) -> Result<WaitOutcome, Abort> {
        let mut reported_delay = false;
        loop {
            match self.claim.state() {
                State::Held { token, .. } => return Ok(WaitOutcome::Acquired { token }),
                State::Busy => return Err(self.busy_error()),
                State::Refused(reason) => return Err(Failure::new(reason).into()),
                State::Waiting => {}
                State::Lost => unreachable!("only a lock that was held can be lost"),
            }
            if let Some(signal) = self.next_signal() {
                return Ok(WaitOutcome::Interrupted { signal });
            }

            let now = self.client.now();
            if self.is_confirmed() && !self.last_request_failed {
                self.silent_since = None;
            }
            if let Some(delay) = self.claim.delay(now)
                && !reported_delay
            {
                tell(format_args!(
                    "waiting at least {:.1} s for the lock: {WHY_DELAYED}",
                    delay.as_secs_f64()
                ));
                reported_delay = true;
            }

            let deadline = match self.silent_since {
                Some(since) => limits.deadline.min(since + limits.max_silence),
                None => limits.deadline,
            };
            if now < deadline {
                self.drive(deadline)?;
            } else if self.silent_since.is_some() {
                let failure = no_reply_failure(self.client.last_error());
                return Err(failure.means("The command was not started.").into());
            } else {
                return Err(self.busy_error());
            }
        }
    }

    /// A lost lock counts as long expired.
    fn lease_end(&self) -> Instant {
        match self.claim.state() {
            State::Held { until, .. } => until,
            _ => Instant::ZERO,
        }
    }

    /// When the keeper kills the command: after we would have, but before the lock passes on.
    fn keeper_deadline(&self) -> Instant {
        self.lease_end() - self.claim.lease() / (2 * SIGKILL_LEASE_DIVISOR)
    }

    fn keeper_deadline_in_uptime(&self) -> u64 {
        // In this order, a pause between the two readings can only make the deadline earlier.
        let uptime = uptime_nanos();
        uptime + self.keeper_deadline().since(self.client.now()).as_nanos() as u64
    }

    fn next_signal(&self) -> Option<c_int> {
        self.signals
            .try_iter()
            .find(|signal| !signals::HARMLESS.contains(signal))
    }

    /// Whether the service has replied and the session is known to be alive.
    fn is_confirmed(&self) -> bool {
        if !self.has_received_reply {
            return false;
        }
        let session_end = self.client.session_until();
        session_end.is_some_and(|end| self.client.now() < end)
    }

    fn busy_error(&self) -> Abort {
        let failure = match self.claim.delay(self.client.now()) {
            Some(left) => Failure::new(format!(
                "the lock is not free for another {:.1} s: {WHY_DELAYED}",
                left.as_secs_f64()
            ))
            .todo(
                "Try again after that time, or use a longer --wait. If no earlier holder is \
                 running, an operator can use `lock --end-wait`.",
            ),
            None => Failure::new(
                "the lock is not free: another process holds it, or asked for it first",
            ),
        };
        Abort {
            code: EXIT_BUSY,
            failure,
        }
    }

    /// Renews the lease and forwards signals until the command exits. If the lease is about to run
    /// out, sends SIGTERM and later returns an error, after which the caller must kill the command.
    fn supervise(&mut self, command: &mut RunningCommand) -> Result<ExitStatus, Failure> {
        let lease = self.claim.lease();
        let mut sent_sigterm = false;
        let mut received_signal = false;
        let mut has_exited = false;
        let mut expiry = self.lease_end();

        loop {
            if self.lease_end() != expiry {
                expiry = self.lease_end();
                command.extend(self.keeper_deadline_in_uptime());
            }

            // Read the status first, because the signal that killed the command may still be
            // queued.
            let status = command.status();
            while let Some(signal) = self.next_signal() {
                received_signal = true;
                match signal {
                    SIGHUP | SIGINT | SIGQUIT if has_exited => command.kill(),
                    // The terminal has already sent these to the command.
                    SIGHUP | SIGINT | SIGQUIT => {}
                    _ => command.signal(signal),
                }
            }

            if let Some(status) = status {
                // A script's children may survive the signal that killed it.
                let must_wait_for_children =
                    (received_signal || sent_sigterm) && command.has_processes();
                if !must_wait_for_children {
                    // A command that handles SIGTERM may report success for unfinished work.
                    return if sent_sigterm {
                        Err(self.lock_lost_failure("was stopped"))
                    } else if self.client.now() >= self.keeper_deadline() {
                        // We were stopped or suspended, and can't tell when the command exited.
                        Err(self.lock_lost_failure("may not have finished in time"))
                    } else {
                        Ok(status)
                    };
                }
                if !has_exited && !sent_sigterm {
                    tell(
                        "the command has exited; holding the lock until its processes exit too \
                         (Ctrl-C kills them)",
                    );
                }
                has_exited = true;
            }

            let terminate_at = expiry - lease / SIGTERM_LEASE_DIVISOR;
            let kill_at = expiry - lease / SIGKILL_LEASE_DIVISOR;
            let now = self.client.now();
            if now >= kill_at {
                return Err(self.lock_lost_failure("was killed"));
            }
            if now >= terminate_at && !sent_sigterm {
                tell("the lock's lease was not renewed: sending SIGTERM to the command");
                command.signal(SIGTERM);
                sent_sigterm = true;
            }

            self.drive(if sent_sigterm { kill_at } else { terminate_at })?;
        }
    }

    fn lock_lost_failure(&self, outcome: &str) -> Failure {
        let failure = Failure::new(format!("the lock was lost, and the command {outcome}"))
            .means("The lease was not renewed in time, so the cluster will pass the lock on.");
        // The client's diagnosis would blame the cluster for a silence of our own.
        if !self.last_request_failed && self.claim.state() != State::Lost {
            return failure.todo(
                "No renewal failed. Check whether this process was stopped or its machine \
                 suspended.",
            );
        }

        let last_error = self.client.last_error();
        let advice = match last_error {
            // The refusal says what to do, and no lease would outlast it.
            LastError::Key(_) => "",
            _ => "\nA longer --lease survives longer outages.",
        };
        failure.todo(format!("Observed: {last_error}.{advice}"))
    }

    /// Sends the claim's next request, if any, then waits until `deadline` for a reply, event or
    /// signal.
    fn drive(&mut self, deadline: Instant) -> Result<(), Failure> {
        let socket_failure = |error: io::Error| Failure::new(format!("the socket failed: {error}"));
        if let Some(request) = self.claim.poll(self.client.now()) {
            self.client.submit(&request)?;
        }

        let timeout = deadline.min(self.claim.next()).since(self.client.now());
        if self.client.outstanding() == 0 {
            let event = self.client.next_event(timeout).map_err(socket_failure)?;
            let now = self.client.now();
            match event {
                Some(Notification::Event { body, .. }) => self.claim.handle_event(now, &body),
                Some(Notification::Unreadable { .. }) => return Err(wrong_service_failure()),
                Some(Notification::ContactLost { silence }) => {
                    self.silent_since.get_or_insert(now - silence);
                }
                Some(_) => self.claim.check(now),
                None => {}
            }
            return Ok(());
        }

        for completion in self.client.wait(timeout).map_err(socket_failure)? {
            let reply = match completion.result {
                Ok(reply) => Some(reply),
                Err(error) if is_transient(&error) => None,
                // A running command is stopped only when its lease runs out.
                Err(error)
                    if error.kind() == CallErrorKind::Unauthenticated
                        && self.claim.state() != State::Waiting =>
                {
                    None
                }
                Err(error) => return Err(explain_call_error(error)),
            };

            self.last_request_failed = reply.is_none();
            if reply.is_some() {
                self.silent_since = None;
                self.has_received_reply = true;
            } else {
                self.silent_since.get_or_insert(completion.submitted);
            }
            self.claim.handle_reply(self.client.now(), reply);
        }
        Ok(())
    }

    /// Releases the lock, or leaves its queue.
    fn release(mut self) {
        let request = Request::Release {
            name: self.claim.name().to_owned(),
        };
        let timeout = match self.claim.state() {
            State::Held { .. } => RELEASE_TIMEOUT,
            _ => WITHDRAWAL_TIMEOUT,
        };
        let deadline = self.client.now() + timeout;
        if !self.has_received_reply || self.client.submit(&request).is_err() {
            return;
        }

        while self.client.outstanding() > 0 && self.client.now() < deadline {
            if self.client.wait(deadline.since(self.client.now())).is_err() {
                return;
            }
        }

        // The session would expire anyway, so don't wait for the reply.
        _ = self.client.close(Duration::ZERO);
    }
}

/// Prints a table of all held locks, which are fetched page by page.
fn list_locks(options: &ClientOptions) -> Result<ExitCode, Failure> {
    let mut client = Client::<Locks>::connect(options)?;
    let mut table = Table::new(&["lock", "owner", "token", "waiting"]);
    let mut after = None;

    loop {
        let Reply::Locks(locks) = client
            .call(&Request::List { after })
            .map_err(explain_call_error)?
        else {
            return Err(wrong_service_failure());
        };
        after = locks.last().map(|lock| lock.name.clone());
        if after.is_none() {
            say(table);
            return Ok(ExitCode::SUCCESS);
        }

        for lock in locks {
            table.row([
                lock.name,
                lock.owner,
                lock.token.to_string(),
                lock.waiting.to_string(),
            ]);
        }
    }
}

/// Ends the wait for forgotten leases, for the lock `name` or for all locks.
fn end_wait(options: &ClientOptions, name: Option<String>) -> Result<ExitCode, Failure> {
    let subject = match &name {
        Some(name) => format!("the lock {name:?} no longer waits"),
        None => "no lock waits any longer".to_owned(),
    };
    let not_operator = || {
        Failure::new(Refusal::NotOperator)
            .todo("Use the cluster's key, or one from `hovercraft key client --operate`.")
    };

    match Client::<Locks>::connect(options)?.call(&Request::EndWait { name }) {
        Ok(Reply::WaitEnded { granted }) => {
            say(format_args!(
                "{subject} for earlier holders; waiting claims granted: {granted}"
            ));
            Ok(ExitCode::SUCCESS)
        }
        Ok(Reply::Refused(Refusal::NotOperator)) => Err(not_operator()),
        Ok(Reply::Refused(reason)) => Err(Failure::new(reason)),
        Ok(_) => Err(wrong_service_failure()),
        Err(error) if error.kind() == CallErrorKind::PermissionDenied => Err(not_operator()),
        Err(error) if error.kind() == CallErrorKind::Refused => Err(Failure::from(error).todo(
            "This needs version 2 of the `locks` service; see `hovercraft cluster upgrade`.",
        )),
        Err(error) => Err(explain_call_error(error)),
    }
}

fn no_reply_failure(last_error: LastError) -> Failure {
    match last_error {
        LastError::Key(refusal) => Failure::new(refusal),
        last_error => {
            Failure::new("the cluster does not answer").todo(format!("Observed: {last_error}."))
        }
    }
}

fn is_transient(error: &CallError) -> bool {
    use CallErrorKind as Kind;

    matches!(
        error.kind(),
        Kind::Unavailable
            | Kind::Overloaded
            | Kind::Timeout
            | Kind::SessionExpired
            | Kind::ClusterReplaced
            | Kind::ReplyLost
    )
}

fn explain_call_error(error: CallError) -> Failure {
    match error.kind() {
        CallErrorKind::InvalidReply => wrong_service_failure(),
        CallErrorKind::Refused | CallErrorKind::PermissionDenied => Failure::from(error).todo(
            "`lock` needs a key with write permission, and a cluster started with --app locks.",
        ),
        _ => error
            .diagnosis()
            .map_or_else(|| error.into(), no_reply_failure),
    }
}

fn wrong_service_failure() -> Failure {
    Failure::new("the reply is not from a lock service")
    .means("The cluster runs a different service, or a different version of this one.")
    .todo("Check the `service` column of `hovercraft status`; start the cluster with --app locks.")
}
