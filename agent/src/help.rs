//! The top-level help, with commands in groups.

use std::fmt::Write as _;

use clap::Command;
use clap::error::{ContextKind, ContextValue};

/// The commands that users run, grouped by purpose. The others keep their own help and their manual page.
const GROUPS: [(&str, &[&str]); 4] = [
    (
        "Inspect and troubleshoot",
        &[
            "status", "list", "explain", "events", "logs", "console", "vnc", "ssh", "cp", "top", "web", "doctor",
            "what-if",
        ],
    ),
    ("Manage VMs and tasks", &["vm", "volume", "task"]),
    ("Manage manifests", &["plan", "apply", "manifest"]),
    (
        "Manage hosts and the cluster",
        &["node", "rebalance", "rollout", "token", "user", "whoami", "notify", "cluster", "version"],
    ),
];

/// Adds the grouped overview to the root command. clap cannot group commands, so this uses a custom template.
pub fn with_overview(command: Command) -> Command {
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let mut help = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (purpose, names) in GROUPS {
        let _ = writeln!(help, "\n{header}{purpose}:{header:#}");
        for name in names {
            let subcommand = command.find_subcommand(name).expect("GROUPS lists existing commands");
            let name = subcommand.get_name_and_visible_aliases().join(", ");
            let about = subcommand.get_about().map(ToString::to_string);
            let _ = writeln!(help, "  {literal}{name:<14}{literal:#}  {}", about.unwrap_or_default());
        }
    }
    let _ = write!(help, "\n{header}Options:{header:#}\n{{options}}\n\n");
    help += "Run `blixard COMMAND --help` for details and examples.";
    command.help_template(help)
}

/// Returns the global option in `error`, if it was given after the command.
pub fn misplaced_option(error: &clap::Error) -> Option<&str> {
    let Some(ContextValue::String(option)) = error.get(ContextKind::InvalidArg) else { return None };
    matches!(option.as_str(), "--host" | "--identity").then_some(option)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::command;

    /// Only units and builds call these, or they are the same as a command of `cluster`.
    const UNLISTED: [&str; 7] =
        ["backup", "restore", "check-config", "check-manifest", "check-image", "check-fit", "agent"];

    #[test]
    fn every_command_for_users_is_in_one_group_in_order_and_on_one_line() {
        let mut command = command();
        let visible = command.get_subcommands().filter(|name| !name.is_hide_set()).map(Command::get_name);
        let shown: Vec<_> = visible.filter(|name| !UNLISTED.contains(name)).collect();
        assert_eq!(GROUPS.map(|(_, names)| names).concat(), shown);
        let help = command.render_help().to_string();
        assert!(help.lines().all(|line| !line.starts_with("  ") || line.chars().count() <= 80), "{help}");
    }
}
