//! `hovercraft lock`: runs a command while it holds a lock of a cluster.

mod command;

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use hovercraft::Instant;
use hovercraft::client::{
    CallError, CallErrorKind, Client, ClientOptions, Event, LastError, PipelinedClient,
};
use hovercraft::command::{ClusterArgs, Failure, say, tell};
use hovercraft_commands::command::{Table, is_ignored};
use hovercraft_locks::{Claim, LEASE_MAX, LEASE_MIN, Locks, Reply, Request, State};
use libc::c_int;
use r2p2_udp::{Clock, Waker};
use signal_hook::consts::{FORBIDDEN, SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP};
use signal_hook::iterator::Signals;

use self::command::RunningCommand;

/// Run a command while holding a lock of the cluster, like `flock` for many machines.
///
/// Only one command at a time runs under a lock. The others wait, and the one that has waited
/// longest is next. The cluster must run the lock service: `hovercraft up --app locks`.
///
/// If the cluster hears nothing from this process for the time of a lease, it gives the lock to the
/// next one. Therefore this process counts the lease too. If it cannot renew the lease, it sends
/// SIGTERM to all processes of COMMAND when a quarter of the lease is left, and SIGKILL when a
/// twentieth is left.
///
/// Two commands can still overlap if a machine is suspended, or if a clock is wrong by more than 1
/// % during a lease. They can also overlap after `kill -9` of this process, if COMMAND has started
/// other processes. To be safe then too, pass the fencing token HOVERCRAFT_LOCK_TOKEN to the
/// resource that the lock protects. A later holder has a greater token, so the resource can refuse
/// smaller ones.
///
/// A cluster that starts empty, or is restored or recovered, may have forgotten a holder. So it
/// grants no lock until --lease seconds have passed since then, and its tokens still rise. If
/// processes use different leases for one lock, set `timing.lease_wait_s` to the longest.
///
/// A process that waits for the lock gives up when the cluster has not answered for the time of the
/// lease, and for at least 10 seconds (`client.operation_timeout_ms`).
///
/// Signals that would end this process go to all processes of COMMAND, except SIGHUP, SIGINT and
/// SIGQUIT, which a terminal sends to them anyway. After a signal the lock is held until all these
/// processes have ended. Otherwise those that COMMAND leaves in the background continue without it.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit codes: that of COMMAND, or 128 and the number of the signal that ended \
                  it.\n2 invalid arguments, 124 the lock was not free in time, 125 the lock was \
                  lost or the cluster does not answer, 127 COMMAND cannot be \
                  started.\n\nExamples:\n  hovercraft lock backup -- tar cf /nfs/backup.tar \
                  /home\n  hovercraft lock --wait 0 nightly -- ./report.sh      do nothing if it \
                  runs elsewhere\n  hovercraft lock --list"
)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Time in seconds after which another process gets the lock if this one is silent, at least
    /// 0.5.
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = parse_lease)]
    lease: Duration,
    /// Time limit for the lock to become free, in seconds; 0 does not wait at all [default: no
    /// limit].
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    wait: Option<Duration>,
    /// Print the locks that are held, with their owners, instead of running a command.
    #[arg(long, conflicts_with_all = ["name", "command"])]
    list: bool,
    /// Name of the lock. It exists as long as a process holds it.
    #[arg(required_unless_present = "list")]
    name: Option<String>,
    /// The command to run, with its arguments.
    #[arg(last = true, required_unless_present = "list", value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Exit code if the lock was not free in time; the same as that of `timeout`.
const EXIT_BUSY: u8 = 124;
/// Exit code if `lock` itself failed; the same as that of `timeout`, `env` and others.
const EXIT_LOCK_FAILED: u8 = 125;
/// Exit code if the command cannot be started.
const EXIT_NOT_STARTED: u8 = 127;

/// Message that explains why the lock service does not grant a free lock yet.
const WHY_DELAYED: &str = "the cluster has just been started empty, restored or recovered, and a \
                           holder from before may still run";

/// The command gets SIGTERM when only `1 / TERMINATE_AT` of the lease is left.
const TERMINATE_AT: u32 = 4;
/// The command is killed when only `1 / KILL_AT` of the lease is left.
const KILL_AT: u32 = 20;
/// Time limit for the reply to the request that gives back the lock.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for the reply to the request that leaves the lock's wait queue. It is short, because
/// it adds to the time of `--wait`.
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
        Err(format!("a lease lasts from {LEASE_MIN:?} to {LEASE_MAX:?}"))
    }
}

