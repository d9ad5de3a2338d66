//! Every `blixard` command in the README and the docs is accepted by the real argument parser.
//!
//! The scenario `the_docs_examples_run` runs the commands in code blocks against a cluster.

use std::path::Path;

use clap::error::ErrorKind;

/// The store path substituted for an abbreviated path or a command substitution.
const STORE_PATH: &str = "/nix/store/0c6kzph7l0dcbfmjap64f0czdafn3b7x";
/// The options of `ssh` that take a value.
const SSH_VALUE_OPTIONS: [&str; 7] = ["-i", "-J", "-l", "-L", "-o", "-p", "-R"];

/// A shell snippet from a docs page.
struct Example {
    line: usize,
    text: String,
    /// Whether the snippet is inline code, which may name a command without its arguments.
    is_inline: bool,
}

#[test]
fn every_command_in_the_docs_parses() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let folders = ["", "docs/tutorials", "docs/manual", "docs/reference", "docs/internals"];
    let files = folders.into_iter().flat_map(|folder| root.join(folder).read_dir().unwrap());
    let pages = files.map(|file| file.unwrap().path()).filter(|path| path.extension().is_some_and(|end| end == "md"));
    let mut parsed = 0;
    let mut failures = Vec::new();
    for page in pages {
        let name = page.strip_prefix(root).unwrap().display();
        for (line, result) in parse_page(&std::fs::read_to_string(&page).unwrap()) {
            parsed += 1;
            failures.extend(result.err().map(|error| format!("{name}:{line}: {error}")));
        }
    }
    assert!(parsed > 300, "only {parsed} commands were found in the docs");
    assert!(
        failures.is_empty(),
        "the command line rejects these examples (mark a block of output as ```text):\n\n{}",
        failures.join("\n\n")
    );
}

#[test]
fn an_invalid_example_is_detected_in_every_context() {
    let results = |page: &str| parse_page(page).into_iter().map(|(_, result)| result.is_ok()).collect::<Vec<_>>();
    for (page, expected) in [
        ("```sh\nblixard task run --memory 1G -- \"$(readlink result)\" # a comment\n```", &[true][..]),
        ("```sh\nblixard task run --memory 1G \"$(readlink result)\"\n```", &[false]),
        ("1. Run:\n   ```sh\n   blixard vm stop db && blixard vm begin db\n   ```", &[true, false]),
        ("```sh\nblixard vm move web-0 \\\n  --onto beta > log\n```", &[false]),
        ("```sh\nssh -t -L 1:a:1 root@a 'blixard node ls | wc; sudo blixard nodes'\n```", &[true, false]),
        ("```sh\nfor host in a b; do A=b blixard node cordon $host; done\n```", &[true]),
        ("```console\n$ blixard node remove\nblixard is the program\n```", &[false]),
        ("```sh\nssh alpha journalctl -u blixard -n 20\n```\n```text\nblixard says\n```", &[]),
        ("`blixard node remove` and `blixard node remove HOST\n--dead`", &[true, true]),
        ("`blixard node erase`, `blixard vm ls --yaml`, `blixard task run ls`", &[false, false, false]),
        ("`blixard --host HOST[:PORT] COMMAND`, `blixard agent --config <FILE>`", &[]),
    ] {
        assert_eq!(results(page), expected, "{page}");
    }
}

/// Parses each `blixard` command in `page` and returns its line number and parse result.
pub fn parse_page(page: &str) -> Vec<(usize, Result<(), String>)> {
    let mut results = Vec::new();
    for example in examples(page).into_iter().filter(|example| !is_synopsis(&example.text)) {
        let commands = blixard_commands(&example.text).into_iter();
        results.extend(commands.map(|words| (example.line, parse(&words, example.is_inline))));
    }
    results
}

fn parse(words: &[String], is_inline: bool) -> Result<(), String> {
    let arguments = words.iter().map(|word| fill_in(word));
    let Err(error) = blixard::cli::command().try_get_matches_from(arguments) else { return Ok(()) };
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => Ok(()),
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
        | ErrorKind::InvalidValue
            if is_inline && has_no_values(words) =>
        {
            Ok(())
        }
        _ => Err(format!("{}\n{}", words.join(" "), error.to_string().trim_end())),
    }
}

/// Returns whether `words` consists only of a command name and options without values.
fn has_no_values(words: &[String]) -> bool {
    let root = blixard::cli::command();
    let mut names = words[1..].iter().filter(|word| !word.starts_with('-'));
    names.try_fold(&root, |command, name| command.find_subcommand(name)).is_some()
}

