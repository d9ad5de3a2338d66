//! Confines a user to some VMs. The column `scope` of the table of RPCs says how that applies to each RPC.
//!
//! Requests are checked on the host that authenticates the user. Responses are filtered on the host that handles them.

use std::collections::BTreeSet;

use blixard_cluster::server::Handle;
use blixard_model::types::{InstanceId, VmName};
use blixard_proto::api::plan_operation_request::Operation;
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::ProblemCode;
use blixard_proto::rpc::{Rpc, Scope};
use prost::Message;
use tonic::Status;

use super::caller::ApiCaller;
use super::redaction::Redaction;
use crate::api::{parse, to_status};

/// The problems of the cluster that say whether a status can be trusted. They name no VM.
const SHARED_PROBLEMS: [ProblemCode; 3] =
    [ProblemCode::NoLeader, ProblemCode::StatusUnconfirmed, ProblemCode::ClusterShutdown];

/// The VMs that a caller may see and act on. Empty for no limit.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VmScope(BTreeSet<VmName>);

impl VmScope {
    /// # Errors
    /// A name is invalid.
    pub fn parse<'a>(names: impl IntoIterator<Item = &'a str>) -> Result<Self, Status> {
        names.into_iter().map(parse).collect::<Result<_, _>>().map(Self)
    }

    /// Returns the scope of the current request. A host's own requests have no limit.
    pub(crate) fn current() -> Self {
        ApiCaller::current().map_or_default(|caller| caller.scope)
    }

    pub fn is_limited(&self) -> bool {
        !self.0.is_empty()
    }

    pub fn names(&self) -> Vec<String> {
        self.0.iter().map(ToString::to_string).collect()
    }

    pub(crate) fn has_vm(&self, name: &str) -> bool {
        !self.is_limited() || self.0.iter().any(|vm| vm.as_str() == name)
    }

    pub(crate) fn has_instance(&self, name: &str) -> bool {
        !self.is_limited() || name.parse().is_ok_and(|instance: InstanceId| self.0.contains(&instance.vm))
    }

    pub(crate) fn has_job(&self, job: &proto::VolumeJob) -> bool {
        self.has_instance(job.spec.as_ref().map_or("", |spec| &spec.instance))
    }

    /// Returns whether the table lets this scope call `rpc` at all.
    pub(crate) fn may_call(&self, rpc: Rpc) -> bool {
        !self.is_limited() || rpc.policy().scope != Scope::Denied
    }

    fn refusal(&self, what: &str) -> Status {
        let vms = self.names().join(", ");
        Status::permission_denied(format!(
            "cannot access {what}: this user is limited to {vms}; hint: contact an admin"
        ))
    }

    pub(crate) fn require_vm(&self, name: &str) -> Result<(), Status> {
        parse::<VmName>(name)?;
        if self.has_vm(name) { Ok(()) } else { Err(self.refusal(name)) }
    }

    fn require_instance(&self, name: &str) -> Result<(), Status> {
        self.require_vm(parse::<InstanceId>(name)?.vm.as_str())
    }

    /// Rejects a request that reaches beyond the scope. `message` is its first message.
    pub(crate) fn check(&self, rpc: Rpc, message: &[u8]) -> Result<(), Status> {
        if !self.is_limited() {
            return Ok(());
        }
        // This message type has only the first field, so it can decode the other requests too.
        let first_field = || decode::<proto::MeasureRequest>(message).map(|request| request.instance);
        match rpc.policy().scope {
            Scope::Denied => Err(self.refusal("hosts, tasks or the cluster")),
            Scope::Vm => self.require_vm(&first_field()?),
            Scope::Instance => self.require_instance(&first_field()?),
            Scope::Checked => self.check_fields(rpc, message),
            Scope::Filtered => Ok(()),
        }
    }

    fn check_fields(&self, rpc: Rpc, message: &[u8]) -> Result<(), Status> {
        match rpc {
            Rpc::PlanOperation => match decode::<proto::PlanOperationRequest>(message)?.operation {
                Some(Operation::Move(request)) => self.require_instance(&request.instance),
                Some(Operation::SetVmRunning(request)) => self.require_vm(&request.name),
                _ => Err(self.refusal("hosts or the cluster")),
            },
            Rpc::Logs => {
                let request = decode::<proto::LogsRequest>(message)?;
                if !request.tasks.is_empty() {
                    return Err(self.refusal("tasks"));
                }
                request.instances.iter().try_for_each(|instance| self.require_instance(instance))
            }
            Rpc::PowerOffInstance => {
                self.require_instance(&decode::<proto::PowerOffInstanceRequest>(message)?.instance)
            }
            Rpc::StartVolumeJob => self
                .require_instance(&decode::<proto::StartVolumeJobRequest>(message)?.spec.unwrap_or_default().instance),
            _ => Err(self.refusal(rpc.name())),
        }
    }

    /// Calls `redact` if the scope is limited.
    pub(crate) fn redact(&self, handle: &Handle, redact: impl FnOnce(Redaction<'_>)) -> Result<(), Status> {
        if !self.is_limited() {
            return Ok(());
        }
        handle.read(|state, _| redact(Redaction { scope: self, state })).map_err(|error| to_status(&error))
    }

    /// Returns what this scope may see of a status.
    pub(crate) fn visible_status(
        &self,
        handle: &Handle,
        status: proto::StatusReply,
    ) -> Result<proto::StatusReply, Status> {
        let mut status = self.filter_status(status);
        self.redact(handle, |redaction| redaction.status(&mut status))?;
        Ok(status)
    }

    /// Removes the other VMs from a status, and what could name them. Hosts remain, because a user's VMs run on them.
    fn filter_status(&self, mut status: proto::StatusReply) -> proto::StatusReply {
        if !self.is_limited() {
            return status;
        }
        status.instances.retain(|instance| self.has_vm(&instance.vm));
        status.rollouts.retain(|rollout| self.has_vm(&rollout.vm));
        status.services.retain(|service| self.has_vm(&service.vm));
        status.volume_jobs.retain(|job| self.has_job(job));
        // Every other field is left out, so that a new one is hidden until it is listed here.
        let mut filtered = proto::StatusReply {
            cluster: status.cluster,
            nodes: status.nodes,
            instances: status.instances,
            rollouts: status.rollouts,
            services: status.services,
            volume_jobs: status.volume_jobs,
            shutdown: status.shutdown,
            ..proto::StatusReply::default()
        };
        filtered.add_problems(status.problem_details.into_iter().filter(|problem| self.has_problem(problem)));
        filtered
    }

    fn has_problem(&self, problem: &Problem) -> bool {
        match problem.subject.as_ref().map(|subject| (subject.kind.as_str(), &subject.name)) {
            Some(("vm", name)) => self.has_vm(name),
            Some(("instance", name)) => self.has_instance(name),
            _ => SHARED_PROBLEMS.iter().any(|code| code.as_str() == problem.code),
        }
    }
}

