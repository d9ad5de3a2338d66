//! Authorises and audits `BringRunner`. The server that routes the request does this, because the target host may be a
//! worker, which knows only its own VMs, or may run an earlier release.

use blixard_cluster::server::Handle;
use blixard_cluster::transport::ReplayRequest;
use blixard_model::command::AuditAction;
use blixard_model::refusal::LIST_VMS_HINT;
use blixard_model::types::{StorePath, VmName};
use blixard_proto::api::BringRunnerRequest;
use prost::Message as _;
use tonic::Status;

use crate::api::middleware::audit;
use crate::api::{ApiCaller, parse, to_status};

/// Refuses a runner that belongs to no VM, and records a user's request otherwise.
pub async fn admit(handle: &Handle, request: &ReplayRequest) -> Result<(), Status> {
    let decoded = BringRunnerRequest::decode(request.body().message());
    let BringRunnerRequest { host, runner, .. } =
        decoded.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let node = parse(&host)?;
    let runner: StorePath = parse(&runner)?;
    let caller = ApiCaller::read(request.headers());

    let mut vm = vm_of_runner(handle, &runner)?;
    if vm.is_none() {
        // The VM may have been declared a moment ago through another server, so catch up and look again.
        handle.barrier().await.map_err(|error| to_status(&error))?;
        vm = vm_of_runner(handle, &runner)?;
    }

    let Some(vm) = vm else {
        let user = caller.map(|caller| caller.person);
        tracing::warn!(user, host, %runner, "refused to fetch a runner that belongs to no VM");
        return Err(Status::failed_precondition(format!(
            "cannot fetch {runner} on {host}: it is not a runner of a declared VM\nhint: {LIST_VMS_HINT}"
        )));
    };

    if let Some(ApiCaller { person, .. }) = caller {
        let description = format!("fetch the runner {runner} of {vm} on {host}");
        let record = AuditAction { user: person, description, instance: None, vm: Some(vm), node: Some(node) };
        tokio::spawn(audit::record(handle.clone(), record));
    }
    Ok(())
}

/// Returns the VM that `runner` belongs to, according to this server's state.
fn vm_of_runner(handle: &Handle, runner: &StorePath) -> Result<Option<VmName>, Status> {
    handle.read(|state, _| state.vm_of_runner(runner).cloned()).map_err(|error| to_status(&error))
}
