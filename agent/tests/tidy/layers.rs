//! The boundaries within crates, which Cargo does not enforce.

use super::source::Source;

/// The modules of `blixard-host`, from the bottom up. Each may import only earlier ones.
const HOST: &[&str] = &[
    "process",
    "memory_events",
    "shell",
    "files",
    "run_dir",
    "account",
    "fence",
    "runner",
    "confinement",
    "hypervisor",
    "relay",
    "migration",
    "nix",
    "volumes",
    "backup",
    "import",
    "shared_storage",
    "task_output",
    "net",
    "guest",
    "guest_monitor",
    "console",
    "health",
    "inventory",
    "trial",
    "requirements",
    "launcher",
    "systemd",
];

/// The table of run files names the type of each file, whichever module defines it.
const RUN_FILE_TABLE: &str = "agent/host/src/run_dir/instance_files.rs";

/// An import of a module that is above the importing one.
pub fn upward_imports(sources: &[Source]) -> Vec<String> {
    let position = |module: &str| HOST.iter().position(|known| *known == module);
    let mut found = Vec::new();
    for source in sources.iter().filter(|source| source.has_extension("rs") && source.path != RUN_FILE_TABLE) {
        if let Some(own) = top_module(source, "agent/host/src/").filter(|own| *own != "lib") {
            if position(own).is_none() {
                found.push(source.at(1, format_args!("{} does not list the module {own}", file!())));
                continue;
            }
            let upward = imports(source).into_iter().filter(|(_, other)| position(other) > position(own));
            found.extend(upward.map(|(line, other)| source.at(line, format_args!("{own} is below {other}"))));
        }
    }
    found
}

/// A path inside a runner that is named outside the module `runner`.
pub fn runner_files(sources: &[Source]) -> Vec<String> {
    let is_runner_file =
        |text: &str| ["bin/microvm-", "bin/blixard-", "share/microvm"].iter().any(|path| text.contains(path));
    let mut found = Vec::new();
    for source in sources.iter().filter(|source| source.has_extension("rs")) {
        if top_module(source, "agent/host/src/") == Some("runner") {
            continue;
        }
        let named =
            source.literals().into_iter().filter(|(line, _, text)| !source.is_test(*line) && is_runner_file(text));
        found.extend(named.map(|(line, ..)| source.at(line, "only `Runner` knows the files of a runner")));
    }
    found
}

fn top_module<'a>(source: &'a Source, root: &str) -> Option<&'a str> {
    source.below(root)?.split(['/', '.']).next()
}

/// Returns the names that follow `crate::` outside tests, also within braces, each with its line.
fn imports(source: &Source) -> Vec<(usize, &str)> {
    let tokens = source.tokens();
    let mut names = Vec::new();
    for (at, pair) in tokens.windows(2).enumerate() {
        let line = pair[0].0;
        if pair[0].1 != "crate" || pair[1].1 != "::" || source.is_test(line) {
            continue;
        }
        let rest = tokens[at + 2..].iter().map(|(_, token)| *token);
        let count = if tokens[at + 2].1 == "{" { usize::MAX } else { 1 };
        names.extend(rest.take(count).take_while(|token| *token != ";").map(|name| (line, name)));
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upward_import_is_found() {
        for (path, text, expected) in [
            ("host/src/runner/script.rs", "use crate::launcher::run;", 1),
            ("host/src/runner.rs", "use crate::{files, volumes};", 1),
            ("host/src/launcher.rs", "use crate::runner::Runner;", 0),
            ("host/src/runner/tests.rs", "use crate::launcher::run;", 0),
            ("host/src/unlisted.rs", "", 1),
        ] {
            assert_eq!(upward_imports(&[Source::new(format!("agent/{path}"), text)]).len(), expected, "{path}");
        }
    }

    #[test]
    fn a_runner_file_is_found_outside_the_runner() {
        let found = |path| runner_files(&[Source::new(path, r#"path.join("bin/microvm-run")"#)]).len();
        assert_eq!(["agent/relay/src/qemu.rs", "agent/host/src/runner/script.rs"].map(found), [1, 0]);
    }
}
