//! Applies a command to several VMs, so that the failure of one does not hide the others.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::process::ExitCode;

use blixard_model::types::VmName;
use blixard_proto::api as proto;
use futures_util::stream::{self, StreamExt as _};

use crate::client::Client;
use crate::client::lookup::read_status;
use crate::error::{CliError, CliResult};
use crate::options::OutputFormat;
use crate::output::error::ErrorReport;

/// Stays below the agent's limit on a user's open calls.
const MAX_CONCURRENT: usize = 16;

/// The progress of one command. With a single VM, an error is returned unchanged instead of being collected.
pub(super) struct VmBatch {
    operation: &'static str,
    output: OutputFormat,
    total: usize,
    failed: Vec<String>,
}

impl VmBatch {
    pub fn new(operation: &'static str, total: usize, output: OutputFormat) -> Self {
        Self { operation, output, total, failed: Vec::new() }
    }

    /// Runs `step` for one item after another. Returns the results of those that have succeeded.
    pub async fn each<T: Display, U>(
        &mut self,
        items: &[T],
        mut step: impl AsyncFnMut(&T) -> Result<U, CliError>,
    ) -> Result<Vec<U>, CliError> {
        let mut results = Vec::new();
        for item in items {
            results.extend(self.record(item, step(item).await)?);
        }
        Ok(results)
    }

    /// Runs `step` for all items at the same time.
    pub async fn concurrently<T: Display>(
        &mut self,
        items: &[T],
        step: impl AsyncFn(&T) -> CliResult,
    ) -> Result<(), CliError> {
        let step = &step;
        let steps = stream::iter(items).map(|item| async move { (item, step(item).await) });
        let mut results = steps.buffer_unordered(MAX_CONCURRENT);
        while let Some((item, result)) = results.next().await {
            self.record(item, result)?;
        }
        Ok(())
    }

    fn record<U>(&mut self, item: &impl Display, result: Result<U, CliError>) -> Result<Option<U>, CliError> {
        match result {
            Err(error) if self.total > 1 => {
                ErrorReport::from(&error).print(self.output);
                self.failed.push(item.to_string());
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Fails with the names of the items for which a step has failed.
    pub fn finish(self) -> CliResult {
        let Self { operation, total, failed, .. } = self;
        if failed.is_empty() {
            return Ok(ExitCode::SUCCESS);
        }
        Err(CliError::Aborted(format!("cannot {operation} {} of {total} VMs: {}", failed.len(), failed.join(", "))))
    }
}

/// Returns `names` without repetitions. Fails if there are several, and one is not a VM.
pub(super) async fn checked_vms(client: &mut Client, names: &[VmName]) -> Result<Vec<VmName>, CliError> {
    if names.len() > 1 {
        let instances = read_status(client, proto::Freshness::Linearizable).await?.instances;
        require_all(names.iter().map(VmName::as_str), |name| instances.iter().any(|one| one.vm == name))?;
    }
    let mut seen = BTreeSet::new();
    Ok(names.iter().filter(|name| seen.insert(*name)).cloned().collect())
}

/// Like [`checked_vms`], for names of VMs or instances. An instance is left out if its VM is named too.
pub(super) async fn checked_names(client: &mut Client, names: &[String]) -> Result<Vec<String>, CliError> {
    if names.len() == 1 {
        return Ok(names.to_vec());
    }
    let instances = read_status(client, proto::Freshness::Linearizable).await?.instances;
    let exists = |name: &str| instances.iter().any(|one| one.vm == name || one.name == name);
    require_all(names.iter().map(String::as_str), exists)?;
    let is_covered = |name: &String| {
        instances.iter().all(|one| one.vm != *name)
            && instances.iter().any(|one| one.name == *name && names.contains(&one.vm))
    };
    let mut seen = BTreeSet::new();
    Ok(names.iter().filter(|name| !is_covered(name) && seen.insert(*name)).cloned().collect())
}

fn require_all<'a>(mut names: impl Iterator<Item = &'a str>, exists: impl Fn(&str) -> bool) -> Result<(), CliError> {
    names.find(|name| !exists(name)).map_or(Ok(()), |name| Err(CliError::UnknownVm { name: name.to_owned() }))
}
