//! The single table of role permissions. The web UI and the CLI call these RPCs and have no rules of their own.

use blixard_core::types::UserRole::{self, Admin, Operator, Viewer};

/// The RPCs, grouped by the minimum role that may call them. `None` marks RPCs that only hosts may call.
const PERMISSIONS: [(Option<UserRole>, &[&str]); 4] = [
    (
        Some(Viewer),
        &[
            "Events",
            "Examine",
            "Explain",
            "ForeseeLoss",
            "ListManifests",
            "ListTasks",
            "ListVolumes",
            "Logs",
            "Measure",
            "MeasureHost",
            "Status",
            "WatchStatus",
        ],
    ),
    (
        Some(Operator),
        &[
            "Attach",
            "BeginReboots",
            "BringRunner",
            "CancelTask",
            "EndReboots",
            "Move",
            "Plan",
            "RemoveTask",
            "RestartInstance",
            "ResumeTakeover",
            "SetAvailability",
            "SetInstancePaused",
            "SetVmRunning",
            "SteerRollout",
            "TransferLeader",
        ],
    ),
    (
        Some(Admin),
        &[
            "AcceptManifest",
            "AddUser",
            "Apply",
            "Backup",
            "ConfirmDead",
            "CreateToken",
            "ListTokens",
            "ListUsers",
            "LoginKey",
            "PutVm",
            "RemoveNode",
            "RemoveUser",
            "RemoveVm",
            "RevokeToken",
            "RollBackManifest",
            "RotateAuthority",
            "RotateSecret",
            "RunTask",
        ],
    ),
    (None, &["Identify", "ReadStore"]),
];

/// The minimum role for abandoning volumes through any RPC.
pub const ABANDON_VOLUMES: UserRole = Admin;

/// The minimum role for requesting more than this many recent log lines, which the agent may have to buffer.
pub const MANY_LINES: (UserRole, u32) = (Admin, 10_000);

/// Returns the minimum role for an RPC, or `None` if it is host-only or unknown.
pub fn minimum_role(call: &str) -> Option<UserRole> {
    PERMISSIONS.iter().find(|(_, calls)| calls.contains(&call))?.0
}

/// Returns the RPCs that `role` may call.
pub fn allowed_rpcs(role: UserRole) -> Vec<&'static str> {
    let allowed = PERMISSIONS.iter().filter(|(least, _)| least.is_some_and(|least| least <= role));
    allowed.flat_map(|(_, calls)| calls.iter().copied()).collect()
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Returns the RPCs in `api.proto`, in order.
    pub fn calls() -> impl Iterator<Item = &'static str> {
        include_str!("../../../proto/api.proto")
            .lines()
            .filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next())
    }

    #[test]
    fn each_rpc_is_in_the_table_once() {
        let (mut listed, mut all) = (PERMISSIONS.map(|(_, calls)| calls).concat(), calls().collect::<Vec<_>>());
        listed.sort_unstable();
        all.sort_unstable();
        assert_eq!(listed, all);
    }

    #[test]
    fn the_docs_have_the_same_table() {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/users.md")).unwrap();
        for (role, calls) in PERMISSIONS {
            let begin = format!("| {} |", role.map_or("no user", UserRole::as_str));
            let row = page.lines().find(|line| line.starts_with(&begin)).expect(&begin);
            assert!(row.ends_with(&format!("| {} |", calls.join(", "))), "{row}");
        }
    }
}
