//! The results of steps. A step that keeps failing is repeated in every pass, but logged only once.

use std::collections::BTreeMap;

use blixard_sys::error_chain;

/// nftables quotes every rule that it rejects.
const MAX_ERROR_CHARS: usize = 500;

/// The error is the text for `blixard status`.
pub type StepResult = Result<(), String>;

/// The last error of each step that is failing.
#[derive(Default)]
pub struct Steps(BTreeMap<String, String>);

impl Steps {
    pub fn record<T>(&mut self, step: &str, result: Result<T, impl std::error::Error + 'static>) -> Result<T, String> {
        let result = result.map_err(|error| error_chain(&error).chars().take(MAX_ERROR_CHARS).collect::<String>());
        let previous = self.0.remove(step);
        if let Err(error) = &result {
            if previous.as_ref() != Some(error) {
                eprintln!("blixard network: cannot {step}: {error}");
            }
            self.0.insert(step.to_owned(), error.clone());
        }
        result
    }
}
