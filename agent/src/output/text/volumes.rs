//! The text of `blixard volume ls`.

use blixard_proto::api as proto;
use blixard_proto::state::VolumeState;

use super::{Style, or_dash};
use crate::output::table::{Cell, Colour, render};
use crate::output::volumes::set_aside;

pub fn volumes(reply: &proto::ListVolumesReply, style: Style) -> String {
    let directories = directories(&reply.volumes, style);
    if reply.saved_files.is_empty() {
        return directories;
    }
    format!("{directories}\n{}", saved_files(&reply.saved_files, style))
}

fn saved_files(archives: &[proto::SavedArchive], style: Style) -> String {
    let row = |archive: &proto::SavedArchive| -> Vec<Cell> {
        let colour = if archive.state == VolumeState::Used.to_string() { Colour::Good } else { Colour::Faint };
        let size = format!("{} KiB", archive.bytes.div_ceil(1024));
        vec![archive.instance.as_str().into(), Cell::new(&archive.state, colour), size.into()]
    };
    let rows: Vec<Vec<Cell>> = archives.iter().map(row).collect();
    render(&["SAVED FILES", "STATE", "SIZE"], &rows, style.coloured)
}

fn directories(volumes: &[proto::Volumes], style: Style) -> String {
    let row = |volumes: &proto::Volumes| -> Vec<Cell> {
        let colour = if volumes.state() == Some(VolumeState::Used) { Colour::Good } else { Colour::Faint };
        let size = (volumes.size_mib > 0).then(|| blixard_sys::amounts::size(volumes.size_mib.saturating_mul(1 << 20)));
        let set_aside = volumes.set_aside.as_ref().map(set_aside);
        vec![
            volumes.directory.as_str().into(),
            volumes.node.as_str().into(),
            Cell::new(&volumes.state, colour),
            style.since(volumes.backed_up).into(),
            or_dash(&size.unwrap_or_default()).into(),
            or_dash(&set_aside.unwrap_or_default()).into(),
        ]
    };
    let mut volumes: Vec<_> = volumes.iter().collect();
    volumes.sort_by_key(|volumes| &volumes.node);
    let rows: Vec<Vec<Cell>> = volumes.into_iter().map(row).collect();
    render(&["DIRECTORY", "HOST", "STATE", "LAST BACKUP", "SIZE", "SET ASIDE"], &rows, style.coloured)
}
