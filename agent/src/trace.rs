//! The root span of a command's trace.

use blixard_daemon::config::Collector;
use blixard_daemon::telemetry::traces::{self, Span};
use blixard_model::command::TraceParent;
use blixard_sys::error_chain;

use crate::error::CliResult;

/// The environment variable that names the collector.
const VARIABLE: &str = "BLIXARD_TRACES";

/// Runs a command, in a span if tracing is enabled. A failure to export the trace does not affect the result.
pub async fn run(name: &str, command: impl AsyncFnOnce(Option<TraceParent>) -> CliResult) -> CliResult {
    let warn = |why: String| eprintln!("warning: {VARIABLE}: {why}");
    start().unwrap_or_else(warn);
    let span = Span::begin(name, None);
    let done = command(span.as_ref().and_then(Span::as_parent)).await;
    if let Some((span, error)) = span.zip(done.as_ref().err()) {
        span.fail(&error_chain(error));
    }
    traces::flush().await.unwrap_or_else(|error| warn(error_chain(&error)));
    done
}

fn start() -> Result<(), String> {
    let Some(endpoint) = std::env::var(VARIABLE).ok().filter(|endpoint| !endpoint.is_empty()) else { return Ok(()) };
    let collector = Collector::try_from(endpoint)?;
    let system = rustix::system::uname();
    traces::start(collector.as_str(), "blixard", &system.nodename().to_string_lossy())
        .map_err(|error| error_chain(&error))
}
