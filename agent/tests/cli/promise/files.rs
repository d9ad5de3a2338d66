//! Compatibility of the files that an operator or the NixOS module writes: config.toml and manifest.json.
//!
//! Each line of their files in `interfaces/` is a TOML key with a valid value. It must parse together with the lines
//! marked `# always`. A line marked `# default` must not change the result.

use std::path::Path;

use blixard_daemon::config::{Config, ConfigError};
use blixard_model::manifest::Manifest;
use serde_json::Value;

use super::super::write;
use super::{assert_no_breaking_changes, is_release, released};

/// Parses a file's text and returns the `Debug` form of the result, or the error for a rejected key or value.
type Parser = fn(&str) -> Result<String, String>;

#[test]
fn released_config_keys_keep_their_meaning() {
    assert_still_parses("config.txt", "", |text| {
        let dir = tempfile::tempdir().unwrap();
        match Config::load(Path::new(&write(dir.path(), "config.toml", text))) {
            Ok(config) => Ok(format!("{config:#?}")),
            // Some join methods need two keys, but each key is tested alone.
            Err(ConfigError::Invalid { key: "cluster", .. }) => Ok(String::new()),
            Err(error) => Err(error.to_string()),
        }
    });
}

#[test]
fn released_manifest_keys_keep_their_meaning() {
    assert_still_parses("manifest.txt", "version = 1", |text| {
        let json: Value = toml::from_str(text).map_err(|error| error.to_string())?;
        let manifest = Manifest::parse(json.to_string().as_bytes());
        manifest.map(|manifest| format!("{manifest:#?}")).map_err(|error| error.to_string())
    });
}

fn assert_still_parses(file: &str, first: &str, read: Parser) {
    let lines = released(file);
    let key = |line: &str| line.split(" = ").next().map(str::to_owned);
    let with = |line: &str| {
        let always = lines.lines().filter(|other| other.ends_with("# always") && key(other) != key(line));
        let read = read(&always.chain([line]).collect::<Vec<_>>().join("\n"))?;
        // Ignore source positions.
        Ok::<_, String>(read.lines().filter(|line| !line.trim_start().starts_with("span: ")).collect::<String>())
    };
    let without =
        with("").unwrap_or_else(|error| panic!("{file}: the released `# always` lines are rejected: {error}"));
    assert!(!without.is_empty(), "{file}: a host joins by the lines with `# always`");
    let broken = lines.lines().filter_map(|line| match with(line) {
        Err(error) => Some(format!("the released line `{line}` is rejected: {error}")),
        Ok(read) if line.ends_with("# default") && read != without => {
            Some(format!("the released default `{line}` has changed"))
        }
        Ok(_) => None,
    });
    assert_no_breaking_changes(file, &broken.collect::<Vec<_>>());

    let mut released_keys = Vec::new();
    lines.lines().for_each(|line| flatten("", &toml::from_str(line).unwrap(), &mut released_keys));
    let mut known = Vec::new();
    discover_keys(&|line| read(&format!("{first}\n{line}")).err().unwrap_or_default(), "", &mut known);
    // The VM `web` has two replicas, so a key that requires one is listed for `mail`.
    let is_new = |key: &&String| !released_keys.iter().any(|line| line.replace(".mail.", ".web.").starts_with(*key));
    let fresh: Vec<_> = known.iter().filter(is_new).map(String::as_str).collect();
    assert!(fresh.len() < known.len(), "the error no longer lists the valid keys: {known:?}");
    assert!(fresh.is_empty() || !is_release(), "{file} lacks a line for each of these:\n  {}\n", fresh.join("\n  "));
}

/// Appends a line with the full key for each leaf value, such as `vms.web.vcpus = 1`.
fn flatten(name: &str, value: &Value, lines: &mut Vec<String>) {
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            fields.iter().for_each(|(field, value)| flatten(&format!("{name}.{field}"), value, lines));
        }
        _ => lines.push(format!("{} = {value}", name.trim_start_matches('.'))),
    }
}

/// Collects all keys under `below`, and each value of enum keys, from the "expected …" lists in parse errors.
fn discover_keys(parse_error: &dyn Fn(&str) -> String, below: &str, known: &mut Vec<String>) {
    let named = |line: String, what: &str| -> Vec<String> {
        let parse_error = parse_error(&line);
        let names =
            parse_error.split_once(&format!("unknown {what} `wrong`, expected ")).map_or("", |(_, names)| names);
        names.lines().next().unwrap_or_default().split('`').skip(1).step_by(2).map(str::to_owned).collect()
    };
    // A map accepts any name, so also look for keys under a sample entry.
    let maybe = [below.to_owned(), format!("{below}web.")];
    let keys = maybe
        .map(|below| named(format!("{below}wrong = 1"), "field").into_iter().map(|key| below.clone() + &key).collect());
    for key in keys.into_iter().find(|keys: &Vec<_>| !keys.is_empty()).unwrap_or_default() {
        let count = known.len();
        discover_keys(parse_error, &format!("{key}."), known);
        known.extend(named(format!("{key} = \"wrong\""), "variant").iter().map(|value| format!("{key} = \"{value}\"")));
        if known.len() == count {
            known.push(format!("{key} ="));
        }
    }
}