pub(crate) fn run(args: Args) -> Result<ExitCode, Failure> {
    if !args.list {
        hovercraft_platform::child::adopt_orphans().map_err(|error| {
            Failure::usage(format!("cannot run a command under a lock: {error}"))
                .means("A process of the command could go on after the lock is lost.")
                .todo(
                    "Run it on Linux. `lock --list` and the clients of the lock service work here \
                     too.",
                )
        })?;
    }
    let clock = Clock::new();
    let limit = args.wait.filter(|wait| !wait.is_zero());
    let config = limit.map_or_else(
        || args.cluster.load(),
        |limit| args.cluster.load_within(limit),
    )?;
    let looked_up = clock.now().since(Instant::ZERO);
    let options = ClientOptions {
        service: Some(hovercraft_bundled::LOCKS.to_owned()),
        ..config.client_options().without_bypass()
    };
    let (Some(name), false) = (args.name, args.list) else {
        return list(&options);
    };
    let options = ClientOptions {
        session_expiry: Some(args.lease),
        // A repeated request begins a later lease than an old one that is answered at last.
        timeout: args.lease / 3,
        ..options
    };
    let may_wait = args.wait != Some(Duration::ZERO);
    let claim = Claim::new(name, owner(), args.lease, may_wait);
    let mut holder = Holder::connect(&options, claim)?;
    let started = holder.client.now();
    let limits = Limits {
        silence: config.client_options().timeout,
        free: limit.map_or(Instant::FAR_FUTURE, |wait| {
            started + wait.saturating_sub(looked_up)
        }),
    };
    let result = holder.run(&args.command, &limits);
    if let Err(stop) = &result {
        tell(&stop.failure);
    }
    holder.leave();
    Ok(result.map_or_else(|stop| stop.code.into(), exit_code))
}

/// Converts the command's exit status to the exit code of this process. If Ctrl-C has ended the
/// command, this process also dies of SIGINT, so that a calling shell script stops too.
fn exit_code(status: ExitStatus) -> ExitCode {
    let Some(signal) = status.signal() else {
        return (status.code().unwrap_or_default() as u8).into();
    };
    if signal == SIGINT {
        _ = signal_hook::low_level::emulate_default_handler(SIGINT);
    }
    (128 + signal as u8).into()
}

/// Name of this process for `--list`.
fn owner() -> String {
    let host: String = hovercraft_platform::machine::names()
        .host
        .chars()
        .take(60)
        .collect();
    format!("{host}, pid {}", std::process::id())
}

/// Limits on the wait for the lock.
struct Limits {
    /// Maximum time to wait for the lock while the cluster does not reply.
    silence: Duration,
    /// Deadline at which `hovercraft lock` stops waiting for the lock to become free.
    free: Instant,
}

/// Reason why the user's command, which `hovercraft lock` runs under a lock, was not started or has
/// not ended by itself. It includes the exit code.
struct Stop {
    code: u8,
    failure: Failure,
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self {
            code: EXIT_LOCK_FAILED,
            failure,
        }
    }
}

