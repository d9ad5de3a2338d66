//! Values held in memory in their encoded form.
//!
//! Every server holds the whole state in memory, which may include hundreds of thousands of VMs. Most VMs are written
//! once and rarely read. Their bytes are shared with the rows queued for the store, and queries that need only the
//! leading fields decode only those.

use std::marker::PhantomData;
use std::sync::Arc;

use blixard_model::format::{self, Unreadable};
use blixard_model::types::Level;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A value in its stored encoding, which uses a third of the memory of the decoded value. Every access decodes it.
#[derive(Clone, Debug)]
pub(super) struct Packed<T> {
    bytes: Arc<[u8]>,
    of: PhantomData<fn() -> T>,
}

impl<T: Serialize + DeserializeOwned> Packed<T> {
    pub(super) fn of(value: &T) -> Self {
        Self { bytes: format::encode_row(value).into(), of: PhantomData }
    }

    /// Wraps an encoded row after checking that it decodes.
    pub(super) fn from_row(bytes: &[u8]) -> Result<Self, Unreadable> {
        format::decode_row::<T>(bytes).map(|_| Self { bytes: bytes.into(), of: PhantomData })
    }

    pub(super) fn value(&self) -> T {
        format::decode_row(&self.bytes).expect("the row was encoded from this type or validated when loaded")
    }

    /// Decodes only the leading fields of the value.
    pub(super) fn header<'a, H: Deserialize<'a>>(&'a self) -> H {
        format::first_fields(&self.bytes).expect("a valid row starts with these fields")
    }

    /// Returns the oldest feature level that can encode the value.
    pub(super) fn level(&self) -> Level {
        format::level_of_row(&self.bytes)
    }

    pub(super) fn bytes(&self) -> Arc<[u8]> {
        self.bytes.clone()
    }
}

/// Equal values have equal encodings.
impl<T> PartialEq for Packed<T> {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}
impl<T> Eq for Packed<T> {}
