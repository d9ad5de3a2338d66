//! The encoding of everything that agents store or exchange: log entries, rows, a worker's assignment, and the input of
//! a manifest's hash.
//!
//! **Each value is encoded at the oldest feature level that can express it.** So servers of different releases store
//! identical bytes, which `CheckState` compares. A manifest keeps its hash, which identifies it in the cluster. Raising
//! the level rewrites nothing. Encodings above level 1 state their level, so an agent that is too old can detect and
//! report that.
//!
//! ```text
//!   entry:  level │ postcard            row:  postcard                              level 1
//!                                             0x80 + level │ 0 │ postcard           later levels
//! ```
//!
//! A row's level marker is an overlong varint. Postcard never writes one, and every level 1 row starts with an integer
//! or a boolean.
//!
//! Each addition declares its level in one place, and is frozen once an agent with that [`Level::NEWEST`] is released:
//!
//! | to add | declare its level by |
//! | --- | --- |
//! | a stored field | `#[serde(default, with = "format::since_2")]`: older levels omit it and use the default |
//! | a command | its arm in [`Command::since`](crate::command::Command::since), which the compiler requires |
//! | a table | its arm in `Table::since` of `blixard-core`, likewise |
//! | a refusal | its `MinLevel`: see [`refusal`](crate::refusal) |
//! | a variant of any other enum | nothing: append it, and let `apply` write it only from its level on |
//!
//! The level is an attribute of the field. A copy of a struct per level would require copies of all types that contain
//! it, and a VM appears in four kinds of rows and two kinds of entries. Postcard encodes fields by position, so the
//! bytes of a released level never change; `core/tests/format` pins them.
//!
//! The `next-level` feature builds an agent with one field, one command and one table of an unreleased level. Test
//! scenarios upgrade to that agent, and the feature's `cfg`s mark every place that an addition must touch.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::convert::Infallible;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::NEWER_AGENT_HINT;
use crate::types::{HealthCheck, Level, Need};

/// The error of `postcard::from_bytes`.
pub type DecodeError = postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>;

/// The level from which `apply` stores refusals, manifest differences and task abort reasons as values instead of text.
pub const VALUES_SINCE: Level = Level(7);

/// The oldest level of a field that may be inside another field with a level of its own.
const NESTED_FIELDS_SINCE: Level = Level(7);

/// Set in the first byte of a row above level 1.
const LEVEL_MARKER: u8 = 0x80;
const _: () = assert!(Level::NEWEST.0 < LEVEL_MARKER as u64, "a level has seven bits");

/// Why bytes cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unreadable {
    #[error(
        "the data has feature level {0}, but this agent supports at most {newest}: it was {NEWER_AGENT_HINT}",
        newest = Level::NEWEST
    )]
    Newer(Level),
    #[error("the data is not valid at any supported feature level: it is corrupt, or was {NEWER_AGENT_HINT}")]
    Damaged,
}

/// Encodes a log entry. `since` is the level that introduced the command; a field may require a later one.
pub fn encode_entry<T: Serialize>(value: &T, since: Level) -> Vec<u8> {
    encode(value, since.max(Level::OLDEST), |level| vec![byte(level)])
}

/// Decodes a log entry.
///
/// # Errors
/// See [`Unreadable`].
pub fn decode_entry<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Unreadable> {
    let (&level, body) = bytes.split_first().ok_or(Unreadable::Damaged)?;
    decode(Level(level.into()), body)
}

/// Returns the level of an encoded log entry.
pub fn level_of_entry(bytes: &[u8]) -> Level {
    bytes.first().map_or(Level::OLDEST, |level| Level((*level).into()))
}

/// Encodes a row, or any other value that is compared, stored or sent on its own.
pub fn encode_row<T: Serialize>(value: &T) -> Vec<u8> {
    encode(
        value,
        Level::OLDEST,
        |level| if level == Level::OLDEST { Vec::new() } else { vec![LEVEL_MARKER | byte(level), 0] },
    )
}

/// Decodes a row.
///
/// # Errors
/// See [`Unreadable`].
pub fn decode_row<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Unreadable> {
    let (level, body) = split(bytes);
    decode(level, body)
}

