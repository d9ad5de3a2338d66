//! Compatibility of commands, arguments and flags, including aliases. Hidden commands are exempt here: only the
//! systemd units that ship with the binary run them.

use blixard::cli::Cli;
use blixard_host::inventory::system;
use clap::{Arg, ArgAction, Command, CommandFactory as _};

use super::{Interface, REQUIRED, assert_compatible, is_constraint};

#[test]
fn released_command_lines_are_still_valid() {
    let mut command = Cli::command();
    command.build();
    let mut interface = Interface::new();
    add(&command, "blixard", &mut interface);
    assert_compatible("command-line.txt", &interface);
}

fn add(command: &Command, name: &str, interface: &mut Interface) {
    interface.insert(name.to_owned(), vec!["command".to_owned()]);
    for argument in command.get_arguments().filter(|argument| argument.get_id() != "help") {
        let facts = facts(command, argument);
        for (position, spelling) in spellings(argument).iter().enumerate() {
            // Constraints apply to the first spelling only: an alias is not required separately.
            let own = facts.iter().filter(|fact| position == 0 || !is_constraint(fact));
            interface.insert(format!("{name} {spelling}"), own.cloned().collect());
        }
    }
    for subcommand in
        command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set() && subcommand.get_name() != "help")
    {
        for subcommand_name in subcommand.get_all_aliases().chain([subcommand.get_name()]) {
            add(subcommand, &format!("{name} {subcommand_name}"), interface);
        }
    }
}

/// Returns the spellings of `argument`, such as `--follow` and `-f`. `$1` is the first positional argument.
fn spellings(argument: &Arg) -> Vec<String> {
    let long = argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
    let short = argument.get_short().into_iter().chain(argument.get_all_short_aliases().unwrap_or_default());
    let place = argument.get_index().map(|index| format!("${index}"));
    long.map(|long| format!("--{long}")).chain(short.map(|short| format!("-{short}"))).chain(place).collect()
}

fn facts(command: &Command, argument: &Arg) -> Vec<String> {
    if !argument.get_action().takes_values() {
        return [vec!["flag".to_owned()], conflicts(command, argument)].concat();
    }
    let mut facts = vec!["value".to_owned()];
    if matches!(argument.get_action(), ArgAction::Append) {
        facts.push("repeated".to_owned());
    }
    facts.extend(argument.get_possible_values().iter().map(|value| format!("or {:?}", value.get_name())));
    // Replace this machine's system with a placeholder, so that the facts are the same on every platform.
    let defaults =
        argument.get_default_values().iter().map(|value| value.to_string_lossy().replace(&system(), "SYSTEM"));
    facts.extend(defaults.map(|value| format!("default {value}")));
    let constraints = [(argument.is_required_set(), REQUIRED), (argument.is_last_set(), "must be behind --")];
    facts.extend(constraints.into_iter().filter(|(is_so, _)| *is_so).map(|(_, demand)| demand.to_owned()));
    [facts, conflicts(command, argument)].concat()
}

fn conflicts(command: &Command, argument: &Arg) -> Vec<String> {
    let others = command.get_arg_conflicts_with(argument);
    others.into_iter().map(|other| format!("may not be with {}", spellings(other)[0])).collect()
}
