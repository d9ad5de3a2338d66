//! The pages for people: their links lead somewhere, the book has all of them, and they explain what the code offers.

use serde_json::Value;

use super::source::{Source, numbered};

const SUMMARY: &str = "docs/SUMMARY.md";
const FORMATS: &str = "docs/reference/formats.md";
const FAILURES: &str = "docs/manual/troubleshooting.md";

/// Lists of the fields that a file format has, and the section of `docs/reference/formats.md` about it. A list is
/// identified by the end of its path.
const FIELDS: &[(&str, &str)] =
    &[("interfaces/config.txt", "config.toml"), ("interfaces/manifest.txt", "manifest.json")];

/// The finding for a file that a rule requires and the repository does not have.
fn missing(path: &str) -> Vec<String> {
    vec![format!("{}: {path} is missing or has nothing to check: update this rule", file!())]
}

/// A relative link to a file, a folder or a heading that isn't there.
pub fn lost_links(sources: &[Source]) -> Vec<String> {
    let mut found = Vec::new();
    for page in sources.iter().filter(|source| source.has_extension("md")) {
        for (line, link) in links(page).filter(|(_, link)| !link.contains("://")) {
            let (path, heading) = link.split_once('#').unwrap_or((&link, ""));
            let path = if path.is_empty() { page.path.clone() } else { beside(&page.path, path) };
            if !exists(sources, &path, heading) {
                found.push(page.at(line, format_args!("the link {link} leads nowhere")));
            }
        }
    }
    found
}

/// A page or a heading that a message, an option or a comment names, and that isn't there.
pub fn lost_references(sources: &[Source]) -> Vec<String> {
    let is_boundary = |c: char| !c.is_ascii_alphanumeric() && !"/-#.".contains(c);
    // The examples of this file name other pages, and a recorded release names those that it had.
    let is_exempt = |source: &Source| source.is("tidy/pages.rs") || source.path.contains("/released/");

    let mut found = Vec::new();
    for source in sources.iter().filter(|source| !is_exempt(source)) {
        for (line, text) in numbered(&source.text).filter(|(_, text)| text.contains("docs/")) {
            for word in text.split(is_boundary).map(|word| word.trim_end_matches('.')) {
                let (path, heading) = word.split_once('#').unwrap_or((word, ""));
                let is_page = path.starts_with("docs/") && path.strip_suffix(".md").is_some();
                if is_page && !exists(sources, path, heading) {
                    found.push(source.at(line, format_args!("{word} does not exist")));
                }
            }
        }
    }
    found
}

/// Returns whether the repository has this file or folder, and in it the heading with this anchor, unless that is empty.
fn exists(sources: &[Source], path: &str, heading: &str) -> bool {
    match sources.iter().find(|source| source.path == path) {
        Some(target) => heading.is_empty() || headings(target).any(|(_, name)| anchor(&name) == heading),
        None => heading.is_empty() && sources.iter().any(|source| source.below(&format!("{path}/")).is_some()),
    }
}

/// A page of `docs/` that the book leaves out.
pub fn unlisted_pages(sources: &[Source]) -> Vec<String> {
    let listed: Vec<_> = sources.iter().filter(|source| source.path == SUMMARY).flat_map(links).collect();
    if listed.is_empty() {
        return missing(SUMMARY);
    }
    let pages = sources.iter().filter(|source| source.has_extension("md") && source.path != SUMMARY);
    let unlisted = pages.filter(|page| {
        page.below("docs/").is_some_and(|name| listed.iter().all(|(_, link)| link.trim_start_matches("./") != name))
    });
    unlisted.map(|page| page.at(1, format_args!("{SUMMARY} doesn't list this page"))).collect()
}

/// A field of a file format that no table in its section of `docs/reference/formats.md` explains.
pub fn unexplained_fields(sources: &[Source]) -> Vec<String> {
    let Some(page) = sources.iter().find(|source| source.path == FORMATS) else { return missing(FORMATS) };
    if let Some((path, _)) = FIELDS.iter().find(|(path, _)| !sources.iter().any(|source| source.is(path))) {
        return missing(path);
    }
    let mut fields = examples(page);
    for source in sources {
        for (_, section) in FIELDS.iter().filter(|(path, _)| source.is(path)) {
            fields.extend(source.text.lines().map(|line| ((*section).to_owned(), listed_field(line))));
        }
    }
    let rows = explained(page);
    let explains = |section: &str, field: &str| rows.iter().any(|(of, row)| of == section && begins(row, field));
    let mut found: Vec<_> = fields.iter().filter(|(section, field)| !explains(section, field)).collect();
    found.sort_unstable();
    found.dedup();
    found.into_iter().map(|(section, field)| format!("{FORMATS}: {section}: {field} isn't explained")).collect()
}

