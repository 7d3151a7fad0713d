//! `cargo lab bench failover` with etcd for comparison, if it is installed: how long it accepts no
//! write after its leader was killed.

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use hovercraft_bench::failover::{self, Distribution, Peer, wait};
use hovercraft_bench::placement::PlacementArgs;
use hovercraft_bench::progress;
use hovercraft_commands::output::Failure;
use hovercraft_commands::processes::Events;
use hovercraft_measure::machine::installed;
use hovercraft_measure::outage::{Answered, Fault, Outage};
use hovercraft_measure::tcp::RequestProtocol;
use r2p2_udp::Clock;

use super::HelpOrder;
use super::etcd::{Etcd, Puts, Timers};
use super::servers::{Scratch, exchange_within};

/// Timeout of a write, after which the next one is tried. A write in flight to the dead leader
/// would otherwise block for seconds.
const ATTEMPT: Duration = Duration::from_millis(50);
/// Number of writers per etcd member, each with one write in flight. Together they start a write
/// about every 3 ms.
const CLIENTS_PER_MEMBER: usize = 8;
/// Duration of the load before the leader is killed.
const BEFORE: Duration = Duration::from_millis(200);
/// Time limit for etcd to accept a write again.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(clap::Args, Debug)]
#[group(skip)]
#[command(list_after("portable", "peers"))]
pub(super) struct Args {
    #[command(flatten)]
    common: failover::Args,
    /// Also measure etcd, if it is installed: its leader is killed as often, with etcd's default
    /// timers and again with shorter ones.
    #[arg(long)]
    peers: bool,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let failover::Args { repetitions, placement, .. } = &args.common;
    failover::run(&args.common, &|events| {
        if args.peers { measure(*repetitions, placement, events) } else { Ok(Vec::new()) }
    })
}

/// Measures etcd with its default timers, then with shorter ones.
fn measure(repetitions: u64, placement: &PlacementArgs, events: &Events) -> Result<Vec<Peer>, Failure> {
    let (scratch, clock) = (Scratch::new()?, Clock::new());
    let mut peers = Vec::new();
    for timers in [Timers::default(), Timers { heartbeat: 10, election: 100 }] {
        let name = format!("etcd, {} and {} ms", timers.heartbeat, timers.election);
        let (mut times, mut skipped) = (Vec::new(), Some("etcd is not installed"));
        if installed("etcd") {
            skipped = None;
            let bar = progress::bar(name.clone());
            bar.set_length(repetitions);
            let mut etcd = Etcd::start(&name, timers, scratch.path(), placement)?;
            for _ in 0..repetitions {
                times.push(kill_the_leader(&mut etcd, clock, events)?);
                bar.inc();
            }
            bar.clear();
        }
        peers.push(Peer { name, skipped, until_answered: Distribution::of(times.into_iter()) });
    }
    Ok(peers)
}

fn kill_the_leader(etcd: &mut Etcd<'_>, clock: Clock, events: &Events) -> Result<Duration, Failure> {
    etcd.wait_ready()?;
    let leader = etcd.leader().ok_or_else(|| Failure::new("no etcd member reports itself as the leader"))?;
    let mut servers = etcd.servers().to_vec();
    servers.remove(leader);
    let (stop, (replies, answered)) = (AtomicBool::new(false), mpsc::channel());
    let outage = std::thread::scope(|scope| {
        for server in servers.iter().cycle().take(servers.len() * CLIENTS_PER_MEMBER) {
            let (replies, stop) = (replies.clone(), &stop);
            scope.spawn(move || {
                let (mut puts, mut put) = (Puts::new(100, 24), Vec::new());
                while !stop.load(Ordering::Relaxed) {
                    put.clear();
                    puts.request(&mut put);
                    let sent = clock.now();
                    if puts.answered(&exchange_within(*server, &put, ATTEMPT)) == Ok(true) {
                        _ = replies.send(Answered { sent, at: clock.now() });
                    }
                }
            });
        }
        let outage = wait(events, clock, BEFORE).map(|()| {
            let began = clock.now();
            etcd.members[leader].signal(libc::SIGKILL);
            let done = clock.now();
            let deadline = done + TIMEOUT;
            let first = std::iter::from_fn(|| answered.recv_timeout(deadline.since(clock.now())).ok());
            let first: Vec<Answered> = first.filter(|reply| reply.sent >= done).take(1).collect();
            Outage::new(&first, Fault { began, done, until: deadline })
        });
        stop.store(true, Ordering::Relaxed);
        outage
    })?;
    etcd.restart(leader)?;
    let outage = outage.ok_or_else(|| {
        Failure::new(format!("etcd accepted no write within {TIMEOUT:?} after its leader was killed"))
    })?;
    Ok(outage.until_answered)
}