/// A client that claims a lock.
struct Holder {
    client: PipelinedClient<Locks>,
    claim: Claim,
    /// Signals to this process, in order.
    signals: Receiver<c_int>,
    /// Whether the lock service has answered.
    has_reply: bool,
    /// Since when the client has been waiting for a reply from the cluster. `None` if it has
    /// noticed no silence.
    silent_since: Option<Instant>,
    /// Whether the last request has ended without a reply.
    has_failed: bool,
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
            has_reply: false,
            has_failed: false,
        })
    }

    /// Waits for the lock, and runs the command. A signal during the wait gives the same exit
    /// status as if it had killed the command.
    fn run(&mut self, words: &[OsString], limits: &Limits) -> Result<ExitStatus, Stop> {
        let mut has_told = false;
        let token = loop {
            match self.claim.state() {
                State::Held { token, .. } => break token,
                State::Busy => return Err(self.busy()),
                State::Refused(reason) => return Err(Failure::new(reason).into()),
                State::Waiting => {}
                State::Lost => unreachable!("only a lock that was held can be lost"),
            }
            if let Some(signal) = self
                .signals
                .try_iter()
                .find(|signal| !HARMLESS.contains(signal))
            {
                return Ok(ExitStatus::from_raw(signal));
            }
            let now = self.client.now();
            if self.is_confirmed() && !self.has_failed {
                self.silent_since = None;
            }
            if let Some(left) = self.claim.delay(now).filter(|_| !has_told) {
                tell(format_args!(
                    "waiting at least {:.1} s for the lock: {WHY_DELAYED}",
                    left.as_secs_f64()
                ));
                has_told = true;
            }
            let end = self
                .silent_since
                .map_or(limits.free, |since| limits.free.min(since + limits.silence));
            match self.silent_since {
                _ if now < end => self.turn(end)?,
                Some(_) => {
                    return Err(no_reply(self.client.last_error())
                        .means("The command was not started.")
                        .into());
                }
                None => return Err(self.busy()),
            }
        };
        let mut command = RunningCommand::start(words, token).map_err(|error| Stop {
            code: EXIT_NOT_STARTED,
            failure: Failure::new(format!("cannot start {}: {error}", words[0].display())),
        })?;
        ignore_sent_faults();
        // A blocked standard error must not delay the signals.
        hovercraft_control::log_output::start();
        let result = self.supervise(&mut command);
        if result.is_err() {
            command.kill();
        }
        result.map_err(Stop::from)
    }

    /// Whether the service has answered, and the session certainly exists.
    fn is_confirmed(&self) -> bool {
        self.has_reply
            && self
                .client
                .session_until()
                .is_some_and(|until| self.client.now() < until)
    }

    /// Returns the exit code and the error for giving up on a lock that is not free.
    fn busy(&self) -> Stop {
        let failure = match self.claim.delay(self.client.now()) {
            Some(left) => Failure::new(format!(
                "the lock is not free for another {:.1} s: {WHY_DELAYED}",
                left.as_secs_f64()
            ))
            .todo("Repeat the command after that time, or use a longer --wait."),
            None => Failure::new(
                "the lock is not free: another process holds it, or has asked for it first",
            ),
        };
        Stop {
            code: EXIT_BUSY,
            failure,
        }
    }

    /// Renews the lease until the command has ended. After an error the command must be killed.
    fn supervise(&mut self, command: &mut RunningCommand) -> Result<ExitStatus, Failure> {
        let lease = self.claim.lease();
        let mut is_terminated = false;
        let mut is_signalled = false;
        let mut has_ended = false;
        loop {
            // The status comes first, because the signal that has ended the command may still wait.
            let status = command.status();
            for signal in self
                .signals
                .try_iter()
                .filter(|signal| !HARMLESS.contains(signal))
            {
                is_signalled = true;
                match signal {
                    SIGHUP | SIGINT | SIGQUIT if has_ended => command.kill(),
                    // The terminal sends its signals to the command too.
                    SIGHUP | SIGINT | SIGQUIT => {}
                    _ => command.signal(signal),
                }
            }
            // A script dies of a signal that its program may survive.
            let lingers =
                status.is_some() && (is_signalled || is_terminated) && command.has_processes();
            if lingers && !std::mem::replace(&mut has_ended, true) && !is_terminated {
                tell(
                    "the command has ended; holding the lock until its processes have ended too \
                     (Ctrl-C kills them)",
                );
            }
            if let Some(status) = status.filter(|_| !lingers) {
                // A command that handles SIGTERM may report success for half of its work.
                return if is_terminated {
                    Err(self.lost("stopped"))
                } else {
                    Ok(status)
                };
            }
            let until = if let State::Held { until, .. } = self.claim.state() {
                until
            } else {
                Instant::ZERO
            };
            let terminate = until - lease / TERMINATE_AT;
            let kill = until - lease / KILL_AT;
            let now = self.client.now();
            if now >= kill {
                return Err(self.lost("killed"));
            }
            if now >= terminate && !is_terminated {
                tell(
                    "the cluster does not renew the lease of the lock: sending SIGTERM to the \
                     command",
                );
                command.signal(SIGTERM);
                is_terminated = true;
            }
            self.turn(if is_terminated { kill } else { terminate })?;
        }
    }

    /// Returns the error that tells the user that the lock is lost, because its lease was not
    /// renewed in time. `how` says what happened to the command that ran under the lock: it was
    /// stopped or killed.
    fn lost(&self, how: &str) -> Failure {
        Failure::new(format!("the lock is lost, and the command was {how}"))
            .means(
                "The cluster did not renew the lease in time. It gives the lock to the next \
                 process.",
            )
            .todo(format!(
                "Observed: {}.\nA longer --lease survives longer outages.",
                self.client.last_error()
            ))
    }

    /// Sends the next request for the lock, if one is due. Then waits for a reply, an event or a
    /// signal, until `end` at the latest.
    fn turn(&mut self, end: Instant) -> Result<(), Failure> {
        let failed = |error: io::Error| Failure::new(format!("the socket has failed: {error}"));
        if let Some(request) = self.claim.poll(self.client.now()) {
            self.client.submit(&request)?;
        }
        let timeout = end.min(self.claim.next()).since(self.client.now());
        if self.client.outstanding() == 0 {
            let event = self.client.next_event(timeout).map_err(failed)?;
            let now = self.client.now();
            match event {
                Some(Event::Message { body, .. }) => self.claim.handle_event(now, &body),
                Some(Event::Unreadable { .. }) => return Err(other_service()),
                Some(Event::ContactLost { silence }) => {
                    _ = self.silent_since.get_or_insert(now - silence)
                }
                Some(_) => self.claim.check(now),
                None => {}
            }
            return Ok(());
        }
        for completion in self.client.wait(timeout).map_err(failed)? {
            let reply = match completion.result {
                Ok(reply) => Some(reply),
                Err(error) if is_transient(&error) => None,
                // A command that runs ends with its lease.
                Err(error)
                    if error.kind() == CallErrorKind::Unauthenticated
                        && self.claim.state() != State::Waiting =>
                {
                    None
                }
                Err(error) => return Err(failure(error)),
            };
            self.has_failed = reply.is_none();
            self.silent_since = self
                .silent_since
                .or(Some(completion.submitted))
                .filter(|_| self.has_failed);
            self.has_reply |= reply.is_some();
            self.claim.handle_reply(self.client.now(), reply);
        }
        Ok(())
    }

    /// Gives back the lock, or the place in the queue.
    fn leave(mut self) {
        let request = Request::Release {
            name: self.claim.name().to_owned(),
        };
        let is_held = matches!(self.claim.state(), State::Held { .. });
        let end = self.client.now()
            + if is_held {
                RELEASE_TIMEOUT
            } else {
                WITHDRAWAL_TIMEOUT
            };
        if !self.has_reply || self.client.submit(&request).is_err() {
            return;
        }
        while self.client.outstanding() > 0 && self.client.now() < end {
            if self.client.wait(end.since(self.client.now())).is_err() {
                return;
            }
        }
        // The session would end by itself, so this does not wait for the reply.
        _ = self.client.close(Duration::ZERO);
    }
}