/// Returns whether `text` is a syntax synopsis rather than a runnable command.
fn is_synopsis(text: &str) -> bool {
    let is_syntax = |word: &str| word.starts_with("[-") || word.starts_with('<') && word.contains('>');
    text.split(' ').any(|word| is_syntax(word) || ["[OPTIONS]", "COMMAND", "…"].contains(&word))
}

/// Replaces a placeholder with a sample value.
fn fill_in(word: &str) -> String {
    match word {
        "ID" => "3f9a1c2e7b40d865".to_owned(),
        "N" | "PORT" => "1".to_owned(),
        "SIZE" => "1G".to_owned(),
        "TIME" => "1h".to_owned(),
        _ if word.starts_with("$(") => format!("{STORE_PATH}-result"),
        _ if word.starts_with('$') => "alpha".to_owned(),
        _ if word.chars().all(|c| c.is_ascii_uppercase()) => word.to_lowercase(),
        _ => word.replace("/nix/store/…", STORE_PATH),
    }
}

/// Returns the lines of a page's shell blocks, the prompted lines of its other blocks, and its inline code.
fn examples(page: &str) -> Vec<Example> {
    let mut found = Vec::new();
    let mut language = None;
    let mut command = String::new();
    let mut span = None::<String>;
    for (line, text) in (1..).zip(page.lines().map(str::trim)) {
        if let Some(fence) = text.strip_prefix("```") {
            language = language.xor(Some(fence));
        } else if let Some(language) = language {
            let is_shell = matches!(language, "" | "sh" | "bash" | "shell") || !command.is_empty();
            let Some(text) = text.strip_prefix("$ ").or(is_shell.then_some(text)) else { continue };
            command.push_str(text.trim_end_matches('\\'));
            if !text.ends_with('\\') {
                found.push(Example { line, text: std::mem::take(&mut command), is_inline: false });
            }
        } else if text.is_empty() {
            span = None;
        } else {
            // A table escapes its pipes, and a span may continue on the next line.
            for c in text.replace("\\|", "|").chars().chain([' ']) {
                match (c, &mut span) {
                    ('`', None) => span = Some(String::new()),
                    ('`', Some(_)) => found.extend(span.take().map(|text| Example { line, text, is_inline: true })),
                    (_, Some(text)) => text.push(c),
                    (_, None) => {}
                }
            }
        }
    }
    found
}

/// Returns the words of each `blixard` command in a line of shell, including those that `ssh` or `sudo` runs.
fn blixard_commands(line: &str) -> Vec<Vec<String>> {
    let is_prefix =
        |word: &String| word.contains('=') || ["do", "then", "if", "until", "sudo"].contains(&word.as_str());
    let mut found = Vec::new();
    for command in split(line) {
        let words: Vec<_> = command.into_iter().skip_while(is_prefix).collect();
        match words.first().map(String::as_str) {
            Some("blixard") => found.push(words),
            Some("ssh") => {
                let mut destination = 1;
                while let Some(option) = words.get(destination).filter(|word| word.starts_with('-')) {
                    destination += 1 + usize::from(SSH_VALUE_OPTIONS.contains(&option.as_str()));
                }
                found.extend(blixard_commands(&words.get(destination + 1..).unwrap_or_default().join(" ")));
            }
            _ => {}
        }
    }
    found
}

/// Splits a shell line into simple commands, each a list of words. A redirection target counts as a command.
fn split(line: &str) -> Vec<Vec<String>> {
    let mut commands = vec![Vec::new()];
    let mut word = None::<String>;
    let mut closing = None;
    for c in line.chars().chain([' ']) {
        match (c, closing) {
            ('\'' | '"', _) if closing == Some(c) => closing = None,
            (_, Some(end)) => {
                word.get_or_insert_default().push(c);
                closing = (c != end).then_some(end);
            }
            ('\'' | '"', None) => (word, closing) = (word.or_else(|| Some(String::new())), Some(c)),
            ('#', None) if word.is_none() => break,
            (' ' | ';' | '|' | '&' | '<' | '>', None) => {
                let is_descriptor = |word: &String| c == '>' && word == "2";
                commands.last_mut().unwrap().extend(word.take().filter(|word| !is_descriptor(word)));
                if c != ' ' {
                    commands.push(Vec::new());
                }
            }
            (_, None) => {
                word.get_or_insert_default().push(c);
                closing = (c == '(').then_some(')');
            }
        }
    }
    commands
}
