//! Pins the policy of each existing RPC. Agents of different releases forward requests to each other, so they must agree.

use blixard_model::types::UserRole;
use blixard_proto::rpc::{ForwardRetry, Routing, Rpc, RpcPolicy};

const VIEWER: &str = "Events Examine Explain ForeseeLoss ListManifests ListTasks ListVolumes Logs Measure \
    MeasureHost Status WatchStatus";
const OPERATOR: &str = "Attach AttachDisplay BeginReboots BringRunner CancelTask EndReboots Move Plan PowerOffInstance RemoveTask \
    RestartInstance ResumeTakeover SetAvailability SetInstancePaused SetVmRunning \
    SteerRollout TransferLeader";
const ADMIN: &str = "AcceptManifest AddUser Apply Backup ConfirmDead CreateToken ListTokens ListUsers \
    LoginKey PutVm RemoveNode RemoveUser RemoveVm RevokeToken RollBackManifest \
    RotateAuthority RotateSecret RunTask";
const HOSTS_ONLY: &str = "Identify ReadStore";
const PROPOSAL: &str = "AddUser Apply CreateToken PutVm RemoveVm ResumeTakeover RevokeToken RollBackManifest \
    RotateAuthority RunTask SetVmRunning CancelTask EndReboots RemoveTask SteerRollout";
const IDEMPOTENT: &str = "Backup BringRunner Events Examine Explain ForeseeLoss Identify ListManifests ListTasks \
    ListTokens ListUsers ListVolumes LoginKey Logs Measure MeasureHost Plan ReadStore \
    PowerOffInstance SetInstancePaused Status WatchStatus";
const BIDIRECTIONAL: &str = "Attach AttachDisplay";
const LEADER: &str = "TransferLeader";
const HOST_SCOPED: &str = "Attach AttachDisplay BringRunner Examine LoginKey Logs Measure MeasureHost PowerOffInstance \
    ReadStore SetInstancePaused";
const NAMED_HOST: &str = "BringRunner Examine Logs MeasureHost PowerOffInstance ReadStore";

fn has(list: &str, name: &str) -> bool {
    list.split(' ').any(|listed| listed == name)
}

#[test]
fn existing_and_unknown_rpcs_keep_their_role_routing_and_retry_safety() {
    let roles = [(VIEWER, UserRole::Viewer), (OPERATOR, UserRole::Operator), (ADMIN, UserRole::Admin)];
    let existing = [VIEWER, OPERATOR, ADMIN, HOSTS_ONLY].join(" ");
    for name in existing.split(' ').chain(["Later", "status", ""]) {
        let rpc = Rpc::from_name(name);
        let RpcPolicy { role, routing, retry, .. } = RpcPolicy::of(name);
        assert_eq!(rpc.is_some(), has(&existing, name), "{name}");
        assert_eq!(role, roles.iter().find(|(list, _)| has(list, name)).map(|(_, role)| *role), "{name}");
        assert_eq!(routing == Routing::AnyHost, has(PROPOSAL, name), "{name}");
        assert_eq!(routing == Routing::Leader, has(LEADER, name), "{name}");
        assert_eq!(routing == Routing::NamedHost, has(NAMED_HOST, name), "{name}");
        assert_eq!(routing.is_host_scoped(), has(HOST_SCOPED, name), "{name}");
        assert_eq!(retry == ForwardRetry::Safe, has(IDEMPOTENT, name), "{name}");
        assert_eq!(rpc.is_some_and(Rpc::streams_requests), has(BIDIRECTIONAL, name), "{name}");
    }
}
