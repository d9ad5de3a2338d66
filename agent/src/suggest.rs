//! Suggestions for unknown commands and options.
//!
//! Users run suggestions without reading them, so a suggestion must never be more destructive than what was typed.
//! clap's own suggestions consider only spelling, and are therefore replaced.

use clap::Command;
use clap::error::{ContextKind, ContextValue};

/// Words from other tools, and the equivalent command. A word is preceded by the group in which it was typed.
const EQUIVALENTS: [(&str, &str); 12] = [
    ("reboot", "vm restart"),
    ("migrate", "vm move"),
    ("cordon", "node cordon"),
    ("uncordon", "node uncordon"),
    ("drain", "node drain"),
    ("vm reboot", "vm restart"),
    ("vm migrate", "vm move"),
    ("vm backup", "volume backup"),
    ("vm restore", "volume restore"),
    ("vm snapshot", "volume snapshot"),
    ("vm import", "volume import"),
    ("task stop", "task cancel"),
];

/// Options that skip a safety check or discard data.
const DESTRUCTIVE_OPTIONS: [&str; 6] = ["--abandon-volumes", "--confirm", "--dead", "--force", "--replace", "--yes"];

/// What a command can affect, from least to most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Impact {
    ReadOnly,
    /// Changes one VM or task.
    Workload,
    /// Discards one VM, task or volume.
    WorkloadLoss,
    /// Changes a host or the cluster.
    Cluster,
    /// Never suggested. This includes every command that has not been classified.
    Dangerous,
}

/// A visible command or group. `group` is empty at the top level.
struct Candidate<'a> {
    group: &'a str,
    command: &'a Command,
}

impl Candidate<'_> {
    fn impact(&self) -> Impact {
        match (self.group, self.command.get_name()) {
            _ if self.command.has_subcommands() => Impact::ReadOnly,
            (_, "ls" | "list" | "show" | "logs")
            | (
                "",
                "status" | "explain" | "events" | "console" | "vnc" | "ssh" | "top" | "web" | "doctor" | "plan"
                | "check-config" | "check-manifest" | "check-image" | "version",
            )
            | ("" | "cluster", "backup")
            | ("vm", "volumes")
            | ("volume", "backups" | "snapshots" | "jobs" | "verify")
            | ("task", "wait")
            | ("cluster", "authority") => Impact::ReadOnly,
            (
                "vm",
                "adopt" | "create" | "start" | "stop" | "restart" | "pause" | "resume" | "update" | "rollback" | "move",
            )
            | ("volume", "import" | "backup" | "snapshot" | "cancel")
            | ("task", "run" | "cancel") => Impact::Workload,
            ("vm" | "task", "rm")
            | ("volume", "restore" | "reseed" | "rollback" | "delete-snapshot" | "delete-copy" | "restore-copy") => {
                Impact::WorkloadLoss
            }
            ("node", "cordon" | "uncordon" | "drain")
            | ("manifest", "accept" | "rollback")
            | ("rollout", "end")
            | ("token", "create")
            | ("user", "add")
            | ("cluster", "transfer-leader" | "resume") => Impact::Cluster,
            _ => Impact::Dangerous,
        }
    }

    /// Returns the distance of `word` from this command, if the command may be suggested for `word` in `group`.
    fn distance(&self, group: &str, word: &str) -> Option<usize> {
        let names = || self.command.get_all_aliases().chain([self.command.get_name()]);
        let distance = names().map(|name| strsim::osa_distance(word, name)).min()?;
        let is_own_group = self.group == group;
        let is_allowed = match self.impact() {
            Impact::ReadOnly if is_own_group => {
                let is_prefix = word.len() > 1 && names().any(|name| name.starts_with(word));
                distance <= 1 || distance == 2 && word.len() > 4 || is_prefix
            }
            Impact::ReadOnly => distance <= 1,
            Impact::Workload => (is_own_group || group.is_empty()) && distance <= 1,
            Impact::WorkloadLoss => group.is_empty() && distance == 0,
            Impact::Cluster => is_own_group && distance <= 1,
            Impact::Dangerous => false,
        };
        is_allowed.then_some(distance)
    }
}

/// Returns the message and the hint if `error` is about an unknown command. `arguments` excludes the program name.
pub fn unknown_command(root: &Command, error: &clap::Error, arguments: &[String]) -> Option<(String, String)> {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else { return None };
    let group = group_of(root, arguments);
    let commands: Vec<_> = suggestions(root, group, word).iter().map(|path| format!("`blixard {path}`")).collect();
    let hint = if commands.is_empty() {
        format!("run `blixard {}` to list the commands", join(group, "--help"))
    } else {
        format!("did you mean {}?", commands.join(" or "))
    };
    Some((format!("unknown command `{}`", join(group, word)), hint))
}

/// Removes clap's suggestion of a destructive option, and the usage line that repeats it.
pub fn remove_destructive_option(error: &mut clap::Error) {
    if let Some(ContextValue::String(option)) = error.get(ContextKind::SuggestedArg)
        && DESTRUCTIVE_OPTIONS.contains(&option.as_str())
    {
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::Usage);
    }
}

