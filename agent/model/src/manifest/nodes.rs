//! The hosts that a manifest declares.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Difference, InvalidField, Violation};
use crate::types::{NodeName, PublicKey};

/// One declared host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DeclaredNode {
    /// The public key with which the host of this name joins. No other credential admits it.
    pub public_key: PublicKey,
}

pub(super) fn validate(nodes: &BTreeMap<NodeName, DeclaredNode>) -> Result<(), InvalidField> {
    let mut owners: BTreeMap<PublicKey, &NodeName> = BTreeMap::new();
    for (name, node) in nodes {
        if let Some(first) = owners.insert(node.public_key, name) {
            return Err(InvalidField::new(format!("nodes.{name}.publicKey"), Violation::SharedKey(first.clone())));
        }
    }
    Ok(())
}

/// Returns one difference for each host that differs between `before` and `after`.
pub fn differences(
    before: &BTreeMap<NodeName, DeclaredNode>,
    after: &BTreeMap<NodeName, DeclaredNode>,
) -> Vec<Difference> {
    let added = after.keys().filter(|name| !before.contains_key(*name)).cloned().map(Difference::KeyAdded);
    let removed = before.keys().filter(|name| !after.contains_key(*name)).cloned().map(Difference::KeyRemoved);
    let is_changed =
        |name: &&NodeName| after.get(*name).is_some_and(|node| node.public_key != before[*name].public_key);
    let changed = before.keys().filter(is_changed).cloned().map(Difference::KeyChanged);
    added.chain(removed).chain(changed).collect()
}

#[cfg(test)]
mod tests {
    use super::super::Manifest;
    use super::*;

    const KEY: &str = "MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=";
    const OTHER: &str = "MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuI=";

    fn parse(nodes: &str) -> Result<BTreeMap<NodeName, DeclaredNode>, String> {
        let json = format!(r#"{{ "version": 1, "nodes": {nodes}, "vms": {{}} }}"#);
        Manifest::parse(json.as_bytes()).map(|manifest| manifest.nodes).map_err(|error| error.to_string())
    }

    fn of(keys: &[(&str, &str)]) -> BTreeMap<NodeName, DeclaredNode> {
        let declared =
            |(name, key): &(&str, &str)| (name.parse().unwrap(), DeclaredNode { public_key: key.parse().unwrap() });
        keys.iter().map(declared).collect()
    }

    #[test]
    fn keys_are_declared_by_name_and_are_optional() {
        assert!(Manifest::parse(br#"{ "version": 1, "vms": {} }"#).unwrap().nodes.is_empty());
        assert_eq!(parse(&format!(r#"{{ "beta": {{ "publicKey": "{KEY}" }} }}"#)), Ok(of(&[("beta", KEY)])));
    }

    #[test]
    fn an_invalid_declaration_or_a_shared_key_is_rejected_with_its_path() {
        for (nodes, path, about) in [
            (r#"{ "beta": {} }"#.to_owned(), "nodes.beta", "publicKey"),
            (r#"{ "beta": { "publicKey": "x" } }"#.to_owned(), "nodes.beta.publicKey", "openssl"),
            (format!(r#"{{ "beta": {{ "publicKey": "{KEY}", "role": "worker" }} }}"#), "nodes.beta", "role"),
            (format!(r#"{{ "Beta": {{ "publicKey": "{KEY}" }} }}"#), "nodes", "DNS label"),
            (
                format!(r#"{{ "b": {{ "publicKey": "{KEY}" }}, "b": {{ "publicKey": "{OTHER}" }} }}"#),
                "nodes",
                "duplicate key b",
            ),
            (
                format!(r#"{{ "b": {{ "publicKey": "{KEY}" }}, "c": {{ "publicKey": "{KEY}" }} }}"#),
                "nodes.c.publicKey",
                "host b has the same key",
            ),
        ] {
            let error = parse(&nodes).expect_err(&nodes);
            assert!(error.contains(path) && error.contains(about), "{nodes}: {error}");
        }
    }

    #[test]
    fn differences_have_one_line_per_host() {
        let before = of(&[("a", KEY), ("b", OTHER)]);
        let after = of(&[("b", KEY), ("c", OTHER)]);
        let lines = ["add the key of c", "remove the key of a", "change the key of b"];
        assert_eq!(differences(&before, &after).iter().map(ToString::to_string).collect::<Vec<_>>(), lines);
        assert!(differences(&before, &before).is_empty());
    }
}
