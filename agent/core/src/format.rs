//! The encoding of all that is kept or sent between agents: log entries, rows, a worker's assignment, and the bytes
//! over which a manifest's hash is taken.
//!
//! **Each value is written as the oldest level writes it that can express it.** So servers of different releases hold
//! equal bytes, which `CheckState` compares. A manifest keeps its hash, by which the cluster recognises it. A level
//! that rises rewrites nothing. Bytes of a later level than the first one say their level: an agent that is too old for
//! them knows that, and says so.
//!
//! ```text
//!   entry:  level │ postcard            row:  postcard                              of the first level
//!                                             0x80 + level │ 0 │ postcard           of a later one
//! ```
//!
//! A row's mark is a number with more bytes than it needs. Postcard never writes such a number, and each row of the
//! first level begins with a number or a truth value.
//!
//! Each addition names its level in one place, and never changes once an agent with that [`Level::NEWEST`] is released:
//!
//! | to add | declare its level by |
//! | --- | --- |
//! | a field of anything that is kept | `#[serde(default, with = "format::since_2")]`: older levels leave it out, as it is its type's default there |
//! | a command | its line in [`Command::since`](crate::command::Command::since), which the compiler asks for |
//! | a table | its line in [`Table::since`](crate::state::Table::since), likewise |
//! | a variant of any other enum | nothing: it goes to the end, and `apply` writes it from its level on |
//!
//! The level is an attribute of the field. A copy of the struct for each level would need a copy of all that contain
//! it, and a VM is in four kinds of rows and two of entries. Postcard writes fields by position, so the bytes of a
//! released level never change; `core/tests/format` holds them.
//!
//! The feature `next-level` builds an agent with one field, one command and one table of a level that isn't there yet.
//! Scenarios upgrade to it, and its `cfg`s mark each place that has to know of an addition.

use std::cell::Cell;
use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::NEWER;
use crate::types::{Check, Level, Need};

/// Set in the first byte of a row of a later level than the first.
const LATER: u8 = 0x80;
const _: () = assert!(Level::NEWEST.0 < LATER as u64, "a level has seven bits");

/// The reason why bytes can't be read as a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unreadable {
    #[error("it is of feature level {0}, and this agent understands {newest} at most: {NEWER}", newest = Level::NEWEST)]
    Newer(Level),
    #[error("no feature level that this agent understands can read it: it is damaged, or was {NEWER}")]
    Damaged,
}

/// A log entry's bytes. `since` is the level from which the command may be used; a field in it may need a later one.
pub fn entry<T: Serialize>(value: &T, since: Level) -> Vec<u8> {
    encode(value, since.max(Level::OLDEST), |level| vec![byte(level)])
}

/// The value that a log entry's bytes are.
///
/// # Errors
/// See [`Unreadable`].
pub fn read_entry<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Unreadable> {
    let (&level, body) = bytes.split_first().ok_or(Unreadable::Damaged)?;
    decode(Level(level.into()), body)
}

/// The level of a log entry.
pub fn level_of_entry(bytes: &[u8]) -> Level {
    bytes.first().map_or(Level::OLDEST, |level| Level((*level).into()))
}

/// A row's bytes, or those of anything else that is compared, kept or sent by itself.
pub fn row<T: Serialize>(value: &T) -> Vec<u8> {
    encode(value, Level::OLDEST, |level| if level == Level::OLDEST { Vec::new() } else { vec![LATER | byte(level), 0] })
}

/// The value that a row's bytes are.
///
/// # Errors
/// See [`Unreadable`].
pub fn read_row<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Unreadable> {
    let (level, body) = split(bytes);
    decode(level, body)
}

/// The first fields of a row's value, without the rest; none of them is of a later level than the first.
pub fn first_fields<'a, T: Deserialize<'a>>(row: &'a [u8]) -> Option<T> {
    postcard::take_from_bytes(split(row).1).ok().map(|(fields, _)| fields)
}

/// The oldest level that can express a value.
pub fn level_of<T: Serialize>(value: &T) -> Level {
    level_of_row(&row(value))
}

/// The level of a row.
pub fn level_of_row(row: &[u8]) -> Level {
    split(row).0
}

fn split(row: &[u8]) -> (Level, &[u8]) {
    match row {
        [mark, 0, body @ ..] if *mark > LATER | byte(Level::OLDEST) => (Level((mark & !LATER).into()), body),
        _ => (Level::OLDEST, row),
    }
}

