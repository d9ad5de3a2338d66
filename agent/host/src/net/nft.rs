//! The nftables tables named `blixard`, which the tap service owns.

use std::fmt::Display;
use std::io;
use std::process::Command;

use blixard_sys::program::run_tool;

/// The table of one family.
pub struct Table {
    family: &'static str,
    /// `None` if the kernel's table is unknown.
    body: Option<String>,
    /// The table as nftables listed it after it was written.
    listing: String,
}

impl Table {
    pub const fn new(family: &'static str) -> Self {
        Self { family, body: None, listing: String::new() }
    }

    pub fn has(&self, body: &str) -> bool {
        self.body.as_deref() == Some(body)
    }

    /// Replaces the table in one transaction, so that no packet passes between the old and the new rules. An empty
    /// `body` removes it.
    pub fn sync(&mut self, body: String) -> io::Result<()> {
        if self.has(&body) {
            return Ok(());
        }
        self.body = None;
        let table = format!("table {} blixard", self.family);
        let new = if body.is_empty() { String::new() } else { format!("{table} {{\n{body}}}\n") };
        run_tool(Command::new("nft").args(["-f", "-"]), &format!("add {table}\ndelete {table}\n{new}"))?;
        self.listing = if body.is_empty() { String::new() } else { self.list()? };
        self.body = Some(body);
        Ok(())
    }

    /// Makes the next [`Self::sync`] restore the table if another program has changed or removed it.
    pub fn verify(&mut self) {
        let Some(body) = self.body.as_ref().filter(|body| !body.is_empty()) else { return };
        if !self.list().is_ok_and(|listing| listing == self.listing && has_all_drops(&listing, body)) {
            eprintln!("blixard gate: the table {} blixard was changed or removed; restoring it", self.family);
            self.body = None;
        }
    }

    /// Omits the comments, in which nftables counts the elements of sets.
    fn list(&self) -> io::Result<String> {
        let listing = list(&["table", self.family, "blixard"])?;
        Ok(listing.lines().filter_map(|line| line.split('#').next()).map(str::trim_end).collect::<Vec<_>>().join("\n"))
    }
}

/// The first listing is not proof by itself, because the table may have been flushed just before it was taken.
fn has_all_drops(listing: &str, body: &str) -> bool {
    let [found, written] = [listing, body].map(|text| text.lines().filter(|line| line.ends_with("drop")).count());
    found == written
}

/// Returns the output of `nft list`, without the elements of named sets.
pub fn list(object: &[&str]) -> io::Result<String> {
    run_tool(Command::new("nft").args(["--terse", "list"]).args(object), "")
}

/// Returns the declaration of a named set, which unlike an anonymous one may be empty.
pub fn set(name: &str, kind: &str, elements: impl IntoIterator<Item = impl Display>) -> String {
    let elements: Vec<_> = elements.into_iter().map(|element| element.to_string()).collect();
    let elements =
        if elements.is_empty() { String::new() } else { format!("elements = {{ {} }};", elements.join(", ")) };
    format!("set {name} {{ type {kind}; {elements} }}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_that_was_flushed_before_its_first_listing_is_not_intact() {
        let body = "chain tap7 {\nether saddr != 02:00:00:00:00:10 drop\n}\n";
        assert_eq!([body, "chain tap7 {\n}\n"].map(|listing| has_all_drops(listing, body)), [true, false]);
    }
}
