//! Resolves user and group names to ids, and drops privileges to them.
//!
//! Only `/etc/passwd` and `/etc/group` are read, so that a name service outage cannot block a start.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::{fs, io};

use rustix::fs::{AtFlags, CWD, Gid, Uid};

use crate::run_dir::Account;

/// The group that may open `/dev/kvm`. VMs and microVM tasks join it if it exists on the host.
pub const KVM_GROUP: &str = "kvm";

/// The numeric ids of an account on this host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AccountIds {
    pub uid: u32,
    pub gid: u32,
    /// The supplementary groups: those that list the user as a member, and the extra group if one was requested.
    pub groups: Vec<u32>,
}

/// An error resolving or switching to an account.
#[derive(Debug, thiserror::Error)]
pub enum AccountError {
    #[error("cannot read {path}")]
    Read { path: &'static str, source: io::Error },
    #[error("cannot run as user {user:?}: no such user in /etc/passwd\nhint: declare the user, or set vms.user")]
    NoUser { user: String },
    #[error("cannot run as user {user:?}: root is not allowed")]
    Root { user: String },
    #[error("cannot run as group {group:?}: no such group in /etc/group\nhint: declare the group, or set vms.group")]
    NoGroup { group: String },
    #[error("cannot switch to uid {uid} and gid {gid}\nhint: check that this process runs as root")]
    Drop { uid: u32, gid: u32, source: io::Error },
}

impl AccountIds {
    /// Looks up an account in `/etc/passwd` and `/etc/group`. Adds `extra_group` if that group exists.
    ///
    /// # Errors
    /// A file is unreadable, the user or group does not exist, or the user is root.
    pub fn lookup(account: &Account, extra_group: Option<&str>) -> Result<Self, AccountError> {
        let text = |path: &'static str| {
            fs::read_to_string(Path::new(path)).map_err(|source| AccountError::Read { path, source })
        };
        resolve(account, extra_group, &text("/etc/passwd")?, &text("/etc/group")?)
    }

    /// Returns the account with one more group.
    #[must_use]
    pub fn with_group(&self, gid: u32) -> Self {
        Self { groups: [&self.groups[..], &[gid]].concat(), ..self.clone() }
    }

    /// Creates a directory owned by the account. A missing parent is created with mode 0711 and stays owned by root.
    ///
    /// # Errors
    /// Any file system error.
    pub fn make_dir(&self, path: &Path) -> io::Result<()> {
        let parent = path.parent().unwrap_or(Path::new("/"));
        if !parent.exists() {
            fs::create_dir_all(parent)?;
            fs::set_permissions(parent, fs::Permissions::from_mode(0o711))?;
        }
        if !path.exists() {
            fs::create_dir(path)?;
            fs::set_permissions(path, fs::Permissions::from_mode(0o750))?;
        }
        self.chown(path)
    }

    /// Changes the owner of `path` to the account, without following a symlink.
    ///
    /// # Errors
    /// Any file system error.
    pub fn chown(&self, path: &Path) -> io::Result<()> {
        let owner = (Some(Uid::from_raw(self.uid)), Some(Gid::from_raw(self.gid)));
        Ok(rustix::fs::chownat(CWD, path, owner.0, owner.1, AtFlags::SYMLINK_NOFOLLOW)?)
    }

    /// Switches to the account's groups and keeps the uid. The process must be single-threaded, because the kernel
    /// changes only the calling thread.
    ///
    /// # Errors
    /// [`AccountError::Drop`]. Privileges may then be partly dropped, so the process must exit.
    pub fn join_groups(&self) -> Result<(), AccountError> {
        let groups: Vec<Gid> = self.groups.iter().map(|id| Gid::from_raw(*id)).collect();
        rustix::thread::set_thread_groups(&groups)
            .and_then(|()| rustix::thread::set_thread_gid(Gid::from_raw(self.gid)))
            .map_err(|error| self.drop_error(error))
    }

