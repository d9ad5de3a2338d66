//! Measures a manifest's JSON before any of it is stored.
//!
//! A list entry of four bytes takes sixty in memory, so the limit on the file does not bound the parsed manifest. This
//! pass keeps nothing, and stops at the first entry that is too many. The limits on single fields are checked after
//! parsing, and stored manifests are never measured.

use std::borrow::Cow;
use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use super::json::{MAX_PATH_BYTES, ROOT_PATH, json_error_text};
use super::{ManifestError, invalid};
use crate::limits::{self, Excess, Limit};
use crate::untrusted::abbreviate;

/// Checks the number of entries in `json`, and the size of its strings.
pub(super) fn check(json: &[u8]) -> Result<(), ManifestError> {
    let mut tally = Tally::default();
    let root = Measure { place: Place::Root, tally: &mut tally };
    let Err(error) = root.deserialize(&mut serde_json::Deserializer::from_slice(json)) else { return Ok(()) };

    let reason = match tally.exceeded {
        Some(limit) => Excess { field: String::new(), found: None, limit }.reason(),
        None => json_error_text(json, &error),
    };
    let path = tally.path.strip_prefix('.').unwrap_or(ROOT_PATH);
    Err(invalid(&abbreviate(path, MAX_PATH_BYTES), reason))
}

/// Where a value is in the manifest.
#[derive(Clone, Copy)]
enum Place {
    Root,
    Vms,
    /// Another map at the top level, with the limit on its entries.
    Section(Limit),
    Vm,
    /// A field of a VM that is not a map, such as `volumes`.
    VmField,
    Other,
}

impl Place {
    fn of_field(self, key: &str) -> Self {
        match (self, key) {
            (Self::Root, "vms") => Self::Vms,
            (Self::Root, "nodes") => Self::Section(limits::DECLARED_HOSTS),
            (Self::Root, "networks" | "antiSpoofing") => Self::Section(limits::NETWORKS),
            (Self::Root, "privateNetworks") => Self::Section(limits::PRIVATE_NETWORKS),
            (Self::Root, "services") => Self::Section(limits::SERVICES),
            (Self::Root, "firewalls") => Self::Section(limits::FIREWALLS),
            (Self::Vms, _) => Self::Vm,
            (Self::Vm, key) if key != "requires" => Self::VmField,
            _ => Self::Other,
        }
    }

    /// Returns the limit on the entries of an object, or `None` for a struct, whose fields take no further memory.
    fn limit(self) -> Option<Limit> {
        match self {
            Self::Root | Self::Vm | Self::VmField => None,
            Self::Vms => Some(limits::VMS),
            Self::Section(limit) => Some(limit),
            Self::Other => Some(limits::MANIFEST_ENTRIES),
        }
    }
}

#[derive(Default)]
struct Tally {
    /// The entries of all lists and maps so far.
    entries: usize,
    exceeded: Option<Limit>,
    /// The path of the error. Each enclosing value prepends its part.
    path: String,
}

impl Tally {
    fn check<E: Error>(&mut self, limit: Limit, found: usize) -> Result<(), E> {
        if found <= limit.max {
            return Ok(());
        }
        self.exceeded = Some(limit);
        Err(E::custom("a limit is exceeded"))
    }

    fn add_entry<E: Error>(&mut self) -> Result<(), E> {
        self.entries += 1;
        self.check(limits::MANIFEST_ENTRIES, self.entries)
    }
}

/// A key that is copied only if it has escapes.
#[derive(Deserialize)]
struct Key<'a>(#[serde(borrow)] Cow<'a, str>);

/// Adds one value and all below it to the tally.
struct Measure<'a> {
    place: Place,
    tally: &'a mut Tally,
}

impl<'de> DeserializeSeed<'de> for Measure<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

macro_rules! accept {
    ($($method:ident($($value:ty)?)),*) => {$(
        fn $method<E>(self $(, _: $value)?) -> Result<(), E> {
            Ok(())
        }
    )*};
}

