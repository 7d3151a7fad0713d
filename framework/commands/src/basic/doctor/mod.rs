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
use hovercraft_core::node::StatusReport;
use serde_json::json;

use crate::catalog::{Catalog, catalog};
use crate::cluster_files::find_config;
use crate::health::Severity::{self, Advice, Critical, Warning};
use crate::health::{Finding, Interval, Observer, check_group, diagnose};
use crate::output::{Failure, pluralize, say, terminal_width, wrap_text};

/// Check this machine and the running cluster, and suggest fixes.
///
/// First checks this machine's configuration, keys, multicast, MTU, socket buffers, clock, disk and
/// limits, and then watches the cluster for a moment. Each cluster problem is named after its alert
/// and its entry in docs/operations/runbook.md. Run this as the same user as the nodes.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if there are any CRITICAL or WARNING findings.\n\n\
    Examples:\n  \
    hovercraft doctor\n  \
    hovercraft doctor --config cluster.toml --before-start    on each new machine\n  \
    hovercraft doctor --watch 60                              for intermittent problems"
)]
pub(crate) struct Args {
    /// Cluster configuration file [default: the cluster started by `hovercraft up`].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Check only this machine, with the checks that a node runs at startup: its name, key,
    /// datapath, ports and stored data. No files are changed. This cannot predict whether the other
    /// nodes will admit the node.
    #[arg(long)]
    before_start: bool,
    /// Node to check [default: every node with an address on this machine].
    #[arg(long, value_name = "ID", requires = "before_start")]
    id: Option<u16>,
    /// Service that the node will run [default: any that can load its data].
    #[arg(
        long,
        value_parser = Catalog::app_parser(catalog().apps.iter()),
        requires = "before_start",
        hide = catalog().apps.len() < 2
    )]
    app: Option<String>,
    /// How long to watch the cluster, in seconds.
    #[arg(
        long,
        value_name = "SECONDS",
        default_value = "2",
        value_parser = crate::command::parse_timeout
    )]
    watch: Duration,
    /// Print the findings as one JSON object.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    hovercraft_control::log_output::escape_panics();
    let path = find_config(args.config.as_deref())?;
    let config = ClusterConfig::load(&path).map_err(Failure::usage)?;
    let local_nodes = network::local_nodes(&config);

    let mut machine_findings = check_configuration(&config);
    machine_findings.extend(check_keys(&config));
    machine_findings.extend(network::check(&config));
    machine_findings.push(machine::check_clock());
    if !local_nodes.is_empty() || args.before_start {
        machine_findings.extend(machine::check_limits(&config));
        machine_findings.extend(disk::check(&config));
    }

    let mut cluster_findings = Vec::new();
    if args.before_start {
        let nodes = match args.id {
            Some(id) => vec![NodeId(id)],
            None => local_nodes.iter().map(|entry| entry.node()).collect(),
        };
        for finding in start::check(&config, &nodes, args.app.as_deref()) {
            // Skip duplicates, such as findings about a key file that the nodes share.
            if !machine_findings
                .iter()
                .any(|other| other.what == finding.what)
            {
                machine_findings.push(finding);
            }
        }
    } else {
        let mut service = None;
        cluster_findings = watch_cluster(&config, args.watch, &mut service)
            .unwrap_or_else(|failure| vec![Critical.of("cluster", failure.what())]);
        if service.is_some() && !local_nodes.is_empty() {
            for app in catalog().apps_named(service.as_deref()) {
                machine_findings.extend((app.examine)());
            }
        }
    }

    let problems = count_problems(&machine_findings) + count_problems(&cluster_findings);
    if args.json {
        say(json!({
            "healthy": problems == 0,
            "machine": machine_findings,
            "cluster": cluster_findings,
        }));
    } else {
        print_findings("This machine", &machine_findings);
        print_findings("The cluster", &cluster_findings);
        say(format_args!(
            "Found {}.",
            pluralize(problems as u64, "problem")
        ));
    }
    Ok(if problems == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn count_problems(findings: &[Finding]) -> usize {
    findings
        .iter()
        .filter(|finding| finding.severity <= Warning)
        .count()
}

fn check_configuration(config: &ClusterConfig) -> Vec<Finding> {
    const CHECK: &str = "configuration";

    let nodes = pluralize(config.nodes.len() as u64, "node");
    let mode = config.mode.name();
    let mut findings = vec![Severity::Ok.of(
        CHECK,
        format!(
            "{nodes}, mode {mode}, durability {}",
            config.durability().name()
        ),
    )];

    for warning in config.warnings() {
        findings.push(Advice.of(CHECK, warning));
    }
    findings
}

fn check_keys(config: &ClusterConfig) -> Option<Finding> {
    let source = config.key_source();
    let path = match &source {
        // Already covered by the configuration warnings.
        KeySource::Insecure => return None,
        KeySource::AutoCreated(path) | KeySource::File(path) => path.display(),
    };

    Some(match source.peek() {
        Ok(None) => Severity::Ok.of("keys", format!("the first process will create {path}")),
        Ok(Some(keys)) => match (keys.check_expiry(), keys.expiry_warning()) {
            (Err(error), _) => Critical.of("keys", error),
            (Ok(()), Some(warning)) => Warning.of("keys", warning),
            (Ok(()), None) => Severity::Ok.of("keys", format!("{path} is valid and private")),
        },
        Err(error) => Critical.of("keys", error),
    })
}

/// Observes the cluster twice, `time` apart, and diagnoses it. Sets `service` to the name that its
/// nodes report.
#[expect(
    clippy::disallowed_methods,
    reason = "rates need two reports with time between them"
)]
fn watch_cluster(
    config: &ClusterConfig,
    time: Duration,
    service: &mut Option<String>,
) -> Result<Vec<Finding>, Failure> {
    let mut observer = Observer::new(config)?;
    let first = observer.observe()?;
    if let Some(finding) = check_group(config, first.nodes.iter().map(|node| &node.now)) {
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
    findings.extend(config_mismatches(config, &interval));
    if let Some(leader) = interval.leader()
        && findings.is_empty()
    {
        let replies = interval.increase(crate::reports::REPLIES_SENT);
        let what = format!(
            "n{} leads, and all nodes keep up; {replies} replies in {time:?}",
            leader.node
        );
        findings.push(Severity::Ok.of("cluster", what));
    }

    if let Some(leader) = interval.leader() {
        findings.extend(advice_from_leader(leader));
    }

    Ok(findings)
}

fn advice_from_leader(leader: &StatusReport) -> Vec<Finding> {
    let mut findings = Vec::new();
    if leader.is_upgrade_held && leader.upgrade_waits.is_none() {
        let finding = Advice.of("upgrade", "an operator has put the next upgrade on hold");
        findings.push(
            finding.todo("If no trial is planned, run `hovercraft cluster upgrade release`."),
        );
    }

    for peer in leader.peers.iter().filter(|peer| peer.without_multicast) {
        let what = format!("the leader's multicast does not reach n{}", peer.node);
        findings.push(Advice.of("multicast", what).todo(
            "Check `interface`, firewalls and switches (IGMP), or set fan_out = \"unicast\".",
        ));
    }
    findings
}

fn config_mismatches(config: &ClusterConfig, interval: &Interval) -> impl Iterator<Item = Finding> {
    interval.nodes.iter().filter_map(|node| {
        let id = node.now.node;
        let mode = &node.now.mode;
        let durability = &node.now.durability;
        if mode == config.mode.name() && durability == config.durability().name() {
            return None;
        }

        let what =
            format!("n{id} runs with mode {mode} and durability {durability}, unlike this file");
        let finding = Warning.of("configuration", what);
        Some(finding.todo("Use the same file on all machines, and restart the node."))
    })
}

fn print_findings(heading: &str, findings: &[Finding]) {
    if findings.is_empty() {
        return;
    }

    say(heading);
    for finding in findings {
        for line in wrap_finding(finding, terminal_width()) {
            say(line);
        }
    }
    say("");
}

fn wrap_finding(finding: &Finding, columns: usize) -> Vec<String> {
    const MIN_WIDTH: usize = 30;

    let mut prefix = format!("  {:<9}{:<16}", finding.severity.name(), finding.check);
    let indent = " ".repeat(prefix.len());
    let width = columns.saturating_sub(prefix.len()).max(MIN_WIDTH);
    let text = wrap_text(&format!("{}\n{}", finding.what, finding.todo), width);

    text.trim_end()
        .lines()
        .map(|line| std::mem::replace(&mut prefix, indent.clone()) + line)
        .collect()
}

#[cfg(test)]
mod tests {
    use hovercraft_core::node::Waits;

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
            assert_eq!((findings.len(), count_problems(&findings)), (1, 0));
            let lines = wrap_finding(&findings[0], 120);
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
