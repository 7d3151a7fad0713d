mod json;
mod survey;
mod text;

use std::path::PathBuf;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use hovercraft_config::ClientOptions;
use hovercraft_config::ClusterConfig;
use hovercraft_control::admin;

use self::survey::{RoleReply, Survey};
use self::text::Detail;
use crate::cluster_files::find_config;
use crate::command::{load_config, run_with_dns_timeout};
use crate::health;
use crate::output::{Failure, say, tell};

/// Show a cluster's members, its leader, and the state of every node.
///
/// Queries the configured nodes and any other members that they know about. The table shows each
/// node's own view of its state. Below it are the leader's view of the followers' progress, and
/// what each node has rejected or lost, by reason. With a key that has no operator permission, only
/// the members are shown.
///
/// The epoch increases with each membership change. A `voter` counts towards every majority, while
/// a `learner` receives the log but does not vote. During a change, both the old and the new voters
/// need a majority: `joining` counts only towards the new one, and `leaving` only towards the old
/// one.
#[derive(clap::Args, Debug)]
#[command(after_help = "Columns:\n  \
    first, last      first and last index in the log\n  \
    commit, applied  last committed and last executed index\n  \
    replies          replies sent by the node, and its share of the total\n  \
    binary           service version that the node's binary was built with\n  \
    member           role in the membership, or `awaited` (has to rejoin), `removed`, `no` (has \
    not joined) or `other cluster`\n  \
    address          address that was queried\n\n\
    With --verbose:\n  \
    unordered        requests received but not yet in the log\n  \
    pending          requests that the leader has not ordered yet\n  \
    missing          request bodies that the node has to fetch from its peers\n\n\
    Exit code 1 if the cluster is not serving, no leader with a majority answers, the nodes belong \
    to different clusters, or the key has no operator permission. With --json, `problem` or \
    `error` gives the reason. A failed minority still gives exit code 0; use `hovercraft cluster \
    wait` to require that all members are ready.\n\n\
    Examples:\n  \
    hovercraft status\n  \
    hovercraft status --verbose          add queues, all addresses and the settings\n  \
    hovercraft status --counters         every counter of every node\n  \
    hovercraft status --json | jq '.nodes[] | .role'\n  \
    hovercraft status --json | jq '.members[] | select(.reachable | not) | .node'")]
pub(crate) struct Args {
    /// Cluster configuration file [default: the cluster started by `hovercraft up`].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print everything as one JSON object.
    #[arg(long)]
    json: bool,
    /// Also print each node's queues, all member addresses, and the cluster's settings.
    #[arg(long, short)]
    verbose: bool,
    /// Print all counters, not just those for dropped packets and requests.
    #[arg(long)]
    counters: bool,
    /// How long to wait for a node's reply, in seconds (at most 3600). Members missing from the
    /// configuration are queried afterwards, with the same timeout.
    #[arg(
        long,
        value_name = "SECONDS",
        default_value = "1",
        value_parser = crate::command::parse_timeout
    )]
    timeout: Duration,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let path = find_config(args.config.as_deref())?;
    let (config, timeout) = run_with_dns_timeout(args.timeout, || load_config(&path))?;
    if config.insecure {
        tell("warning: insecure = true: nothing in this cluster is authenticated or encrypted");
    }
    for warning in config.name_warnings() {
        tell(format_args!("warning: {warning}"));
    }
    let (survey, roles) = query_cluster(&config, timeout);

    // This error says nothing about the nodes, so don't list them as unreachable.
    if let Some(error) = survey.local_error() {
        match survey.members() {
            Some(members) if args.json => say(json::render_members(&path, members, error)),
            Some(members) => say(text::render_members(members)),
            None => {}
        }
        return Err(Failure::new(error));
    }

    let cluster_mismatch = health::check_group(&config, survey.reports())
        .or_else(|| health::check_single_cluster(survey.reports()));
    let problem = match &cluster_mismatch {
        Some(finding) => Some(finding.what.clone()),
        None => survey.problem(),
    };
    if args.json {
        say(json::render(&path, &survey, &roles, problem.as_deref()));
    } else {
        let detail = Detail {
            verbose: args.verbose,
            counters: args.counters,
        };
        say(text::render(&survey, &roles, detail));
    }

    if let Some(finding) = &cluster_mismatch {
        tell(format_args!("error: {}\n{}", finding.what, finding.todo));
    }
    Ok(if problem.is_none() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Queries the nodes and network roles concurrently, so that they share one timeout.
fn query_cluster(config: &ClusterConfig, timeout: Duration) -> (Survey, Vec<RoleReply>) {
    let options = &ClientOptions {
        timeout,
        ..config.client_options()
    };
    thread::scope(|scope| {
        let ask_role = |(name, address)| {
            scope.spawn(move || RoleReply {
                name,
                status: admin::role_status(options, address),
            })
        };
        let threads: Vec<_> = health::configured_roles(config).map(ask_role).collect();
        let mut survey = Survey::query(options);
        survey.probe_silent(config, timeout);

        let roles = threads.into_iter().map(|thread| {
            thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        (survey, roles.collect())
    })
}
