//! The one table of what each role may. The page and the command line have no rules of their own: they make these calls.

use blixard_core::types::UserRole::{self, Admin, Operator, Viewer};

/// Each call of the API, by the least role that may make it; no role for those that only hosts make.
const RIGHTS: [(Option<UserRole>, &[&str]); 4] = [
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

/// The least role that may give up volumes, by whichever call.
pub const ABANDON_VOLUMES: UserRole = Admin;

/// The least role that may ask for more than so many newest lines of a log, which the agent may have to hold in memory.
pub const MANY_LINES: (UserRole, u32) = (Admin, 10_000);

/// The least role that may make a call; nothing where no user may, as for a call that isn't known.
pub fn least_role(call: &str) -> Option<UserRole> {
    RIGHTS.iter().find(|(_, calls)| calls.contains(&call))?.0
}

/// The calls that a role may make.
pub fn calls_of(role: UserRole) -> Vec<&'static str> {
    let allowed = RIGHTS.iter().filter(|(least, _)| least.is_some_and(|least| least <= role));
    allowed.flat_map(|(_, calls)| calls.iter().copied()).collect()
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// The calls of the protocol, in its order.
    pub fn calls() -> impl Iterator<Item = &'static str> {
        include_str!("../../../proto/api.proto")
            .lines()
            .filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next())
    }

    #[test]
    fn each_call_is_in_the_table_once() {
        let (mut listed, mut all) = (RIGHTS.map(|(_, calls)| calls).concat(), calls().collect::<Vec<_>>());
        listed.sort_unstable();
        all.sort_unstable();
        assert_eq!(listed, all);
    }

    #[test]
    fn the_docs_have_the_same_table() {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/users.md")).unwrap();
        for (role, calls) in RIGHTS {
            let begin = format!("| {} |", role.map_or("no user", UserRole::as_str));
            let row = page.lines().find(|line| line.starts_with(&begin)).expect(&begin);
            assert!(row.ends_with(&format!("| {} |", calls.join(", "))), "{row}");
        }
    }
}
