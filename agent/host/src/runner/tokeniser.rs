//! The tokeniser for the scripts of runners, which splits shell text into simple commands.
//!
//! It expands nothing, and accepts any text. It reads the lines of a here-document as commands, and ignores quotes when it
//! looks for the end of a substitution. A full parser would refuse a script for syntax that it does not know.
//!
//! Scripts are untrusted, so it reads each character once, without recursion, and stops after [`MAX_TOKENS`].

use std::collections::BTreeSet;
use std::iter::from_fn;
use std::mem::take;
use std::ops::Range;

/// The most words and computations that are read from one text. It limits the memory that a script of 16 MiB needs.
pub const MAX_TOKENS: usize = 500_000;
/// How deeply scripts within scripts are followed.
pub const MAX_DEPTH: usize = 4;
/// Stands in a word for the value of a variable or of a command. No argument can contain it.
pub const EXPANSION: char = '\0';
pub const SHELLS: [&str; 3] = ["bash", "dash", "sh"];
/// The words that may precede a program.
const RESERVED_WORDS: [&str; 14] =
    ["!", "{", "}", "do", "done", "elif", "else", "exec", "export", "fi", "if", "then", "until", "while"];

#[derive(Default, Debug)]
pub struct Syntax {
    pub commands: Vec<SimpleCommand>,
    /// The variables whose plain value is used.
    pub variables: BTreeSet<String>,
    /// What else the commands do not show: each other expansion, such as `$(cat file)`, `<<` for a here-document, and a
    /// note if the text exceeds [`MAX_TOKENS`].
    pub computations: Vec<String>,
}

/// A command, whose words have lost their quotes.
#[derive(Default, Debug)]
pub struct SimpleCommand {
    /// The reserved words and assignments before the program.
    pub prefix: Vec<String>,
    /// The program and its arguments.
    pub words: Vec<String>,
    /// The files of its redirections.
    pub files: Vec<String>,
    /// Where the program is in the text, with its quotes.
    pub program_span: Range<usize>,
}

impl SimpleCommand {
    /// Returns the file name of the program, which is empty if there is none.
    pub fn name(&self) -> &str {
        self.words.first().map_or("", |program| file_name(program))
    }

    pub fn arguments(&self) -> &[String] {
        self.words.get(1..).unwrap_or_default()
    }

    /// Appends a word to the prefix, or else to the program's words.
    fn push(&mut self, word: String) {
        let continues_prefix = match &self.prefix[..] {
            [.., exec, option] if exec == "exec" && option == "-a" => true,
            [.., last] => last == "function" || (last == "exec" && word == "-a"),
            [] => false,
        };
        let is_reserved = word == "function" || RESERVED_WORDS.contains(&word.as_str());
        if self.words.is_empty() && (continues_prefix || is_reserved || assigned_variable(&word).is_some()) {
            self.prefix.push(word);
        } else {
            self.words.push(word);
        }
    }
}

pub fn tokenise(text: &str) -> Syntax {
    let mut tokeniser = Tokeniser { rest: text, ..Tokeniser::default() };
    while let Some(letter) = tokeniser.next_if(|_| true) {
        if tokeniser.word_count + tokeniser.syntax.computations.len() >= MAX_TOKENS {
            tokeniser.syntax.computations.push(format!("more than {MAX_TOKENS} words"));
            break;
        }
        tokeniser.read(text.len() - tokeniser.rest.len() - letter.len_utf8(), letter);
    }
    tokeniser.end_command(text.len());
    tokeniser.syntax
}

/// Returns the commands of `text`, followed by those within its substitutions and quotes, which it may also run.
pub fn possible_commands(text: &str) -> impl Iterator<Item = SimpleCommand> + use<> {
    let mut pending = vec![(text.to_owned(), 0)];
    let texts = from_fn(move || {
        let (text, depth) = pending.pop()?;
        let syntax = tokenise(&text);
        if depth < MAX_DEPTH {
            pending.extend(inner_texts(&syntax).into_iter().rev().map(|inner| (inner, depth + 1)));
        }
        Some(syntax.commands)
    });
    texts.flatten()
}

fn inner_texts(syntax: &Syntax) -> Vec<String> {
    let mut texts: Vec<_> =
        syntax.computations.iter().filter_map(|text| text.strip_prefix('$')).map(From::from).collect();
    for command in &syntax.commands {
        // For any other program, the text may be a message, so its first word must not count as a program.
        let start = if command.name() == "trap" || SHELLS.contains(&command.name()) { "" } else { ": " };
        let quoted = command.prefix.iter().chain(&command.words).filter(|word| word.contains(char::is_whitespace));
        texts.extend(quoted.map(|word| format!("{start}{word}")));
    }
    texts
}

#[derive(Default)]
struct Tokeniser<'a> {
    rest: &'a str,
    syntax: Syntax,
    command: SimpleCommand,
    word: Option<String>,
    word_start: usize,
    word_count: usize,
    /// Whether double quotes are open.
    is_quoted: bool,
    /// Whether the next word is the file of a redirection.
    is_redirected: bool,
}

impl<'a> Tokeniser<'a> {
    fn read(&mut self, at: usize, letter: char) {
        if self.word.is_none() {
            self.word_start = at;
        }
        match letter {
            '\\' => self.read_escape(),
            '$' => self.read_expansion(),
            '`' => {
                let command = self.take_through('`');
                self.add_computation(format!("$({command})"));
            }
            '"' => {
                self.word.get_or_insert_default();
                self.is_quoted = !self.is_quoted;
            }
            _ if self.is_quoted => self.add(letter),
            '\'' => {
                let quoted = self.take_through('\'');
                self.word.get_or_insert_default().push_str(quoted);
            }
            ' ' | '\t' => self.end_word(at),
            '\n' | ';' | '&' | '|' | '(' | ')' => self.end_command(at),
            '<' | '>' => self.read_redirection(at, letter),
            '#' if self.word.is_none() => _ = self.take_while(|next| next != '\n'),
            _ => self.add(letter),
        }
    }

