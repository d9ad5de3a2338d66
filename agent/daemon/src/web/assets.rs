//! The web UI's static files, which are embedded from `ui/`.
//!
//! `blixard web` forwards only `/` without a key, so each file has a URL of the form `./?file=NAME&v=VERSION`.

use std::borrow::Cow;
use std::io::Write as _;
use std::sync::{LazyLock, OnceLock};

use axum::response::{IntoResponse as _, Response};
use blixard_model::types::Hash;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderMap, header};

use super::json_lines::accepts_gzip;
use super::novnc;

pub(super) struct Asset {
    /// For a module, the specifier that imports it, without a leading `./`.
    pub name: &'static str,
    pub text: Cow<'static, str>,
    gzip: OnceLock<Vec<u8>>,
}

macro_rules! asset {
    ($name:literal) => {
        asset!($name, $name)
    };
    ($name:literal, $path:literal $(, $suffix:literal)?) => {
        Asset::new($name, Cow::Borrowed(concat!(include_str!(concat!("../../ui/", $path)) $(, $suffix)?)))
    };
}

/// The modules that the overview needs.
pub(super) static PRELOADED: [Asset; 12] = [
    asset!("cluster.js"),
    asset!("agent.js"),
    asset!("main.js"),
    asset!("preact", "vendor/preact/dist/preact.mjs"),
    asset!("preact/hooks", "vendor/preact/hooks/dist/hooks.mjs"),
    asset!("htm", "vendor/htm/dist/htm.mjs"),
    asset!("components.js"),
    asset!("format.js"),
    asset!("health.js"),
    asset!("map.js"),
    asset!("overview.js"),
    asset!("resource.js"),
];

pub(super) static ON_DEMAND: [Asset; 25] = [
    asset!("action-dialog.js"),
    asset!("action-requests.js"),
    asset!("actions.js"),
    asset!("busiest.js"),
    asset!("chart.js"),
    asset!("console.js"),
    asset!("console-frame.js"),
    asset!("console-input.js"),
    asset!("display.js"),
    asset!("events.js"),
    asset!("graphs.js"),
    asset!("host.js"),
    asset!("hosts.js"),
    asset!("instance.js"),
    asset!("instances.js"),
    asset!("jobs.js"),
    asset!("log.js"),
    asset!("recovery.js"),
    asset!("restore-points.js"),
    asset!("table.js"),
    asset!("tasks.js"),
    // uPlot's only minified build is a classic script.
    asset!("uplot", "vendor/uplot/dist/uPlot.iife.min.js", "\nexport default uPlot;"),
    asset!("xterm.css", "vendor/@xterm/xterm/css/xterm.css"),
    asset!("xterm.js", "vendor/@xterm/xterm/lib/xterm.js"),
    asset!("xterm-fit.js", "vendor/@xterm/addon-fit/lib/addon-fit.js"),
];

/// The parts of the two HTML documents.
pub(super) static PAGE_TEMPLATE: Asset = asset!("index.html");
pub(super) static CONSOLE_TEMPLATE: Asset = asset!("console-frame.html");
pub(super) static INLINE_SCRIPT: Asset = asset!("first-request.js");
pub(super) static ICON: Asset = asset!("icon.svg");
pub(super) static STYLES: [Asset; 2] = [asset!("vendor/uplot/dist/uPlot.min.css"), asset!("page.css")];

/// A hash of all files, so that a tab never combines the files of two releases.
pub(super) static VERSION: LazyLock<String> = LazyLock::new(|| {
    let all = served().chain(&STYLES).chain([&PAGE_TEMPLATE, &CONSOLE_TEMPLATE, &INLINE_SCRIPT, &ICON]);
    let texts = all.map(|asset| &*asset.text).chain(novnc::SOURCES.iter().map(|(_, text)| *text));
    let hashes: Vec<_> = texts.flat_map(|text| Hash::of(text.as_bytes()).to_bytes()).collect();
    Hash::of(&hashes).to_string().chars().take(16).collect()
});

/// Returns the files that are served as they are.
pub(super) fn served() -> impl Iterator<Item = &'static Asset> {
    PRELOADED.iter().chain(&ON_DEMAND)
}

/// Returns the URL of a file. It is relative, because a reverse proxy may serve the web UI below a path.
pub(super) fn url(name: &str) -> String {
    format!("./?file={name}&v={}", *VERSION)
}

impl Asset {
    pub const fn new(name: &'static str, text: Cow<'static, str>) -> Self {
        Self { name, text, gzip: OnceLock::new() }
    }

    /// Returns the file, compressed on first use if the client accepts that.
    pub fn response(&'static self, request: &HeaderMap) -> Response {
        let content_type = match self.name.rsplit_once('.') {
            Some((_, "html")) => "text/html; charset=utf-8",
            Some((_, "css")) => "text/css; charset=utf-8",
            _ => "text/javascript; charset=utf-8",
        };
        let headers = [(header::CONTENT_TYPE, content_type), (header::VARY, "accept-encoding")];
        if !accepts_gzip(request) {
            return (headers, self.text.as_bytes()).into_response();
        }
        let gzip = self.gzip.get_or_init(|| {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
            let written = encoder.write_all(self.text.as_bytes());
            written.and_then(|()| encoder.finish()).expect("writing to a Vec cannot fail")
        });
        (headers, [(header::CONTENT_ENCODING, "gzip")], gzip.as_slice()).into_response()
    }
}
