//! Generates and checks `docs/reference/json.md`.
//!
//! The fields and their types come from what the CLI prints for the mock agents, and the kinds of events from the
//! source. All other text comes from `json.toml`, which explains its own format.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use blixard_testkit::generated::assert_current;
use serde::Deserialize;
use serde_json::Value;
use toml::Spanned;

use crate::promise::printed::{SAMPLE_NAME, start_mock_agents};
use crate::{blixard, decode_output, write};

const MEANINGS: &str = "agent/tests/cli/reference/json.toml";
const PAGE: &str = "docs/reference/json.md";
const EVENT_SOURCES: &str = "agent/core/src/state/events";
const REGENERATE: &str = "BLIXARD_WRITE=1 tests/cargo test --test cli reference";

/// Meanings by name. The spans restore the order of the file.
type Meanings = BTreeMap<String, Spanned<String>>;

#[derive(Deserialize)]
struct Reference {
    #[serde(rename = "section")]
    sections: Vec<Section>,
}

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct Section {
    heading: String,
    text: String,
    commands: Vec<String>,
    objects: BTreeMap<String, String>,
    types: BTreeMap<String, String>,
    fields: Meanings,
    kinds: Meanings,
}

/// What the CLI has printed, by the title of the section and the path of the field.
type Printed = BTreeMap<(String, String), PrintedField>;

#[derive(Default)]
struct PrintedField {
    types: BTreeSet<String>,
    was_null: bool,
}

#[tokio::test(flavor = "multi_thread")]
async fn the_json_reference_is_up_to_date() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let meanings = std::fs::read_to_string(root.join(MEANINGS)).unwrap();
    let reference: Reference = toml::from_str(&meanings).unwrap_or_else(|error| panic!("{MEANINGS}: {error}"));
    let printed = reference.run_commands();

    let mut faults = reference.check_fields(&printed);
    faults.extend(reference.check_kinds(&event_kinds(&root.join(EVENT_SOURCES))));
    assert!(faults.is_empty(), "{MEANINGS} does not match the CLI:\n  {}", faults.join("\n  "));

    assert_current(PAGE, |page| {
        *page = format!("<!-- Written by `{REGENERATE}`: change {MEANINGS} instead. -->\n");
        page.extend(reference.sections.iter().map(|section| section.render(&printed)));
    });
}

impl Reference {
    /// Runs the commands of all sections against both mock agents.
    fn run_commands(&self) -> Printed {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), "manifest.json", r#"{ "version": 1, "vms": {} }"#);
        let [full, minimal] = start_mock_agents(dir.path());

        let mut printed = Printed::new();
        for section in &self.sections {
            for line in &section.commands {
                for (socket, name) in [(&full, SAMPLE_NAME), (&minimal, "")] {
                    let words = line.split(' ').map(|word| word.replace("SOCKET", socket).replace("NAME", name));
                    let (_, out, err) = decode_output(&blixard().args(words).current_dir(&dir).output().unwrap());
                    // Some commands fail on the empty responses of the minimal agent.
                    assert!(!out.is_empty() || *socket == minimal, "`blixard {line}` prints nothing: {err}");
                    for object in out.lines() {
                        self.record(section, "", &serde_json::from_str(object).expect(line), &mut printed);
                    }
                }
            }
        }
        printed
    }

    /// Records the fields inside `value`, which is at `path` in `section`.
    fn record(&self, section: &Section, path: &str, value: &Value, printed: &mut Printed) {
        for element in value.as_array().into_iter().flatten() {
            self.record(section, &format!("{path}[]"), element, printed);
        }

        for (key, value) in value.as_object().into_iter().flatten() {
            // The key of a map is a name from the mock agent.
            let name = if key == SAMPLE_NAME || key.is_empty() { "NAME" } else { key };
            let own_path = if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
            // A command may add fields of its own to a shared object.
            let (owner, path) = match section.objects.get(path.trim_end_matches("[]")) {
                Some(title) if !section.fields.contains_key(&own_path) => (self.section(title), name),
                _ => (section, own_path.as_str()),
            };

            let field = printed.entry(owner.key(path)).or_default();
            field.types.extend(type_name(value));
            field.was_null |= value.is_null();
            self.record(owner, path, value, printed);
        }
    }

    fn section(&self, title: &str) -> &Section {
        let found = self.sections.iter().find(|section| section.title() == title);
        found.unwrap_or_else(|| panic!("{MEANINGS} has no section {title}"))
    }

    /// Returns the differences between the described fields and the printed ones.
    fn check_fields(&self, printed: &Printed) -> Vec<String> {
        let mut faults = Vec::new();
        for ((title, path), field) in printed {
            match self.section(title).fields.get(path) {
                None => faults.push(format!("{title}: {path} has no meaning")),
                Some(meaning) if field.was_null && !can_be_null(meaning.get_ref()) => {
                    faults.push(format!("{title}: the meaning of {path} does not say when it is null"));
                }
                Some(_) => {}
            }
        }

        for section in &self.sections {
            for path in section.fields.keys() {
                let fault = match (printed.get(&section.key(path)), section.types.contains_key(path)) {
                    (None, false) => "has a meaning, but is not printed",
                    (Some(field), false) if field.types.is_empty() => "is only printed empty: add it to `types`",
                    (Some(field), true) if !field.types.is_empty() => "is printed: remove it from `types`",
                    _ => continue,
                };
                faults.push(format!("{}: {path} {fault}", section.title()));
            }
        }
        faults
    }

    /// Returns the differences between the described kinds of events and the existing ones.
    fn check_kinds(&self, existing: &BTreeSet<String>) -> Vec<String> {
        let described: BTreeSet<_> = self.sections.iter().flat_map(|section| section.kinds.keys().cloned()).collect();
        let missing = existing.difference(&described).map(|kind| format!("the event kind {kind} has no meaning"));
        let surplus = described.difference(existing).map(|kind| format!("the event kind {kind} does not exist"));
        missing.chain(surplus).collect()
    }
}