    fn read_escape(&mut self) {
        let is_quoted = self.is_quoted;
        match self.next_if(|next| !is_quoted || "$`\"\\\n".contains(next)) {
            None if is_quoted => self.add('\\'),
            None | Some('\n') => {}
            Some(escaped) => self.add(escaped),
        }
    }

    fn read_expansion(&mut self) {
        match self.next_if(|next| next.is_ascii_digit() || "({@*#?$!-".contains(next)) {
            Some('(') => {
                let mut depth = 1;
                let command = self.take_while(|next| {
                    depth += i32::from(next == '(') - i32::from(next == ')');
                    depth > 0
                });
                self.next_if(|_| true);
                self.add_computation(format!("$({command})"));
            }
            Some('{') => {
                let expression = self.take_through('}');
                match expression.trim_end_matches([':', '-']) {
                    name if name.chars().all(is_in_name) => self.add_variable(name),
                    _ => self.add_computation(format!("${{{expression}}}")),
                }
            }
            // This is a positional or special parameter.
            Some(_) => self.add(EXPANSION),
            None => match self.take_while(is_in_name) {
                "" => self.add('$'),
                name => self.add_variable(name),
            },
        }
    }

    fn read_redirection(&mut self, at: usize, first: char) {
        // A number directly before the operator is a descriptor.
        self.word.take_if(|word| word.bytes().all(|byte| byte.is_ascii_digit()));
        self.end_word(at);

        let operator = format!("{first}{}", self.take_while(|next| "<>&|".contains(next)));
        if operator == "<<" {
            self.syntax.computations.push(operator);
        }
        self.is_redirected = true;
    }

    fn add(&mut self, letter: char) {
        self.word.get_or_insert_default().push(letter);
    }

    fn add_variable(&mut self, name: &str) {
        self.syntax.variables.insert(name.to_owned());
        self.add(EXPANSION);
    }

    fn add_computation(&mut self, text: String) {
        self.syntax.computations.push(text);
        self.add(EXPANSION);
    }

    fn end_word(&mut self, at: usize) {
        let Some(word) = self.word.take() else { return };
        self.word_count += 1;
        if take(&mut self.is_redirected) {
            return self.command.files.push(word);
        }
        if self.command.words.is_empty() {
            self.command.program_span = self.word_start..at;
        }
        self.command.push(word);
    }

    fn end_command(&mut self, at: usize) {
        self.end_word(at);
        self.is_redirected = false;
        let command = take(&mut self.command);
        if command.prefix.len() + command.words.len() + command.files.len() > 0 {
            self.syntax.commands.push(command);
        }
    }

    fn next_if(&mut self, is_wanted: impl FnOnce(char) -> bool) -> Option<char> {
        let next = self.rest.chars().next().filter(|next| is_wanted(*next))?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    fn take_while(&mut self, is_wanted: impl FnMut(char) -> bool) -> &'a str {
        let text = self.rest;
        self.rest = text.trim_start_matches(is_wanted);
        &text[..text.len() - self.rest.len()]
    }

    /// Returns the text before `end`, and skips both.
    fn take_through(&mut self, end: char) -> &'a str {
        let (text, rest) = self.rest.split_once(end).unwrap_or((self.rest, ""));
        self.rest = rest;
        text
    }
}

/// Returns the name in a word of the form `NAME=VALUE`.
pub fn assigned_variable(word: &str) -> Option<&str> {
    let (name, _) = word.split_once('=')?;
    name.chars().all(is_in_name).then_some(name)
}

/// Returns a word with `$…` for each expansion.
pub fn readable(word: &str) -> String {
    word.replace(EXPANSION, "$…")
}

pub fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn is_in_name(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_those_of_the_shell() {
        for (text, expected) in [
            ("a 'b c'\"d\" e\\ f \\\n '' # g", &["a", "b cd", "e f", ""][..]),
            (r#"a "\x20 \$ \" ' #" '\'"#, &["a", r#"\x20 $ " ' #"#, r"\"]),
            ("a $b/${c:-}/$(d (e))/`f`/$1 $", &["a", "\0/\0/\0/\0/\0", "$"]),
            ("if ! b=1 exec -a if c 2>&1 d </e f=1; g", &["c", "d", "f=1"]),
        ] {
            assert_eq!(tokenise(text).commands[0].words, expected, "{text}");
        }
    }

    #[test]
    fn quoted_text_starts_with_a_program_only_for_a_shell() {
        let programs = |text| Vec::from_iter(possible_commands(text).map(|command| command.name().to_owned()));
        assert_eq!(programs("sh -c \"trap 'rm a' EXIT\" $(cat b)"), ["sh", "cat", "trap", "rm"]);
        assert_eq!(programs("echo 'rm a'"), ["echo", ":"]);
    }

    #[test]
    fn a_text_is_read_only_up_to_the_limit() {
        let notes = |count| tokenise(&"a ".repeat(count)).computations;
        assert_eq!([notes(MAX_TOKENS), notes(MAX_TOKENS + 1)], [&[][..], &["more than 500000 words"]]);
        assert_eq!(tokenise(&"``".repeat(2 * MAX_TOKENS)).computations.len(), MAX_TOKENS + 1);
        assert_eq!(possible_commands(&"a $(".repeat(100_000)).count(), MAX_DEPTH + 1);
    }
}
