//! A program that has another one run.

use std::process::Command;

/// The command that has `wrapper` run `command`, which becomes its last arguments, in the environment of `command`.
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
