//! The list of store paths in this host's system configuration. Paths from other hosts are verified against its hashes.
//!
//! The list has the format of `nix-store --dump-db`. Each path has these lines: the path, the NAR hash, the NAR size,
//! the deriver (possibly empty), the number of references, and one line for each reference.

use std::collections::{BTreeMap, BTreeSet};
use std::str::Lines;

use blixard_model::types::StorePath;

const STORE: &str = "/nix/store/";

#[derive(Debug, Default, PartialEq, Eq)]
pub struct StoreContents(BTreeMap<String, PathInfo>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathInfo {
    pub path: String,
    hash: String,
    /// The NAR size in bytes.
    pub size: u64,
    references: Vec<String>,
}

impl StoreContents {
    /// # Errors
    /// Fails with the path of the first malformed entry.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut lines = text.lines();
        let mut contents = BTreeMap::new();
        while let Some(path) = lines.find(|line| !line.is_empty()) {
            let info = PathInfo::parse(path, &mut lines).ok_or_else(|| format!("invalid entry for {path:?}"))?;
            contents.insert(info.path.clone(), info);
        }
        Ok(Self(contents))
    }

    /// Returns the closure of a path, dependencies first, or `None` if any path in it is not listed.
    pub fn closure(&self, of: &StorePath) -> Option<Vec<&PathInfo>> {
        let mut visited = BTreeSet::new();
        let mut closure = Vec::new();
        // Each path is pushed twice. The second entry is popped after all its references.
        let mut stack = vec![(self.0.get(of.as_str())?, false)];
        while let Some((info, is_done)) = stack.pop() {
            if is_done {
                closure.push(info);
            } else if visited.insert(&info.path) {
                stack.push((info, true));
                for reference in &info.references {
                    stack.push((self.0.get(reference)?, false));
                }
            }
        }
        Some(closure)
    }
}

impl PathInfo {
    fn parse(path: &str, lines: &mut Lines<'_>) -> Option<Self> {
        let path = path_of(path)?;
        let hash = lines.next()?;
        let size = lines.next()?.parse().ok()?;
        let _deriver = lines.next()?;
        let count = lines.next()?.parse::<usize>().ok()?;
        let references = lines.take(count).map(path_of).collect::<Option<Vec<_>>>()?;
        // A hash without an algorithm prefix is SHA-256.
        let hash = if hash.contains([':', '-']) { hash.to_owned() } else { format!("sha256:{hash}") };
        let is_hash = hash.bytes().all(|byte| byte.is_ascii_graphic());
        (is_hash && references.len() == count).then_some(Self { path, hash, size, references })
    }

    /// Returns the hash part of the store path.
    pub fn digest(&self) -> &str {
        base(&self.path).split('-').next().unwrap_or_default()
    }

    /// Returns the `.narinfo` file for a `file://` binary cache.
    pub fn narinfo(&self) -> String {
        let Self { path, hash, size, references } = self;
        let digest = self.digest();
        // Nix requires a space after the colon even if the value is empty.
        let references = references.iter().map(|path| base(path)).collect::<Vec<_>>().join(" ");
        format!(
            "StorePath: {path}\nURL: {digest}.nar\nCompression: none\nNarHash: {hash}\nNarSize: {size}\n\
             References: {references}\n"
        )
    }
}

/// Validates a store path. Unlike [`StorePath`], this accepts derivations, which a guest may need.
fn path_of(line: &str) -> Option<String> {
    let name = line.strip_prefix(STORE)?;
    let is_name = name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/');
    let has_digest = name.split_once('-')?.0.bytes().all(|byte| byte.is_ascii_alphanumeric());
    (is_name && has_digest).then(|| line.to_owned())
}