fn decode<T: Message + Default>(message: &[u8]) -> Result<T, Status> {
    T::decode(message).map_err(|error| Status::invalid_argument(error.to_string()))
}

#[cfg(test)]
mod tests {
    use blixard_proto::problem::Subject;
    use tonic::Code;

    use super::*;

    fn scope() -> VmScope {
        VmScope::parse(["web"]).unwrap()
    }

    /// Returns a request for `rpc` that concerns the first instance of `vm`.
    fn request(rpc: Rpc, vm: &str) -> Vec<u8> {
        let instance = format!("{vm}-0");
        match (rpc.policy().scope, rpc) {
            (Scope::Vm, _) => proto::MeasureRequest { instance: vm.to_owned() }.encode_to_vec(),
            (Scope::Checked, Rpc::PlanOperation) => {
                let operation = Some(Operation::Move(proto::MoveRequest { instance, ..<_>::default() }));
                proto::PlanOperationRequest { operation }.encode_to_vec()
            }
            (Scope::Checked, Rpc::Logs) => {
                proto::LogsRequest { instances: vec!["web-1".to_owned(), instance], ..<_>::default() }.encode_to_vec()
            }
            (Scope::Checked, Rpc::PowerOffInstance) => {
                proto::PowerOffInstanceRequest { instance, ..<_>::default() }.encode_to_vec()
            }
            (Scope::Checked, Rpc::StartVolumeJob) => {
                let spec = Some(proto::VolumeJobSpec { instance, ..<_>::default() });
                proto::StartVolumeJobRequest { spec, ..<_>::default() }.encode_to_vec()
            }
            _ => proto::MeasureRequest { instance }.encode_to_vec(),
        }
    }

    #[test]
    fn every_rpc_is_checked_as_its_row_says() {
        for rpc in Rpc::ALL.iter().copied() {
            // The name of the VM web-0 is also that of an instance of web.
            let refusals =
                ["web", "db", "web-0"].map(|vm| scope().check(rpc, &request(rpc, vm)).err().map(|error| error.code()));
            let denied = Some(Code::PermissionDenied);
            let expected = match rpc.policy().scope {
                Scope::Denied => [denied; 3],
                Scope::Vm | Scope::Instance | Scope::Checked => [None, denied, denied],
                Scope::Filtered => [None; 3],
            };
            assert_eq!(refusals, expected, "{rpc:?}");
            assert!(VmScope::default().check(rpc, &request(rpc, "db")).is_ok(), "{rpc:?}");
        }
    }

    #[test]
    fn logs_of_tasks_and_plans_for_hosts_are_refused() {
        let logs = proto::LogsRequest { tasks: vec!["task-1".to_owned()], ..<_>::default() };
        assert!(scope().check(Rpc::Logs, &logs.encode_to_vec()).is_err());
        let drain = proto::PlanOperationRequest { operation: Some(Operation::SetAvailability(<_>::default())) };
        assert!(scope().check(Rpc::PlanOperation, &drain.encode_to_vec()).is_err());
    }

    #[test]
    fn the_problems_of_other_vms_and_of_hosts_are_hidden() {
        let mut status = proto::StatusReply::default();
        status.add_problems([
            Problem::new(ProblemCode::InstanceFailed, Subject::Instance("web-0"), "own", ""),
            Problem::new(ProblemCode::InstanceFailed, Subject::Instance("web-0-0"), "other", ""),
            Problem::new(ProblemCode::UpdateHalted, Subject::Vm("web-0"), "other", ""),
            Problem::new(ProblemCode::HostUnreachable, Subject::Host("web"), "other", ""),
            Problem::new(ProblemCode::NoLeader, Subject::Cluster, "shared", ""),
        ]);
        assert_eq!(scope().filter_status(status).problems, ["own", "shared"]);
    }
}
