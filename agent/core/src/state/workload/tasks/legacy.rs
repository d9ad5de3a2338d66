//! The sentences that `apply` stores for aborted tasks at feature levels 1 to 6.
//!
//! **Never reword anything here.** Released servers store exactly these bytes, and a server that stores others diverges
//! and stops. `core/tests/texts` pins every sentence.

use super::AbortReason;

impl AbortReason {
    pub(super) fn legacy_text(self) -> String {
        match self {
            Self::Timeout(seconds) => format!("it ran for more than {seconds} s"),
            Self::NodeConfirmedDead => "a person has said that its node is dead".to_owned(),
            Self::NodeRemoved => "its node was removed as dead".to_owned(),
            Self::Superseded => unreachable!("runs are superseded only from feature level 7 on"),
        }
    }
}