impl Section {
    fn title(&self) -> &str {
        self.heading.trim_start_matches(['#', ' '])
    }

    fn key(&self, path: &str) -> (String, String) {
        (self.title().to_owned(), path.to_owned())
    }

    fn render(&self, printed: &Printed) -> String {
        let mut text = format!("\n{}\n", self.heading);
        if !self.text.is_empty() {
            let _ = writeln!(text, "\n{}", self.text.trim());
        }

        if !self.fields.is_empty() {
            text.push_str("\n| field | type | meaning |\n| --- | --- | --- |\n");
        }
        for (path, meaning) in rows(&self.fields) {
            let null = if can_be_null(&meaning) { " or null" } else { "" };
            let _ = writeln!(text, "| `{path}` | {}{null} | {meaning} |", self.type_of(path, printed));
        }

        if !self.kinds.is_empty() {
            text.push_str("\n| kind | meaning |\n| --- | --- |\n");
        }
        for (kind, meaning) in rows(&self.kinds) {
            let _ = writeln!(text, "| `{kind}` | {meaning} |");
        }
        text
    }

    /// Returns the type of a field. That of a shared object is a link to its section.
    fn type_of(&self, path: &str, printed: &Printed) -> String {
        let name = match self.types.get(path) {
            Some(name) => name.clone(),
            None => printed[&self.key(path)].types.iter().map(String::as_str).collect::<Vec<_>>().join(" or "),
        };
        let Some(title) = self.objects.get(path) else { return name };
        let link = format!("[{title}](#{})", title.to_lowercase().replace(' ', "-"));
        if name.starts_with("array") { format!("array of {link}") } else { link }
    }
}

/// Returns the meanings in the order of the file, each on one line.
fn rows(meanings: &Meanings) -> Vec<(&str, String)> {
    let mut sorted: Vec<_> = meanings.iter().collect();
    sorted.sort_by_key(|(_, meaning)| meaning.span().start);
    let one_line = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    sorted.into_iter().map(|(name, meaning)| (name.as_str(), one_line(meaning.get_ref()))).collect()
}

/// Returns whether a meaning says when its field is null. The mock agents do not produce every such case.
fn can_be_null(meaning: &str) -> bool {
    meaning.contains("Null ")
}

/// Returns the JSON type of `value`, or `None` for null and for an empty array.
fn type_name(value: &Value) -> Option<String> {
    Some(match value {
        Value::Null => return None,
        Value::Bool(_) => "boolean".to_owned(),
        Value::Number(_) => "number".to_owned(),
        Value::String(_) => "string".to_owned(),
        Value::Array(elements) => format!("array of {}s", type_name(elements.first()?)?),
        Value::Object(_) => "object".to_owned(),
    })
}

/// Returns the strings in the functions `kind` of the source files in `folder`.
fn event_kinds(folder: &Path) -> BTreeSet<String> {
    let paths = folder.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let mut kinds = BTreeSet::new();
    for path in paths.filter(|path| path.is_file()) {
        let source = std::fs::read_to_string(path).unwrap();
        let Some((_, rest)) = source.split_once("fn kind(") else { continue };
        let (body, _) = rest.split_once("\n    }").expect("the function ends");
        kinds.extend(body.split('"').skip(1).step_by(2).map(str::to_owned));
    }
    kinds
}
