//! The nftables tables of the network service, and their contents.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Write as _};

use blixard_model::types::AddressSet;

/// Drops other encapsulations, which could hide a header. QEMU announces a migrated guest with RARP (0x8035).
pub(super) const DROP_ENCAPSULATED: &str = "ether type != { ip, ip6, arp, 0x8035 } drop";
/// Drops IPv6 fragments that need not have their protocol's header (RFC 7112, RFC 7113).
pub(super) const DROP_HIDDEN_HEADER: &str = "frag nexthdr { 0, 43, 44, 51, 60 } drop";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum NftTable {
    AntiSpoofing,
    TapFirewalls,
    LoginPorts,
    Loopback,
    TranslatedFirewalls,
    Gateways,
    DirectServices,
    TranslatedServices,
    Responses,
    Forwarding,
}

impl NftTable {
    pub const ALL: [Self; 10] = [
        Self::AntiSpoofing,
        Self::TapFirewalls,
        Self::LoginPorts,
        Self::Loopback,
        Self::TranslatedFirewalls,
        Self::Gateways,
        Self::DirectServices,
        Self::TranslatedServices,
        Self::Responses,
        Self::Forwarding,
    ];

    /// Returns the name without the family.
    pub const fn name(self) -> &'static str {
        match self {
            Self::AntiSpoofing | Self::Gateways => "blixard",
            Self::TapFirewalls | Self::TranslatedFirewalls => "blixard-firewall",
            Self::DirectServices | Self::TranslatedServices => "blixard-services",
            Self::LoginPorts => "blixard-login",
            Self::Loopback => "blixard-loopback",
            Self::Responses => "blixard-responses",
            Self::Forwarding => "blixard-forwarding",
        }
    }

    /// Returns whether the table's counters and dynamic sets keep their contents when its rules change.
    const fn keeps_state(self) -> bool {
        !matches!(self, Self::Gateways | Self::Responses | Self::Forwarding)
    }
}

impl Display for NftTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = match self {
            Self::AntiSpoofing | Self::TapFirewalls | Self::LoginPorts | Self::DirectServices => "netdev",
            Self::TranslatedFirewalls | Self::TranslatedServices | Self::Responses | Self::Forwarding => "ip",
            Self::Gateways | Self::Loopback => "inet",
        };
        write!(f, "{family} {}", self.name())
    }
}

/// The whole contents of one table. Chains may refer to each other in any order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ruleset {
    sets: Vec<Set>,
    stateful: Vec<Stateful>,
    chains: Vec<Chain>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Set {
    name: String,
    definition: String,
    elements: Option<String>,
}

/// A counter, set or map that the rules fill.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Stateful {
    kind: &'static str,
    name: String,
    definition: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Chain {
    name: String,
    hook: Option<String>,
    rules: String,
}

impl Chain {
    fn rules(&self) -> impl Iterator<Item = &str> {
        self.rules.lines().map(str::trim).filter(|rule| !rule.is_empty())
    }
}

impl Ruleset {
    pub fn is_empty(&self) -> bool {
        self.chains.is_empty()
    }

    /// Declares a named set, which unlike an anonymous one may be empty.
    pub(crate) fn set(&mut self, name: impl Into<String>, key: &str, elements: impl IntoIterator<Item = impl Display>) {
        self.sets.push(Set { name: name.into(), definition: format!("type {key};"), elements: braced(elements) });
    }

    /// Declares a set that the rules fill. It is a map if `key` has the form `KEY : VALUE`.
    pub(crate) fn dynamic_set(&mut self, name: impl Into<String>, key: &str, timeout: &str, size: u32) {
        self.stateful.push(Stateful {
            kind: if key.contains(':') { "map" } else { "set" },
            name: name.into(),
            definition: format!("type {key}; flags dynamic, timeout; timeout {timeout}; size {size}; "),
        });
    }

    pub(crate) fn counter(&mut self, name: String) {
        self.stateful.push(Stateful { kind: "counter", name, definition: String::new() });
    }

