//! Formats an error with its causes, and separates its hint.
//!
//! The text of any error may end with `"\nhint: "` and what to do.

use std::error::Error;
use std::fmt;

const HINT: &str = "\nhint: ";
/// Precedes the hint in the one-line form, which logs, status reasons and gRPC messages use.
const INLINE_HINT: &str = "; hint: ";

/// What failed, and what to do about it. `Display` writes both on one line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErrorText {
    pub message: String,
    pub hint: Option<String>,
}

impl ErrorText {
    /// Splits a text at its hint, which is either on its own line or inline.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let text = text.replace(INLINE_HINT, HINT);
        match text.split_once(HINT) {
            Some((message, hint)) => Self { message: message.to_owned(), hint: Some(hint.replace(HINT, "; ")) },
            None => Self { message: text, hint: None },
        }
    }

    /// Joins the messages of an error and its causes, and separately their hints.
    #[must_use]
    pub fn of(error: &dyn Error) -> Self {
        let Self { mut message, mut hint } = Self::parse(&error.to_string());
        for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
            let cause = Self::parse(&cause.to_string());
            // Some errors already include their cause in their text.
            if !message.ends_with(&cause.message) {
                message = format!("{message}: {}", cause.message);
            }
            hint = match (hint, cause.hint) {
                (Some(outer), Some(inner)) if !outer.contains(&inner) => Some(format!("{outer}; {inner}")),
                (outer, inner) => outer.or(inner),
            };
        }
        Self { message, hint }
    }

    /// Adds another way out, after any hint that the text has.
    #[must_use]
    pub fn or_hint(self, other: &str) -> Self {
        let hint = self.hint.map_or_else(|| other.to_owned(), |hint| format!("{hint}, or {other}"));
        Self { message: self.message, hint: Some(hint) }
    }
}

impl fmt::Display for ErrorText {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)?;
        self.hint.iter().try_for_each(|hint| write!(formatter, "{INLINE_HINT}{hint}"))
    }
}

/// Formats an error, its causes and finally its hint on one line, without repeating a cause.
#[must_use]
pub fn error_chain(error: &dyn Error) -> String {
    ErrorText::of(error).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Failure(&'static str, Option<Box<Failure>>);

    impl fmt::Display for Failure {
        fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str(self.0)
        }
    }

    impl Error for Failure {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            self.1.as_deref().map(|cause| cause as _)
        }
    }

    #[test]
    fn another_hint_follows_one_in_either_form() {
        assert_eq!(ErrorText::parse("busy").or_hint("stop").to_string(), "busy; hint: stop");
        for text in ["busy\nhint: wait", "busy; hint: wait"] {
            assert_eq!(ErrorText::parse(text).or_hint("stop").to_string(), "busy; hint: wait, or stop");
        }
    }

    #[test]
    fn hints_follow_all_causes_and_survive_the_one_line_form() {
        for (outer, inner, line) in [
            ("cannot write", "disk full", "cannot write: disk full"),
            ("cannot write\nhint: retry", "disk full", "cannot write: disk full; hint: retry"),
            ("cannot write\nhint: retry", "disk full\nhint: prune", "cannot write: disk full; hint: retry; prune"),
            ("cannot write: disk full\nhint: prune", "disk full\nhint: prune", "cannot write: disk full; hint: prune"),
        ] {
            let error = Failure(outer, Some(Box::new(Failure(inner, None))));
            assert_eq!(error_chain(&error), line);
            assert_eq!(ErrorText::parse(line), ErrorText::of(&error));
        }
    }
}
