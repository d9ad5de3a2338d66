//! The man pages and shell completions, which the Nix package installs.

use std::path::Path;
use std::process::ExitCode;
use std::{fs, io};

use clap::Command;
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use crate::completion;
use crate::error::{CliError, CliResult};

const NAME: &str = "blixard";

/// Writes a man page for each command, and a completion script for each shell.
pub fn write(directory: &Path, all: &Command) -> CliResult {
    let failed = |source| CliError::Manual { path: directory.to_owned(), source };
    fs::create_dir_all(directory).map_err(failed)?;
    let mut command = without_hidden(all);
    for shell in [Shell::Bash, Shell::Fish, Shell::Zsh] {
        let path = clap_complete::generate_to(shell, &mut command, NAME, directory).map_err(failed)?;
        let script = fs::read_to_string(&path).map_err(failed)?;
        fs::write(&path, completion::extend_script(shell, &script)).map_err(failed)?;
    }
    write_pages(&command, directory).map_err(failed)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the command line without hidden commands, which completions would otherwise offer.
fn without_hidden(all: &Command) -> Command {
    let shown = all.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()).cloned();
    let about = all.get_about().cloned().unwrap_or_default();
    let long_about = all.get_long_about().cloned().unwrap_or_default();
    let command = Command::new(NAME).version(env!("CARGO_PKG_VERSION")).about(about).long_about(long_about);
    command
        .args(all.get_arguments().cloned())
        .subcommands(shown)
        .subcommand_required(true)
        .disable_help_subcommand(true)
}

fn write_pages(command: &Command, directory: &Path) -> io::Result<()> {
    for subcommand in command.get_subcommands() {
        write_pages(subcommand, directory)?;
    }
    let examples = command.get_after_long_help().map_or_default(ToString::to_string);
    let command = command.clone().after_long_help(None::<&'static str>);
    let page = Man::new(command.subcommand_help_heading("COMMANDS").subcommand_value_name("command"));
    let page = page.source(format!("{NAME} {}", env!("CARGO_PKG_VERSION")));
    let mut text = Vec::new();
    page.render(&mut text)?;
    if let Some((_, lines)) = examples.split_once('\n') {
        example_section(lines).to_writer(&mut text)?;
    }
    fs::write(directory.join(page.get_filename()), text)
}

/// Renders the examples verbatim. `clap_mangen` would join the lines.
fn example_section(lines: &str) -> Roff {
    let mut section = Roff::new();
    section.control("SH", ["EXAMPLES"]).control("nf", []);
    for line in lines.lines() {
        section.text([roman(line.trim_start())]);
    }
    section.control("fi", []);
    section
}
