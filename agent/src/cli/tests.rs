use super::*;

/// Returns the arguments that have no help text, each with its command.
fn undocumented_arguments(command: &clap::Command) -> Vec<String> {
    let own = command.get_arguments().filter(|argument| argument.get_help().is_none());
    let own = own.map(|argument| format!("{} {}", command.get_name(), argument.get_id()));
    let subcommands = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    own.chain(subcommands.flat_map(undocumented_arguments)).collect()
}

/// Returns the visible leaf commands under `command`.
fn leaf_commands(command: &clap::Command) -> Vec<&clap::Command> {
    let shown = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    shown
        .flat_map(|subcommand| if subcommand.has_subcommands() { leaf_commands(subcommand) } else { vec![subcommand] })
        .collect()
}

#[test]
fn every_command_has_an_example_and_json_output() {
    let command = Cli::command();
    let subcommands = leaf_commands(&command);
    let without = |has: &dyn Fn(&clap::Command) -> bool| {
        subcommands
            .iter()
            .filter(|subcommand| !has(subcommand))
            .map(|subcommand| subcommand.get_name())
            .collect::<Vec<_>>()
    };
    assert_eq!(without(&|subcommand| subcommand.get_after_long_help().is_some()), [""; 0]);
    let has_json = |subcommand: &clap::Command| subcommand.get_arguments().any(|argument| argument.get_id() == "json");
    assert_eq!(
        without(&has_json),
        ["console", "ssh", "cp", "exec", "try", "agent"],
        "these print guest output or the agent's log"
    );
}

#[test]
fn every_command_and_argument_has_help() {
    let command = Cli::command();
    assert_eq!(undocumented_arguments(&command), [""; 0]);
    let all = |command: &clap::Command| command.get_subcommands().all(|subcommand| subcommand.get_about().is_some());
    assert!(all(&command) && command.get_subcommands().all(all));
}

#[test]
fn a_command_has_both_wait_flags_or_neither() {
    let command = Cli::command();
    for leaf in leaf_commands(&command) {
        let [wait, no_wait] =
            ["wait", "no-wait"].map(|flag| leaf.get_arguments().any(|one| one.get_long() == Some(flag)));
        assert_eq!(wait, no_wait, "{}", leaf.get_name());
    }
}

#[test]
fn every_argument_that_names_a_host_is_shown_as_host() {
    let command = Cli::command();
    for leaf in leaf_commands(&command) {
        let host = std::any::TypeId::of::<blixard_model::types::NodeName>();
        for argument in leaf.get_arguments().filter(|argument| argument.get_value_parser().type_id() == host) {
            assert_eq!(argument.get_value_names().unwrap(), ["HOST"], "{}", leaf.get_name());
        }
    }
}
