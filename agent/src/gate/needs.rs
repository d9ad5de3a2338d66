//! The things that VMs need, and that this host may lack.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use blixard_core::types::Need;

use super::account::{Ids, KVM};
use super::files::Account;

/// Those of the needs that this host meets, for VMs that run as this user.
pub fn met(needs: BTreeSet<Need>, account: &Account) -> BTreeSet<Need> {
    if needs.is_empty() { needs } else { met_by(needs, Ids::of(account, Some(KVM)).ok().as_ref()) }
}

fn met_by(needs: BTreeSet<Need>, user: Option<&Ids>) -> BTreeSet<Need> {
    let is_met = |need: &Need| match need {
        Need::Bridge(name) => is_bridge(name),
        Need::Link(name) => Path::new("/sys/class/net").join(name).join("ifindex").exists(),
        Need::File(path) => user.is_some_and(|user| may_read(user, Path::new(path))),
    };
    needs.into_iter().filter(is_met).collect()
}

/// Whether this host has a bridge of this name.
pub fn is_bridge(name: &str) -> bool {
    Path::new("/sys/class/net").join(name).join("bridge").exists()
}

/// Whether the file's mode lets this user read it. The agent can't try, as it becomes nobody else.
fn may_read(user: &Ids, path: &Path) -> bool {
    let Ok(file) = fs::metadata(path) else { return false };
    let shift = if file.uid() == user.uid {
        6
    } else if file.gid() == user.gid || user.groups.contains(&file.gid()) {
        3
    } else {
        0
    };
    file.is_file() && file.mode() >> shift & 4 != 0
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_file_counts_only_if_the_vms_may_read_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        fs::write(&path, "hunter2").unwrap();
        let owner = fs::metadata(&path).unwrap();
        let user = |uid, gid, groups: &[u32]| Ids { uid, gid, groups: groups.to_vec() };
        let of = |mode, user: &Ids| {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            !met_by([Need::File(path.display().to_string())].into(), Some(user)).is_empty()
        };
        let (same, member, other) = (user(owner.uid(), 7, &[]), user(7, 7, &[owner.gid()]), user(7, 7, &[]));
        assert_eq!([of(0o400, &same), of(0o400, &member), of(0o400, &other)], [true, false, false]);
        assert_eq!([of(0o040, &same), of(0o040, &member), of(0o040, &other)], [false, true, false]);
        assert_eq!([of(0o004, &same), of(0o004, &member), of(0o004, &other)], [false, false, true]);
        let missing =
            ["file:/nowhere/secret", "file:/tmp", "bridge:lo", "bridge:br-none"].map(|need| need.parse().unwrap());
        assert_eq!(met_by(missing.into(), Some(&same)), BTreeSet::new());
    }
}
