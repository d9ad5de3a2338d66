//! Cluster users. A user is immutable: changing the role requires removing the user and issuing new credentials.

use std::collections::BTreeMap;

use blixard_model::command::{Reply, User};
use blixard_model::refusal::Refusal;
use blixard_model::types::{Hash, UserName};

use crate::state::State;

/// Maximum number of users. Every remote call scans them.
pub const MAX_USERS: usize = 1000;

/// The SHA-256 of a credential that a client presented.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CredentialHash {
    /// A certificate whose private key the client holds.
    Certificate(Hash),
    Password(Hash),
}

impl State {
    pub fn users(&self) -> &BTreeMap<UserName, User> {
        &self.users
    }

    /// Returns the user with this credential, even if it has expired.
    pub fn user_by_credential(&self, credential: CredentialHash) -> Option<(&UserName, &User)> {
        self.users.iter().find(|(_, user)| match credential {
            CredentialHash::Certificate(hash) => user.certificate.constant_time_eq(&hash),
            CredentialHash::Password(hash) => user.password.constant_time_eq(&hash),
        })
    }

    pub(in crate::state) fn add_user(&mut self, name: &UserName, user: &User, creator: &str) -> Result<Reply, Refusal> {
        if self.users.contains_key(name) {
            return Err(Refusal::UserExists { user: name.clone() });
        }
        if self.users.len() >= MAX_USERS {
            return Err(Refusal::TooManyUsers { max: MAX_USERS });
        }
        let credentials = [CredentialHash::Certificate(user.certificate), CredentialHash::Password(user.password)];
        if let Some((other, _)) = credentials.into_iter().find_map(|credential| self.user_by_credential(credential)) {
            return Err(Refusal::CredentialInUse { user: other.clone() });
        }
        self.users.insert(name.clone(), User { creator: creator.to_owned(), ..user.clone() });
        self.dirty.users.insert(name.clone());
        Ok(Reply::Done)
    }

    pub(in crate::state) fn remove_user(&mut self, name: &UserName) -> Result<Reply, Refusal> {
        if self.users.remove(name).is_none() {
            return Err(Refusal::UserNotFound { user: name.clone() });
        }
        self.dirty.users.insert(name.clone());
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::Command;
    use blixard_model::types::{Timestamp, UserRole};

    use super::*;
    use crate::state::tests::{Fixture, assert_refused};

    fn user(secret: &str) -> User {
        let certificate = Hash::of(secret.as_bytes());
        let password = Hash::of(format!("{secret}!").as_bytes());
        User {
            role: UserRole::Viewer,
            certificate,
            password,
            expires: Timestamp(9),
            vms: <_>::default(),
            creator: String::new(),
        }
    }

    fn add(fixture: &mut Fixture, name: &str, secret: &str) -> Reply {
        fixture.propose(Command::AddUser { name: name.parse().unwrap(), user: user(secret) })
    }

    #[test]
    fn a_user_is_identified_by_either_credential_until_removed() {
        let mut fixture = Fixture::of_nodes(1);
        assert_eq!(add(&mut fixture, "oncall", "one"), Reply::Done);
        assert_refused(&add(&mut fixture, "oncall", "two"), &["blixard user rm oncall"]);
        assert_refused(&add(&mut fixture, "wall", "one"), &["oncall has the same"]);
        let User { certificate, password, .. } = user("one");
        // A certificate is public, so it must not be accepted as a password.
        let credentials = [
            CredentialHash::Certificate(certificate),
            CredentialHash::Password(password),
            CredentialHash::Password(certificate),
        ];
        let known =
            |fixture: &Fixture| credentials.map(|credential| fixture.state.user_by_credential(credential).is_some());
        assert_eq!(known(&fixture), [true, true, false]);
        let remove = Command::RemoveUser { name: "oncall".parse().unwrap() };
        assert_eq!(fixture.propose(remove.clone()), Reply::Done);
        assert_refused(&fixture.propose(remove), &["there is no user oncall"]);
        assert_eq!(add(&mut fixture, "oncall", "two"), Reply::Done);
        assert_eq!(known(&fixture), [false; 3], "the name has come back, and its old secrets haven't");
    }

    #[test]
    fn users_have_a_limit() {
        let mut state = State::default();
        let mut add = |name: String| state.add_user(&name.parse().unwrap(), &user(&name), "").is_ok();
        assert!((0..MAX_USERS).all(|number| add(format!("u{number}"))));
        assert!(!add("more".to_owned()));
    }
}
