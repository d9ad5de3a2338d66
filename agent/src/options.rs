//! Options that most commands share: the agent's socket and the output format.

use std::path::{Path, PathBuf};

use blixard_proto::api::{Freshness, Live};
use clap::Args;
use serde_json::Value;

use crate::client::SOCKET;
use crate::error::{CliError, CliResult};
use crate::output::stdout::{print, write_out};
use crate::output::width;
use crate::output::wrap::fold;

/// The socket of the local agent.
#[derive(Args, Debug, Clone)]
pub struct Socket {
    /// Path of the local agent's socket
    #[arg(long, value_name = "PATH", default_value = SOCKET)]
    pub socket: PathBuf,
}

/// The output format.
#[derive(Args, Debug, Clone, Copy)]
pub struct OutputFormat {
    /// Print JSON (stable format; see docs/reference/json.md)
    #[arg(long)]
    pub json: bool,
}

/// The options of a command that reads the cluster state.
#[derive(Args, Debug, Clone)]
pub struct ReadOptions {
    #[command(flatten)]
    pub output: OutputFormat,
    /// Read the local agent's state without contacting the leader; it may be out of date
    #[arg(long)]
    pub stale: bool,
    #[command(flatten)]
    pub socket: Socket,
}

/// The options of a command that changes the cluster state.
#[derive(Args, Debug, Clone)]
pub struct WriteOptions {
    #[command(flatten)]
    pub output: OutputFormat,
    #[command(flatten)]
    pub socket: Socket,
}

impl OutputFormat {
    pub const TEXT: Self = Self { json: false };

    /// Prints a command's result message.
    pub fn print_message(self, message: &str) -> CliResult {
        self.print_result(&fold(message, width::stdout()), || serde_json::json!({ "message": message }))
    }

    /// Prints a progress message, to standard error with `--json`. Returns whether standard output is still open.
    pub fn print_progress(self, text: &str) -> Result<bool, CliError> {
        if !self.json {
            return write_out(&fold(text, width::stdout())).map(|flow| flow.is_continue());
        }
        eprint!("{text}");
        Ok(true)
    }

    /// Prints `text`, or with `--json` the JSON value.
    pub fn print_result(self, text: &str, json: impl FnOnce() -> Value) -> CliResult {
        print(&if self.json { format!("{}\n", json()) } else { format!("{text}\n") })
    }
}

impl ReadOptions {
    pub fn freshness(&self) -> Freshness {
        if self.stale { Freshness::Stale } else { Freshness::Linearizable }
    }

    pub fn path(&self) -> &Path {
        &self.socket.socket
    }
}

impl WriteOptions {
    pub fn path(&self) -> &Path {
        &self.socket.socket
    }
}

/// Whether running guests move by live migration.
#[derive(Args, Clone, Copy, Debug)]
pub struct LiveOptions {
    /// Migrate running guests live, and never restart them instead
    #[arg(long)]
    live: bool,
    /// Restart guests on their new host, also those that could migrate live
    #[arg(long, conflicts_with = "live")]
    no_live: bool,
}

impl LiveOptions {
    /// Returns the value of a request's field `live`.
    pub fn mode(self) -> i32 {
        match (self.live, self.no_live) {
            (true, _) => Live::Always.into(),
            (_, true) => Live::Never.into(),
            _ => Live::Auto.into(),
        }
    }
}

/// The flags of a command that waits for its operation by default. The last one applies.
#[derive(Args, Clone, Copy, Debug)]
pub struct WaitByDefault {
    /// Wait until the operation has finished (default)
    #[arg(long, overrides_with = "no_wait")]
    wait: bool,
    /// Return once the operation has started; it continues in the background
    #[arg(long)]
    no_wait: bool,
}

impl WaitByDefault {
    pub const fn waits(self) -> bool {
        self.wait || !self.no_wait
    }
}

/// The flags of a command that waits for its operation only on request. The last one applies.
#[derive(Args, Clone, Copy, Debug)]
pub struct WaitOnRequest {
    /// Wait until the operation has finished
    #[arg(long)]
    wait: bool,
    /// Return once the operation has started; it continues in the background (default)
    #[arg(long, overrides_with = "wait")]
    no_wait: bool,
}

impl WaitOnRequest {
    pub const fn waits(self) -> bool {
        self.wait
    }

    /// Returns whether `--no-wait` was given, for a command with another flag that implies `--wait`.
    pub const fn is_declined(self) -> bool {
        self.no_wait
    }
}
