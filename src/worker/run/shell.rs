//! Splits a shell script into simple commands, without running or expanding anything.
//!
//! The split covers quotes, escapes, comments, operators and command substitutions. It is no full
//! parser: keywords such as `then` stay words, and the lines of a here-document count as commands.

use std::iter::Peekable;
use std::str::CharIndices;

/// Deeper command substitutions count as plain text, which bounds the recursion.
const DEPTH_MAX: usize = 8;
/// Stands for the output of a command substitution in the text of a word.
const SUBSTITUTION: &str = "$_";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Word {
    /// The word without its quotes and escapes.
    pub text: String,
    /// The word as it is written in a shell.
    pub source: String,
}

impl Word {
    /// A word with this text, in quotes if a shell needs them.
    pub fn quoted(text: &str) -> Word {
        let is_plain = |c: char| c.is_alphanumeric() || "-_=+./:,@%{}".contains(c);
        let is_brace_expansion = text.contains('{') && text.contains(',');
        let source = if !text.is_empty() && text.chars().all(is_plain) && !is_brace_expansion {
            text.into()
        } else {
            format!("'{}'", text.replace('\'', r"'\''"))
        };
        Word { text: text.into(), source }
    }

    /// The name of the program that this word starts, without its directory.
    pub fn program(&self) -> &str {
        self.text.rsplit('/').next().unwrap_or_default()
    }

    /// The variable to which a word such as `LR=0.1` assigns a value.
    pub fn assigned_variable(&self) -> Option<&str> {
        let (name, _) = self.text.split_once('=')?;
        let is_name = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        (is_name && !name.is_empty()).then_some(name)
    }
}

/// Returns the words of each simple command.
pub fn split(script: &str) -> Vec<Vec<Word>> {
    let mut splitter = Splitter { script, rest: script.char_indices().peekable(), found: vec![] };
    splitter.read_commands(None, 0);
    splitter.found.retain(|words| !words.is_empty());
    splitter.found
}

struct Splitter<'a> {
    script: &'a str,
    rest: Peekable<CharIndices<'a>>,
    found: Vec<Vec<Word>>,
}

impl Splitter<'_> {
    fn next_if(&mut self, accepts: impl FnOnce(char) -> bool) -> Option<char> {
        self.rest.next_if(|(_, c)| accepts(*c)).map(|(_, c)| c)
    }

    fn offset(&mut self) -> usize {
        self.rest.peek().map_or(self.script.len(), |(offset, _)| *offset)
    }

    /// Reads up to and including `end`, which closes a command substitution.
    fn read_commands(&mut self, end: Option<char>, depth: usize) {
        let mut words = Vec::new();
        while let Some(&(offset, c)) = self.rest.peek() {
            if self.script[offset..].starts_with("\\\n") {
                self.rest.nth(1);
            } else if c == '#' {
                while self.next_if(|c| c != '\n').is_some() {}
            } else if !ends_word(c, end) {
                words.push(self.read_word(end, depth));
            } else {
                self.rest.next();
                if Some(c) == end {
                    break;
                } else if !matches!(c, ' ' | '\t') {
                    self.found.push(std::mem::take(&mut words));
                }
            }
        }
        self.found.push(words);
    }

    fn read_word(&mut self, end: Option<char>, depth: usize) -> Word {
        let start = self.offset();
        let mut text = String::new();
        let mut is_quoted = false;
        let may_nest = depth < DEPTH_MAX;

        // The `&` of `2>&1` belongs to its word.
        while let Some(c) =
            self.next_if(|c| is_quoted || !ends_word(c, end) || (c == '&' && text.ends_with('>')))
        {
            match c {
                '"' => is_quoted = !is_quoted,
                '\'' if !is_quoted => {
                    text.extend(self.rest.by_ref().map(|(_, c)| c).take_while(|c| *c != '\''));
                }
                '\\' => text.extend(self.next_if(|_| true).filter(|c| *c != '\n')),
                '`' if may_nest => {
                    self.read_commands(Some('`'), depth + 1);
                    text += SUBSTITUTION;
                }
                '$' if may_nest && self.next_if(|c| c == '(').is_some() => {
                    self.read_commands(Some(')'), depth + 1);
                    text += SUBSTITUTION;
                }
                c => text.push(c),
            }
        }
        Word { text, source: self.script[start..self.offset()].into() }
    }
}

fn ends_word(c: char, end: Option<char>) -> bool {
    " \t\n;&|()".contains(c) || Some(c) == end
}

#[cfg(test)]
mod tests {
    use itertools::Itertools as _;

    use super::*;

    #[test]
    fn script_is_split_into_commands_and_words() {
        for (script, expected) in [
            ("a b; c&&d | e\n(f)", "a,b|c|d|e|f"),
            (r#"a 'b "c' "d' e"f\ g ''"#, r#"a,b "c,d' ef g,"#),
            ("a \\\n  b#c # d; e\nf 2>&1 g", "a,b#c|f,2>&1,g"),
            ("a $(b c):d \"`e`\" f", "b,c|e|a,$_:d,$_,f"),
            ("a 'b", "a,b"),
        ] {
            let join = |words: Vec<Word>| words.into_iter().map(|word| word.text).join(",");
            assert_eq!(split(script).into_iter().map(join).join("|"), expected, "{script}");
        }
        split(&"$(".repeat(100_000));
    }

    #[test]
    fn quoted_word_is_read_back() {
        for text in ["{port}:80", "", "it's $a", "\"device={gpus}\"", "{a,b}"] {
            let word = Word::quoted(text);
            assert_eq!(split(&word.source), [[word]]);
        }
    }
}
