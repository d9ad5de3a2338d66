//! Every `blixard` command that a problem, explanation, hint or alert recommends is accepted by the argument parser.

use std::path::{Path, PathBuf};

use super::examples::parse_page;

/// Files whose texts are not advice of this release, or whose commands are put together at run time.
const SKIPPED: [&str; 3] = ["replay/refusals.rs", "tests.rs", "suggest.rs"];

#[test]
fn every_recommended_command_parses() {
    let agent = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = Vec::new();
    let sources = agent.read_dir().unwrap().map(|entry| entry.unwrap().path().join("src")).filter(|path| path.is_dir());
    for folder in sources.chain(["src", "daemon/ui", "../modules"].map(PathBuf::from)) {
        add_files(&agent.join(folder), &mut files);
    }
    let mut parsed = 0;
    let mut failures = Vec::new();
    for file in files {
        for result in parse_source(&String::from_utf8_lossy(&std::fs::read(&file).unwrap())) {
            parsed += 1;
            failures.extend(result.err().map(|error| format!("{}: {error}", file.display())));
        }
    }
    assert!(parsed > 150, "only {parsed} commands were found");
    assert!(failures.is_empty(), "the command line rejects this advice:\n\n{}", failures.join("\n\n"));
}

#[test]
fn wrong_advice_is_detected() {
    let results = |source: &str| parse_source(source).iter().map(Result::is_ok).collect::<Vec<_>>();
    assert_eq!(results("\"run `blixard node \\\n   remove {} --dead`, or `blixard vm begin {vm}`\""), [true, false]);
    assert_eq!(results("\"`blixard vm stop {vm} && blixard vm move {id} --onto {host}`\""), [true, false]);
}

fn add_files(path: &Path, files: &mut Vec<PathBuf>) {
    if path.is_dir() {
        path.read_dir().unwrap().for_each(|entry| add_files(&entry.unwrap().path(), files));
    } else if !SKIPPED.iter().any(|name| path.ends_with(name)) {
        files.push(path.to_owned());
    }
}

/// Parses each quoted command outside of comments and tests.
fn parse_source(source: &str) -> Vec<Result<(), String>> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = code.lines().map(str::trim).filter(|line| !line.starts_with("//"));
    let text = lines.collect::<Vec<_>>().join("\n").replace("\\\n", "").replace("\\`", "`").replace('\n', " ");
    let commands = text.split("`blixard ").skip(1).filter_map(|rest| Some(rest.split_once('`')?.0));
    let results = commands.flat_map(|command| parse_page(&format!("`blixard {}`", with_samples(command))));
    results.map(|(_, result)| result).collect()
}

/// Replaces each placeholder in braces with a sample value.
fn with_samples(command: &str) -> String {
    let command = command.replace("{{", "{").replace("}}", "}");
    let mut parts = command.split('{');
    let first = parts.next().unwrap().to_owned();
    parts.fold(first, |text, part| {
        let (name, rest) = part.split_once('}').unwrap();
        let sample = match name {
            "command" => "logs",
            "flags" => "",
            "kind" => "node",
            "token_id" => "0123456789abcdef",
            "role" => "viewer",
            "target" => "restic",
            "task" => "task-1",
            _ => "web-0",
        };
        text + sample + rest
    })
}
