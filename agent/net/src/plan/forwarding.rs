//! The rules of the table `ip blixard-forwarding`, which keeps a host from routing between links other than its guests'.
//!
//! `modules/host/forwarding.nix` installs the same rules at boot, before any link is up.

use super::ruleset::Ruleset;
use crate::facts::NetworkFacts;

pub fn ruleset(facts: &NetworkFacts) -> Ruleset {
    let mut table = Ruleset::default();
    if !facts.filters_forwarding {
        return table;
    }

    // With `br_netfilter`, a bridged frame passes this chain with its bridge as both interfaces. nftables cannot compare
    // two fields, so a set learns the pairs of equal ones.
    table.dynamic_set("same-link", "iface_index . iface_index", "1h", 65_535);
    table.base_chain(
        "forward",
        "filter hook forward priority filter",
        r#"iifname "bx-*" accept
        oifname "bx-*" accept
        ct status dnat accept
        update @same-link { iif . iif }
        iif . oif != @same-link drop"#,
    );
    table
}
