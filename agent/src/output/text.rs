//! Renders API replies as text. Rendering is pure, given a [`Style`].

mod explain;
mod instances;
mod manifests;
mod nodes;
mod tasks;
mod tokens;
mod volumes;

use blixard_sys::duration::age;
use blixard_sys::wall_clock::now;
pub use explain::explained;
pub use instances::{instance_table, instances, vm};
pub use manifests::{manifests, plan};
pub use nodes::{node, node_table, nodes};
pub use tasks::tasks;
pub use tokens::tokens;
pub use volumes::volumes;

use super::table::wants_colour;

/// The inputs to rendering other than the reply.
#[derive(Clone, Copy)]
pub struct Style {
    /// Unix time in milliseconds.
    pub now: u64,
    pub coloured: bool,
}

impl Style {
    pub(super) fn since(self, since: u64) -> String {
        if since == 0 { "-".to_owned() } else { age(self.now.saturating_sub(since)) }
    }
}

fn or_dash(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

pub fn current_style() -> Style {
    Style { now: now(), coloured: wants_colour() }
}
