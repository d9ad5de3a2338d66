//! Task IDs, which the cluster assigns, and optional task names, which users choose.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{InvalidValue, MAX_VM_NAME, excerpt, label, text_newtype};

/// A run-once task, written `task-7`; the number is replicated and never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TaskId(pub u64);

impl FromStr for TaskId {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let number = text.trim_prefix("task-");
        let valid = !number.is_empty() && number.bytes().all(|b| b.is_ascii_digit());
        let parsed = if valid { number.parse().ok() } else { None };
        parsed.map(Self).ok_or_else(|| InvalidValue::Task { text: excerpt(text) })
    }
}
impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("task-{}", self.0))
    }
}
text_newtype!(TaskId);

/// The name of a task. Successive tasks may share a name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TaskName(Arc<str>);

impl FromStr for TaskName {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        if text.parse::<TaskId>().is_ok() {
            return Err(InvalidValue::TaskName { text: excerpt(text) });
        }
        label("task name", text, MAX_VM_NAME).map(|name| Self(name.into()))
    }
}
impl fmt::Display for TaskName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
text_newtype!(TaskName);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_never_taken_for_an_id() {
        assert_eq!("nightly-backup".parse::<TaskName>().unwrap().to_string(), "nightly-backup");
        for text in ["7", "task-7", "", "Backup", "a b"] {
            assert!(text.parse::<TaskName>().is_err(), "{text:?}");
        }
    }
}
