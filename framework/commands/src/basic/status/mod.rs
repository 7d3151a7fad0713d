//! `hovercraft status`: the members of a cluster, and the state of every node.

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
use crate::command::{load_config, within};
use crate::health;
use crate::output::{Failure, say, tell};
use crate::place::find_config;

/// Show the members of a cluster, its leader, and the state of every node.
///
/// The command asks the nodes of the configuration, and any further members that they name. Each
/// node reports its own state. Below the table, the leader reports the progress of the other nodes,
/// and every node lists what it refused or lost, by reason. With a key that may not operate the
/// cluster, the command shows only the members.
///
/// The epoch rises with each change of the members. A `voter` counts in every majority; a `learner`
/// receives the log and has no vote. While a change is in progress, majorities of the old and of
/// the new voters are needed: `joining` counts only in the new one, `leaving` only in the old one.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Columns:\n  first, last      indexes of the first and the last entry in \
                        the log\n  commit, applied  indexes of the last committed and the last \
                        executed entry\n  replies          replies sent by the node, and its share \
                        of all replies\n  program          version of the service in the node's \
                        program\n  member           role in the membership, or else `awaited` (has \
                        to join again), `removed`, `no` (has not joined) or `other cluster`\n  \
                        address          address at which the node was asked\n\n\
    With --verbose:\n  unordered        requests that were received but are not in the log yet\n  \
                        pending          requests that the leader has not ordered yet\n  \
                        missing          request bodies that the node has to fetch from \
                        others\n\n\
    Exit code 1 if the cluster does not serve, if no leader with a majority answers, if the nodes \
                        belong to different clusters, or if the key may not operate the cluster. \
                        With --json, `problem` or `error` says which. A failed minority leaves the \
                        exit code at 0; `hovercraft cluster wait` succeeds only if all members are \
                        ready.\n\n\
    Examples:\n  hovercraft status\n  hovercraft status --verbose          also queues, all \
                        addresses, and the settings\n  hovercraft status --counters         every \
                        counter of every node\n  hovercraft status --json | jq '.nodes[] | \
                        .role'\n  hovercraft status --json | jq '.members[] | select(.reachable | \
                        not) | .node'"
)]
pub(crate) struct Args {
    /// Configuration of the cluster [default: that of the cluster started by `hovercraft up`].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print everything as one JSON object.
    #[arg(long)]
    json: bool,
    /// Also print the queues of each node, all addresses of the members, and the cluster's
    /// settings.
    #[arg(long, short)]
    verbose: bool,
    /// Print all counters, and not only those of dropped packets and requests.
    #[arg(long)]
    counters: bool,
    /// Time limit for the reply of a node in seconds, at most 3600. Members that the configuration
    /// does not list are asked afterwards, with the same limit.
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = crate::command::parse_timeout)]
    timeout: Duration,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let path = find_config(args.config.as_deref())?;
    let (config, timeout) = within(args.timeout, || load_config(&path))?;
    if config.insecure {
        tell("warning: insecure = true: nothing in this cluster is authenticated or encrypted");
    }
    let (survey, roles) = ask(&config, timeout);

    // Such an error says nothing about the nodes, so a table of unreachable ones would be invented.
    if let Some(error) = survey.denial() {
        match survey.members() {
            Some(members) if args.json => say(json::only_members(&path, members, error)),
            Some(members) => say(text::only_members(members)),
            None => {}
        }
        return Err(Failure::new(error));
    }

    let split = health::other_group(&config, survey.reports())
        .or_else(|| health::two_clusters(survey.reports()));
    let problem = split
        .as_ref()
        .map(|finding| finding.what.clone())
        .or_else(|| survey.problem());
    if args.json {
        say(json::all(&path, &survey, &roles, problem.as_deref()));
    } else {
        say(text::all(
            &survey,
            &roles,
            Detail {
                verbose: args.verbose,
                counters: args.counters,
            },
        ));
    }

    if let Some(finding) = &split {
        tell(format_args!("error: {}\n{}", finding.what, finding.todo));
    }
    Ok(if problem.is_none() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Asks the nodes and the network roles at the same time, so that they share the time limit.
fn ask(config: &ClusterConfig, timeout: Duration) -> (Survey, Vec<RoleReply>) {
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
        let roles: Vec<_> = health::roles(config).map(ask_role).collect();
        let survey = Survey::take(options);

        let roles = roles.into_iter().map(|role| {
            role.join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        (survey, roles.collect())
    })
}
