use std::process::ExitCode;

use hovercraft_core::admin::{AdminCommand, Setting};
use serde_json::json;

use super::contact::{ClusterConnection, Options};
use crate::output::Failure;

/// Change a cluster setting. All nodes apply it at the same log entry.
///
/// These settings affect the replicated state, so they are stored in the log, and the configuration
/// file only provides their initial values. Use `hovercraft status --verbose` to see the current
/// ones.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if the change does not complete within the timeout.\n\n\
    Examples:\n  \
    hovercraft cluster set limits.sessions_max=100000\n  \
    hovercraft cluster set timing.session_expiry_s=1200"
)]
pub(super) struct Args {
    /// The setting's name, as `status --verbose` shows it, and its new value.
    #[arg(value_name = "KEY=VALUE", value_parser = parse_setting)]
    setting: Setting,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = ClusterConnection::new(&args.options)?;
    let Setting { name, value } = &args.setting;
    let command = AdminCommand::Set(args.setting.clone());

    contact
        .operator
        .command_until_status(&command, contact.timeout, |status| {
            status
                .settings
                .iter()
                .any(|setting| setting.name == *name && setting.value == *value)
        })?;

    args.options.print(
        json!({ "setting": name, "value": value }),
        format_args!("{name} = {value} on all nodes"),
    );
    Ok(ExitCode::SUCCESS)
}

fn parse_setting(text: &str) -> Result<Setting, String> {
    let (name, value) = text
        .split_once('=')
        .and_then(|(name, value)| Some((name.trim(), value.trim().parse().ok()?)))
        .ok_or("expected a setting and a number, such as limits.sessions_max=100000")?;
    Ok(Setting {
        name: name.to_owned(),
        value,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_parsed() {
        assert_eq!(
            parse_setting("limits.sessions_max=4"),
            Ok(Setting {
                name: "limits.sessions_max".to_owned(),
                value: 4
            })
        );
        for wrong in ["limits.sessions_max", "seed=", "seed=-1", "seed=x"] {
            assert!(parse_setting(wrong).is_err(), "{wrong}");
        }
    }
}
