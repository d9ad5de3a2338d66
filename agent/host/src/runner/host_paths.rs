//! The paths of the host that a runner or a task's command uses, as far as its text shows them.
//!
//! They are known if it runs only programs that open what their arguments name, and if it computes no argument. Everything
//! that microvm.nix and Blixard's modules generate is of that kind. For any other runner, a list declares the rest.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use blixard_model::manifest::VmSpec;
use blixard_model::types::VmName;
use blixard_model::untrusted::abbreviate;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::script::Script;
use super::tokeniser::{EXPANSION, MAX_DEPTH, SHELLS, SimpleCommand, assigned_variable, file_name, readable, tokenise};
use super::{Runner, read_text};
use crate::shell::word;

/// The list of declared paths in a runner.
const RUNNER_LIST: &str = "bin/blixard-host-paths";
/// The directory in which a host has such a list for each VM whose runner cannot bring one.
const HOST_LISTS: &str = "/etc/blixard/host-paths";
/// Each hypervisor of microvm.nix but QEMU, whose name varies. `unbuffer` runs stratovirt.
const HYPERVISORS: [&str; 6] = ["alioth", "cloud-hypervisor", "crosvm", "firecracker", "lkvm", "unbuffer"];
/// The options of a hypervisor whose value is the kernel's command line, which has paths of the guest.
const KERNEL_OPTIONS: [&str; 6] = ["-append", "--cmd-line", "--cmdline", "--params", "-c", "-p"];
/// What makes a hypervisor open a backing file or a configuration that no argument names, or a socket
/// that is created after the view.
const INDIRECT_ARGUMENTS: &str = "-readconfig driver=rbd qcow rbd: reconnect tls-creds vmdk";
/// QEMU guesses the format of these disks, unless they state it.
const DISK_OPTIONS: &str = "-drive -hda -hdb -hdc -hdd";
/// A path in an argument may end at one of these, or contain it.
const POSSIBLE_ENDS: [char; 4] = [' ', ')', ',', ':'];
/// The other programs that open only what their arguments name.
const PLAIN_PROGRAMS: &str = ": [ [[ base64 break cat chattr chmod continue cut dd echo exit false head kill ln \
    mkdir mke2fs mv printf rm set sleep socat stat sync tail test touch true truncate umask wait wc";
/// The variables of the environment that lead to no path outside the view.
const PLAIN_VARIABLES: &str = "BLIXARD_INCOMING HOME HOSTNAME INVOCATION_ID NOTIFY_SOCKET PATH PPID PWD RANDOM SRANDOM";
/// Every view has these directories, so it does not matter which of their files are used.
const SYSTEM_PREFIXES: [&str; 5] = ["/nix/store/", "/proc/", "/sys/", "/dev/tap", "/dev/udp/"];
/// Each path may become a mount.
const MAX_PATHS: usize = 1000;
/// The longest path that the kernel accepts.
const MAX_PATH_BYTES: usize = 4096;
const MAX_EXCERPT_BYTES: usize = 120;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HostPaths {
    /// Absolute, or relative to the working directory. Some may be text that only looks like a path.
    pub named: BTreeSet<PathBuf>,
    /// Those of `named` that a list declares.
    pub declared: BTreeSet<PathBuf>,
    /// The names of the links that `ln` makes.
    pub links: BTreeSet<PathBuf>,
    /// Why there may be others. A list, even an empty one, states that there are none.
    pub unknown: Option<UnknownPaths>,
}

/// Why the paths of a runner cannot be known.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum UnknownPaths {
    #[error("is not a shell script")]
    NoScript,
    #[error("runs {}", word(.0))]
    Program(String),
    #[error("uses {}", word(.0))]
    Text(String),
    #[error("has a disk without format=raw: {}", word(.0))]
    Format(String),
    #[error("looks for {}, which may appear after its start", word(.0))]
    Late(String),
    #[error("names more than {MAX_PATHS} paths")]
    TooMany,
}

impl UnknownPaths {
    pub const REMEDY: &str = "list the paths of the host that it uses in the VM's hostPaths, which may be empty";

    /// Returns what these mean for the next start of a VM.
    pub fn consequence(&self) -> String {
        format!("its view may lack paths of the host that it uses, because its runner {self}")
    }
}

