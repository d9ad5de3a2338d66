//! JSON parsing for manifests. Every error includes the path of the invalid value.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;

use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use serde_json::Value;

use super::{ManifestError, VmSpec, invalid};
use crate::untrusted::abbreviate;

/// Maximum lengths of the path and the reason in an error, both of which quote the input.
pub(super) const MAX_PATH_BYTES: usize = 200;
const MAX_REASON_BYTES: usize = 800;

/// Adds an upgrade hint to serde's "unknown field" errors, because a newer NixOS module may have written the file.
pub fn with_upgrade_hint(error: String) -> String {
    if error.contains("unknown field") {
        return format!(
            "{}; correct the field, or upgrade this agent if a newer version supports it",
            error.trim_end()
        );
    }
    error
}

/// Returns the text of an error in `json`. It names a comment, for which the parser only says what it expected instead.
pub fn json_error_text(json: &[u8], error: &serde_json::Error) -> String {
    let line = json.split(|byte| *byte == b'\n').nth(error.line().saturating_sub(1)).unwrap_or_default();
    match line.get(error.column().saturating_sub(1)..) {
        Some([b'#', ..] | [b'/', b'/' | b'*', ..]) if error.is_syntax() => {
            format!("JSON does not allow comments; remove the one at line {} column {}", error.line(), error.column())
        }
        _ => error.to_string(),
    }
}

impl VmSpec {
    /// Returns the spec as JSON without the fields that have their default, which an older agent may not know.
    pub fn to_minimal_json(&self) -> Vec<u8> {
        let fields = |spec: &Self| match serde_json::to_value(spec) {
            Ok(Value::Object(fields)) => fields,
            _ => unreachable!("a spec is a struct of strings and numbers"),
        };
        let mut own = fields(self);
        let defaults = fields(&Self::new(Vec::new(), "", self.hypervisor, 0, 0));
        own.retain(|name, value| {
            ["hypervisor", "vcpus", "memoryMiB"].contains(&name.as_str()) || defaults.get(name) != Some(&*value)
        });
        Value::Object(own).to_string().into_bytes()
    }
}

/// The path of the manifest's outermost object.
pub(super) const ROOT_PATH: &str = "top level";

pub(super) fn from_json<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Result<T, ManifestError> {
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let value = serde_path_to_error::deserialize(&mut deserializer).map_err(|error| {
        let reason = with_upgrade_hint(abbreviate(&json_error_text(json, error.inner()), MAX_REASON_BYTES));
        match error.path().to_string().as_str() {
            "." => invalid(ROOT_PATH, reason),
            path => invalid(&abbreviate(path, MAX_PATH_BYTES), reason),
        }
    })?;
    deserializer.end().map_err(|error| invalid(ROOT_PATH, json_error_text(json, &error)))?;
    Ok(value)
}

/// Deserializes a map and rejects duplicate keys. JSON allows them, but letting the last one win would hide a VM.
pub(super) fn unique_keys<'de, D, K, V, M>(deserializer: D) -> Result<M, D::Error>
where
    D: Deserializer<'de>,
    K: Deserialize<'de> + Ord + fmt::Display,
    V: Deserialize<'de>,
    M: FromIterator<(K, V)>,
{
    struct Unique<K, V>(PhantomData<(K, V)>);
    impl<'de, K, V> Visitor<'de> for Unique<K, V>
    where
        K: Deserialize<'de> + Ord + fmt::Display,
        V: Deserialize<'de>,
    {
        type Value = BTreeMap<K, V>;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a map")
        }
        fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Self::Value, A::Error> {
            let mut map = BTreeMap::new();
            while let Some(key) = access.next_key::<K>()? {
                if map.contains_key(&key) {
                    return Err(A::Error::custom(format!("duplicate key {key}")));
                }
                map.insert(key, access.next_value()?);
            }
            Ok(map)
        }
    }
    Ok(deserializer.deserialize_map(Unique(PhantomData))?.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comment_is_named_as_the_cause() {
        let error = |json: &str| from_json::<Value>(json.as_bytes()).unwrap_err().to_string();
        for json in ["# a\n{}", "{\n  // a\n}", "[1 /* a */]", "{} // a"] {
            assert!(error(json).contains("does not allow comments"), "{json}: {}", error(json));
        }
        for json in ["", "[/nix/store]", "[\"tcp://a\" 1]"] {
            assert!(!error(json).contains("comments"), "{json}");
        }
    }
}