    /// Switches to the account's user and groups. Its capabilities are no longer effective, and no program inherits them.
    /// They stay permitted only so that the thread can still enter a [view](crate::confinement).
    ///
    /// # Errors
    /// As for [`Self::join_groups`].
    pub fn drop_privileges(&self) -> Result<(), AccountError> {
        self.join_groups()?;
        rustix::thread::set_keep_capabilities(true)
            .and_then(|()| rustix::thread::set_thread_uid(Uid::from_raw(self.uid)))
            .map_err(|error| self.drop_error(error))
    }

    /// Runs `action` with the account's effective uid, on the calling thread only. Call [`Self::join_groups`] first.
    ///
    /// # Errors
    /// [`AccountError::Drop`].
    pub fn with_user<T>(&self, action: impl FnOnce() -> T) -> Result<T, AccountError> {
        let switch = |uid: Uid| rustix::thread::set_thread_res_uid(Uid::ROOT, uid, Uid::ROOT);
        switch(Uid::from_raw(self.uid)).map_err(|error| self.drop_error(error))?;
        let result = action();
        switch(Uid::ROOT).map(|()| result).map_err(|error| self.drop_error(error))
    }

    /// Runs `action` on a thread that has the account's user and groups, and no effective capabilities.
    ///
    /// # Errors
    /// [`AccountError::Drop`].
    pub fn run_as<T: Send>(&self, action: impl FnOnce() -> T + Send) -> Result<T, AccountError> {
        let run = || {
            if rustix::process::geteuid().as_raw() != self.uid {
                self.drop_privileges()?;
            }
            Ok(action())
        };
        std::thread::scope(|scope| scope.spawn(run).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    }

    fn drop_error(&self, error: rustix::io::Errno) -> AccountError {
        AccountError::Drop { uid: self.uid, gid: self.gid, source: error.into() }
    }
}

fn resolve(
    account: &Account,
    extra_group: Option<&str>,
    passwd: &str,
    group: &str,
) -> Result<AccountIds, AccountError> {
    // name:password:uid:gid:…
    let uid = passwd
        .lines()
        .map(|line| line.split(':').collect::<Vec<_>>())
        .find(|fields| fields[0] == account.user && fields.len() > 2)
        .and_then(|fields| fields[2].parse().ok())
        .ok_or_else(|| AccountError::NoUser { user: account.user.clone() })?;
    if uid == 0 {
        return Err(AccountError::Root { user: account.user.clone() });
    }
    // name:password:gid:member,member
    let mut gid = None;
    let mut groups = Vec::new();
    for fields in group.lines().map(|line| line.split(':').collect::<Vec<_>>()) {
        let [name, _, id, members] = fields[..] else { continue };
        let Ok(id) = id.parse::<u32>() else { continue };
        if name == account.group {
            gid = Some(id);
        }
        if Some(name) == extra_group || members.split(',').any(|member| member == account.user) {
            groups.push(id);
        }
    }
    let gid = gid.ok_or_else(|| AccountError::NoGroup { group: account.group.clone() })?;
    Ok(AccountIds { uid, gid, groups })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\n\nbroken\nblixard-vm:x:990:980::/var/empty:/bin/false\n";
    const GROUP: &str = "root:x:0:\nkvm:x:104:other\nblixard:x:980:\nvideo:x:44:blixard-vm,other\nrender:x:45:other\n";

    fn account(user: &str, group: &str) -> Account {
        Account { user: user.to_owned(), group: group.to_owned() }
    }

    #[test]
    fn an_account_has_its_member_groups_and_the_extra_group() {
        let of = |extra_group| resolve(&account("blixard-vm", "blixard"), extra_group, PASSWD, GROUP).unwrap();
        assert_eq!(of(Some(KVM_GROUP)), AccountIds { uid: 990, gid: 980, groups: vec![104, 44] });
        assert_eq!(of(None).groups, [44]);
        assert_eq!(of(Some("nowhere")).groups, [44]);
    }

    #[test]
    fn unknown_names_and_root_are_refused() {
        for (user, group, word) in [("web", "kvm", "web"), ("blixard-vm", "web", "web"), ("root", "kvm", "root")] {
            let error = resolve(&account(user, group), None, PASSWD, GROUP).unwrap_err();
            assert!(error.to_string().contains(word), "{error}");
        }
    }
}
