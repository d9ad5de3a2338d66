//! `-o json` and `-o wide`, as in kubectl. Every command that has `--json` accepts them.

use clap::{Arg, ArgMatches, Command};

const OUTPUT: &str = "output-format";
const JSON: &str = "json";
const WIDE: &str = "wide";

/// The layout of text output.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum TextLayout {
    #[default]
    Default,
    /// All columns, and no wrapping.
    Wide,
}

impl TextLayout {
    /// Returns the layout that a command's arguments select.
    pub fn of(matches: &ArgMatches) -> Self {
        let is_wide = matches.try_get_one::<String>(OUTPUT).is_ok_and(|format| format.is_some_and(|name| name == WIDE));
        if is_wide { Self::Wide } else { Self::Default }
    }
}

/// Adds `--output` to every command that has `--json`. `-o json` sets that flag, so commands read only `json`.
pub fn with_output_option(command: Command) -> Command {
    let command = command.mut_subcommands(with_output_option);
    if command.get_arguments().all(|argument| argument.get_id() != JSON) {
        return command;
    }
    let output = Arg::new(OUTPUT).short('o').long("output").value_name("FORMAT").value_parser([JSON, WIDE]);
    // `mut_arg` would move the flag to the end of the help.
    let command = command.mut_args(|argument| {
        if argument.get_id() == JSON { argument.default_value_if(OUTPUT, JSON, "true") } else { argument }
    });
    command.arg(output.conflicts_with(JSON).help("Output format; wide shows all columns"))
}

/// Returns whether raw arguments request JSON. This is for a command line that could not be parsed.
pub fn requests_json(arguments: impl Iterator<Item = String>) -> bool {
    let options: Vec<_> = arguments.take_while(|argument| argument != "--").collect();
    options.iter().any(|option| matches!(option.as_str(), "--json" | "-ojson" | "-o=json" | "--output=json"))
        || options.windows(2).any(|pair| matches!(pair[0].as_str(), "-o" | "--output") && pair[1] == JSON)
}
