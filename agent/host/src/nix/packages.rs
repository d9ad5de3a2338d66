//! Compares the packages in the closures of two runners, for people.

use std::collections::{BTreeMap, BTreeSet};

/// The length of a store path's hash, with the dash after it.
const HASH_BYTES: usize = 33;

/// Returns the packages whose versions differ, such as `postgresql 17.6 → 17.7`. Each closure has one path per line.
/// Those that `is_service` come first, because an update of nixpkgs changes hundreds of others.
pub fn changes(before: &str, after: &str, is_service: impl Fn(&str) -> bool) -> Vec<String> {
    let before = versions(before);
    let after = versions(after);
    let mut names: Vec<_> = before.keys().chain(after.keys()).collect::<BTreeSet<_>>().into_iter().collect();
    names.retain(|name| before.get(*name) != after.get(*name));
    names.sort_by_cached_key(|name| !is_service(name));

    let list = |versions: &BTreeSet<&str>| Vec::from_iter(versions.iter().copied()).join(", ");
    let describe = |name: &&str| match (before.get(name), after.get(name)) {
        (Some(old), Some(new)) => format!("{name} {} → {}", list(old), list(new)),
        (Some(_), None) => format!("{name} removed"),
        (None, _) => format!("{name} added"),
    };
    names.into_iter().map(describe).collect()
}

/// Returns the versions of each package. As in Nix, a version starts at the first dash that a digit follows.
fn versions(closure: &str) -> BTreeMap<&str, BTreeSet<&str>> {
    let mut versions = BTreeMap::<_, BTreeSet<_>>::new();
    for name in closure.lines().filter_map(|path| path.rsplit('/').next()?.get(HASH_BYTES..)) {
        let is_start = |at: &usize| name[at + 1..].starts_with(|first: char| first.is_ascii_digit());
        let Some(dash) = name.match_indices('-').map(|(at, _)| at).find(is_start) else { continue };

        // The outputs of a package add their names, as in 17.6-lib.
        let version = &name[dash + 1..];
        let without_output =
            version.rsplit_once('-').filter(|(_, last)| last.bytes().all(|byte| byte.is_ascii_alphabetic()));
        versions.entry(&name[..dash]).or_default().insert(without_output.map_or(version, |(version, _)| version));
    }
    versions
}

#[cfg(test)]
mod tests {
    use super::*;

    fn closure(names: &[&str]) -> String {
        names.iter().map(|name| format!("/nix/store/{}-{name}", "a".repeat(32))).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn services_come_first_and_outputs_and_unversioned_paths_are_no_changes() {
        let before = closure(&["postgresql-17.6", "postgresql-17.6-lib", "glibc-2.40-66", "etc", "jq-1.7", "zlib-1.3"]);
        let after = closure(&["postgresql-17.7", "glibc-2.40-70-bin", "unit-a.service", "ripgrep-14", "zlib-1.3-dev"]);
        assert_eq!(
            changes(&before, &after, |name| name == "postgresql"),
            ["postgresql 17.6 → 17.7", "glibc 2.40-66 → 2.40-70", "jq removed", "ripgrep added"]
        );
    }
}
