//! The nftables tables that the tap service owns.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::process::Command;

use blixard_core::types::AddressSet;
use blixard_sys::program::run_tool;
use serde_json::Value;

/// What a change of a table's rules does to its sets and counters.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OnChange {
    Reset,
    /// Those that the new rules still declare keep their contents.
    Keep,
}

pub struct Table {
    /// The family and the name.
    name: &'static str,
    on_change: OnChange,
    /// `None` if the kernel's table is unknown.
    body: Option<String>,
    /// The table as nftables listed it after it was written.
    listing: String,
}

impl Table {
    pub const fn new(name: &'static str, on_change: OnChange) -> Self {
        Self { name, on_change, body: None, listing: String::new() }
    }

    pub fn has(&self, body: &str) -> bool {
        self.body.as_deref() == Some(body)
    }

    pub fn is_installed(&self) -> bool {
        self.body.as_ref().is_some_and(|body| !body.is_empty())
    }

    /// Replaces the rules in one transaction, so that no packet passes between the old and the new rules. An empty
    /// `body` removes the table.
    pub fn sync(&mut self, body: String) -> io::Result<()> {
        if self.has(&body) {
            return Ok(());
        }
        self.body = None;
        let table = format!("table {}", self.name);
        let clear = if self.on_change == OnChange::Keep && !body.is_empty() { "flush" } else { "delete" };
        let new = if body.is_empty() { String::new() } else { format!("{table} {{\n{body}}}\n") };
        run_tool(Command::new("nft").args(["-f", "-"]), &format!("add {table}\n{clear} {table}\n{new}"))?;
        self.listing = if body.is_empty() { String::new() } else { self.list()? };
        let unused = &declarations(&self.listing) - &declarations(&body);
        if !unused.is_empty() {
            let commands: Vec<_> =
                unused.iter().map(|(kind, name)| format!("delete {kind} {} {name}", self.name)).collect();
            run_tool(Command::new("nft").args(["-f", "-"]), &(commands.join("\n") + "\n"))?;
            self.listing = self.list()?;
        }
        self.body = Some(body);
        Ok(())
    }

    /// Makes the next [`Self::sync`] restore the table if another program has changed or removed it.
    pub fn verify(&mut self) {
        let Some(body) = self.body.as_ref().filter(|body| !body.is_empty()) else { return };
        if !self.list().is_ok_and(|listing| listing == self.listing && has_all_verdicts(&listing, body)) {
            eprintln!("blixard gate: the table {} was changed or removed; restoring it", self.name);
            self.body = None;
        }
    }

    /// Returns the elements of the table's dynamic sets, each with the name of its set.
    ///
    /// `nft list sets` would read those of all other tables too, which takes seconds with many flows.
    pub fn elements(&self) -> io::Result<Vec<(String, Value)>> {
        let mut elements = Vec::new();
        for set in objects("set", &["list", "table", self.name])? {
            let name = set["name"].as_str().unwrap_or_default();
            let own = set["elem"].as_array().into_iter().flatten().filter_map(|element| element.get("elem"));
            elements.extend(own.map(|element| (name.to_owned(), element.clone())));
        }
        Ok(elements)
    }

    /// Omits the comments, in which nftables counts the elements of sets.
    fn list(&self) -> io::Result<String> {
        let listing = list(&["table", self.name])?;
        Ok(listing.lines().filter_map(|line| line.split('#').next()).map(str::trim_end).collect::<Vec<_>>().join("\n"))
    }
}

/// Returns the kind and the name of each object.
fn declarations(text: &str) -> BTreeSet<(&str, &str)> {
    let heads = text.lines().filter_map(|line| line.trim_start().split_once(" {")?.0.split_once(' '));
    heads.filter(|(kind, name)| matches!(*kind, "chain" | "counter" | "set" | "map") && !name.contains(' ')).collect()
}

/// The first listing is not proof by itself, because the table may have been flushed just before it was taken.
fn has_all_verdicts(listing: &str, body: &str) -> bool {
    let [found, written] = [listing, body]
        .map(|text| text.lines().filter(|line| line.ends_with("drop") || line.ends_with("accept")).count());
    found == written
}

/// Returns the output of `nft list`, without the elements of named sets and the values of counters.
pub fn list(object: &[&str]) -> io::Result<String> {
    run_tool(Command::new("nft").args(["--terse", "--stateless", "list"]).args(object), "")
}

/// Returns the name and the packets of each counter in the tables with this name, which has no family.
pub fn counters(table: &str) -> io::Result<Vec<(String, u64)>> {
    let all = objects("counter", &["--terse", "list", "counters"])?;
    let own = all.iter().filter(|counter| counter["table"] == table);
    Ok(own.filter_map(|counter| Some((counter["name"].as_str()?.to_owned(), counter["packets"].as_u64()?))).collect())
}

/// Returns the objects of one kind that a command lists.
fn objects(kind: &str, command: &[&str]) -> io::Result<Vec<Value>> {
    let listing: Value = serde_json::from_str(&run_tool(Command::new("nft").arg("--json").args(command), "")?)?;
    Ok(listing["nftables"].as_array().into_iter().flatten().filter_map(|object| object.get(kind).cloned()).collect())
}

/// Returns an anonymous set or map, or `None` without elements.
pub fn braced(elements: impl IntoIterator<Item = impl Display>) -> Option<String> {
    let elements: Vec<_> = elements.into_iter().map(|element| element.to_string()).collect();
    (!elements.is_empty()).then(|| format!("{{ {} }}", elements.join(", ")))
}

/// Returns the addresses of one IP version, which is `ip` or `ip6`.
pub fn intervals(all: &AddressSet, family: &str) -> impl Iterator<Item = impl Display> {
    all.intervals().filter(move |interval| interval.0.is_ipv4() == (family == "ip"))
}

/// Returns the same as an anonymous set.
pub fn addresses(all: &AddressSet, family: &str) -> Option<String> {
    braced(intervals(all, family))
}

/// Returns the declaration of a named set, which unlike an anonymous one may be empty.
pub fn set(name: &str, kind: &str, elements: impl IntoIterator<Item = impl Display>) -> String {
    let elements = braced(elements).map(|all| format!("elements = {all};")).unwrap_or_default();
    format!("set {name} {{ type {kind}; {elements} }}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_that_was_flushed_before_its_first_listing_is_not_intact() {
        let body = "chain tap7 {\nether saddr != 02:00:00:00:00:10 drop\n}\n";
        assert_eq!([body, "chain tap7 {\n}\n"].map(|listing| has_all_verdicts(listing, body)), [true, false]);
    }
}
