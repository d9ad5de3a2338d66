//! Parses a cloud-config as strictly as cloud-init's Python parser does.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use super::Defect;

/// The parser's time grows with the square of the nesting.
const MAX_BRACKETS: usize = 4096;

pub fn defect(text: &str) -> Option<Defect> {
    // Unlike our parser, cloud-init's accepts a tab only in comments, quotes and block scalars, and no unquoted question
    // mark between brackets. Each replacement is a syntax error in the same places.
    let text = text.replace('\t', ": @").replace('?', "?{").replace("?{ ", "? ");
    if text.matches(['[', '{']).count() > MAX_BRACKETS {
        return None;
    }
    match serde_norway::from_str(&text) {
        Ok(None | Some(Node::Mapping)) => None,
        Ok(Some(Node::Scalar | Node::Sequence)) => Some(Defect::NotMapping),
        Err(error) => Some(Defect::InvalidYaml { line: error.location().map(|at| at.line()) }),
    }
}

/// Any YAML without a local tag, as in `!secret`, and without a collection as a key, as in `{{ name }}`. Keys may repeat.
#[derive(PartialEq, Eq)]
enum Node {
    Scalar,
    Sequence,
    Mapping,
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

macro_rules! scalars {
    ($($method:ident($($value:ty)?)),*) => {$(
        fn $method<E>(self $(, _: $value)?) -> Result<Node, E> {
            Ok(Node::Scalar)
        }
    )*};
}

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    scalars!(visit_unit(), visit_bool(bool), visit_str(&str), visit_f64(f64));
    scalars!(visit_i64(i64), visit_u64(u64), visit_i128(i128), visit_u128(u128));

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value without a tag")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Node, A::Error> {
        while items.next_element::<Node>()?.is_some() {}
        Ok(Node::Sequence)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Node, A::Error> {
        while let Some((key, _)) = entries.next_entry::<Node, Node>()? {
            if key != Node::Scalar {
                return Err(Error::custom("a key is a collection"));
            }
        }
        Ok(Node::Mapping)
    }
}