fn byte(level: Level) -> u8 {
    u8::try_from(level.0).expect("levels are counted one by one")
}

fn encode<T: Serialize>(value: &T, since: Level, mark: impl Fn(Level) -> Vec<u8>) -> Vec<u8> {
    let write = |level| {
        let (bytes, needs) = at(level, || postcard::to_extend(value, mark(level)));
        (bytes.expect("nothing that is kept has a part that postcard refuses"), needs)
    };
    let (bytes, needs) = write(since);
    if needs > since { write(needs).0 } else { bytes }
}

fn decode<T: DeserializeOwned>(level: Level, body: &[u8]) -> Result<T, Unreadable> {
    if level > Level::NEWEST {
        return Err(Unreadable::Newer(level));
    }
    if level < Level::OLDEST {
        return Err(Unreadable::Damaged);
    }
    match at(level, || postcard::take_from_bytes(body)).0 {
        Ok((value, [])) => Ok(value),
        _ => Err(Unreadable::Damaged),
    }
}

/// One value on its way from or to bytes.
#[derive(Clone, Copy)]
struct Pass {
    level: Level,
    /// The oldest level that has room for all fields that were met so far.
    needs: Level,
}

thread_local! {
    /// The value that this thread reads or writes. serde hands a field's own functions nothing but the field, so the
    /// level lies here for as long as the one call takes.
    static PASS: Cell<Option<Pass>> = const { Cell::new(None) };
}

fn at<T>(level: Level, call: impl FnOnce() -> T) -> (T, Level) {
    let outer = PASS.replace(Some(Pass { level, needs: Level::OLDEST }));
    let result = call();
    let pass = PASS.replace(outer).expect("it was put there, and nobody takes it away");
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
    let pass = PASS.get().ok_or_else(|| serde::ser::Error::custom("only `format` writes what has a level"))?;
    if pass.level >= since {
        return value.serialize(to);
    }
    if *value != T::default() {
        PASS.set(Some(Pass { needs: pass.needs.max(since), ..pass }));
    }
    // Takes no byte.
    to.serialize_unit()
}

fn deserialize_since<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(
    since: Level,
    from: D,
) -> Result<T, D::Error> {
    if from.is_human_readable() {
        return T::deserialize(from);
    }
    let pass = PASS.get().ok_or_else(|| serde::de::Error::custom("only `format` reads what has a level"))?;
    if pass.level >= since { T::deserialize(from) } else { Ok(T::default()) }
}

/// The functions that `#[serde(with = "…")]` names for a field that came with a level.
macro_rules! since {
    ($name:ident, $level:literal) => {
        pub mod $name {
            use super::{Deserialize, Deserializer, Level, Serialize, Serializer};

            /// # Errors
            /// The serializer's.
            pub fn serialize<T, S>(value: &T, to: S) -> Result<S::Ok, S::Error>
            where
                T: Serialize + Default + PartialEq,
                S: Serializer,
            {
                super::serialize_since(Level($level), value, to)
            }

            /// # Errors
            /// The deserializer's.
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
#[cfg(feature = "next-level")]
since!(since_8, 8);

/// The value of a field that accepts more at later levels than at the level that introduced it.
pub trait Grown {
    /// The level that knows this value.
    fn since(&self) -> Level;
}

impl Grown for Option<Check> {
    /// Level 3 knows only checks that name the guest's address.
    fn since(&self) -> Level {
        Level(if self.as_ref().is_none_or(|check| check.ip.is_some()) { 3 } else { 4 })
    }
}

/// Returns the oldest level that can parse all of these needs.
fn level_of_needs<'a>(needs: impl IntoIterator<Item = &'a Need>) -> Level {
    Level(if needs.into_iter().any(|need| matches!(need, Need::Link(_))) { 7 } else { 5 })
}

impl Grown for Vec<Need> {
    fn since(&self) -> Level {
        level_of_needs(self)
    }
}

impl Grown for BTreeSet<Need> {
    fn since(&self) -> Level {
        level_of_needs(self)
    }
}

/// The functions for a field whose value has [`Grown`].
macro_rules! grown_since {
    ($name:ident, $since:ident) => {
        pub mod $name {
            pub use super::$since::deserialize;
            use super::{Grown, Serialize, Serializer};

            /// # Errors
            /// The serializer's.
            pub fn serialize<T, S>(value: &T, to: S) -> Result<S::Ok, S::Error>
            where
                T: Grown + Serialize + Default + PartialEq,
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