/// Returns what is unknown about the paths of a declared VM, as far as this host has its first runner.
pub fn describe_unknown(vm: &VmName, spec: &VmSpec) -> Option<String> {
    let runner = spec.runners.first().map(Runner::of).filter(Runner::is_runnable)?;
    let unknown = runner.host_paths_for(vm).unknown?;
    Some(format!("whether {vm} uses paths that its view lacks, because its runner {unknown}; {}", UnknownPaths::REMEDY))
}

impl Runner {
    /// Like [`Self::host_paths`], with the paths that this host declares for `vm`.
    pub fn host_paths_for(&self, vm: &VmName) -> HostPaths {
        let mut paths = self.host_paths();
        paths.add_list(&Path::new(HOST_LISTS).join(vm.as_str()));
        paths
    }

    /// Returns the paths that the runner's scripts name, and that its list declares.
    pub fn host_paths(&self) -> HostPaths {
        let mut paths = HostPaths::default();
        let text = read_text(&self.run_program()).unwrap_or_default();
        let interpreter = text.strip_prefix("#!").and_then(|rest| rest.lines().next()).unwrap_or_default();
        if interpreter.split_whitespace().any(|part| SHELLS.contains(&file_name(part))) {
            paths.add_script(&text, 0);
        } else {
            paths.give_up(UnknownPaths::NoScript);
        }

        // An apostrophe in a here-document looks like an open quote, which would hide the hypervisor's paths.
        let script = Script::new(text);
        if script.contains("<<") && paths.unknown.as_ref().is_some_and(|why| *why != UnknownPaths::NoScript) {
            paths.add_script(script.command(), 0);
        }
        if let Some(config) = script.config_file() {
            paths.add_json(&serde_json::from_str(&config).unwrap_or_default());
        }

        paths.add_shutdown_script(&read_text(&self.shutdown_program()).unwrap_or_default());
        paths.add_list(&self.0.join(RUNNER_LIST));
        paths
    }
}

impl HostPaths {
    /// Returns the paths of a program and its arguments.
    pub fn of_command(words: &[String]) -> Self {
        let mut paths = Self::default();
        paths.add_command(&SimpleCommand { words: words.to_vec(), ..SimpleCommand::default() }, 0);
        paths
    }

    /// Adds the absolute paths of a list with lines of the form `#: path PATH`, if that exists.
    fn add_list(&mut self, file: &Path) {
        let Ok(list) = read_text(file) else { return };
        let listed = list.lines().filter_map(|line| line.strip_prefix("#: path ")).map(PathBuf::from);
        let paths: Vec<_> = listed.filter(|path| path.is_absolute()).collect();
        self.unknown = (paths.len() > MAX_PATHS).then_some(UnknownPaths::TooMany);

        self.declared.extend(paths.into_iter().take(MAX_PATHS));
        self.named.extend(self.declared.iter().cloned());
    }

    /// Adds the paths that occur in an argument.
    fn add_argument(&mut self, argument: &str) {
        // In QEMU's options, a comma ends a value unless it is doubled.
        let argument = argument.replace(",,", "\n");
        for field in argument.split([',', '"']).map(|field| field.replace('\n', ",")) {
            let delimiters = field.match_indices(['=', ':', ' ', '(', '<']).map(|(at, _)| at + 1);
            for start in std::iter::once(0).chain(delimiters).take(MAX_PATHS) {
                let rest = &field[start..field.floor_char_boundary(start + MAX_PATH_BYTES)];
                // A space or a colon may be part of the path, or end it.
                self.add_path(rest.split([':', ' ', ')']).next().unwrap_or_default());
                if rest.starts_with('/') {
                    self.add_path(rest);
                }
            }
        }
    }

    fn add_path(&mut self, path: &str) {
        let is_url = path.starts_with("//");
        if !path.contains('/') || is_url || is_in_every_view(path) {
            return;
        }

        let is_computed = path.contains([EXPANSION, '*', '?', '[', '{']);
        if path == "/" || (path.starts_with('/') && (is_computed || path.contains("/../"))) {
            self.give_up(UnknownPaths::Text(excerpt(path)));
        } else if self.named.len() >= MAX_PATHS {
            self.give_up(UnknownPaths::TooMany);
        } else if !is_computed && (path.starts_with('/') || !path.contains('=')) {
            self.named.insert(path.into());
        }
    }