/// A message in the tables of `docs/manual/troubleshooting.md` that no program says any more.
pub fn unsaid_messages(sources: &[Source]) -> Vec<String> {
    let has_messages = |page: &&Source| page.text.lines().flat_map(first_cell).next().is_some();
    let Some(page) = sources.iter().find(|source| source.path == FAILURES).filter(has_messages) else {
        return missing(FAILURES);
    };
    let programs = sources.iter().filter(|source| source.has_extension("rs") && source.path.contains("/src/"));
    let programs = programs.filter(|source| !source.path.contains("/testkit/"));
    let said: Vec<_> = programs.map(|source| unfolded(&source.text)).collect();
    let is_said = |part: &str| said.iter().any(|text| text.contains(part.trim()));
    let quoted = numbered(&page.text).flat_map(|(line, text)| first_cell(text).map(move |quoted| (line, quoted)));
    let unsaid = quoted.filter(|(_, quoted)| !quoted.split('…').all(is_said));
    unsaid.map(|(line, quoted)| page.at(line, format_args!("no program says {quoted:?}"))).collect()
}

/// The lines of a page that aren't in a block of code.
fn prose(page: &Source) -> impl Iterator<Item = (usize, &str)> {
    let mut is_code = false;
    numbered(&page.text).filter(move |(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// Targets of a page's links, with their lines.
fn links(page: &Source) -> impl Iterator<Item = (usize, String)> {
    prose(page).flat_map(|(number, line)| {
        // Between backquotes there is code.
        let text: String = line.split('`').step_by(2).collect::<Vec<_>>().join("`");
        let links = text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0.to_owned()));
        links.map(|link| (number, link)).collect::<Vec<_>>()
    })
}

/// The headings of a page with their depths.
fn headings(page: &Source) -> impl Iterator<Item = (usize, String)> {
    prose(page).filter_map(|(_, line)| heading(line))
}

fn heading(line: &str) -> Option<(usize, String)> {
    let text = line.trim_start_matches('#');
    let depth = line.len() - text.len();
    (depth > 0 && text.starts_with(' ')).then(|| (depth, text.trim().replace('`', "")))
}

/// The name that links to a heading use, on a forge as in the book.
fn anchor(heading: &str) -> String {
    let kept = heading.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

/// A path that is written in this page, from the root of the repository.
fn beside(page: &str, path: &str) -> String {
    let mut parts: Vec<&str> = page.split('/').collect();
    parts.pop();
    for part in path.split('/').filter(|part| !matches!(*part, "" | ".")) {
        if part == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts.join("/")
}

/// Code in the first cell of a table's row.
fn first_cell(line: &str) -> impl Iterator<Item = &str> {
    let cell = line.strip_prefix("| ").and_then(|row| row.split(" | ").next());
    cell.unwrap_or("").split('`').skip(1).step_by(2)
}

/// The fields that the tables explain, each with its section.
fn explained(page: &Source) -> Vec<(String, String)> {
    let mut section = String::new();
    let mut rows = Vec::new();
    for (_, line) in prose(page) {
        if let Some((2, name)) = heading(line) {
            section = name;
        }
        rows.extend(first_cell(line).map(|field| (section.clone(), field.replace("[]", ""))));
    }
    rows
}

/// The fields of the JSON examples, each with its section.
fn examples(page: &Source) -> Vec<(String, String)> {
    let mut section = String::new();
    let mut json = None::<String>;
    let mut fields = Vec::new();
    for line in page.text.lines() {
        match (&mut json, line) {
            (None, "```json") => json = Some(String::new()),
            (None, _) => {
                if let Some((2, name)) = heading(line) {
                    section = name;
                }
            }
            (Some(text), "```") => {
                let example =
                    serde_json::from_str(text).unwrap_or_else(|error| panic!("{FORMATS}: {section}: {error}"));
                fields.extend(leaves(&example).into_iter().map(|field| (section.clone(), field)));
                json = None;
            }
            (Some(text), _) => text.push_str(line),
        }
    }
    fields
}

/// The paths of all values that have none below them.
fn leaves(value: &Value) -> Vec<String> {
    let below = |name: &str, value: &Value| -> Vec<String> {
        leaves(value).iter().map(|leaf| format!("{name}.{leaf}").trim_matches('.').to_owned()).collect()
    };
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            fields.iter().flat_map(|(name, value)| below(name, value)).collect()
        }
        Value::Array(elements) if !elements.is_empty() => elements.iter().flat_map(leaves).collect(),
        _ => vec![String::new()],
    }
}

/// The path in a line such as `vms.web.vcpus = 1`.
fn listed_field(line: &str) -> String {
    line.split([':', '=']).next().unwrap_or(line).trim().replace(".*", "")
}

/// Whether a row such as `vms.NAME.requires.KEY` is about this field, or about all that is in it.
fn begins(row: &str, field: &str) -> bool {
    let mut row = row.split('.');
    let is_name = |part: &str| matches!(part, "NAME" | "KEY");
    field
        .split('.')
        .filter(|part| !part.is_empty())
        .all(|part| row.next().is_some_and(|own| own == part || is_name(own)))
}

/// Rust without the breaks in its strings.
fn unfolded(text: &str) -> String {
    text.split("\\\n").enumerate().map(|(at, part)| if at == 0 { part } else { part.trim_start() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_fails_if_its_files_are_missing() {
        for rule in [unlisted_pages, unexplained_fields, unsaid_messages] {
            assert_eq!(rule(&[]).len(), 1);
        }
        assert_eq!(unexplained_fields(&[Source::new(FORMATS, "")]), missing(FIELDS[0].0));
        assert_eq!(unsaid_messages(&[Source::new(FAILURES, "no table")]), missing(FAILURES));
    }

    #[test]
    fn a_link_that_leads_nowhere_is_found() {
        let lost = |link: &str| {
            let page = format!("# A page\n\n## `Two` words\n`[no](link)`\n[text]({link})\n");
            lost_links(&[Source::new("docs/a.md", page), Source::new("hosts/b.nix", "")]).len()
        };
        for link in ["a.md", "#two-words", "a.md#a-page", "../hosts/b.nix", "../hosts", "https://example.org/a#b"] {
            assert_eq!(lost(link), 0, "{link}");
        }
        for link in ["b.md", "#three", "a.md#three", "../hosts/c.nix", "../host"] {
            assert_eq!(lost(link), 1, "{link}");
        }
    }

    #[test]
    fn a_message_that_names_a_missing_page_or_heading_is_found() {
        let lost = |name: &str| {
            let program = Source::new("apps/a.py", format!("print('hint: see {name}.')"));
            lost_references(&[program, Source::new("docs/a.md", "# A page")]).len()
        };
        assert_eq!(["docs/a.md", "docs/a.md#a-page", "docs/b.md", "docs/a.md#b"].map(lost), [0, 0, 1, 1]);
    }

    #[test]
    fn a_page_that_the_book_leaves_out_is_found() {
        let pages = |summary: &str| {
            let pages = [("docs/a.md", "a"), ("README.md", "b"), (SUMMARY, summary)];
            unlisted_pages(&pages.map(|(path, text)| Source::new(path, text))).len()
        };
        assert_eq!((pages("- [A](a.md)"), pages("- [B](b.md)")), (0, 1));
    }

    #[test]
    fn a_field_that_is_not_explained_is_found() {
        let page = |rows: &str| {
            let text = format!(
                "## manifest.json\n```json\n{{ \"vms\": {{ \"web\": {{ \"runners\": [1] }} }} }}\n```\n{rows}\n"
            );
            let listed = Source::new("agent/tests/cli/interfaces/manifest.txt", "vms.web.requires.zone = \"a\"");
            let config = Source::new(FIELDS[0].0, "");
            unexplained_fields(&[Source::new(FORMATS, text), listed, config])
        };
        assert!(page("| `vms.NAME.runners[]` | its runners |\n| `vms.NAME.requires.KEY` | a label |").is_empty());
        assert_eq!(page("| `vms.NAME.runners[]` | its runners |").len(), 1);
        assert_eq!(page("| `runners` | `vms.NAME.runners` |").len(), 2);
    }

    #[test]
    fn a_message_that_no_program_says_is_found() {
        let unsaid = |quoted: &str| {
            let page = Source::new(FAILURES, format!("| `{quoted}` | a cause |\n"));
            unsaid_messages(&[page, Source::new("agent/src/a.rs", "format!(\"{name} does \\\n    not answer\")")]).len()
        };
        assert_eq!((unsaid("… does not answer"), unsaid("… does answer")), (0, 1));
    }
}
