//! Generates and checks the CLI reference: everything below the marker in `docs/reference/command-line.md`.

mod json;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;

use blixard_host::inventory::system;
use clap::{Arg, ArgAction, Command};

const MARKER: &str =
    "<!-- Written by `BLIXARD_WRITE=1 cargo test -p blixard --test cli reference`: change agent/src instead. -->\n";
/// An option shared by at least this many commands is documented once, under "Common options".
const COMMON_OPTION_THRESHOLD: usize = 10;

#[test]
fn the_cli_reference_is_up_to_date() {
    let path: PathBuf = [env!("CARGO_MANIFEST_DIR"), "../docs/reference/command-line.md"].iter().collect();
    let page = std::fs::read_to_string(&path).expect("the page exists");
    let (head, written) = page.split_once(MARKER).expect("the page contains the marker");
    let generated = reference();
    if std::env::var_os("BLIXARD_WRITE").is_some() {
        std::fs::write(&path, format!("{head}{MARKER}{generated}")).unwrap();
        return;
    }
    let differs = generated.lines().zip(written.lines()).find(|(generated, written)| generated != written);
    let text = "docs/reference/command-line.md is out of date: regenerate it with `BLIXARD_WRITE=1 cargo test -p blixard --test cli reference`";
    assert!(generated == written, "{text}\n{differs:#?}");
}

/// Renders all commands and their arguments as Markdown.
fn reference() -> String {
    let mut root = blixard::cli::command().disable_help_subcommand(true);
    root.build();
    let commands = visible_subcommands(&root);
    let mut uses: BTreeMap<String, usize> = BTreeMap::new();
    for argument in commands.iter().flat_map(arguments) {
        *uses.entry(row(argument)).or_default() += 1;
    }
    let is_common = |argument: &Arg| uses[&row(argument)] >= COMMON_OPTION_THRESHOLD;
    let mut text = "\n| command | summary |\n| --- | --- |\n".to_owned();
    for command in commands.iter().filter(|command| !command.has_subcommands()) {
        let name = name(command);
        let _ = writeln!(text, "| [`{name}`](#{}) | {} |", name.replace(' ', "-"), summary(command));
    }
    let mut common: Vec<_> =
        uses.iter().filter(|(_, count)| **count >= COMMON_OPTION_THRESHOLD).map(|(row, _)| row.as_str()).collect();
    common.sort_unstable();
    let _ = write!(text, "\n## Common options\n\n{HEADER}{}", common.concat());
    for mut command in commands {
        section(&mut command, &is_common, &mut text);
    }
    text
}

const HEADER: &str = "| argument | default | description |\n| --- | --- | --- |\n";

fn section(command: &mut Command, is_common: &impl Fn(&Arg) -> bool, text: &mut String) {
    let level = if name(command).matches(' ').count() > 1 { "###" } else { "##" };
    let _ = write!(text, "\n{level} `{}`\n\n{}\n", name(command), paragraphs(command));
    let aliases: Vec<_> = command.get_visible_aliases().map(|alias| format!("`{alias}`")).collect();
    if !aliases.is_empty() {
        let _ = write!(text, "\nAliases: {}.\n", aliases.join(", "));
    }
    if command.has_subcommands() {
        return;
    }
    let usage = command.render_usage().to_string();
    let _ = write!(text, "\n```\n{}\n```\n", usage.trim_start_matches("Usage: "));
    let (common, own): (Vec<_>, Vec<_>) = arguments(command).partition(|argument| is_common(argument));
    if !own.is_empty() {
        let _ = write!(text, "\n{HEADER}{}", own.into_iter().map(row).collect::<String>());
    }
    if !common.is_empty() {
        let common: Vec<_> = common.into_iter().map(|argument| format!("`{}`", spelling(argument))).collect();
        let _ = write!(text, "\n[Common options](#common-options): {}.\n", common.join(", "));
    }
    if let Some(examples) = command.get_after_long_help().map(ToString::to_string) {
        let lines = examples.lines().skip(1).map(|line| format!("{}\n", line.trim_start()));
        let _ = write!(text, "\nExamples:\n\n```\n{}```\n", lines.collect::<String>());
    }
}

/// Returns the visible subcommands of `command` recursively, parents first.
fn visible_subcommands(command: &Command) -> Vec<Command> {
    let shown = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    shown.flat_map(|subcommand| [vec![subcommand.clone()], visible_subcommands(subcommand)].concat()).collect()
}

fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|argument| argument.get_id() != "help")
}

fn name(command: &Command) -> &str {
    command.get_bin_name().expect("the command is built")
}

fn summary(command: &Command) -> String {
    command.get_about().expect("each has one").to_string()
}

fn paragraphs(command: &Command) -> String {
    let summary = summary(command);
    let long = command.get_long_about().map(ToString::to_string);
    let rest = long.as_ref().and_then(|long| long.split_once("\n\n"));
    linked(&rest.map_or_else(|| format!("{summary}."), |(_, rest)| format!("{summary}.\n\n{rest}")))
}

/// Converts the paths of other docs pages in help text to Markdown links.
fn linked(text: &str) -> String {
    text.replace("docs/reference/formats.md", "[File formats](formats.md)")
        .replace("docs/reference/json.md", "[JSON output](json.md)")
        .replace("docs/manual/recovery.md", "[Cluster backup and disaster recovery](../manual/recovery.md)")
}

/// Returns the long form of an option, such as `--follow`, or the value name of a positional argument.
fn spelling(argument: &Arg) -> String {
    let values = argument.get_value_names().unwrap_or_default().join(" ");
    let long = argument.get_long().map(|long| format!("--{long}"));
    match (long, argument.get_action().takes_values()) {
        (Some(long), true) => format!("{long} {values}"),
        (Some(long), false) => long,
        (None, _) => values,
    }
}

fn row(argument: &Arg) -> String {
    let takes_values = argument.get_action().takes_values();
    let short = argument.get_short().map_or_default(|short| format!(", `-{short}`"));
    let help = argument.get_long_help().or_else(|| argument.get_help()).expect("each has one").to_string();
    // clap cannot express a default that depends on other arguments, so the help text states it.
    let (help, text) = help.strip_suffix(']').and_then(|help| help.split_once(" [default: ")).unwrap_or((&help, ""));
    let mut help = linked(&help.replace("\n\n", ". "));
    let values: Vec<_> = argument.get_possible_values().iter().map(|value| format!("`{}`", value.get_name())).collect();
    if takes_values && !values.is_empty() {
        let _ = write!(help, ": {}", values.join(", "));
    }
    let shows_default = takes_values && !argument.is_hide_default_value_set();
    let known = if shows_default { argument.get_default_values().first() } else { None };
    let default = match known.map(|value| value.to_string_lossy()) {
        _ if argument.is_required_set() => "required".to_owned(),
        Some(value) if value == system() => "this host's system".to_owned(),
        Some(value) => format!("`{value}`"),
        None => text.to_owned(),
    };
    let again = if matches!(argument.get_action(), ArgAction::Append) { " …" } else { "" };
    format!("| `{}`{again}{short} | {default} | {help} |\n", spelling(argument))
}
