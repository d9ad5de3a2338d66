//! The table of RPCs: who may call each one, and how it is routed, retried and audited.
//!
//! [`Rpc`] is generated from `api.proto`, so a new RPC does not compile until it has a row in [`Rpc::policy`]. Streaming
//! is also generated; see [`Rpc::streams_requests`]. All RPCs of a user share one concurrency limit.

use blixard_model::types::UserRole;

include!("../generated/rpc.rs");

/// One row of the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RpcPolicy {
    /// The minimum role of the caller. `None` if no user may call the RPC; hosts may call every RPC.
    pub role: Option<UserRole>,
    pub scope: Scope,
    pub routing: Routing,
    pub retry: ForwardRetry,
    pub audit: Audit,
}

/// What a user who is limited to some VMs may do with an RPC.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// Nothing, because the RPC concerns hosts, tasks or the whole cluster.
    Denied,
    /// Field 1 of the request must name one of the VMs.
    Vm,
    /// Field 1 of the request must name an instance of one of the VMs.
    Instance,
    /// Other fields of the request must do so; the daemon's `middleware/scope.rs` has a check for each such RPC.
    Checked,
    /// The RPC's implementation leaves all other VMs out of its response.
    Filtered,
}

/// The host that handles an RPC.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Routing {
    /// The host that receives the request. For RPCs that only propose a command, which any host can do exactly once,
    /// even if a connection breaks.
    AnyHost,
    /// Any server. A worker forwards the request.
    Server,
    Leader,
    /// The host that field 1 of the request names.
    NamedHost,
    /// The host of the instance that field 1 of the request names.
    InstanceHost,
}

/// Whether a forwarded request may be sent to another server after the first one did not respond.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ForwardRetry {
    /// The RPC is read-only or idempotent.
    Safe,
    Unsafe,
}

/// How a user's call appears in the event log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Audit {
    NotAudited,
    /// The RPC proposes a command, which has its own audit text.
    ByCommand,
    /// The RPC's implementation records this text, followed by the instance's name if the request has one.
    Text(&'static str),
    /// The RPC's implementation records a text that depends on the request.
    ByRequest,
}

impl RpcPolicy {
    /// The policy for a name that is not an [`Rpc`]. A newer server may implement it, so workers forward it.
    pub const UNKNOWN: Self = Self {
        role: None,
        scope: Scope::Denied,
        routing: Routing::Server,
        retry: ForwardRetry::Unsafe,
        audit: Audit::NotAudited,
    };

    /// Returns the policy for the RPC with this name.
    pub fn of(name: &str) -> Self {
        Rpc::from_name(name).map_or(Self::UNKNOWN, Rpc::policy)
    }
}

impl Routing {
    /// Returns whether the request names the one host that can handle it.
    pub fn is_host_scoped(self) -> bool {
        match self {
            Self::NamedHost | Self::InstanceHost => true,
            Self::AnyHost | Self::Server | Self::Leader => false,
        }
    }
}

