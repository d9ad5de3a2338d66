//! The identity of a request's caller. `auth` writes it into the request headers, so it reaches any host that the
//! request is forwarded to. Hosts trust each other's headers.

use std::fmt::Display;

use blixard_model::command::TraceParent;
use blixard_model::types::{NodeName, UserRole};
use http::{HeaderMap, HeaderValue};
use tonic::Status;

use super::scope::VmScope;
use crate::telemetry::traces;

const USER_HEADER: &str = "blixard-person";
const ROLE_HEADER: &str = "blixard-role";
const VMS_HEADER: &str = "blixard-vms";

tokio::task_local! {
    /// The caller of the current request; `None` for a host's own requests.
    static CALLER: Option<ApiCaller>;
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApiCaller {
    /// A user name, or a host account such as `root@alpha`.
    pub person: String,
    pub role: UserRole,
    pub scope: VmScope,
    pub trace: Option<TraceParent>,
}

impl ApiCaller {
    /// Returns the caller for a local account, named from `/etc/passwd` if possible. `sudo_user` is trusted only from
    /// root.
    pub(crate) fn from_account(uid: u32, host: &NodeName, sudo_user: Option<&str>) -> Self {
        let listed = || account_name(&std::fs::read_to_string("/etc/passwd").ok()?, uid);
        let name = match (uid, sudo_user) {
            (0, Some(name)) if is_plain(name) && name != "root" => format!("{name} as root"),
            (0, _) => "root".to_owned(),
            _ => listed().unwrap_or_else(|| uid.to_string()),
        };
        Self { person: format!("{name}@{host}"), role: UserRole::Admin, scope: VmScope::default(), trace: None }
    }

    /// Rejects a caller whose role is below `least`. If `least` is `None`, rejects every caller.
    pub(crate) fn require_role(&self, least: Option<UserRole>, wanted: impl Display) -> Result<(), Status> {
        let Self { person, role, .. } = self;
        match least {
            Some(least) if least <= *role => Ok(()),
            Some(least) => Err(Status::permission_denied(format!(
                "{wanted} requires the role {least}, but {person} has the role {role}; hint: contact an admin"
            ))),
            None => {
                Err(Status::permission_denied(format!("{wanted} is restricted to hosts, or is newer than this agent")))
            }
        }
    }

    /// Overwrites any identity headers sent by the client, and removes the password so that it is never forwarded.
    pub(crate) fn write(&self, headers: &mut HeaderMap) {
        let value = |text: &str| HeaderValue::from_str(text).expect("names contain only valid header characters");
        headers.remove(http::header::AUTHORIZATION);
        headers.insert(USER_HEADER, value(&self.person));
        headers.insert(ROLE_HEADER, HeaderValue::from_static(self.role.as_str()));
        headers.insert(VMS_HEADER, value(&self.scope.names().join(" ")));
        match self.trace {
            Some(trace) => headers.insert(traces::HEADER, value(&traces::header(trace))),
            None => headers.remove(traces::HEADER),
        };
    }

    pub(crate) fn read(headers: &HeaderMap) -> Option<Self> {
        let header = |name| headers.get(name)?.to_str().ok();
        let trace = header(traces::HEADER).and_then(traces::read_header);
        // An earlier release passes on a client's own header. An invalid one must not make the caller count as a host.
        let scope = VmScope::parse(header(VMS_HEADER).unwrap_or_default().split_whitespace()).unwrap_or_default();
        Some(Self { person: header(USER_HEADER)?.to_owned(), role: header(ROLE_HEADER)?.parse().ok()?, scope, trace })
    }

    /// Runs a future with [`Self::current`] set to `caller`.
    pub(crate) async fn serve<T>(caller: Option<Self>, future: impl Future<Output = T>) -> T {
        CALLER.scope(caller, future).await
    }

    pub(crate) fn current() -> Option<Self> {
        CALLER.try_with(Clone::clone).ok().flatten()
    }
}

pub(crate) fn account_name(passwd: &str, uid: u32) -> Option<String> {
    let line = passwd.lines().find(|line| line.split(':').nth(2).is_some_and(|id| id.parse() == Ok(uid)))?;
    line.split(':').next().filter(|name| is_plain(name)).map(str::to_owned)
}

/// Returns whether an account name is safe to use unescaped in a header and in an event.
fn is_plain(name: &str) -> bool {
    (1..=64).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn account_names_are_used_only_if_printable() {
        let passwd = "root:x:0:0::/root:/bin/sh\ndeploy:x:1000:1001::/:\nb\u{1b}d:x:1001:100::/:\n";
        assert_eq!([1000, 1001, 100].map(|uid| account_name(passwd, uid)), [Some("deploy".to_owned()), None, None]);
        let by_sudo = |name| ApiCaller::from_account(0, &"alpha".parse().unwrap(), Some(name)).person;
        assert_eq!(["deploy", "root", "a: drain b"].map(by_sudo), ["deploy as root@alpha", "root@alpha", "root@alpha"]);
    }
}
