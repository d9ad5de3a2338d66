//! One file of the repository, with the views of its text that rules need.

/// Folders that contain only test code.
const TEST_FOLDERS: &[&str] = &["tests", "benches", "examples", "testkit", "fuzz", "history"];

/// A text file, with its path from the root of the repository.
pub struct Source {
    pub path: String,
    pub text: String,
    /// The text of a Rust file with blanks for comments and what is in quotes; of another file all of it.
    pub code: String,
    /// The text with blanks for all but plain comments, those that aren't documentation.
    pub comments: String,
    /// From which line on the code is compiled for tests only; a file's own tests come last in it.
    tests_from: Option<usize>,
}

impl Source {
    pub fn new(path: impl Into<String>, text: impl Into<String>) -> Self {
        let path = path.into();
        let text = text.into();
        let (code, comments) = match path.rsplit_once('.') {
            Some((_, "rs")) => split_rust(&text),
            Some((_, "py" | "nix")) => (text.clone(), text.lines().map(hash_comment).collect::<Vec<_>>().join("\n")),
            _ => (text.clone(), String::new()),
        };
        let of_tests = path.ends_with("tests.rs") || path.split('/').any(|part| TEST_FOLDERS.contains(&part));
        let mut source = Self { path, text, code, comments, tests_from: of_tests.then_some(0) };
        if source.has_extension("rs") {
            let begin = numbered(&source.code).find(|(_, line)| line.trim() == "#[cfg(test)]");
            source.tests_from = source.tests_from.or(begin.map(|(line, _)| line));
        }
        source
    }

    /// Returns whether the path ends with these components.
    pub fn is(&self, suffix: &str) -> bool {
        std::path::Path::new(&self.path).ends_with(suffix)
    }

    pub fn has_extension(&self, wanted: &str) -> bool {
        self.path.rsplit_once('.').is_some_and(|(_, extension)| extension == wanted)
    }

    /// A finding in a line, as a rule reports it: `agent/src/node.rs:12: what`.
    pub fn at(&self, line: usize, what: impl std::fmt::Display) -> String {
        format!("{}:{line}: {what}", self.path)
    }

    pub fn is_test(&self, line: usize) -> bool {
        self.tests_from.is_some_and(|from| from <= line)
    }

    /// The rest of the path in this folder; none if it is elsewhere.
    pub fn below(&self, folder: &str) -> Option<&str> {
        self.path.strip_prefix(folder)
    }

    /// The tokens of the code with their lines: words, `::`, and single characters.
    pub fn tokens(&self) -> Vec<(usize, &str)> {
        let mut tokens = Vec::new();
        for (number, line) in numbered(&self.code) {
            let mut rest = line.trim_start();
            while let Some(first) = rest.chars().next() {
                let is_word = |c: char| c.is_alphanumeric() || c == '_';
                let length = match first {
                    _ if is_word(first) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
                    ':' if rest.starts_with("::") => 2,
                    _ => first.len_utf8(),
                };
                tokens.push((number, &rest[..length]));
                rest = rest[length..].trim_start();
            }
        }
        tokens
    }

    /// Returns the plain string literals of a Rust file as written, each with its line and the text before it.
    pub fn literals(&self) -> Vec<(usize, &str, &str)> {
        let mut literals = Vec::new();
        let mut at = 0;
        let mut line = 1;
        while at < self.text.len() {
            let (before, rest) = self.text.split_at(at);
            let piece = &rest[..lexeme(rest, before.chars().next_back().unwrap_or(' ')).0];
            let literal = piece.strip_prefix('"').and_then(|piece| piece.strip_suffix('"'));
            literals.extend(literal.map(|literal| (line, before, literal)));
            at += piece.len();
            line += piece.matches('\n').count();
        }
        literals
    }
}

/// Lines, counted from 1.
pub fn numbered(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.lines().enumerate().map(|(index, line)| (index + 1, line))
}

/// Code with blanks for comments and what is in quotes; plain comments with blanks for all else.
fn split_rust(text: &str) -> (String, String) {
    let mut code = String::with_capacity(text.len());
    let mut comments = String::with_capacity(text.len());
    let mut rest = text;
    while !rest.is_empty() {
        let before = code.chars().next_back().unwrap_or(' ');
        let (length, is_code, is_comment) = lexeme(rest, before);
        for c in rest[..length].chars() {
            let blank = if c == '\n' { '\n' } else { ' ' };
            code.push(if is_code { c } else { blank });
            comments.push(if is_comment { c } else { blank });
        }
        rest = &rest[length..];
    }
    (code, comments)
}

/// How long the next piece is, whether it is code, and whether it is a plain comment.
fn lexeme(rest: &str, before: char) -> (usize, bool, bool) {
    let is_doc = rest.starts_with("///") || rest.starts_with("//!");
    let starts_word = !before.is_alphanumeric() && before != '_';
    if rest.starts_with("//") {
        return (rest.find('\n').unwrap_or(rest.len()), false, !is_doc);
    }
    if rest.starts_with("/*") {
        return (rest.find("*/").map_or(rest.len(), |end| end + 2), false, true);
    }
    if starts_word
        && let Some(raw) = rest.trim_prefix('b').strip_prefix('r')
        && let Some((hashes, _)) = raw.split_once('"')
        && hashes.chars().all(|c| c == '#')
    {
        let begin = rest.find('"').expect("the text was split at a quote") + 1;
        let end = format!("\"{hashes}");
        return (rest[begin..].find(&end).map_or(rest.len(), |at| begin + at + end.len()), false, false);
    }
    match rest.as_bytes()[0] {
        b'"' => (quoted(rest, '"'), false, false),
        // A lifetime has no quote behind it.
        b'\'' if rest[1..].starts_with('\\') || rest[1..].chars().nth(1) == Some('\'') => {
            (quoted(rest, '\''), false, false)
        }
        _ => (rest.chars().next().map_or(1, char::len_utf8), true, false),
    }
}

/// The length of what begins with a quote, up to the same that isn't escaped.
fn quoted(rest: &str, quote: char) -> usize {
    let mut escaped = false;
    for (at, c) in rest.char_indices().skip(1) {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            _ if c == quote => return at + c.len_utf8(),
            _ => {}
        }
    }
    rest.len()
}

/// The comment of a Python or Nix line that has nothing else, as `// …`.
fn hash_comment(line: &str) -> String {
    line.trim_start().strip_prefix('#').map_or(String::new(), |comment| format!("//{comment}"))
}

#[test]
fn what_is_in_quotes_or_comments_is_not_code() {
    let source = Source::new(
        "a.rs",
        "let a = \"x\\\" // no\"; // why: b\n/* c */ let d = '\"'; let e: &'static str = r#\"f \" g\"#; /// doc\n",
    );
    let words: Vec<_> = source.tokens().into_iter().map(|(_, token)| token).filter(|token| token.len() > 2).collect();
    assert_eq!(words, ["let", "let", "let", "static", "str"]);
    assert_eq!(source.comments.split_whitespace().collect::<Vec<_>>(), ["//", "why:", "b", "/*", "c", "*/"]);
}
