//! `hovercraft doctor`: checks this machine and the running cluster, and says what to change.

mod disk;
mod machine;
mod network;
mod start;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use hovercraft_config::ClusterConfig;
use hovercraft_config::keys::KeySource;
use hovercraft_core::NodeId;
use serde_json::json;

use crate::catalog::{Catalog, catalog};
use crate::health::Severity::{self, Advice, Critical, Warning};
use crate::health::{Finding, Interval, Observer, diagnose, other_group};
use crate::output::{Failure, counted, say, terminal_width, wrapped};
use crate::place::find_config;

/// Check this machine and the running cluster, and say what to change.
///
/// On this machine it checks configuration, keys, multicast, MTU, socket buffers, clock, disk and
/// limits. Then it watches the cluster for a moment. A problem there has the name of its alert and
/// of its entry in docs/operations/runbook.md. Run it as the user of the nodes.
#[derive(clap::Args, Debug)]
#[command(after_help = "Exit code 1 if a finding is CRITICAL or a WARNING.\n\n\
    Examples:\n  \
        hovercraft doctor\n  \
        hovercraft doctor --config cluster.toml --before-start    on each new machine\n  \
        hovercraft doctor --watch 60                              for rare problems")]
pub(crate) struct Args {
    /// Configuration of the cluster [default: that of the cluster started by `hovercraft up`].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Check only this machine, as a node does when it starts: its name, key, datapath, ports and
    /// stored data. This changes no file. Whether the other nodes admit the node shows only when it
    /// starts.
    #[arg(long)]
    before_start: bool,
    /// Node that is to start [default: all with an address of this machine].
    #[arg(long, value_name = "ID", requires = "before_start")]
    id: Option<u16>,
    /// Service that the node is to run [default: any that can load its data].
    #[arg(long, value_parser = Catalog::names(catalog().apps.iter()), requires = "before_start", hide = catalog().apps.len() < 2)]
    app: Option<String>,
    /// Time for which the cluster is watched, in seconds.
    #[arg(long, value_name = "SECONDS", default_value = "2", value_parser = crate::command::parse_timeout)]
    watch: Duration,
    /// Print the findings as one JSON object.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let config =
        ClusterConfig::load(&find_config(args.config.as_deref())?).map_err(Failure::usage)?;
    let own = network::own_nodes(&config);
    let mut local = configuration(&config);
    local.extend(keys(&config));
    local.extend(network::check(&config));
    local.push(machine::clock());
    if !own.is_empty() || args.before_start {
        local.extend(machine::limits(&config));
        local.extend(disk::check(&config));
    }
    let mut cluster = Vec::new();
    if args.before_start {
        let nodes = args.id.map_or_else(
            || own.iter().map(|entry| entry.node()).collect(),
            |id| vec![NodeId(id)],
        );
        for finding in start::check(&config, &nodes, args.app.as_deref()) {
            // All nodes of a machine share a key file, for example.
            if !local.iter().any(|known| known.what == finding.what) {
                local.push(finding);
            }
        }
    } else {
        let mut service = None;
        cluster = watch(&config, args.watch, &mut service)
            .unwrap_or_else(|failure| vec![Critical.of("cluster", failure.what())]);
        if service.is_some() && !own.is_empty() {
            local.extend(
                catalog()
                    .apps_named(service.as_deref())
                    .flat_map(|app| (app.examine)()),
            );
        }
    }
    let problems = problems(&local) + problems(&cluster);
    if args.json {
        say(json!({ "healthy": problems == 0, "machine": local, "cluster": cluster }));
    } else {
        print("This machine", &local);
        print("The cluster", &cluster);
        say(format_args!(
            "Found {}.",
            counted(problems as u64, "problem")
        ));
    }
    Ok(if problems == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Counts the findings that are warnings or worse. Any such finding makes the `doctor` command
/// fail.
fn problems(findings: &[Finding]) -> usize {
    findings
        .iter()
        .filter(|finding| finding.severity <= Warning)
        .count()
}

fn configuration(config: &ClusterConfig) -> Vec<Finding> {
    const CHECK: &str = "configuration";
    let nodes = counted(config.nodes.len() as u64, "node");
    let mode = config.mode.name();
    let mut findings = vec![Severity::Ok.of(
        CHECK,
        format!(
            "{nodes}, mode {mode}, durability {}",
            config.durability().name()
        ),
    )];
    let warnings = config.warnings();
    // The warnings have this advice only for a cluster on several machines.
    let memory = config
        .memory_advice()
        .filter(|advice| !warnings.contains(advice));
    findings.extend(
        warnings
            .iter()
            .chain(&memory)
            .map(|warning| Advice.of(CHECK, warning)),
    );
    findings
}

fn keys(config: &ClusterConfig) -> Option<Finding> {
    let source = config.key_source();
    Some(match &source {
        // The configuration warns about it.
        KeySource::Insecure => return None,
        KeySource::Own(path) | KeySource::File(path) => match source.peek() {
            Ok(None) => Severity::Ok.of(
                "keys",
                format!("the first process creates {}", path.display()),
            ),
            Ok(Some(keys)) => match (keys.check_expiry(), keys.warning()) {
                (Err(error), _) => Critical.of("keys", error),
                (Ok(()), Some(warning)) => Warning.of("keys", warning),
                (Ok(()), None) => {
                    Severity::Ok.of("keys", format!("{} is valid and private", path.display()))
                }
            },
            Err(error) => Critical.of("keys", error),
        },
    })
}

/// Returns the findings about the cluster, and sets `service` to the name that its nodes report.
#[expect(
    clippy::disallowed_methods,
    reason = "rates need two reports with time between them"
)]
fn watch(
    config: &ClusterConfig,
    time: Duration,
    service: &mut Option<String>,
) -> Result<Vec<Finding>, Failure> {
    let mut observer = Observer::new(config)?;
    let first = observer.observe()?;
    if let Some(finding) = other_group(config, first.nodes.iter().map(|node| &node.now)) {
        return Ok(vec![finding]);
    }
    if first.nodes.is_empty() {
        let mut findings = diagnose(&first);
        findings.push(Advice.of(
            "cluster",
            "to check a machine before its node runs, use --before-start",
        ));
        return Ok(findings);
    }
    std::thread::sleep(time);
    let interval = observer.observe()?;
    *service = interval.nodes.first().map(|node| node.now.service.clone());
    let mut findings = diagnose(&interval);
    findings.extend(differences(config, &interval));
    if let Some(leader) = interval.leader().filter(|_| findings.is_empty()) {
        let replies = interval.increase(crate::reports::REPLIES);
        let what = format!(
            "n{} leads, and all nodes keep up; {replies} replies in {time:?}",
            leader.node
        );
        findings.push(Severity::Ok.of("cluster", what));
    }
    if interval
        .leader()
        .is_some_and(|leader| leader.is_upgrade_held && leader.upgrade_waits.is_none())
    {
        let finding = Advice.of(
            "upgrade",
            "an operator holds the next change of the service's version",
        );
        findings.push(
            finding.todo("If no trial is planned, run `hovercraft cluster upgrade release`."),
        );
    }
    for peer in interval
        .leader()
        .iter()
        .flat_map(|leader| &leader.peers)
        .filter(|peer| peer.without_multicast)
    {
        let finding = Advice.of(
            "multicast",
            format!("that of the leader does not reach n{}", peer.node),
        );
        findings.push(finding.todo(
            "Check `interface`, firewalls and switches (IGMP), or set fan_out = \"unicast\".",
        ));
    }
    Ok(findings)
}

