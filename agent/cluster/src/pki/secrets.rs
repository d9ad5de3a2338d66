//! A host's cluster secrets: the current one and, during a rotation, the next one.
//!
//! Either secret is accepted as proof, and each opens the data sealed with it. A host that has both uses the newest one
//! that the peer also has. A joiner with the old secret can therefore be refused once the cluster's keys are sealed
//! with the next one.

use std::path::Path;

use blixard_model::types::SecretIds;

use super::{ClusterSecret, SecretError};

/// A host's one or two cluster secrets. A host may join with either; only sealed data distinguishes them.
#[derive(Debug, Clone)]
pub struct Secrets {
    current: ClusterSecret,
    next: Option<ClusterSecret>,
}

impl Secrets {
    /// Reads the secrets from their files. A next secret that equals the current one is ignored.
    ///
    /// # Errors
    /// As [`ClusterSecret::read`].
    pub fn read(current: &Path, next: Option<&Path>) -> Result<Self, SecretError> {
        let current = ClusterSecret::read(current)?;
        let next = next.map(ClusterSecret::read).transpose()?.filter(|next| next.id() != current.id());
        Ok(Self { current, next })
    }

    pub fn current(&self) -> &ClusterSecret {
        &self.current
    }

    pub fn next(&self) -> Option<&ClusterSecret> {
        self.next.as_ref()
    }

    pub fn ids(&self) -> SecretIds {
        SecretIds { current: self.current.id(), next: self.next().map(ClusterSecret::id) }
    }

    /// Returns the next secret, if any, and then the current one.
    pub fn newest_first(&self) -> impl Iterator<Item = &ClusterSecret> {
        self.next().into_iter().chain([&self.current])
    }

    /// Returns the newest secret that satisfies the predicate.
    pub fn find(&self, predicate: impl Fn(&ClusterSecret) -> bool) -> Option<&ClusterSecret> {
        self.newest_first().find(|secret| predicate(secret))
    }

    /// Opens data that was sealed for `purpose` with either secret.
    ///
    /// # Errors
    /// As [`ClusterSecret::open`].
    pub fn open(&self, purpose: &'static str, sealed: &[u8]) -> Result<Vec<u8>, SecretError> {
        match self.next().map(|next| next.open(purpose, sealed)) {
            None | Some(Err(SecretError::Other { .. })) => self.current.open(purpose, sealed),
            Some(opened) => opened,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::secret::tests::in_file;

    fn secrets(current: u8, next: Option<u8>) -> Secrets {
        let files = [Some(current), next].map(|byte| byte.map(|byte| in_file(&[byte; 32])));
        let [current, next] = files.each_ref().map(|file| file.as_ref().map(tempfile::NamedTempFile::path));
        Secrets::read(current.unwrap(), next).unwrap()
    }

    #[test]
    fn data_sealed_with_either_secret_opens_and_other_secrets_fail() {
        let both = secrets(1, Some(2));
        for sealed in [both.current().seal("a key", b"plain"), both.next().unwrap().seal("a key", b"plain")] {
            assert_eq!(both.open("a key", &sealed).unwrap(), b"plain");
            assert!(matches!(secrets(3, Some(4)).open("a key", &sealed), Err(SecretError::Other { .. })));
            let cut = &sealed[..sealed.len() - 1];
            assert!(matches!(both.open("a key", cut), Err(SecretError::Damaged { .. })));
        }
    }

    #[test]
    fn a_next_secret_equal_to_the_current_one_is_ignored() {
        assert_eq!(secrets(1, Some(1)).ids(), secrets(1, None).ids());
        let both = secrets(1, Some(2));
        assert_eq!(both.ids().next, Some(secrets(2, None).ids().current));
        let order: Vec<_> = both.newest_first().map(ClusterSecret::id).collect();
        assert_eq!(order, [both.ids().next.unwrap(), both.ids().current]);
    }

    #[test]
    fn an_unreadable_next_secret_is_reported_with_its_path() {
        let current = in_file(&[1; 32]);
        let error = Secrets::read(current.path(), Some(Path::new("/nowhere/next"))).unwrap_err().to_string();
        assert!(error.contains("/nowhere/next") && error.contains("cluster.next_secret_file"), "{error}");
        let short = in_file(&[1; 31]);
        assert!(matches!(Secrets::read(current.path(), Some(short.path())), Err(SecretError::Length { .. })));
    }
}
