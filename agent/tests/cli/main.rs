//! End-to-end tests of the `blixard` binary: standard output, standard error and exit status.

mod activation;
mod advice;
mod agent_commands;
mod aliases;
mod check;
mod cluster;
mod codes;
mod completion;
mod copies;
mod cp;
mod disk_io;
mod events;
mod examples;
mod follow;
mod hints;
mod json;
mod manual;
mod notify;
mod output_format;
mod placement;
mod plans;
mod promise;
mod reference;
mod shutdown_drain;
mod suggestions;
mod untrusted;
mod users;
mod vm;
mod vm_aliases;
mod vm_batches;
mod vm_start_stop;
mod waiting;
mod width;

use std::path::Path;
use std::process::{Command, Output, Stdio};

fn blixard() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
    // The default identity file would lead to the cluster of whoever runs the tests.
    command.stdin(Stdio::null()).env("XDG_CONFIG_HOME", "/nonexistent");
    for variable in ["NO_COLOR", "COLUMNS", "SUDO_USER", "BLIXARD_HOST", "BLIXARD_IDENTITY", "BLIXARD_TRACES"] {
        command.env_remove(variable);
    }
    command
}

/// Runs `blixard` and returns its exit status, standard output and standard error.
fn run(arguments: &[&str]) -> (i32, String, String) {
    decode_output(&blixard().args(arguments).output().expect("the program can be started"))
}

fn decode_output(output: &Output) -> (i32, String, String) {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("the output is UTF-8");
    (output.status.code().expect("the program is not killed by a signal"), text(&output.stdout), text(&output.stderr))
}

/// Asserts that the command exits with `status` and prints only an error. Returns standard error.
fn expect_error(arguments: &[&str], status: i32) -> String {
    let (code, out, err) = run(arguments);
    assert_eq!((code, &*out), (status, ""), "{arguments:?}: {err}");
    assert!(err.starts_with("error: "), "{arguments:?}: {err}");
    err
}

/// Returns whether `stderr` is one line of error, followed by at most one line of hint.
fn is_one_error(stderr: &str) -> bool {
    match stderr.lines().collect::<Vec<_>>()[..] {
        [error] => error.starts_with("error: "),
        [error, hint] => error.starts_with("error: ") && hint.starts_with("hint: "),
        _ => false,
    }
}

/// Returns `stderr` without a plan and a list of changes. Each is a heading followed by indented lines.
fn without_plan(stderr: &str) -> String {
    let mut is_skipped = false;
    let lines = stderr.split_inclusive('\n').filter(|line| {
        is_skipped = line.starts_with("Plan to ") || *line == "Changed:\n" || (is_skipped && line.starts_with("  "));
        !is_skipped
    });
    lines.collect()
}

fn write(dir: &Path, name: &str, content: impl AsRef<[u8]>) -> String {
    let path = dir.join(name);
    std::fs::write(&path, content).unwrap();
    path.display().to_string()
}