/// Reports the nodes whose mode or durability differs from that in `config`.
fn differences(config: &ClusterConfig, interval: &Interval) -> impl Iterator<Item = Finding> {
    interval.nodes.iter().filter_map(|node| {
        let id = node.now.node;
        let mode = &node.now.mode;
        let durability = &node.now.durability;
        let what =
            format!("n{id} runs with mode {mode} and durability {durability}, unlike this file");
        let differs = mode != config.mode.name() || durability != config.durability().name();
        differs.then(|| {
            Warning
                .of("configuration", what)
                .todo("Give all machines the same file, and restart the node.")
        })
    })
}

fn print(heading: &str, findings: &[Finding]) {
    if findings.is_empty() {
        return;
    }
    say(heading);
    findings
        .iter()
        .flat_map(|finding| lines(finding, terminal_width()))
        .for_each(say);
    say("");
}

/// Formats a finding as lines for a terminal that is `columns` wide.
fn lines(finding: &Finding, columns: usize) -> Vec<String> {
    let mut margin = format!("  {:<9}{:<16}", finding.severity.name(), finding.check);
    let blank = " ".repeat(margin.len());
    let width = columns.saturating_sub(margin.len()).max(30);
    let text = wrapped(&format!("{}\n{}", finding.what, finding.todo), width);
    text.trim_end()
        .lines()
        .map(|line| std::mem::replace(&mut margin, blank.clone()) + line)
        .collect()
}

#[cfg(test)]
mod tests {
    use hovercraft_core::node::{StatusReport, Waits};

    use super::*;
    use crate::health::Activity;

    #[test]
    fn an_overload_shows_the_measured_waits_and_is_no_problem() {
        for role in ["leader", "unreplicated"] {
            let report = StatusReport {
                node: 2,
                leader: 2,
                role: role.into(),
                behind_us: Some(0),
                is_serving: true,
                is_overloaded: true,
                waits: Waits {
                    socket_us: 40,
                    disk_us: 12_000,
                    service_us: 300,
                },
                ..StatusReport::default()
            };
            let findings = diagnose(&Interval {
                nodes: vec![Activity::new(None, report, 0.0)],
                ..Interval::default()
            });
            assert_eq!((findings.len(), problems(&findings)), (1, 0));
            let lines = lines(&findings[0], 120);
            assert_eq!(
                lines[0],
                "  advice   Overloaded      n2 is overloaded; clients wait"
            );
            assert_eq!(
                lines[1].trim(),
                "n2 waits: socket 40 µs, disk 12 ms, service 300 µs"
            );
        }
    }
}
