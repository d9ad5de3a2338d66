//! Prints errors to standard error, as text or as one line of JSON.

use blixard_model::untrusted::abbreviate_lines;
use blixard_sys::ErrorText;
use clap::error::{ContextKind, ContextValue};

use super::width;
use super::wrap::fold;
use crate::error::CliError;
use crate::error::code::ErrorCode;
use crate::options::OutputFormat;

/// Maximum length of a line of an error, which may quote its input.
const MAX_LINE_BYTES: usize = 1600;

/// An error as the user sees it.
pub struct ErrorReport {
    code: String,
    text: ErrorText,
}

impl ErrorReport {
    pub fn new(code: ErrorCode, text: ErrorText) -> Self {
        Self { code: code.as_str().to_owned(), text }
    }

    /// Creates the report of a wrong command line.
    pub fn usage(message: String, hint: String) -> Self {
        Self::new(ErrorCode::Usage, ErrorText { message, hint: Some(hint) })
    }

    pub fn print(&self, output: OutputFormat) {
        let width = if output.json { width::UNLIMITED } else { width::stderr() };
        eprintln!("{}", fold(&self.render(output), width));
    }

    fn render(&self, output: OutputFormat) -> String {
        let message = abbreviate_lines(&self.text.message, MAX_LINE_BYTES);
        let hint = self.text.hint.as_ref().map(|hint| abbreviate_lines(hint, MAX_LINE_BYTES));
        match &hint {
            _ if output.json => serde_json::json!({ "code": self.code, "message": message, "hint": hint }).to_string(),
            Some(hint) => format!("error: {message}\nhint: {hint}"),
            None => format!("error: {message}"),
        }
    }
}

impl From<&CliError> for ErrorReport {
    fn from(error: &CliError) -> Self {
        let code = error.refusal_code().unwrap_or_else(|| error.code().as_str());
        Self { code: code.to_owned(), text: ErrorText::of(error) }
    }
}

impl From<&clap::Error> for ErrorReport {
    fn from(error: &clap::Error) -> Self {
        // clap offers its message only as the first paragraph of the rendered error.
        let rendered = error.to_string();
        let lines: Vec<_> = rendered.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
        let hint = match error.get(ContextKind::SuggestedArg) {
            Some(ContextValue::String(option)) => format!("did you mean {option}?"),
            _ => "run the command with --help".to_owned(),
        };
        Self::usage(lines.join(" ").trim_start_matches("error: ").to_owned(), hint)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tonic::Status;

    use super::*;

    fn json_of(status: Status) -> Value {
        serde_json::from_str(&ErrorReport::from(&CliError::Rpc(status)).render(OutputFormat { json: true })).unwrap()
    }

    #[test]
    fn a_refusal_code_takes_precedence_over_the_grpc_code() {
        let mut status = Status::failed_precondition("web is running\nhint: stop it");
        let expected = |code| json!({ "code": code, "message": "web is running", "hint": "stop it" });
        assert_eq!(json_of(status.clone()), expected("failed-precondition"));
        status.metadata_mut().insert("blixard-code", "vm-running".parse().unwrap());
        assert_eq!(json_of(status), expected("vm-running"));
    }

    #[test]
    fn a_missing_hint_is_null() {
        assert_eq!(
            json_of(Status::not_found("no VM")),
            json!({ "code": "not-found", "message": "no VM", "hint": null })
        );
    }
}