/// Strips the store directory from a path.
fn base(path: &str) -> &str {
    path.strip_prefix(STORE).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    fn path(name: char) -> StorePath {
        format!("/nix/store/{}-{name}", name.to_string().repeat(32)).parse().unwrap()
    }

    fn listed(paths: &[(char, &str)]) -> StoreContents {
        StoreContents::parse(&text(paths)).unwrap()
    }

    /// Renders a list of paths with their references.
    fn text(paths: &[(char, &str)]) -> String {
        let one = |(name, references): &(char, &str)| {
            let references: Vec<_> = references.chars().map(|name| path(name).to_string()).collect();
            let lines =
                [&[path(*name).to_string()], &["abc", "96", "", &references.len().to_string()].map(str::to_owned)[..]];
            [lines.concat(), references].concat().join("\n") + "\n"
        };
        paths.iter().map(one).collect()
    }

    fn names(closure: Option<Vec<&PathInfo>>) -> Option<String> {
        closure.map(|paths| paths.iter().map(|info| info.digest().chars().next().unwrap()).collect())
    }

    #[test]
    fn a_closure_lists_dependencies_first() {
        let contents = listed(&[('a', "abc"), ('b', "cd"), ('c', "d"), ('d', ""), ('f', "")]);
        let closure = names(contents.closure(&path('a'))).unwrap();
        assert_eq!(closure.len(), 4, "{closure}: each once");
        assert!(closure.starts_with("dc") && closure.ends_with("ba"), "{closure}");
        assert_eq!(names(contents.closure(&path('g'))), None);
        assert_eq!(names(listed(&[('a', "b")]).closure(&path('a'))), None, "one path isn't listed");
    }

    proptest! {
        #[test]
        fn no_list_makes_the_parser_hang_or_panic(
            references in vec(vec(0..10_usize, 0..6), 10),
            cut in any::<Index>(),
            other in any::<u8>(),
        ) {
            let name = |at: usize| char::from(b'0' + u8::try_from(at).unwrap());
            let names: Vec<(char, String)> =
                references.iter().enumerate().map(|(at, to)| (name(at), to.iter().copied().map(name).collect())).collect();
            let names: Vec<_> = names.iter().map(|(name, to)| (*name, to.as_str())).collect();
            let contents = listed(&names);
            let closure = contents.closure(&path('0')).unwrap();
            let paths: BTreeSet<_> = closure.iter().map(|info| &info.path).collect();
            prop_assert_eq!(paths.len(), closure.len());
            prop_assert!(closure.iter().flat_map(|info| &info.references).all(|path| paths.contains(path)));

            let mut text = text(&names).into_bytes();
            let at = cut.index(text.len());
            text[at] = other;
            for text in [&text[..], &text[..at]] {
                if let Ok(contents) = StoreContents::parse(&String::from_utf8_lossy(text)) {
                    contents.closure(&path('0'));
                }
            }
        }
    }

    #[test]
    fn a_long_chain_of_references_does_not_overflow_the_stack() {
        let name = |at: usize| format!("/nix/store/{at:0>32}-path");
        let chain = (0..100_000).map(|at| format!("{}\nabc\n96\n\n1\n{}\n", name(at), name(at + 1)));
        let last = format!("{}\nabc\n96\n\n0\n", name(100_000));
        let contents = StoreContents::parse(&(chain.collect::<String>() + &last)).unwrap();
        assert_eq!(contents.closure(&name(0).parse().unwrap()).unwrap().len(), 100_001);
    }

    #[test]
    fn a_truncated_or_malformed_list_is_rejected() {
        let one = path('a');
        let two = path('b');
        let whole = format!("{one}\nsha256:abc\n96\n\n2\n{one}\n{two}\n");
        assert!(StoreContents::parse(&whole).is_ok());
        assert_eq!(StoreContents::parse(&format!("\n{whole}\n\n")), StoreContents::parse(&whole));
        assert_eq!(StoreContents::parse(""), Ok(StoreContents::default()));
        let lines: Vec<_> = whole.lines().collect();
        for kept in 1..lines.len() {
            assert!(StoreContents::parse(&lines[..kept].join("\n")).unwrap_err().contains(one.as_str()), "{kept}");
        }
        for (from, to) in [("96", "much"), ("\n2\n", "\n-1\n"), ("/nix/store/b", "/etc/b"), ("abc", "a b")] {
            assert!(StoreContents::parse(&whole.replacen(from, to, 1)).is_err(), "{to}");
        }
    }
}