/// Returns the group that `arguments` select, or an empty string at the top level.
fn group_of<'a>(root: &'a Command, arguments: &[String]) -> &'a str {
    let mut words = arguments.iter();
    while let Some(word) = words.next() {
        match word.as_str() {
            "--host" | "--identity" => _ = words.next(),
            _ if word == "help" || word.starts_with('-') => {}
            _ => return root.find_subcommand(word).map_or("", Command::get_name),
        }
    }
    ""
}

/// Returns the closest commands for `word` in `group`. Among equally close commands, the least impact wins.
fn suggestions(root: &Command, group: &str, word: &str) -> Vec<String> {
    let word = word.to_lowercase();
    if let Some((_, command)) = EQUIVALENTS.iter().find(|(typed, _)| *typed == join(group, &word)) {
        return vec![(*command).to_owned()];
    }
    let nested = candidates(root, "").flat_map(|parent| candidates(parent.command, parent.command.get_name()));
    let ranked = candidates(root, "").chain(nested).filter_map(|candidate| {
        let rank = (candidate.distance(group, &word)?, candidate.impact(), candidate.group != group);
        Some((rank, join(candidate.group, candidate.command.get_name())))
    });
    let ranked: Vec<_> = ranked.collect();
    let best = ranked.iter().map(|(rank, _)| *rank).min();
    ranked.into_iter().filter(|(rank, _)| Some(*rank) == best).map(|(_, path)| path).collect()
}

fn candidates<'a>(parent: &'a Command, group: &'a str) -> impl Iterator<Item = Candidate<'a>> {
    parent.get_subcommands().filter(|command| !command.is_hide_set()).map(move |command| Candidate { group, command })
}

fn join(group: &str, word: &str) -> String {
    if group.is_empty() { word.to_owned() } else { format!("{group} {word}") }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::cli::command;

    /// The words of commands that change nothing, listed independently of [`Candidate::impact`].
    const READ_WORDS: &str = "ls list show info logs status explain events console ssh exec top web doctor plan \
        check-config check-manifest check-image vnc version volumes wait authority backups snapshots jobs verify";

    /// Returns `word` with each single deletion, duplication, substitution and transposition.
    fn typos(word: &str) -> Vec<String> {
        let typos = (0..word.len()).flat_map(|at| {
            let head = &word[..at];
            let letter = &word[at..=at];
            let tail = &word[at + 1..];
            let (next, rest) = tail.split_at(tail.len().min(1));
            [[head, "", "", tail], [head, letter, letter, tail], [head, "r", "", tail], [head, next, letter, rest]]
        });
        typos.map(|parts| parts.concat()).filter(|typo| typo != word).collect()
    }

    #[test]
    fn no_word_or_typo_in_any_group_suggests_a_more_destructive_command() {
        let root = command();
        let groups: Vec<_> = root.get_subcommands().filter(|it| it.has_subcommands() && !it.is_hide_set()).collect();
        let parents: Vec<_> = groups.iter().map(|group| (group.get_name(), *group)).chain([("", &root)]).collect();
        let commands = parents.iter().flat_map(|(_, parent)| parent.get_subcommands());
        let words: BTreeSet<_> = commands.flat_map(|it| it.get_all_aliases().chain([it.get_name()])).collect();
        let is_read = |word: &str| READ_WORDS.split(' ').any(|read| read == word);
        let check = |group: &str, meant: &str, typed: &str, suggested: &str| {
            let (target, name) = suggested.split_once(' ').unwrap_or(("", suggested));
            let is_group = target.is_empty() && groups.iter().any(|group| group.get_name() == name);
            if is_group || is_read(name) || name == "backup" && target != "volume" {
                return;
            }
            let case = format!("`{group} {typed}` (for {meant}) suggests `{suggested}`");
            assert!(!is_read(meant), "{case}");
            let is_workload = ["vm", "volume", "task"].contains(&target);
            let is_kubectl = group.is_empty() && typed == name && ["cordon", "uncordon", "drain"].contains(&name);
            assert!(is_workload || is_kubectl || !group.is_empty() && target == group, "{case}");
            if ["rm", "remove", "restore", "replace", "recover", "reboot", "revoke", "confirm-dead"].contains(&name) {
                let command = root.find_subcommand(target).and_then(|group| group.find_subcommand(typed));
                assert!(is_workload && command.is_some_and(|command| command.get_name() == name), "{case}");
            }
        };
        for (group, parent) in parents {
            for meant in &words {
                // A typo that is itself a command word is checked as that word.
                let typos = typos(meant).into_iter().filter(|typo| !words.contains(typo.as_str()));
                for typed in typos.chain([(*meant).to_owned()]).filter(|word| parent.find_subcommand(word).is_none()) {
                    for suggested in suggestions(&root, group, &typed) {
                        check(group, meant, &typed, &suggested);
                    }
                }
            }
        }
    }

    #[test]
    fn reboot_suggests_a_restart_of_the_vm() {
        assert_eq!(suggestions(&command(), "vm", "reboot"), ["vm restart"]);
    }
}
