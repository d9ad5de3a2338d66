//! `blixard volume extract`: copies one image out of a backup or snapshot, without a cluster.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use blixard_host::backup::targets::directory::extract::{self, Extracted};
use blixard_sys::amounts::size;
use clap::Args;
use serde_json::json;

use super::meter::with_meter;
use crate::error::{CliError, CliResult};
use crate::options::OutputFormat;

#[derive(Args, Debug)]
pub struct ExtractArgs {
    /// Image in the directory of a backup or snapshot
    image: PathBuf,
    /// File to create; it must not exist
    file: PathBuf,
    #[command(flatten)]
    output: OutputFormat,
}

pub async fn extract(ExtractArgs { image, file, output }: ExtractArgs) -> CliResult {
    let target = file.clone();
    let extracted = with_meter(move |progress| extract::extract(&image, &target, progress)).await;
    let extracted = extracted.map_err(CliError::Extract)?;
    if extracted.is_intact() && !extracted.has_checksum {
        eprintln!("warning: the image has no checksum, so its data was not checked");
    }

    let _ = output.print_result(&describe(&extracted, &file), || {
        let ranges = extracted.damaged.iter().map(|range| json!({ "start": range.start, "end": range.end }));
        let doubt = extracted.doubt.map(|doubt| doubt.to_string());
        json!({ "sizeBytes": extracted.bytes, "damaged": ranges.collect::<Vec<_>>(), "doubt": doubt })
    })?;
    Ok(if extracted.is_intact() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn describe(extracted: &Extracted, file: &Path) -> String {
    let mut text = format!("extracted {} to {}", size(extracted.bytes), file.display());
    if extracted.is_intact() {
        return text;
    }

    text.push_str(", but the backup is damaged");
    for range in &extracted.damaged {
        _ = write!(text, "\n  bytes {} to {} are wrong or missing", range.start, range.end - 1);
    }
    if let Some(doubt) = extracted.doubt {
        _ = write!(text, "\n  {doubt}");
    }
    text + "\nhint: repair the file with fsck; see docs/manual/backups.md#salvage-a-damaged-backup"
}
