//! The person behind a call. The door writes that into the call's headers, so it is known to any host that the call is
//! passed on to: hosts believe each other.

use std::fmt::Display;

use blixard_core::command::TraceParent;
use blixard_core::types::{NodeName, UserRole};
use http::{HeaderMap, HeaderValue};
use tonic::Status;

use crate::telemetry::traces;

const PERSON: &str = "blixard-person";
const ROLE: &str = "blixard-role";

tokio::task_local! {
    /// The person whose call is being answered; nothing where a host asks by itself.
    static CALLER: Option<Caller>;
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Caller {
    /// A user, or an account of a host, such as `root@alpha`.
    pub person: String,
    pub role: UserRole,
    pub trace: Option<TraceParent>,
}

impl Caller {
    /// An account of this host, by its name where `/etc/passwd` has one. Only root is believed that somebody else
    /// has called it by sudo.
    pub(super) fn of_account(uid: u32, host: &NodeName, sudo_user: Option<&str>) -> Self {
        let listed = || account_name(&std::fs::read_to_string("/etc/passwd").ok()?, uid);
        let name = match (uid, sudo_user) {
            (0, Some(name)) if is_plain(name) && name != "root" => format!("{name} as root"),
            (0, _) => "root".to_owned(),
            _ => listed().unwrap_or_else(|| uid.to_string()),
        };
        Self { person: format!("{name}@{host}"), role: UserRole::Admin, trace: None }
    }

    /// Refuses a person with less than this role, and anybody where there is no role.
    pub(super) fn needs(&self, least: Option<UserRole>, wanted: impl Display) -> Result<(), Status> {
        let Self { person, role, .. } = self;
        match least {
            Some(least) if least <= *role => Ok(()),
            Some(least) => Err(Status::permission_denied(format!(
                "{person} has the role {role}, and {wanted} takes the role {least}: ask an admin"
            ))),
            None => Err(Status::permission_denied(format!("{wanted} is for hosts only, or is newer than this agent"))),
        }
    }

    /// Replaces all that the caller has said about itself. A password goes no further than the door.
    pub(super) fn write(&self, headers: &mut HeaderMap) {
        let value = |text: &str| HeaderValue::from_str(text).expect("names are plain");
        headers.remove(http::header::AUTHORIZATION);
        headers.insert(PERSON, value(&self.person));
        headers.insert(ROLE, HeaderValue::from_static(self.role.as_str()));
        match self.trace {
            Some(trace) => headers.insert(traces::HEADER, value(&traces::header(trace))),
            None => headers.remove(traces::HEADER),
        };
    }

    pub(super) fn read(headers: &HeaderMap) -> Option<Self> {
        let header = |name| headers.get(name)?.to_str().ok();
        let trace = header(traces::HEADER).and_then(traces::read_header);
        Some(Self { person: header(PERSON)?.to_owned(), role: header(ROLE)?.parse().ok()?, trace })
    }

    /// Works out an answer, during which [`Self::current`] is this caller.
    pub(super) async fn serve<T>(caller: Option<Self>, answer: impl Future<Output = T>) -> T {
        CALLER.scope(caller, answer).await
    }

    pub(super) fn current() -> Option<Self> {
        CALLER.try_with(Clone::clone).ok().flatten()
    }
}

fn account_name(passwd: &str, uid: u32) -> Option<String> {
    let line = passwd.lines().find(|line| line.split(':').nth(2).is_some_and(|id| id.parse() == Ok(uid)))?;
    line.split(':').next().filter(|name| is_plain(name)).map(str::to_owned)
}

/// Whether an account's name can stand in a header and in a line of the events as it is.
fn is_plain(name: &str) -> bool {
    (1..=64).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_is_named_only_by_plain_text() {
        let passwd = "root:x:0:0::/root:/bin/sh\ndeploy:x:1000:1001::/:\nb\u{1b}d:x:1001:100::/:\n";
        assert_eq!([1000, 1001, 100].map(|uid| account_name(passwd, uid)), [Some("deploy".to_owned()), None, None]);
        let by_sudo = |name| Caller::of_account(0, &"alpha".parse().unwrap(), Some(name)).person;
        assert_eq!(["deploy", "root", "a: drain b"].map(by_sudo), ["deploy as root@alpha", "root@alpha", "root@alpha"]);
    }
}