    fn add_script(&mut self, text: &str, depth: usize) {
        if depth > MAX_DEPTH {
            return self.give_up(UnknownPaths::Text(excerpt(text)));
        }

        let syntax = tokenise(text);
        for command in &syntax.commands {
            self.add_command(command, depth);
        }

        self.check_across_commands(&syntax.commands);

        for computation in &syntax.computations {
            // A macvtap's number comes from sysfs, and arithmetic yields a number too.
            if !computation.starts_with("$(< /sys/") && !computation.starts_with("$((") {
                self.give_up(UnknownPaths::Text(excerpt(computation)));
                self.add_argument(computation);
            }
        }

        let assigned: BTreeSet<_> = syntax.commands.iter().flat_map(assigned_variables).collect();
        for variable in &syntax.variables {
            if !assigned.contains(variable.as_str()) && !is_listed(PLAIN_VARIABLES, variable) {
                self.give_up(UnknownPaths::Text(excerpt(&format!("${variable}"))));
            }
        }
    }

    /// Adds the paths of a shutdown script. Those of microvm.nix run many programs, but talk only to the hypervisor.
    fn add_shutdown_script(&mut self, text: &str) {
        let commands = tokenise(text).commands;
        let program = commands.iter().find_map(program_of_host).map(UnknownPaths::Program);
        let tested = commands.iter().filter_map(tested_path).find(|path| !self.named.contains(Path::new(path)));
        let unknown = self.unknown.take().or(program).or(tested.map(|path| UnknownPaths::Late(excerpt(path))));

        self.add_script(text, 0);
        self.unknown = unknown;
    }

    fn check_across_commands(&mut self, commands: &[SimpleCommand]) {
        // A path that appears after the view was built stays invisible, so a wait for it would never end.
        if commands.iter().any(|command| command.name() == "sleep")
            && let Some(path) = commands.iter().find_map(tested_path)
        {
            self.give_up(UnknownPaths::Late(excerpt(path)));
        }

        // A variable with the start of a name yields a path that is written nowhere.
        let mut words = commands.iter().flat_map(|command| [&command.prefix, &command.words, &command.files]).flatten();
        if words.clone().any(|word| assigns_path(word))
            && let Some(word) = words.find(|word| continues_expansion(word))
        {
            self.give_up(UnknownPaths::Text(excerpt(word)));
        }
    }

    fn add_command(&mut self, command: &SimpleCommand, depth: usize) {
        for argument in command.prefix.iter().chain(&command.files) {
            self.add_operand(argument);
        }
        let Some((program, arguments)) = command.words.split_first() else { return };
        self.add_argument(program);

        let name = command.name();
        if name.starts_with("qemu-system-") || HYPERVISORS.contains(&name) {
            return self.add_hypervisor_arguments(arguments);
        }

        if name == "ln" {
            self.links.extend(arguments.last().and_then(|link| Path::new(link).file_name()).map(PathBuf::from));
        }

        let mut arguments = arguments;
        match (name, arguments) {
            ("trap", [script, ..]) => return self.add_script(script, depth + 1),
            (_, [option, script, others @ ..]) if SHELLS.contains(&name) && option == "-c" => {
                self.add_script(script, depth + 1);
                arguments = others;
            }
            _ if is_plain(name, arguments, &command.files) => {}
            _ => self.give_up(UnknownPaths::Program(excerpt(program))),
        }
        for argument in arguments {
            self.add_operand(argument);
        }
    }

    /// Like [`Self::add_argument`], for a program that takes a whole argument as one path, with any commas.
    fn add_operand(&mut self, argument: &str) {
        self.add_argument(argument);
        if argument.starts_with('/') {
            self.add_path(&format!("/{}", argument.trim_start_matches('/')));
        }
    }

