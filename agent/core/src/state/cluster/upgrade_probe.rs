//! A test-only table that belongs to the next, unreleased feature level. It records the agents that support that level.

use std::collections::BTreeMap;

use crate::command::Reply;
use crate::state::cluster::nodes::not_a_member;
use crate::state::{Refusal, State};
use crate::types::NodeId;

pub(in crate::state) type Greetings = BTreeMap<NodeId, String>;

impl State {
    pub(in crate::state) fn greet(&mut self, node: NodeId, words: &str) -> Result<Reply, Refusal> {
        if !self.nodes.contains_key(&node) {
            return Err(not_a_member(node));
        }
        self.greetings.insert(node, words.to_owned());
        self.dirty.greetings.insert(node);
        Ok(Reply::Done)
    }

    pub fn greetings(&self) -> &BTreeMap<NodeId, String> {
        &self.greetings
    }
}
