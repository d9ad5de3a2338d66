//! The modules of noVNC, which has no bundled build.
//!
//! They import each other by relative paths, which would not resolve against the URLs of [`super::assets`]. The paths are
//! therefore replaced when the modules are first served. An import map would instead make the first page larger.

use std::sync::LazyLock;

use super::assets::{Asset, url};

/// The name of the module that the web UI imports.
pub(super) const ENTRY: &str = "novnc/core/rfb.js";

macro_rules! modules {
    ($($path:literal)*) => {
        &[$((concat!("novnc/", $path), include_str!(concat!("../../ui/vendor/@novnc/novnc/", $path))),)*]
    };
}

/// The name and the unmodified text of each module.
pub(super) static SOURCES: &[(&str, &str)] = modules! {
    "core/base64.js" "core/crypto/aes.js" "core/crypto/bigint.js" "core/crypto/crypto.js" "core/crypto/des.js"
    "core/crypto/dh.js" "core/crypto/md5.js" "core/crypto/rsa.js" "core/decoders/copyrect.js" "core/decoders/h264.js"
    "core/decoders/hextile.js" "core/decoders/jpeg.js" "core/decoders/raw.js" "core/decoders/rre.js"
    "core/decoders/tight.js" "core/decoders/tightpng.js" "core/decoders/zlib.js" "core/decoders/zrle.js"
    "core/deflator.js" "core/display.js" "core/encodings.js" "core/inflator.js" "core/input/domkeytable.js"
    "core/input/fixedkeys.js" "core/input/gesturehandler.js" "core/input/keyboard.js" "core/input/keysym.js"
    "core/input/keysymdef.js" "core/input/util.js" "core/input/vkeys.js" "core/input/xtscancodes.js" "core/ra2.js"
    "core/rfb.js" "core/util/browser.js" "core/util/cursor.js" "core/util/element.js" "core/util/events.js"
    "core/util/eventtarget.js" "core/util/int.js" "core/util/logging.js" "core/util/strings.js" "core/websock.js"
    "vendor/pako/lib/utils/common.js" "vendor/pako/lib/zlib/adler32.js" "vendor/pako/lib/zlib/crc32.js"
    "vendor/pako/lib/zlib/deflate.js" "vendor/pako/lib/zlib/inffast.js" "vendor/pako/lib/zlib/inflate.js"
    "vendor/pako/lib/zlib/inftrees.js" "vendor/pako/lib/zlib/messages.js" "vendor/pako/lib/zlib/trees.js"
    "vendor/pako/lib/zlib/zstream.js"
};

pub(super) static MODULES: LazyLock<Vec<Asset>> =
    LazyLock::new(|| SOURCES.iter().map(|(name, text)| Asset::new(name, with_urls(name, text).into())).collect());

fn with_urls(name: &str, text: &str) -> String {
    let mut result = text.to_owned();
    for path in imports(text) {
        let url = url(&resolve(name, path));
        for quote in ['"', '\''] {
            result = result.replace(&format!("{quote}{path}{quote}"), &format!("\"{url}\""));
        }
    }
    result
}

/// Returns the relative paths that a module imports.
fn imports(text: &str) -> impl Iterator<Item = &str> {
    let quoted = text.split(" from ").skip(1).filter_map(|rest| rest.trim_start().strip_prefix(['"', '\'']));
    quoted.filter_map(|rest| rest.split(['"', '\'']).next()).filter(|path| path.starts_with('.'))
}

/// Returns the name of the module that `importer` refers to as `path`.
fn resolve(importer: &str, path: &str) -> String {
    let mut parts: Vec<_> = importer.split('/').collect();
    parts.pop();
    for part in path.split('/').filter(|part| *part != ".") {
        if part == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn exactly_the_imported_modules_are_listed() {
        let imported = SOURCES.iter().flat_map(|(name, text)| imports(text).map(|path| resolve(name, path)));
        let needed: BTreeSet<_> = imported.chain([ENTRY.to_owned()]).collect();
        assert_eq!(needed, SOURCES.iter().map(|(name, _)| (*name).to_owned()).collect());
    }
}
