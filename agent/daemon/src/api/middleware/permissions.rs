//! Role permissions beyond the table of RPCs in `blixard_proto::rpc`. The web UI and the CLI have no rules of their own.

use blixard_model::types::UserRole::{self, Admin};
use blixard_proto::rpc::Rpc;

use super::scope::VmScope;

/// The minimum role for abandoning volumes through any RPC.
pub const ABANDON_VOLUMES: UserRole = Admin;

/// The minimum role for a volume job that does more than list backups or snapshots.
pub const WORK_ON_VOLUMES: UserRole = Admin;

/// The minimum role for requesting more than this many recent log lines, which the agent may have to buffer.
pub const MANY_LINES: (UserRole, u32) = (Admin, 10_000);

/// Returns the RPCs that a user may call, ordered by minimum role and name.
pub fn allowed_rpcs(role: UserRole, scope: &VmScope) -> Vec<&'static str> {
    let roles = UserRole::ALL.into_iter().filter(|least| *least <= role);
    let names = roles.flat_map(|least| rpcs_requiring(Some(least)));
    names.filter(|name| Rpc::from_name(name).is_some_and(|rpc| scope.may_call(rpc))).collect()
}

/// Returns the sorted names of the RPCs whose minimum role is `least`.
fn rpcs_requiring(least: Option<UserRole>) -> Vec<&'static str> {
    let mut names: Vec<_> = Rpc::ALL.iter().filter(|rpc| rpc.policy().role == least).map(|rpc| rpc.name()).collect();
    names.sort_unstable();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_docs_have_the_same_table() {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/manual/users.md")).unwrap();
        for role in UserRole::ALL.map(Some).into_iter().chain([None]) {
            let begin = format!("| {} |", role.map_or("no user", UserRole::as_str));
            let row = page.lines().find(|line| line.starts_with(&begin)).expect(&begin);
            assert!(row.ends_with(&format!("| {} |", rpcs_requiring(role).join(", "))), "{row}");
        }
    }
}