/// The highest number of a signal on any supported system.
const SIGNAL_MAX: c_int = 64;

/// Signals that are ignored here: they neither end this process nor matter to the child command
/// that runs under the lock.
const HARMLESS: [c_int; 4] = [SIGCHLD, libc::SIGCONT, libc::SIGURG, libc::SIGWINCH];

/// Signals that report a processor fault, such as an invalid memory access. This process does not
/// catch them, because a signal handler must not return after a real fault.
const FAULTS: [c_int; 4] = [libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGSEGV];

/// Ignores the [`FAULTS`] signals, so that `kill` cannot end this process with them. Linux still
/// ends the process after a real fault. Call this only after starting the command, which would
/// otherwise inherit the setting.
fn ignore_sent_faults() {
    for signal in FAULTS.into_iter().filter(|_| cfg!(target_os = "linux")) {
        // SAFETY: no code runs when an ignored signal arrives.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

/// Starts a thread that catches this process's signals and sends them to the returned channel.
/// After each signal, `waker` interrupts the cluster client's wait. From now on, the process
/// ignores SIGTSTP, SIGTTIN and SIGTTOU.
fn receive_signals(waker: Waker) -> io::Result<Receiver<c_int>> {
    // A stopped command would keep the lock unnoticed, and this process would stop renewing the
    // lease.
    for signal in [SIGTSTP, libc::SIGTTIN, libc::SIGTTOU] {
        // SAFETY: no code runs when an ignored signal arrives. The command inherits that.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
    // The command must inherit signals that are ignored, as `nohup` does it.
    let mut signals = Signals::new([SIGCHLD])?;
    let is_caught = |signal: &c_int| {
        !FAULTS.contains(signal) && !FORBIDDEN.contains(signal) && !is_ignored(*signal)
    };
    // The system refuses the numbers that it does not have, and those that its C library uses.
    (1..=SIGNAL_MAX)
        .filter(is_caught)
        .for_each(|signal| _ = signals.add_signal(signal));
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

/// Prints the locks that are held.
fn list(options: &ClientOptions) -> Result<ExitCode, Failure> {
    let mut client = Client::<Locks>::connect(options)?;
    let mut table = Table::new(&["lock", "owner", "token", "waiting"]);
    let mut after = None;
    loop {
        let Reply::Locks(locks) = client.call(&Request::List { after }).map_err(failure)? else {
            return Err(other_service());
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

fn no_reply(last_error: LastError) -> Failure {
    match last_error {
        LastError::Key(refusal) => Failure::new(refusal),
        last_error => {
            Failure::new("the cluster does not answer").todo(format!("Observed: {last_error}."))
        }
    }
}

/// Whether a later request for the lock may succeed after `error`.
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

fn failure(error: CallError) -> Failure {
    match error.kind() {
        CallErrorKind::InvalidReply => other_service(),
        CallErrorKind::Refused | CallErrorKind::PermissionDenied => Failure::from(error).todo(
            "`lock` needs a key that may write, and a cluster that was started with --app locks.",
        ),
        _ => error.diagnosis().map_or_else(|| error.into(), no_reply),
    }
}

fn other_service() -> Failure {
    Failure::new("the reply is not one of a lock service")
        .means("The cluster runs another service, or another version of this program.")
        .todo(
            "Check the column `service` of `hovercraft status`; start the cluster with --app \
             locks.",
        )
}