    /// Declares a chain with all of its rules, one on each line that is not blank.
    pub(crate) fn chain(&mut self, name: impl Into<String>, rules: impl Into<String>) {
        self.chains.push(Chain { name: name.into(), hook: None, rules: rules.into() });
    }

    /// Like [`Self::chain`], with a `hook` such as `filter hook input priority 0`.
    pub(crate) fn base_chain(&mut self, name: impl Into<String>, hook: &str, rules: impl Into<String>) {
        self.chains.push(Chain { name: name.into(), hook: Some(hook.to_owned()), rules: rules.into() });
    }

    /// Returns the kind and the name of each object.
    pub(crate) fn objects(&self) -> BTreeSet<(&str, &str)> {
        let sets = self.sets.iter().map(|set| ("set", set.name.as_str()));
        let stateful = self.stateful.iter().map(|object| (object.kind, object.name.as_str()));
        sets.chain(stateful).chain(self.chains.iter().map(|chain| ("chain", chain.name.as_str()))).collect()
    }

    /// Returns the number of rules in each chain that has any.
    pub(crate) fn rule_counts(&self) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        for chain in self.chains.iter().filter(|chain| chain.rules().next().is_some()) {
            // Two VMs that name the same tap share its chain.
            *counts.entry(chain.name.as_str()).or_default() += chain.rules().count();
        }
        counts
    }

    /// Returns the input for `nft -f` that replaces the rules of `table` in one transaction, so that no packet passes
    /// between the old and the new rules. An empty ruleset removes the table.
    pub fn transaction(&self, table: NftTable) -> String {
        let mut text = format!("add table {table}\n");
        if table.keeps_state() && !self.is_empty() {
            _ = writeln!(text, "flush table {table}");
            for Set { name, definition, .. } in &self.sets {
                _ = writeln!(text, "add set {table} {name} {{ {definition} }}; flush set {table} {name}");
            }
        } else {
            _ = writeln!(text, "delete table {table}");
        }
        if !self.is_empty() {
            _ = writeln!(text, "table {table} {{\n{self}}}");
        }
        text
    }
}

impl Display for Ruleset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Set { name, definition, elements } in &self.sets {
            let elements = elements.as_ref().map_or_default(|all| format!("elements = {all}; "));
            writeln!(f, "  set {name} {{ {definition} {elements}}}")?;
        }
        for Stateful { kind, name, definition } in &self.stateful {
            writeln!(f, "  {kind} {name} {{ {definition}}}")?;
        }
        for chain in &self.chains {
            writeln!(f, "  chain {} {{", chain.name)?;
            chain.hook.iter().try_for_each(|hook| writeln!(f, "    type {hook}; policy accept;"))?;
            chain.rules().try_for_each(|rule| writeln!(f, "    {rule}"))?;
            writeln!(f, "  }}")?;
        }
        Ok(())
    }
}

/// Returns what `rules` gives for each item, on separate lines.
pub(super) fn each<T>(items: impl IntoIterator<Item = T>, rules: impl FnMut(T) -> String) -> String {
    items.into_iter().map(rules).map(|rules| rules + "\n").collect()
}

/// Returns an anonymous set or map, or `None` without elements.
pub(super) fn braced(elements: impl IntoIterator<Item = impl Display>) -> Option<String> {
    let elements: Vec<_> = elements.into_iter().map(|element| element.to_string()).collect();
    (!elements.is_empty()).then(|| format!("{{ {} }}", elements.join(", ")))
}

/// Returns the addresses of one IP version, which is `ip` or `ip6`.
pub(super) fn intervals(all: &AddressSet, family: &str) -> impl Iterator<Item = impl Display> {
    all.intervals().filter(move |interval| interval.0.is_ipv4() == (family == "ip"))
}

/// Returns the same as an anonymous set.
pub(super) fn addresses(all: &AddressSet, family: &str) -> Option<String> {
    braced(intervals(all, family))
}