impl Rpc {
    /// Returns the RPC with this name in `api.proto`.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|rpc| rpc.name() == name)
    }

    /// Returns this RPC's row of the table.
    #[allow(clippy::match_same_arms, reason = "one row per RPC")]
    #[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    pub const fn policy(self) -> RpcPolicy {
        use Audit::{ByCommand, ByRequest, NotAudited, Text};
        use ForwardRetry::{Safe, Unsafe};
        use Routing::{AnyHost, InstanceHost, Leader, NamedHost, Server};
        use Scope::{Checked, Denied, Filtered, Instance, Vm};
        use UserRole::{Admin, Operator, Viewer};

        let (role, scope, routing, retry, audit) = match self {
            Self::Status => (Some(Viewer), Filtered, Server, Safe, NotAudited),
            Self::WatchStatus => (Some(Viewer), Filtered, Server, Safe, NotAudited),
            Self::Plan => (Some(Operator), Denied, Server, Safe, NotAudited),
            // The handler also requires the role of the planned RPC.
            Self::PlanOperation => (Some(Viewer), Checked, Server, Safe, NotAudited),
            Self::Apply => (Some(Admin), Denied, AnyHost, Unsafe, ByCommand),
            Self::ListManifests => (Some(Viewer), Denied, Server, Safe, NotAudited),
            Self::AcceptManifest => (Some(Admin), Denied, Server, Unsafe, ByCommand),
            Self::RollBackManifest => (Some(Admin), Denied, AnyHost, Unsafe, ByCommand),
            Self::Explain => (Some(Viewer), Filtered, Server, Safe, NotAudited),
            Self::Events => (Some(Viewer), Filtered, Server, Safe, NotAudited),
            Self::PutVm => (Some(Admin), Denied, AnyHost, Unsafe, ByCommand),
            Self::SetVmRunning => (Some(Operator), Vm, AnyHost, Unsafe, ByCommand),
            Self::RestartInstance => (Some(Operator), Instance, Server, Unsafe, ByCommand),
            Self::BeginReboots => (Some(Operator), Denied, Server, Unsafe, ByCommand),
            Self::EndReboots => (Some(Operator), Denied, AnyHost, Unsafe, ByCommand),
            Self::SteerRollout => (Some(Operator), Vm, AnyHost, Unsafe, ByCommand),
            Self::RemoveVm => (Some(Admin), Denied, AnyHost, Unsafe, ByCommand),
            Self::RemoveNode => (Some(Admin), Denied, Server, Unsafe, ByCommand),
            Self::SetAvailability => (Some(Operator), Denied, Server, Unsafe, ByCommand),
            Self::Move => (Some(Operator), Instance, Server, Unsafe, ByCommand),
            Self::ConfirmDead => (Some(Admin), Denied, Server, Unsafe, ByCommand),
            Self::ResumeTakeover => (Some(Operator), Denied, AnyHost, Unsafe, ByCommand),
            Self::ShutDownCluster => (Some(Admin), Denied, Server, Unsafe, ByCommand),
            Self::CreateToken => (Some(Admin), Denied, AnyHost, Unsafe, ByCommand),
            Self::ListTokens => (Some(Admin), Denied, Server, Safe, NotAudited),
            Self::RevokeToken => (Some(Admin), Denied, AnyHost, Unsafe, ByCommand),
            Self::RotateSecret => (Some(Admin), Denied, Server, Unsafe, ByCommand),
            Self::Backup => (Some(Admin), Denied, Server, Safe, Text("back up the cluster")),
            Self::TransferLeader => (Some(Operator), Denied, Leader, Unsafe, Text("transfer leadership")),
            Self::RotateAuthority => (Some(Admin), Denied, AnyHost, Unsafe, ByCommand),
            Self::RunTask => (Some(Admin), Denied, AnyHost, Unsafe, ByCommand),
            Self::ListTasks => (Some(Viewer), Denied, Server, Safe, NotAudited),
            Self::CancelTask => (Some(Operator), Denied, AnyHost, Unsafe, ByCommand),
            Self::RemoveTask => (Some(Operator), Denied, AnyHost, Unsafe, ByCommand),
            Self::ReadTaskOutput => (Some(Viewer), Denied, NamedHost, Safe, NotAudited),
            Self::Measure => (Some(Viewer), Instance, InstanceHost, Safe, NotAudited),
            Self::MeasureHost => (Some(Viewer), Filtered, NamedHost, Safe, NotAudited),
            Self::ListVolumes => (Some(Viewer), Filtered, Server, Safe, NotAudited),
            Self::Logs => (Some(Viewer), Checked, NamedHost, Safe, NotAudited),
            Self::SetInstancePaused => (Some(Operator), Instance, InstanceHost, Safe, ByRequest),
            Self::ReadStore => (None, Denied, NamedHost, Safe, NotAudited),
            Self::BringRunner => (Some(Operator), Denied, NamedHost, Safe, ByRequest),
            Self::LoginKey => (Some(Admin), Denied, InstanceHost, Safe, Text("fetch the login key for")),
            Self::Attach | Self::AttachDisplay => (Some(Operator), Instance, InstanceHost, Unsafe, ByRequest),
            Self::PlanTrials => (Some(Admin), Denied, Server, Safe, NotAudited),
            Self::RenewTrial => (Some(Admin), Denied, NamedHost, Safe, NotAudited),
            Self::AttachTrial => (Some(Admin), Denied, NamedHost, Unsafe, ByRequest),
            Self::AddUser => (Some(Admin), Denied, AnyHost, Unsafe, ByCommand),
            Self::ListUsers => (Some(Admin), Denied, Server, Safe, NotAudited),
            Self::RemoveUser => (Some(Admin), Denied, Server, Unsafe, ByCommand),
            Self::Identify => (None, Denied, Server, Safe, NotAudited),
            Self::ForeseeLoss => (Some(Viewer), Denied, Server, Safe, NotAudited),
            Self::Examine => (Some(Viewer), Denied, NamedHost, Safe, NotAudited),
            Self::PowerOffInstance => (Some(Operator), Checked, NamedHost, Safe, Text("power off")),
            Self::StartVolumeJob => (Some(Operator), Checked, NamedHost, Safe, ByRequest),
            Self::ListVolumeJobs => (Some(Viewer), Filtered, NamedHost, Safe, NotAudited),
            Self::CancelVolumeJob => (Some(Admin), Denied, NamedHost, Safe, ByRequest),
            Self::ReportVolumeStatus => (None, Denied, Server, Safe, NotAudited),
            Self::CancelMove => (Some(Operator), Instance, Server, Unsafe, ByCommand),
            Self::AcceptCopy => (Some(Admin), Denied, Server, Unsafe, ByCommand),
            Self::WhatIf => (Some(Operator), Denied, Server, Safe, NotAudited),
            Self::PlanRebalance => (Some(Operator), Denied, Server, Safe, NotAudited),
            Self::ListGuestRunners => (None, Denied, Server, Safe, NotAudited),
            Self::ListHostSnapshots => (None, Denied, NamedHost, Safe, NotAudited),
            Self::ReadSnapshot => (None, Denied, NamedHost, Safe, NotAudited),
            Self::ReadUsage => (Some(Viewer), Filtered, NamedHost, Safe, NotAudited),
            Self::WhoAmI => (Some(Viewer), Filtered, Server, Safe, NotAudited),
            Self::TestNotifications => (Some(Admin), Denied, NamedHost, Unsafe, Text("test the notifications")),
            Self::Reach => (Some(Viewer), Denied, Server, Safe, NotAudited),
            Self::ReadFirewall => (Some(Viewer), Denied, Server, Safe, NotAudited),
            Self::ReadHostFirewall => (Some(Viewer), Denied, NamedHost, Safe, NotAudited),
            Self::ReadLogProgress => (Some(Viewer), Denied, Leader, Safe, NotAudited),
            Self::ListAwaitedRoutes => (None, Denied, Server, Safe, NotAudited),
            Self::DeleteSavedFiles => (Some(Admin), Denied, Server, Unsafe, ByCommand),
            Self::ListReleases => (Some(Operator), Vm, Server, Safe, NotAudited),
            Self::RollBackToRelease => (Some(Admin), Denied, AnyHost, Unsafe, ByCommand),
            Self::PrepareRunner => (Some(Admin), Denied, NamedHost, Safe, NotAudited),
            Self::CompareRunners => (Some(Operator), Denied, NamedHost, Safe, NotAudited),
            Self::SyncGuest => (None, Denied, NamedHost, Safe, NotAudited),
            Self::ExchangeNotifications => (None, Denied, Server, Safe, NotAudited),
        };
        RpcPolicy { role, scope, routing, retry, audit }
    }

    /// Returns the text of an RPC whose row has [`Audit::Text`].
    ///
    /// # Panics
    /// Panics for any other RPC. Call it in a `const` block, which makes that a compile error.
    pub const fn audit_text(self) -> &'static str {
        let Audit::Text(text) = self.policy().audit else { panic!("the RPC has no audit text") };
        text
    }
}
