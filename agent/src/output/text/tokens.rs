//! The text of `blixard token ls`.

use blixard_proto::api as proto;
use blixard_proto::state::TokenState;
use blixard_sys::duration::age;

use super::{Style, or_dash};
use crate::output::table::{Cell, Colour, render};

pub fn tokens(reply: &proto::ListTokensReply, style: Style) -> String {
    let row = |token: &proto::Token| -> Vec<Cell> {
        let left = token.expires.saturating_sub(style.now);
        let (state, colour) = match token.state() {
            Some(TokenState::Unused) if left > 0 => (token.state.as_str(), Colour::Good),
            Some(TokenState::Unused) => ("expired", Colour::Faint),
            Some(TokenState::Used | TokenState::Revoked) | None => (token.state.as_str(), Colour::Faint),
        };
        let until = if left > 0 { age(left) } else { "-".to_owned() };
        vec![
            token.id.as_str().into(),
            Cell::new(state, colour),
            style.since(token.created).into(),
            until.into(),
            or_dash(&token.role).into(),
            or_dash(&token.node).into(),
            or_dash(&token.creator).into(),
        ]
    };
    let rows: Vec<Vec<Cell>> = reply.tokens.iter().map(row).collect();
    render(&["TOKEN", "STATE", "AGE", "EXPIRES IN", "ROLE", "HOST", "CREATED BY"], &rows, style.coloured)
}
