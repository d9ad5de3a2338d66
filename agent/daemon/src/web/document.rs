//! The route `/`: the web UI's two HTML documents with their content security policies, and its static files.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::extract::Query;
use axum::response::{IntoResponse as _, Response};
use blixard_model::types::Hash;
use data_encoding::BASE64;
use http::{HeaderMap, StatusCode, header};
use serde::Deserialize;
use serde_json::json;

use super::assets::{self, Asset, VERSION, url};
use super::novnc;

const CONSOLE_NAME: &str = "console-frame.html";
/// Both policies allow nothing by default, and forbid parsing strings as markup.
const BASE_POLICY: &str = "default-src 'none'; base-uri 'none'; form-action 'none'; require-trusted-types-for 'script'";

struct Document {
    html: Asset,
    policy: String,
}

static PAGE: LazyLock<Document> = LazyLock::new(|| {
    // Browsers hash the text with LF line endings, whichever endings the checkout has.
    let style: String = assets::STYLES.iter().map(|asset| asset.text.replace('\r', "")).collect();
    let script = assets::INLINE_SCRIPT.text.replace('\r', "");
    let names = assets::served().map(|asset| asset.name).chain([CONSOLE_NAME]);
    let mut imports: BTreeMap<_, _> = names.map(|name| (specifier(name), url(name))).collect();
    imports.insert("@novnc/novnc".to_owned(), url(novnc::ENTRY));
    let import_map = json!({ "imports": imports }).to_string();
    let preloads =
        assets::PRELOADED.each_ref().map(|asset| format!(r#"<link rel="modulepreload" href="{}">"#, url(asset.name)));
    let head = format!(
        r#"<script>{script}</script><script type="importmap">{import_map}</script>{}<style>{style}</style>"#,
        preloads.concat()
    );
    let html = assets::PAGE_TEMPLATE
        .text
        .replace("{version}", &VERSION)
        .replace("{icon}", &format!("data:image/svg+xml;base64,{}", BASE64.encode(assets::ICON.text.as_bytes())))
        .replace("<!-- {head} -->", &head);
    let policy = format!(
        "{BASE_POLICY}; script-src 'self' {} {}; style-src {}; img-src data:; connect-src 'self'; \
         frame-src 'self'; frame-ancestors 'none'",
        hash_source(&script),
        hash_source(&import_map),
        hash_source(&style)
    );
    Document { html: Asset::new("index.html", html.into()), policy }
});

/// xterm.js needs inline styles, so it runs in a sandbox that can neither make requests nor read the user's key.
static CONSOLE: LazyLock<Document> = LazyLock::new(|| Document {
    html: Asset::new(CONSOLE_NAME, assets::CONSOLE_TEMPLATE.text.replace("{version}", &VERSION).into()),
    policy: format!(
        "{BASE_POLICY}; script-src 'self'; style-src 'self' 'unsafe-inline'; frame-ancestors 'self'; \
         sandbox allow-scripts"
    ),
});

/// Returns the key of a file in the import map: a relative path, or the name of a package.
fn specifier(name: &str) -> String {
    if name.contains('.') { format!("./{name}") } else { name.to_owned() }
}

fn hash_source(text: &str) -> String {
    format!("'sha256-{}'", BASE64.encode(&Hash::of(text.as_bytes()).to_bytes()))
}

impl Document {
    fn response(&'static self, request: &HeaderMap) -> Response {
        ([(header::CONTENT_SECURITY_POLICY, &self.policy)], self.html.response(request)).into_response()
    }
}

#[derive(Deserialize)]
pub(super) struct DocumentSelection {
    file: Option<String>,
    #[serde(rename = "v")]
    version: Option<String>,
}

/// Responds with the selected file, or with the main page.
pub(super) async fn serve(
    Query(DocumentSelection { file, version }): Query<DocumentSelection>,
    request: HeaderMap,
) -> Response {
    let Some(name) = file else { return PAGE.response(&request) };
    if version.as_ref() != Some(&*VERSION) {
        return (StatusCode::GONE, "the agent has another version of the web UI; reload the page").into_response();
    }
    if name == CONSOLE_NAME {
        return CONSOLE.response(&request);
    }
    let is_named = |asset: &&Asset| asset.name == name;
    match assets::served().find(is_named).or_else(|| novnc::MODULES.iter().find(is_named)) {
        Some(asset) => {
            ([(header::CACHE_CONTROL, "max-age=31536000, immutable")], asset.response(&request)).into_response()
        }
        None => (StatusCode::NOT_FOUND, "the web UI has no such file").into_response(),
    }
}
