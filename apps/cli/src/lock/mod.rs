//! `hovercraft lock`: runs a command while holding a distributed lock.

mod command;

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use hovercraft::Instant;
use hovercraft::client::{
    CallError, CallErrorKind, Client, ClientOptions, LastError, Notification, PipelinedClient,
};
use hovercraft::command::{ClusterArgs, Failure, say, tell};
use hovercraft_commands::command::{Table, is_ignored};
use hovercraft_locks::{Claim, LEASE_MAX, LEASE_MIN, Locks, Reply, Request, State};
use libc::c_int;
use r2p2_udp::{Clock, Waker};
use signal_hook::consts::{FORBIDDEN, SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP};
use signal_hook::iterator::Signals;

use self::command::RunningCommand;

/// Run a command while holding a cluster-wide lock, like `flock` across machines.
///
/// Only one command at a time runs under a lock; the others queue in order of arrival. The cluster
/// must run the lock service: `hovercraft up --app locks`.
///
/// If the cluster doesn't hear from this process for a whole lease, it passes the lock on. So if
/// the lease cannot be renewed, all of COMMAND's processes get SIGTERM when a quarter of it is
/// left, and SIGKILL when a twentieth is left.
///
/// Two commands can still overlap if a machine is suspended, if a clock drifts by more than 1%
/// during a lease, or if this process is killed with `kill -9` after COMMAND has started other
/// processes. To guard against that, pass the fencing token in HOVERCRAFT_LOCK_TOKEN to the
/// protected resource. Each holder gets a larger token than the last, so the resource can reject
/// stale ones.
///
/// A cluster that has started empty, or was restored or recovered, may have forgotten a holder, so
/// it grants no lock for the first --lease seconds. Tokens still increase. If processes use
/// different leases for the same lock, set `timing.lease_wait_s` to the longest.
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
                  runs elsewhere\n  hovercraft lock --list"
)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Seconds of silence after which this process loses the lock, at least 0.5.
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = parse_lease)]
    lease: Duration,
    /// Seconds to wait for the lock; 0 fails immediately if it's taken [default: no limit].
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    wait: Option<Duration>,
    /// List the held locks and their owners instead of running a command.
    #[arg(long, conflicts_with_all = ["name", "command"])]
    list: bool,
    /// Name of the lock, which exists only while it's held.
    #[arg(required_unless_present = "list")]
    name: Option<String>,
    /// The command to run, with its arguments.
    #[arg(last = true, required_unless_present = "list", value_name = "COMMAND")]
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

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds = text
        .parse()
        .ok()
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    seconds.ok_or_else(|| "expected seconds, such as 3 or 0.5".to_owned())
}

fn parse_lease(text: &str) -> Result<Duration, String> {
    let lease = parse_seconds(text)?;
    if (LEASE_MIN..=LEASE_MAX).contains(&lease) {
        Ok(lease)
    } else {
        Err(format!(
            "expected a lease from {LEASE_MIN:?} to {LEASE_MAX:?}"
        ))
    }
}

pub(crate) fn run(args: Args) -> Result<ExitCode, Failure> {
    if !args.list {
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
        let signals = receive_signals(client.waker())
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

        let mut command = RunningCommand::start(argv, token).map_err(|error| Abort {
            code: EXIT_NOT_STARTED,
            failure: Failure::new(format!("cannot start {}: {error}", argv[0].display())),
        })?;
        ignore_sent_faults();
        // Log on another thread, so that a blocked stderr can't delay signalling the command.
        hovercraft_control::log_output::start();

        let result = self.supervise(&mut command);
        if result.is_err() {
            command.kill();
        }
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

    fn next_signal(&self) -> Option<c_int> {
        self.signals
            .try_iter()
            .find(|signal| !HARMLESS_SIGNALS.contains(signal))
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
            .todo("Try again after that time, or use a longer --wait."),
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

        loop {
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
                        Err(self.lock_lost_failure("stopped"))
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

            // A lost lock counts as long expired, so the command is killed at once.
            let expiry = match self.claim.state() {
                State::Held { until, .. } => until,
                _ => Instant::ZERO,
            };
            let terminate_at = expiry - lease / SIGTERM_LEASE_DIVISOR;
            let kill_at = expiry - lease / SIGKILL_LEASE_DIVISOR;
            let now = self.client.now();
            if now >= kill_at {
                return Err(self.lock_lost_failure("killed"));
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
        let last_error = self.client.last_error();
        let advice = match last_error {
            // The refusal says what to do, and no lease would outlast it.
            LastError::Key(_) => "",
            _ => "\nA longer --lease survives longer outages.",
        };
        Failure::new(format!("the lock was lost, and the command was {outcome}"))
            .means("The cluster did not renew the lease in time, and will pass the lock on.")
            .todo(format!("Observed: {last_error}.{advice}"))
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

const SIGNAL_MAX: c_int = 64;

/// Signals that neither terminate this process nor need forwarding.
const HARMLESS_SIGNALS: [c_int; 4] = [SIGCHLD, libc::SIGCONT, libc::SIGURG, libc::SIGWINCH];

/// Hardware faults, which we don't catch because a handler must not return after a real one.
const FAULT_SIGNALS: [c_int; 4] = [libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGSEGV];

/// Ignores [`FAULT_SIGNALS`] sent with `kill`; on Linux, a real fault still terminates this
/// process. Call this after starting the command, which would otherwise inherit the disposition.
fn ignore_sent_faults() {
    if !cfg!(target_os = "linux") {
        return;
    }
    for signal in FAULT_SIGNALS {
        // SAFETY: no code runs when an ignored signal arrives.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

/// Spawns a thread that forwards signals to the returned channel and wakes the client. Job control
/// signals are ignored from here on.
fn receive_signals(waker: Waker) -> io::Result<Receiver<c_int>> {
    // A stopped command would silently keep the lock, and a stopped holder couldn't renew it.
    for signal in [SIGTSTP, libc::SIGTTIN, libc::SIGTTOU] {
        // SAFETY: no code runs when an ignored signal arrives. The command inherits that.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }

    // Leave ignored signals alone, so that the command inherits them, as under `nohup`.
    let mut signals = Signals::new([SIGCHLD])?;
    let should_catch = |signal: &c_int| {
        !FAULT_SIGNALS.contains(signal) && !FORBIDDEN.contains(signal) && !is_ignored(*signal)
    };
    for signal in (1..=SIGNAL_MAX).filter(should_catch) {
        // Fails for numbers that don't exist or that libc reserves.
        _ = signals.add_signal(signal);
    }

    let (sender, received) = mpsc::channel();
    let forward = move || {
        for signal in signals.forever() {
            if sender.send(signal).is_err() {
                return;
            }
            waker.wake();
        }
    };
    std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(forward)?;
    Ok(received)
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