/// Decodes only the leading fields of a row. All of them must be level 1 fields.
pub fn first_fields<'a, T: Deserialize<'a>>(row: &'a [u8]) -> Option<T> {
    postcard::take_from_bytes(split(row).1).ok().map(|(fields, _)| fields)
}

/// Returns the oldest level that can express `value`.
pub fn level_of<T: Serialize>(value: &T) -> Level {
    level_of_row(&encode_row(value))
}

/// Returns the level of an encoded row.
pub fn level_of_row(row: &[u8]) -> Level {
    split(row).0
}

fn split(row: &[u8]) -> (Level, &[u8]) {
    match row {
        [mark, 0, body @ ..] if *mark > LEVEL_MARKER | byte(Level::OLDEST) => {
            (Level((mark & !LEVEL_MARKER).into()), body)
        }
        _ => (Level::OLDEST, row),
    }
}

fn byte(level: Level) -> u8 {
    u8::try_from(level.0).expect("feature levels fit in a byte")
}

fn encode<T: Serialize>(value: &T, since: Level, mark: impl Fn(Level) -> Vec<u8>) -> Vec<u8> {
    let write = |level| {
        let mut bytes = mark(level);
        let (written, needs) = with_level(level, || postcard::to_extend(value, &mut bytes));
        written.expect("postcard can encode every stored type");
        (bytes, needs)
    };
    let (bytes, needs) = write(since);
    if needs <= since {
        return bytes;
    }
    // A field that the first pass omitted may contain a later one. Agents up to level 6 make only two passes.
    match write(needs) {
        (_, nested) if nested > needs && nested >= NESTED_FIELDS_SINCE => encode(value, nested, mark),
        (bytes, _) => bytes,
    }
}

fn decode<T: DeserializeOwned>(level: Level, body: &[u8]) -> Result<T, Unreadable> {
    if level > Level::NEWEST {
        return Err(Unreadable::Newer(level));
    }
    if level < Level::OLDEST {
        return Err(Unreadable::Damaged);
    }
    match with_level(level, || postcard::take_from_bytes(body)).0 {
        Ok((value, [])) => Ok(value),
        _ => Err(Unreadable::Damaged),
    }
}

/// The context of one encode or decode call.
#[derive(Clone, Copy)]
struct CodecContext {
    level: Level,
    /// The oldest level that can express all fields visited so far.
    needs: Level,
}

thread_local! {
    /// The context of this thread's current encode or decode call. Serde passes no context to a field's `with`
    /// functions, so the level is kept here for the duration of the call.
    static CONTEXT: Cell<Option<CodecContext>> = const { Cell::new(None) };
}

fn with_level<T>(level: Level, call: impl FnOnce() -> T) -> (T, Level) {
    let outer = CONTEXT.replace(Some(CodecContext { level, needs: Level::OLDEST }));
    let result = call();
    let pass = CONTEXT.replace(outer).expect("the context was set above, and nested calls restore it");
    (result, pass.needs)
}

fn serialize_since<T: Serialize + Default + PartialEq, S: Serializer>(
    since: Level,
    value: &T,
    to: S,
) -> Result<S::Ok, S::Error> {
    if to.is_human_readable() {
        return value.serialize(to);
    }
    let pass = CONTEXT
        .get()
        .ok_or_else(|| serde::ser::Error::custom("values with a feature level are encoded only through `format`"))?;
    if pass.level >= since {
        return value.serialize(to);
    }
    if *value != T::default() {
        CONTEXT.set(Some(CodecContext { needs: pass.needs.max(since), ..pass }));
    }
    // A unit encodes to zero bytes.
    to.serialize_unit()
}

fn deserialize_since<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(
    since: Level,
    from: D,
) -> Result<T, D::Error> {
    if from.is_human_readable() {
        return T::deserialize(from);
    }
    let pass = CONTEXT
        .get()
        .ok_or_else(|| serde::de::Error::custom("values with a feature level are decoded only through `format`"))?;
    if pass.level >= since { T::deserialize(from) } else { Ok(T::default()) }
}

