//! The JSON template of a webhook's body.
//!
//! Placeholders are replaced within the strings of the parsed document, in one pass. The text of a message can
//! therefore neither change the document's structure nor be taken for a placeholder.

use std::ops::RangeInclusive;

use blixard_model::limits::NOTIFICATION_TEMPLATE;
use serde::Deserialize;
use serde_json::Value;

/// The shortest text still has room for its last lines, with the link.
const TEXT_BYTES: RangeInclusive<usize> = 800..=16_000;
const DEFAULT_TEXT_BYTES: usize = 4000;

/// The names of the plain placeholders, and their JSON pointers into a webhook's default body.
const FIELDS: [(&str, &str); 12] = [
    ("title", "/title"),
    ("url", "/url"),
    ("id", "/id"),
    ("incident", "/incident"),
    ("status", "/status"),
    ("code", "/code"),
    ("severity", "/severity"),
    ("subject", "/subject/name"),
    ("message", "/message"),
    ("hint", "/hint"),
    ("cluster", "/cluster"),
    ("host", "/host"),
];

/// How a receiver interprets text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Markup {
    Plain,
    Markdown,
}

#[derive(Clone, Copy, Debug)]
pub enum Placeholder {
    Field { pointer: &'static str },
    Text { markup: Markup, max_bytes: usize },
}

/// A JSON document whose placeholders are all valid.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "String")]
pub struct Template(Value);

impl TryFrom<String> for Template {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        NOTIFICATION_TEMPLATE.check("body", text.len()).map_err(|excess| excess.to_string())?;
        let document: Value = serde_json::from_str(&text).map_err(|error| format!("body is not JSON: {error}"))?;
        fill(&mut document.clone(), &|_| String::new())?;
        Ok(Self(document))
    }
}

impl Template {
    pub fn render(&self, value_of: impl Fn(Placeholder) -> String) -> Value {
        let mut document = self.0.clone();
        fill(&mut document, &value_of).expect("the placeholders were checked when the template was parsed");
        document
    }
}

fn fill(value: &mut Value, value_of: &dyn Fn(Placeholder) -> String) -> Result<(), String> {
    match value {
        Value::Array(items) => items.iter_mut().try_for_each(|item| fill(item, value_of)),
        Value::Object(fields) => fields.values_mut().try_for_each(|field| fill(field, value_of)),
        Value::String(text) => {
            let mut parts = text.split("{{");
            let mut filled = parts.next().unwrap_or_default().to_owned();
            for part in parts {
                let (name, rest) = part.split_once("}}").ok_or("a placeholder in body lacks its closing }}")?;
                filled.push_str(&value_of(parse_placeholder(name.trim())?));
                filled.push_str(rest);
            }
            *text = filled;
            Ok(())
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => Ok(()),
    }
}

fn parse_placeholder(text: &str) -> Result<Placeholder, String> {
    if let Some((_, pointer)) = FIELDS.into_iter().find(|(name, _)| *name == text) {
        return Ok(Placeholder::Field { pointer });
    }
    let (name, length) = match text.split_once(':') {
        Some((name, length)) => (name, length.parse().ok()),
        None => (text, Some(DEFAULT_TEXT_BYTES)),
    };
    let markup = match name {
        "text" => Markup::Plain,
        "markdown" => Markup::Markdown,
        _ => {
            let names = FIELDS.map(|(name, _)| name).join(", ");
            return Err(format!("unknown placeholder {text:?} in body: expected one of text, markdown, {names}"));
        }
    };
    let max_bytes = length.filter(|length| TEXT_BYTES.contains(length)).ok_or_else(|| {
        format!("invalid length in the placeholder {text:?}: expected {} to {}", TEXT_BYTES.start(), TEXT_BYTES.end())
    })?;
    Ok(Placeholder::Text { markup, max_bytes })
}
