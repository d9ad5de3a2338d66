//! The number of columns that text may fill.
//!
//! Text is fitted to the terminal, or to `COLUMNS` if that is set. A pipe or file gets one line per record, for `grep`.

use std::os::fd::AsFd;
use std::sync::OnceLock;

use rustix::termios::tcgetwinsize;

use super::format::TextLayout;

pub const UNLIMITED: usize = usize::MAX / 2;

static LAYOUT: OnceLock<TextLayout> = OnceLock::new();

/// Enables fitting for this process, unless `layout` is the wide one.
pub fn install(layout: TextLayout) {
    LAYOUT.get_or_init(|| layout);
}

pub fn stdout() -> usize {
    of(std::io::stdout())
}

pub fn stderr() -> usize {
    of(std::io::stderr())
}

fn of(stream: impl AsFd) -> usize {
    if LAYOUT.get() != Some(&TextLayout::Default) {
        return UNLIMITED;
    }
    let requested = std::env::var("COLUMNS").ok().and_then(|columns| columns.parse::<u16>().ok());
    let columns = requested.or_else(|| Some(tcgetwinsize(stream).ok()?.ws_col));
    columns.filter(|columns| *columns > 0).map_or(UNLIMITED, usize::from)
}