/// Defines a `#[serde(with = "…")]` module for fields introduced at a level.
macro_rules! since {
    ($name:ident, $level:literal) => {
        pub mod $name {
            use super::{Deserialize, Deserializer, Level, Serialize, Serializer};

            /// # Errors
            /// Returns the serializer's error.
            pub fn serialize<T, S>(value: &T, to: S) -> Result<S::Ok, S::Error>
            where
                T: Serialize + Default + PartialEq,
                S: Serializer,
            {
                super::serialize_since(Level($level), value, to)
            }

            /// # Errors
            /// Returns the deserializer's error.
            pub fn deserialize<'de, T, D>(from: D) -> Result<T, D::Error>
            where
                T: Deserialize<'de> + Default,
                D: Deserializer<'de>,
            {
                super::deserialize_since(Level($level), from)
            }
        }
    };
}

since!(since_2, 2);
since!(since_3, 3);
since!(since_4, 4);
since!(since_5, 5);
since!(since_6, 6);
since!(since_7, 7);
since!(since_8, 8);
since!(since_9, 9);
since!(since_10, 10);
since!(since_11, 11);
since!(since_12, 12);
#[cfg(feature = "next-level")]
since!(since_13, 13);

/// Returns whether JSON omits a field, for `skip_serializing_if`. A released program that refuses unknown fields can
/// then still read every value that does not use the field.
pub fn is_default_in_json<T: Default + PartialEq>(value: &T) -> bool {
    CONTEXT.get().is_none() && *value == T::default()
}

/// A field value whose required level depends on the value, because later levels extended the field's range.
pub trait MinLevel {
    /// Returns the oldest level that can express this value.
    fn since(&self) -> Level;
}

/// Serializes the content of an enum variant, and marks the enclosing row or entry with the level that it requires.
/// An older agent then reports the row as too new instead of damaged.
///
/// # Errors
/// Returns the serializer's error.
pub fn serialize_with_min_level<T: MinLevel + Serialize, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
    if let Some(pass) = CONTEXT.get() {
        CONTEXT.set(Some(CodecContext { needs: pass.needs.max(value.since()), ..pass }));
    }
    value.serialize(to)
}

impl<T: MinLevel> MinLevel for Box<T> {
    fn since(&self) -> Level {
        T::since(self)
    }
}

impl MinLevel for Option<HealthCheck> {
    /// Level 3 supports only checks that name the guest's address.
    fn since(&self) -> Level {
        Level(if self.as_ref().is_none_or(|check| check.ip.is_some()) { 3 } else { 4 })
    }
}

/// Returns the oldest level that can parse all of these needs.
fn level_of_needs<'a>(needs: impl IntoIterator<Item = &'a Need>) -> Level {
    let level = |need: &Need| match need {
        Need::Bridge(_) | Need::File(_) => 5,
        Need::Link(_) | Need::Mount(_) | Need::Reset => 7,
        Need::Directory(_) => 8,
        Need::Network(_) | Need::Usb(_) => 9,
    };
    Level(needs.into_iter().map(level).max().unwrap_or(5))
}

impl MinLevel for Vec<Need> {
    fn since(&self) -> Level {
        level_of_needs(self)
    }
}

impl MinLevel for BTreeSet<Need> {
    fn since(&self) -> Level {
        level_of_needs(self)
    }
}

/// Defines a `#[serde(with = "…")]` module for fields that implement [`MinLevel`].
macro_rules! grown_since {
    ($name:ident, $since:ident) => {
        pub mod $name {
            pub use super::$since::deserialize;
            use super::{MinLevel, Serialize, Serializer};

            /// # Errors
            /// Returns the serializer's error.
            pub fn serialize<T, S>(value: &T, to: S) -> Result<S::Ok, S::Error>
            where
                T: MinLevel + Serialize + Default + PartialEq,
                S: Serializer,
            {
                super::serialize_since(value.since(), value, to)
            }
        }
    };
}

grown_since!(grown_since_3, since_3);
grown_since!(grown_since_5, since_5);

#[cfg(test)]
mod tests;
