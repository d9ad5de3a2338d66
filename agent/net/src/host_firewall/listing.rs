//! Reads the output of `nft list ruleset`, which includes the rules of iptables-nft.
//!
//! This recognises the rules of the NixOS firewall, Docker and Blixard. It does not evaluate arbitrary rulesets.

use blixard_model::types::NetworkName;

pub struct HostRuleset<'a>(Vec<Table<'a>>);

struct Table<'a> {
    /// The family and the name, such as `inet nixos-fw`.
    name: &'a str,
    chains: Vec<Chain<'a>>,
}

struct Chain<'a> {
    name: &'a str,
    lines: Vec<&'a str>,
}

/// The IP versions whose bridged packets pass through the host's firewall.
#[derive(Clone, Copy, Debug)]
pub struct Families {
    pub ipv4: bool,
    pub ipv6: bool,
}

impl<'a> HostRuleset<'a> {
    pub fn parse(text: &'a str) -> Self {
        let mut tables: Vec<Table<'a>> = Vec::new();
        for line in text.lines().map(str::trim) {
            let opens = |keyword| Some(line.strip_prefix(keyword)?.split_once(" {")?.0);
            if let Some(name) = opens("table ") {
                tables.push(Table { name, chains: Vec::new() });
            } else if let (Some(name), Some(table)) = (opens("chain "), tables.last_mut()) {
                table.chains.push(Chain { name, lines: Vec::new() });
            } else if let Some(chain) = tables.last_mut().and_then(|table| table.chains.last_mut()) {
                chain.lines.push(line);
            }
        }
        Self(tables)
    }

    /// Returns whether the tap has anti-spoofing rules.
    pub fn has_antispoof_rules(&self, tap: &str) -> bool {
        let mut chains = self.0.iter().filter(|table| table.name == "netdev blixard").flat_map(|table| &table.chains);
        chains.any(|chain| chain.has(&["hook", tap]) && (chain.has(&["drop"]) || chain.has(&["jump"])))
    }

    /// Returns the tables that drop forwarded packets by default and have no exemption for the bridge.
    pub fn forward_filters(&self, bridge: &str, families: Families) -> Vec<String> {
        self.tables(families, |table| {
            let exempts = |chain: &Chain<'_>| {
                let is_forward = chain.is_named("forward") || chain.is_named("docker-user");
                (is_forward && chain.has(&[bridge, "accept"]))
                    || chain.has(&["iifname", "oifname", bridge, "accept"])
                    || chain.lines.iter().any(|line| line.to_lowercase().contains("physdev") && line.contains("accept"))
            };
            table.chains.iter().any(|chain| chain.has(&["hook", "forward", "policy", "drop"]))
                && !table.chains.iter().any(exempts)
        })
    }

    /// Returns the tables that drop incoming or forwarded packets by default, and have no rule for private networks.
    pub fn private_filters(&self) -> Vec<String> {
        self.tables(Families { ipv4: true, ipv6: false }, |table| {
            ["input", "forward"].into_iter().any(|hook| {
                let drops = |chain: &Chain<'_>| chain.has(&["hook", hook, "policy", "drop"]);
                let chains = table.chains.iter().filter(|chain| drops(chain) || chain.is_named(hook));
                table.chains.iter().any(drops)
                    && !chains.flat_map(|chain| &chain.lines).any(|line| line.contains(NetworkName::BRIDGE_PREFIX))
            })
        })
    }

    /// Returns the tables that would drop the connections which services forward to replicas on a LAN.
    pub fn service_filters(&self) -> Vec<String> {
        let mut own = self.0.iter().filter(|table| table.name == "ip blixard-services").flat_map(|table| &table.chains);
        let has_lan_replicas = own.any(|chain| chain.has(&["masquerade"]));
        self.tables(Families { ipv4: has_lan_replicas, ipv6: false }, |table| {
            let exempts = |chain: &Chain<'_>| chain.has(&["dnat", "accept"]) || chain.name == "blixard-forward";
            table.chains.iter().any(|chain| chain.has(&["hook", "forward", "policy", "drop"]))
                && !table.chains.iter().any(exempts)
        })
    }

    /// Returns the tables that have a strict reverse-path filter with no exemption for the bridge.
    pub fn reverse_path_filters(&self, bridge: &str, families: Families) -> Vec<String> {
        self.tables(families, |table| {
            let is_filter = |chain: &&Chain<'_>| chain.is_named("rpfilter") || chain.has(&["fib", "saddr"]);
            let chains = || table.chains.iter().filter(is_filter);
            // A loose filter, the default since NixOS 26.11, accepts a source that is routed through any interface.
            let is_loose = chains().any(|chain| chain.has(&["fib", "saddr"]) && !chain.has(&["fib", "saddr", "iif"]));
            !is_loose
                && chains().any(|chain| chain.has(&["drop"]))
                && !chains().any(|chain| chain.has(&[bridge, "accept"]) || chain.has(&[bridge, "return"]))
        })
    }

    fn tables(&self, families: Families, matches: impl Fn(&Table<'_>) -> bool) -> Vec<String> {
        let applies = |table: &Table<'_>| match table.name.split(' ').next() {
            Some("ip") => families.ipv4,
            Some("ip6") => families.ipv6,
            Some("inet") => families.ipv4 || families.ipv6,
            _ => false,
        };
        self.0.iter().filter(|table| applies(table) && matches(table)).map(|table| table.name.to_owned()).collect()
    }
}