    fn add_hypervisor_arguments(&mut self, arguments: &[String]) {
        let options = std::iter::once("").chain(arguments.iter().map(String::as_str));
        for (_, argument) in options.clone().zip(arguments).filter(|(option, _)| !KERNEL_OPTIONS.contains(option)) {
            if INDIRECT_ARGUMENTS.split(' ').any(|text| argument.contains(text)) || argument.starts_with("-audio") {
                self.give_up(UnknownPaths::Text(excerpt(argument)));
            }
            // The host must be able to open the other end.
            if argument.split(',').next() == Some("pty") {
                self.add_path("/dev/pts");
            }
            self.add_argument(argument);
        }

        let mut disks = options.zip(arguments).filter(|(option, _)| is_listed(DISK_OPTIONS, option));
        if let Some((_, disk)) = disks.find(|(_, disk)| !disk.contains("format=raw") && !disk.contains("/nix/store/")) {
            self.give_up(UnknownPaths::Format(excerpt(disk)));
        }
    }

    /// Adds the paths in Firecracker's configuration.
    fn add_json(&mut self, value: &Value) {
        match value {
            Value::String(text) => self.add_path(text),
            Value::Array(items) => items.iter().for_each(|item| self.add_json(item)),
            Value::Object(fields) => {
                let on_host = fields.iter().filter(|(key, _)| *key != "boot_args");
                on_host.for_each(|(_, field)| self.add_json(field));
            }
            _ => {}
        }
    }

    fn give_up(&mut self, reason: UnknownPaths) {
        self.unknown.get_or_insert(reason);
    }
}

/// Returns whether a program other than a hypervisor works in a view with only the paths that it is given.
fn is_plain(name: &str, arguments: &[String], files: &[String]) -> bool {
    let mut options = arguments.iter().filter(|argument| argument.starts_with('-'));
    match name {
        // These options follow links out of a directory, or have a path without a delimiter.
        "cp" | "grep" | "ls" => !options.any(|option| option.contains(['L', 'R', '/']) || option.contains("deref")),
        // A path of the host is a mount point in the view, so it can be neither removed nor renamed.
        "rm" | "mv" => !arguments.iter().any(|argument| argument.starts_with('/')),
        // What the kernel provides is no path.
        "read" => files.iter().any(|file| file.starts_with("/proc/") || file.starts_with("/sys/")),
        "for" => true,
        // The hypervisor can write a script in its own directory, so that must not widen the view.
        _ if SHELLS.contains(&name) => matches!(arguments, [script] if !script.contains(['/', EXPANSION])),
        _ => name.starts_with("mkfs.") || is_listed(PLAIN_PROGRAMS, name),
    }
}

/// Returns a command's program if that is neither in the store nor part of the system.
fn program_of_host(command: &SimpleCommand) -> Option<String> {
    let program = command.words.first()?;
    let is_installed =
        ["/bin/", "/nix/store/", "/run/current-system/", "/usr/"].iter().any(|top| program.starts_with(top));
    (program.starts_with('/') && !is_installed).then(|| excerpt(program))
}

fn assigns_path(word: &str) -> bool {
    assigned_variable(word).is_some_and(|name| name != "PATH" && word[name.len()..].starts_with("=/"))
}

/// Returns whether a name in a word starts with an expansion, and continues after it.
fn continues_expansion(word: &str) -> bool {
    let mut following = word.match_indices(EXPANSION).filter_map(|(at, _)| word[at + 1..].chars().next());
    following.any(|next| next != '/' && !POSSIBLE_ENDS.contains(&next))
}

/// Returns the path of the host that a command tests.
fn tested_path(command: &SimpleCommand) -> Option<&String> {
    let mut paths = command.arguments().iter().filter(|argument| argument.starts_with('/'));
    if is_listed("[ [[ test", command.name()) { paths.find(|path| !is_in_every_view(path)) } else { None }
}

fn assigned_variables(command: &SimpleCommand) -> Vec<&str> {
    let mut names: Vec<_> = command.prefix.iter().filter_map(|word| assigned_variable(word)).collect();
    match &command.words[..] {
        [program, name, ..] if program == "for" => names.push(name),
        [program, arguments @ ..] if program == "read" => names.extend(arguments.iter().map(String::as_str)),
        _ => {}
    }
    names
}

fn is_in_every_view(path: &str) -> bool {
    SYSTEM_PREFIXES.iter().any(|prefix| path.starts_with(prefix))
}

fn is_listed(list: &str, name: &str) -> bool {
    list.split_whitespace().any(|listed| listed == name)
}

fn excerpt(text: &str) -> String {
    abbreviate(&readable(text), MAX_EXCERPT_BYTES)
}