impl<'de> Visitor<'de> for Measure<'_> {
    type Value = ();

    accept!(visit_unit(), visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64));

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        self.tally.check(limits::MANIFEST_STRING, text.len())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let Self { tally, .. } = self;
        for index in 0_usize.. {
            let item = items.next_element_seed(Measure { place: Place::Other, tally });
            if item.inspect_err(|_| tally.path.insert_str(0, &format!("[{index}]")))?.is_none() {
                break;
            }
            tally.add_entry()?;
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let Self { place, tally } = self;
        let mut length = 0;
        while let Some(Key(key)) = fields.next_key()? {
            tally.check(limits::MANIFEST_STRING, key.len())?;
            if let Some(limit) = place.limit() {
                length += 1;
                tally.check(limit, length)?;
                tally.add_entry()?;
            }

            let value = fields.next_value_seed(Measure { place: place.of_field(&key), tally });
            value.inspect_err(|_| tally.path.insert_str(0, &format!(".{key}")))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::Manifest;

    /// Returns `count` copies of `entry`, with commas between them.
    fn repeated(entry: &str, count: usize) -> String {
        format!("{entry},").repeat(count - 1) + entry
    }

    /// The sections of these tests have other errors too, which parsing would report before it reached a limit.
    fn refusal(section: &str) -> String {
        Manifest::parse(format!(r#"{{"version":1,{section}}}"#).as_bytes()).unwrap_err().to_string()
    }

    #[test]
    fn a_section_with_too_many_entries_is_refused_before_it_is_parsed() {
        for (name, limit) in [
            ("vms", limits::VMS),
            ("nodes", limits::DECLARED_HOSTS),
            ("networks", limits::NETWORKS),
            ("antiSpoofing", limits::NETWORKS),
            ("privateNetworks", limits::PRIVATE_NETWORKS),
            ("services", limits::SERVICES),
            ("firewalls", limits::FIREWALLS),
        ] {
            let section = |count| format!(r#""{name}":{{{}}}"#, repeated(r#""a":0"#, count));
            let expected =
                format!("invalid manifest: {name}: too large, but the limit is {} {}", limit.max, limit.unit);
            let error = refusal(&section(limit.max + 1));
            assert!(error.starts_with(&expected), "{error}");
            assert!(!refusal(&section(limit.max)).contains("the limit is"), "{name}");
        }
    }

    #[test]
    fn the_entries_of_all_lists_and_maps_count_together() {
        let half = limits::MANIFEST_ENTRIES.max / 2;
        let uses = format!(r#""uses":[{}]"#, repeated("0", half));
        let labels = format!(r#""requires":{{{}}}"#, repeated(r#""":0"#, half));
        for (first, second, path) in [(&labels, &uses, "vms.web.uses"), (&uses, &labels, "vms.web.requires")] {
            let error = refusal(&format!(r#""vms":{{"db":{{{first}}},"web":{{{second}}}}}"#));
            assert!(error.contains(&format!("{path}: too large, but the limit is 2500000 entries")), "{error}");
        }
    }

    #[test]
    fn the_fields_of_a_vm_are_not_entries() {
        let json =
            br#"{"vms":{"web":{"runners":[0],"vcpus":1,"placement":{"failback":true,"preferredLabels":{"a":""}}}}}"#;
        let mut tally = Tally::default();
        let root = Measure { place: Place::Root, tally: &mut tally };
        root.deserialize(&mut serde_json::Deserializer::from_slice(json)).unwrap();
        assert_eq!(tally.entries, 3, "the VM, its runner and its label");
    }

    #[test]
    fn a_huge_string_or_key_is_refused_with_its_path() {
        let huge = "a".repeat(limits::MANIFEST_STRING.max + 1);
        for (vm, path) in
            [(format!(r#""uses":["","{huge}"]"#), "vms.web.uses[1]"), (format!(r#""{huge}":0"#), "vms.web")]
        {
            let error = refusal(&format!(r#""vms":{{"web":{{{vm}}}}}"#));
            assert!(error.starts_with(&format!("invalid manifest: {path}: too large")), "{error}");
        }
    }
}
