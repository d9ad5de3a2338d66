//! Splits shell text into simple commands. Nothing is expanded, and any text is accepted.

use std::collections::BTreeSet;
use std::iter::Peekable;
use std::mem::take;
use std::str::Chars;

/// Stands in a word for the value of a variable or of a command. No argument can contain it.
pub const EXPANSION: char = '\0';

#[derive(Default, Debug)]
pub struct Syntax {
    pub commands: Vec<SimpleCommand>,
    /// The variables whose plain value is used.
    pub variables: BTreeSet<String>,
    /// The text of all other expansions, such as `$(cat file)`, and `<<` for a here-document.
    pub computations: Vec<String>,
}

#[derive(Default, Debug)]
pub struct SimpleCommand {
    /// Without their quotes. Reserved words and assignments are included.
    pub words: Vec<String>,
    /// The files of its redirections.
    pub files: Vec<String>,
}

pub fn parse(text: &str) -> Syntax {
    let mut parser = Parser {
        rest: text.chars().peekable(),
        syntax: Syntax::default(),
        command: SimpleCommand::default(),
        word: None,
        is_redirected: false,
    };
    while let Some(letter) = parser.rest.next() {
        parser.read(letter);
    }
    parser.end_command();
    parser.syntax
}

struct Parser<'a> {
    rest: Peekable<Chars<'a>>,
    syntax: Syntax,
    command: SimpleCommand,
    word: Option<String>,
    /// Whether the next word is the file of a redirection.
    is_redirected: bool,
}

impl Parser<'_> {
    /// Handles a letter that is not within quotes.
    fn read(&mut self, letter: char) {
        match letter {
            ' ' | '\t' => self.end_word(),
            '\n' | ';' | '&' | '|' | '(' | ')' => self.end_command(),
            '#' if self.word.is_none() => _ = self.take_while(|next| next != '\n'),
            '<' | '>' => self.read_redirection(letter),
            '\'' => {
                let quoted = self.take_through('\'');
                self.word.get_or_insert_default().push_str(&quoted);
            }
            '"' => self.read_double_quotes(),
            _ => self.read_in_word(letter),
        }
    }

    fn read_double_quotes(&mut self) {
        self.word.get_or_insert_default();
        while let Some(letter) = self.rest.next().filter(|letter| *letter != '"') {
            self.read_in_word(letter);
        }
    }

    /// Handles a letter that means the same with and without double quotes.
    fn read_in_word(&mut self, letter: char) {
        let value = match letter {
            '\\' => self.rest.next().filter(|escaped| *escaped != '\n'),
            '$' => Some(self.read_expansion()),
            '`' => {
                let command = self.take_through('`');
                self.syntax.computations.push(format!("$({command})"));
                Some(EXPANSION)
            }
            _ => Some(letter),
        };
        if let Some(value) = value {
            self.word.get_or_insert_default().push(value);
        }
    }

    /// Reads what follows a dollar sign, and returns the letter that stands for both.
    fn read_expansion(&mut self) -> char {
        if self.rest.next_if_eq(&'(').is_some() {
            let command = self.take_parenthesised();
            self.syntax.computations.push(format!("$({command})"));
        } else if self.rest.next_if_eq(&'{').is_some() {
            let expression = self.take_through('}');
            let name = expression.trim_end_matches([':', '-']);
            if name.chars().all(is_in_name) {
                self.syntax.variables.insert(name.to_owned());
            } else {
                self.syntax.computations.push(format!("${{{expression}}}"));
            }
        } else if self.rest.next_if(|next| next.is_ascii_digit() || "@*#?$!-".contains(*next)).is_none() {
            let name = self.take_while(is_in_name);
            if name.is_empty() {
                return '$';
            }
            self.syntax.variables.insert(name);
        }
        EXPANSION
    }

    fn read_redirection(&mut self, first: char) {
        // A number directly before the operator is a descriptor.
        self.word.take_if(|word| word.bytes().all(|byte| byte.is_ascii_digit()));
        self.end_word();

        let operator = format!("{first}{}", self.take_while(|next| "<>&|".contains(next)));
        if operator == "<<" {
            self.syntax.computations.push(operator);
        }
        self.is_redirected = true;
    }

    fn end_word(&mut self) {
        let Some(word) = self.word.take() else { return };
        if take(&mut self.is_redirected) {
            self.command.files.push(word);
        } else {
            self.command.words.push(word);
        }
    }

    fn end_command(&mut self) {
        self.end_word();
        self.is_redirected = false;
        if !self.command.words.is_empty() || !self.command.files.is_empty() {
            self.syntax.commands.push(take(&mut self.command));
        }
    }

    fn take_while(&mut self, is_wanted: impl Fn(char) -> bool) -> String {
        std::iter::from_fn(|| self.rest.next_if(|next| is_wanted(*next))).collect()
    }

    /// Returns the text before `end`, and skips both.
    fn take_through(&mut self, end: char) -> String {
        self.rest.by_ref().take_while(|next| *next != end).collect()
    }

    /// Returns the text before the parenthesis that closes an open one, and skips both.
    fn take_parenthesised(&mut self) -> String {
        let mut text = String::new();
        let mut depth = 0;
        for letter in self.rest.by_ref() {
            match letter {
                ')' if depth == 0 => break,
                ')' => depth -= 1,
                '(' => depth += 1,
                _ => {}
            }
            text.push(letter);
        }
        text
    }
}

pub fn is_in_name(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}
