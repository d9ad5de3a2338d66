//! User management and lookup.

use blixard_cluster::server::now;
use blixard_core::state::CredentialHash;
use blixard_model::command::{Command, User};
use blixard_model::limits;
use blixard_model::types::{Timestamp, UserName, UserRole};
use blixard_proto::api as proto;
use tonic::Status;

use crate::api::{ApiCaller, ApiService, check_size, parse};

const UNKNOWN_PASSWORD: &str = "no user of this cluster has this password: it is wrong or no longer valid; hint: copy it \
                                from the file that `blixard user add` created";
const UNKNOWN_CERTIFICATE: &str = "no user of this cluster has this certificate: the user was removed or never \
                                   existed; hint: an admin can add a user with `blixard user add`";

impl ApiService {
    pub(crate) async fn create_user(&self, request: proto::AddUserRequest) -> Result<proto::AddUserReply, Status> {
        let proto::User { name, role, expires, vms, .. } = request.limited_user.or(request.user).unwrap_or_default();
        check_size(limits::USER_VMS, "vms", vms.len())?;
        let vms = vms.iter().map(|vm| parse(vm)).collect::<Result<_, _>>()?;
        let certificate = parse(&request.certificate)?;
        let password = parse(&request.password)?;
        let user = User {
            role: parse(&role)?,
            certificate,
            password,
            expires: Timestamp(expires),
            vms,
            creator: String::new(),
        };
        if user.role == UserRole::Admin && !user.vms.is_empty() {
            return Err(Status::invalid_argument(
                "an admin cannot be limited to VMs, because an admin can add users and declare VMs; hint: choose the \
                 role operator or viewer",
            ));
        }
        self.change(Command::AddUser { name: parse(&name)?, user }).await?;
        Ok(proto::AddUserReply {})
    }

    pub(crate) async fn delete_user(&self, name: &str) -> Result<proto::RemoveUserReply, Status> {
        let name = parse(name)?;
        self.change(Command::RemoveUser { name }).await?;
        Ok(proto::RemoveUserReply {})
    }

    pub(crate) async fn users(&self, request: proto::ListUsersRequest) -> Result<proto::ListUsersReply, Status> {
        self.await_fresh(request.freshness()).await?;
        self.read(|state, _| proto::ListUsersReply {
            users: state.users().iter().map(|(name, user)| user_view(name, user)).collect(),
        })
    }

    pub(crate) fn describe_caller(&self) -> Result<proto::WhoAmIReply, Status> {
        let caller = ApiCaller::current().ok_or_else(|| Status::failed_precondition("the caller is a host"))?;
        self.read(|state, raft_status| {
            let stored = caller.person.parse::<UserName>().ok().and_then(|name| state.users().get(&name));
            let user = proto::User {
                role: caller.role.to_string(),
                expires: stored.map_or(0, |user| user.expires.0),
                vms: caller.scope.names(),
                creator: stored.map_or_default(|user| user.creator.clone()),
                name: caller.person,
            };
            proto::WhoAmIReply { user: Some(user), host: state.name_of(raft_status.node) }
        })
    }

    pub(crate) async fn find_user(&self, request: proto::IdentifyRequest) -> Result<proto::User, Status> {
        let hash = parse(&request.hash)?;
        let (proof, unknown) = if request.is_password {
            (CredentialHash::Password(hash), UNKNOWN_PASSWORD)
        } else {
            (CredentialHash::Certificate(hash), UNKNOWN_CERTIFICATE)
        };
        self.await_fresh(request.freshness()).await?;
        match self.read(|state, _| state.user_by_credential(proof).map(|(name, user)| user_view(name, user)))? {
            Some(user) if !user.vms.is_empty() && !request.enforces_limits => Err(Status::unauthenticated(format!(
                "the user {} is limited to some VMs, which this host's agent is too old to enforce; hint: use another host",
                user.name
            ))),
            Some(user) if user.expires > now().0 => Ok(user),
            Some(proto::User { name, role, .. }) => Err(Status::unauthenticated(format!(
                "the user {name} has expired; hint: an admin must run `blixard user rm {name}`, then `blixard user \
                 add {name} --role {role}`"
            ))),
            None => Err(Status::unauthenticated(unknown)),
        }
    }
}

fn user_view(name: &UserName, user: &User) -> proto::User {
    let vms = user.vms.iter().map(ToString::to_string).collect();
    proto::User {
        name: name.to_string(),
        role: user.role.to_string(),
        expires: user.expires.0,
        vms,
        creator: user.creator.clone(),
    }
}
