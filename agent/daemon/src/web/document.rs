//! The web UI as a single HTML document with inline CSS and scripts, built from the files in `ui/` on first use.
//! Fetching each file separately would take a browser longer than rendering 300 hosts.

use std::io::Write as _;
use std::sync::LazyLock;

use axum::response::{IntoResponse as _, Response};
use blixard_core::types::Hash;
use data_encoding::BASE64;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderMap, header};

use super::json_lines::accepts_gzip;

macro_rules! embed {
    ($($name:literal),*) => { concat!($(include_str!(concat!("../../ui/", $name))),*) };
}

/// The scripts, each after its imports. They are merged into one module, so top-level names must be unique.
const MODULES: &str = embed!(
    "dom.js",
    "agent.js",
    "cluster.js",
    "map.js",
    "overview.js",
    "tables.js",
    "actions.js",
    "terminal.js",
    "console.js",
    "log.js",
    "instance.js",
    "host.js",
    "main.js"
);

struct Page {
    html: String,
    gzip: Vec<u8>,
    /// The content security policy: it allows only the inline script and forbids parsing strings as markup.
    policy: String,
}

static PAGE: LazyLock<Page> = LazyLock::new(|| {
    // Browsers hash the text with LF line endings, whichever endings the checkout has.
    let [style, script] = [embed!("page.css"), &without_imports(MODULES)].map(|text| text.replace('\r', ""));
    let html = embed!("index.html")
        .replace("{icon}", &format!("data:image/svg+xml;base64,{}", BASE64.encode(embed!("icon.svg").as_bytes())))
        .replace("</style>", &format!("{style}</style>"))
        .replace("</script>", &format!("{script}</script>"));
    let [style, script] = [style, script].map(|text| BASE64.encode(&Hash::of(text.as_bytes()).to_bytes()));
    let policy = format!(
        "default-src 'none'; script-src 'sha256-{script}'; style-src 'sha256-{style}'; img-src data:; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    );
    let mut packer = GzEncoder::new(Vec::new(), Compression::default());
    let gzip = packer.write_all(html.as_bytes()).and_then(|()| packer.finish()).expect("writing to a Vec cannot fail");
    Page { html, gzip, policy }
});

fn without_imports(modules: &str) -> String {
    let mut parts = modules.split("\nimport {");
    let first = parts.next().into_iter();
    first.chain(parts.map(|part| part.split_once(';').expect("an import ends with a semicolon").1)).collect()
}

pub async fn page(request: HeaderMap) -> Response {
    let headers = [(header::CONTENT_TYPE, "text/html; charset=utf-8"), (header::CONTENT_SECURITY_POLICY, &PAGE.policy)];
    if accepts_gzip(&request) {
        (headers, [(header::CONTENT_ENCODING, "gzip")], PAGE.gzip.as_slice()).into_response()
    } else {
        (headers, PAGE.html.as_str()).into_response()
    }
}
