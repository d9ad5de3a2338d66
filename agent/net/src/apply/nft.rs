//! Installs the nftables tables, and restores those that another program has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io;
use std::time::Duration;

use blixard_sys::program::HANG_TIMEOUT;
use serde_json::Value;

use super::{PROGRAM_TIMEOUT, run, run_within};
use crate::plan::ruleset::{NftTable, Ruleset};

/// Runs `nft`. Its deadline doubles with each timeout, or rules that are too large for a slow host would never apply.
struct Nft {
    timeout: Duration,
}

impl Default for Nft {
    fn default() -> Self {
        Self { timeout: PROGRAM_TIMEOUT }
    }
}

impl Nft {
    fn run(&mut self, arguments: &str, input: &str) -> io::Result<String> {
        self.with_deadline(|timeout| run_within(&format!("nft {arguments}"), input, timeout))
    }

    /// Repeats a call once after a timeout, because a failed step makes the next ones refuse clients.
    fn with_deadline<T>(&mut self, mut call: impl FnMut(Duration) -> io::Result<T>) -> io::Result<T> {
        match call(self.timeout) {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                self.timeout = (2 * self.timeout).min(HANG_TIMEOUT);
                call(self.timeout)
            }
            result => result,
        }
    }
}

#[derive(Default)]
pub struct Tables {
    nft: Nft,
    /// It lacks the tables whose state in the kernel is unknown.
    installed: BTreeMap<NftTable, Installed>,
    writes: BTreeMap<NftTable, u64>,
}

struct Installed {
    ruleset: Ruleset,
    /// The first listing that has matched the ruleset.
    listing: Option<String>,
    is_verified: bool,
}

impl Tables {
    /// Installs `ruleset`, unless the kernel has it.
    ///
    /// A change takes one call of `nft`. Its event causes another pass, which verifies the table.
    pub fn sync(&mut self, table: NftTable, ruleset: &Ruleset) -> io::Result<()> {
        if let Some(installed) = self.installed.get_mut(&table).filter(|installed| installed.ruleset == *ruleset) {
            if installed.is_verified || ruleset.is_empty() || installed.verify(table, &mut self.nft) {
                return Ok(());
            }
            eprintln!("blixard network: the table {table} was changed or removed; restoring it");
        }
        self.installed.remove(&table);
        self.nft.run("-f -", &ruleset.transaction(table))?;
        self.installed.insert(table, Installed { ruleset: ruleset.clone(), listing: None, is_verified: false });
        *self.writes.entry(table).or_default() += 1;
        Ok(())
    }

    /// Makes the next [`Self::sync`] compare the table with its ruleset.
    pub fn suspect(&mut self, table: NftTable) {
        self.installed.entry(table).and_modify(|installed| installed.is_verified = false);
    }

    /// Returns the tables that have rules.
    pub fn present(&self) -> BTreeSet<NftTable> {
        self.installed.iter().filter(|(_, installed)| !installed.ruleset.is_empty()).map(|(table, _)| *table).collect()
    }

    /// Returns how often a table was written. Before each time, its rules may have been missing.
    pub fn writes(&self, table: NftTable) -> u64 {
        self.writes.get(&table).copied().unwrap_or(0)
    }
}

impl Installed {
    /// Returns whether the table is intact, and removes the objects that only earlier rules have used.
    fn verify(&mut self, table: NftTable, nft: &mut Nft) -> bool {
        let Ok(text) = nft.run(&format!("--terse --stateless --handle list table {table}"), "") else { return false };
        let listing = Listing::parse(&text);
        // nftables rewords rules, so only an earlier listing can be compared with their text.
        let is_changed = self.listing.as_ref().is_some_and(|first| *first != listing.text);
        if is_changed || listing.rule_counts != self.ruleset.rule_counts() {
            return false;
        }
        let mut removals = String::new();
        for (kind, name) in listing.objects.difference(&self.ruleset.objects()) {
            _ = writeln!(removals, "delete {kind} {table} {name}");
        }
        if removals.is_empty() {
            self.listing = Some(listing.text);
            self.is_verified = true;
        } else {
            // The kernel may have removed a chain with its tap. The next pass removes what remains.
            _ = nft.run("-f -", &removals);
        }
        true
    }
}

/// The output of `nft --handle list table`.
#[derive(Default)]
struct Listing<'a> {
    /// Without the comments, in which nftables also counts the elements of sets.
    text: String,
    objects: BTreeSet<(&'a str, &'a str)>,
    rule_counts: BTreeMap<&'a str, usize>,
}

impl<'a> Listing<'a> {
    fn parse(text: &'a str) -> Self {
        let mut listing = Self::default();
        let mut current = "";
        for line in text.lines() {
            let (content, comment) = line.split_once('#').unwrap_or((line, ""));
            let content = content.trim();
            _ = writeln!(listing.text, "{content}");
            if let Some((kind, name)) = content.strip_suffix(" {").and_then(|head| head.split_once(' ')) {
                current = name;
                listing.objects.extend(matches!(kind, "chain" | "counter" | "set" | "map").then_some((kind, name)));
            } else if comment.starts_with(" handle") {
                *listing.rule_counts.entry(current).or_default() += 1;
            }
        }
        listing
    }
}

/// Returns all rules of the host, without the elements of named sets and the values of counters.
pub fn list_ruleset() -> io::Result<String> {
    run("nft --terse --stateless list ruleset", "")
}

/// Returns the objects of one kind that `nft` lists with these arguments.
pub fn objects(kind: &str, arguments: &str) -> io::Result<Vec<Value>> {
    let listing: Value = serde_json::from_str(&run(&format!("nft --json {arguments}"), "")?)?;
    Ok(listing["nftables"].as_array().into_iter().flatten().filter_map(|object| object.get(kind).cloned()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_times_out_is_repeated_once_with_a_longer_deadline() {
        let mut nft = Nft::default();
        let successes = [12, 70, 70].map(Duration::from_secs).map(|needed| {
            let call = |timeout| if timeout < needed { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) };
            nft.with_deadline(call).is_ok()
        });
        assert_eq!(successes, [true, false, true]);
    }

    #[test]
    fn a_listing_has_the_objects_and_the_rules_of_its_ruleset() {
        let mut ruleset = Ruleset::default();
        ruleset.dynamic_set("seen", "ipv4_addr", "1m", 9);
        ruleset.chain("empty", "");
        ruleset.base_chain("input", "filter hook input priority 0", "tcp dport { 1, 2 } jump empty\n\ngoto empty");
        let listing = Listing::parse(
            "table ip blixard { # handle 1
                set seen { # handle 3
                    size 9 # count 2
                }
                chain empty { # handle 1
                }
                chain input { # handle 2
                    type filter hook input priority filter; policy accept;
                    tcp dport { 1, 2 } jump empty # handle 5
                    goto empty # handle 6
                }
            }",
        );
        assert_eq!(listing.objects, ruleset.objects());
        assert_eq!(listing.rule_counts, ruleset.rule_counts());
        assert!(!listing.text.contains("count"), "{}", listing.text);
    }
}