impl Chain<'_> {
    fn is_named(&self, part: &str) -> bool {
        self.name.to_lowercase().contains(part)
    }

    /// Returns whether one line has all of these words and no negated interface match.
    fn has(&self, wanted: &[&str]) -> bool {
        let has_all =
            |line: &str| wanted.iter().all(|word| line.split([' ', '"', ',', ';']).any(|token| token == *word));
        self.lines.iter().any(|line| has_all(line) && !line.contains("ifname !="))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOTH: Families = Families { ipv4: true, ipv6: true };
    const LISTING: &str = r#"
table inet nixos-fw {
    chain rpfilter {
        type filter hook prerouting priority mangle + 10; policy drop;
        fib saddr . mark . iif oif exists accept
        jump rpfilter-allow
    }
    chain rpfilter-allow {
        iifname { "br0", "br-dmz" } fib daddr type != local accept
    }
    chain input {
        type filter hook input priority filter; policy drop;
        iifname { "lo", "br1" } accept comment "trusted interfaces"
    }
    chain forward {
        type filter hook forward priority filter; policy drop;
    }
    chain forward-allow {
        iifname "br0" oifname "br0" accept
    }
}
table ip6 filter {
    chain FORWARD {
        type filter hook forward priority filter; policy drop;
        iifname "br1" oifname != "br1" counter packets 0 bytes 0 accept
        counter packets 0 bytes 0 jump blixard-forward
    }
    chain blixard-forward {
        iifname "br0" oifname "br0" counter packets 0 bytes 0 accept
    }
}
table netdev blixard {
    chain tap0 {
        type filter hook ingress device "vm-web-0" priority filter; policy accept;
        ether saddr != 02:00:00:00:00:10 drop
    }
    chain tap1 {
        type filter hook ingress device "vm-db-0" priority filter; policy accept;
    }
}"#;

    #[test]
    fn a_filter_is_reported_unless_it_exempts_the_bridge() {
        let rules = HostRuleset::parse(LISTING);
        assert_eq!(rules.forward_filters("br1", BOTH), ["inet nixos-fw", "ip6 filter"]);
        assert_eq!(rules.forward_filters("br1", Families { ipv6: false, ..BOTH }), ["inet nixos-fw"]);
        assert_eq!(rules.forward_filters("br0", BOTH), [""; 0]);
        assert_eq!(rules.reverse_path_filters("br1", BOTH), ["inet nixos-fw"]);
        assert_eq!(rules.reverse_path_filters("br-dmz", BOTH), [""; 0]);
        assert_eq!(rules.reverse_path_filters("br1", Families { ipv4: false, ipv6: false }), [""; 0]);

        let loose = LISTING.replace("mark . iif oif", "mark oif");
        assert_eq!(HostRuleset::parse(&loose).reverse_path_filters("br1", BOTH), [""; 0]);
    }

    #[test]
    fn private_networks_need_a_rule_for_input_and_one_for_forwarding() {
        let with_input = LISTING.replace("br1", "bx-*");
        assert_eq!(HostRuleset::parse(&with_input).private_filters(), ["inet nixos-fw"]);
        assert_eq!(HostRuleset::parse(&with_input.replace("br0", "bx-*")).private_filters(), [""; 0]);
    }

    #[test]
    fn services_on_a_lan_need_a_rule_for_translated_connections() {
        let own = "table ip blixard-services {\nchain postrouting {\nct status dnat masquerade\n}\n}\n";
        let strict = "table ip filter {\nchain FORWARD {\ntype filter hook forward priority 0; policy drop;\n";
        let listings = [strict.to_owned(), format!("{own}{strict}"), format!("{own}{strict}ct status dnat accept\n")];
        assert_eq!(listings.map(|text| HostRuleset::parse(&text).service_filters().concat()), ["", "ip filter", ""]);
    }

    #[test]
    fn a_tap_is_protected_only_by_a_chain_with_rules() {
        let rules = HostRuleset::parse(LISTING);
        assert_eq!(["vm-web-0", "vm-web", "vm-db-0"].map(|tap| rules.has_antispoof_rules(tap)), [true, false, false]);
    }
}
