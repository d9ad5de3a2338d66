//! Fuzzes the tokeniser for the scripts of runners.

// It needs only the standard library, so compiling its file here spares the fuzzer a build of `blixard-host`.
#[path = "../../../host/src/runner/tokeniser.rs"]
pub mod tokeniser;

use tokeniser::{MAX_DEPTH, possible_commands, tokenise};

/// Random bytes seldom form syntax, so each case is also read as a sequence of these.
const PARTS: [&str; 24] = [
    " ", " ", "\n", ";", "'", "\"", "\\", "`", "$", "$(", ")", "${", "}", "<", ">&", "#", "=", "2", "é", "a", "exec ",
    "-a ", "sh ", "trap ",
];

/// Tokenises the bytes as they are, and as a choice of parts.
///
/// # Panics
/// Panics if an invariant is violated.
pub fn run(bytes: &[u8]) {
    check(&String::from_utf8_lossy(bytes));
    check(&bytes.iter().map(|byte| PARTS[usize::from(*byte) % PARTS.len()]).collect::<String>());
}

fn check(text: &str) {
    // The launcher inserts arguments after a program, so its span must be exactly that word.
    for command in tokenise(text).commands {
        let Some(program) = command.words.first() else { continue };
        let alone = tokenise(&format!("a {}", &text[command.program_span]));
        assert_eq!(alone.commands[0].words, ["a", program], "{text:?}");
    }

    let quoted = format!("a '{}'", text.replace('\'', r"'\''"));
    assert_eq!(tokenise(&quoted).commands[0].words, ["a", text]);

    // Each level may prepend a word to a text of two characters.
    let words: usize = possible_commands(text).map(|command| command.words.len()).sum();
    assert!(words <= 2 * (MAX_DEPTH + 1) * text.len(), "{text:?}");
}
