//! Quotes the start of a receiver's response, which may repeat the secrets of the request.
//!
//! A receiver may escape a secret for JSON, HTML or a URL. Each of these leaves letters and digits unchanged, so every
//! run of them is hidden by itself.

use blixard_model::untrusted::escape;
use data_encoding::BASE64;
use percent_encoding::percent_decode_str;

const MAX_BYTES: usize = 300;
/// Shorter runs occur in any text.
const MIN_RUN_BYTES: usize = 4;
/// A receiver may also shorten a secret, so any piece of this length is hidden. Shorter ones would hide ordinary words.
const PIECE_BYTES: usize = 8;

/// Returns the parts of a URL that may be secret, which are all but its scheme and its server.
pub fn secrets_of_url(url: &str) -> Vec<String> {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    let (authority, path) = address.split_at(address.find(['/', '?']).unwrap_or(address.len()));
    let login = authority.rsplit_once('@').map_or("", |(login, _)| login);
    let path = path.trim_end_matches('/');
    let [plain_path, plain_login] = [path, login].map(|part| percent_decode_str(part).decode_utf8_lossy().into_owned());
    let basic_credentials = BASE64.encode(plain_login.as_bytes());
    vec![path.to_owned(), plain_path, login.to_owned(), plain_login, basic_credentials]
}

/// Returns the start of `response` as one printable line, with `***` in place of any part of `secrets`.
pub fn excerpt(response: &str, secrets: &[String]) -> String {
    let runs = secrets.iter().flat_map(|secret| secret.split(|letter: char| !letter.is_ascii_alphanumeric()));
    let parts = runs.filter(|run| run.len() >= MIN_RUN_BYTES).chain(secrets.iter().map(String::as_str));
    let pieces =
        parts.filter(|part| !part.is_empty()).flat_map(|part| part.as_bytes().windows(part.len().min(PIECE_BYTES)));

    // Search before cutting, because the cut may fall within a secret.
    let mut is_secret = vec![false; response.len()];
    for piece in pieces {
        let windows = response.as_bytes().windows(piece.len()).take(MAX_BYTES).enumerate();
        for (at, _) in windows.filter(|(_, window)| window.eq_ignore_ascii_case(piece)) {
            is_secret[at..at + piece.len()].fill(true);
        }
    }

    let mut shown = String::new();
    for (at, letter) in response.char_indices() {
        if at >= MAX_BYTES {
            shown.push('…');
            break;
        }
        if !is_secret[at] {
            shown.push(letter);
        } else if !shown.ends_with("***") {
            shown.push_str("***");
        }
    }

    escape(&shown.split_whitespace().collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_hidden_however_the_receiver_repeats_it() {
        let secrets = secrets_of_url("https://user:pass%40word@example.org/bot1234:AAbb-CCdd/x?key=%73esame");
        for (response, expected) in [
            ("Cannot POST /bot1234:AAbb-CCdd/x?key=%73esame", "Cannot POST ***"),
            (r"\/bot1234%3AAAbb&#45;CCdd", r"\***%3A***&#45;***"),
            ("example.org: wrong key sesame", "example.org: wrong key ***"),
            ("no such bot1234:aabb-cc...", "no such ***..."),
            ("Basic dXNlcjpwYXNzQHdvcmQ= is pass@word", "Basic *** is ***"),
        ] {
            assert_eq!(excerpt(response, &secrets), expected);
        }
        let padding = "é".repeat(MAX_BYTES / 2 - 2);
        assert_eq!(excerpt(&format!("{padding}sesame"), &secrets), format!("{padding}***…"));
    }

    #[test]
    fn a_response_becomes_one_printable_line() {
        let secrets = secrets_of_url("http://example.org/");
        assert_eq!(excerpt("a/b\r\n  \u{1b}[2J\u{202e}\n", &secrets), r"a/b \u001b[2J\u202e");
    }
}
