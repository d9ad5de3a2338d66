//! Runs a command under a wrapper program.

use std::process::Command;

/// Appends `command` to the arguments of `wrapper`, and copies the environment of `command`.
pub fn wrap(mut wrapper: Command, command: &Command) -> Command {
    wrapper.arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => wrapper.env(name, value),
            None => wrapper.env_remove(name),
        };
    }
    wrapper
}
