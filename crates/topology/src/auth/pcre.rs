//! Translates PCRE syntax that the regular expression engines reject.
//!
//! The translation is one pass without recursion. Its result is at most a small multiple of the input's length.

use std::fmt::Write as _;

/// Returns the expression in the syntax of the engines, or `None` if no translation preserves its meaning.
pub(super) fn translate(expression: &str) -> Option<String> {
    let mut translation = Translation { rest: expression, ..Translation::default() };
    if translation.take("(*UTF8)") || translation.take("(*UTF)") {
        translation.out.push_str("(?u)");
    }
    while let Some(character) = translation.next() {
        match character {
            '\\' => translation.escape(false)?,
            '[' => translation.class()?,
            '(' => translation.open_group(),
            ')' => translation.close_group()?,
            other => translation.out.push(other),
        }
    }
    // A branch reset changes the numbers of the groups.
    (!(translation.has_branch_reset && translation.has_reference)).then_some(translation.out)
}

#[derive(Default)]
struct Translation<'a> {
    rest: &'a str,
    out: String,
    /// For each open group: its position in `out` if it is a look-around assertion.
    groups: Vec<Option<usize>>,
    has_branch_reset: bool,
    has_reference: bool,
}

impl<'a> Translation<'a> {
    fn next(&mut self) -> Option<char> {
        let character = self.rest.chars().next()?;
        self.rest = &self.rest[character.len_utf8()..];
        Some(character)
    }

    fn take(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    /// Consumes the text up to and including `end`, and returns the text before it.
    fn take_until(&mut self, end: &str) -> Option<&'a str> {
        let (text, rest) = self.rest.split_once(end)?;
        self.rest = rest;
        Some(text)
    }

    /// Consumes up to two digits, and returns the character with that code. A code above ASCII is a part of a character.
    fn take_code(&mut self, radix: u32) -> Option<char> {
        let length = self.rest.chars().take(2).take_while(|digit| digit.is_digit(radix)).count();
        let (digits, rest) = self.rest.split_at(length);
        self.rest = rest;
        Some(char::from(u8::from_str_radix(digits, radix).unwrap_or(0))).filter(char::is_ascii)
    }

    fn literal(&mut self, character: char) {
        if character.is_ascii() {
            let _ = write!(self.out, r"\x{:02X}", u32::from(character));
        } else {
            self.out.push(character);
        }
    }

    fn escape(&mut self, is_in_class: bool) -> Option<()> {
        match self.next()? {
            'Q' => {
                let text = self.take_until(r"\E").unwrap_or_else(|| std::mem::take(&mut self.rest));
                text.chars().for_each(|character| self.literal(character));
            }
            'E' => {}
            '0' => self.take_code(8).map(|character| self.literal(character))?,
            'x' if !self.rest.starts_with('{') => self.take_code(16).map(|character| self.literal(character))?,
            'c' => {
                let letter = u8::try_from(self.next()?).ok().filter(u8::is_ascii)?;
                self.literal(char::from(letter.to_ascii_uppercase() ^ 0x40));
            }
            character @ ('<' | '>') => self.literal(character),
            'h' => self.out.push_str(r"[\x20\t]"),
            'H' => self.out.push_str(r"[^\x20\t]"),
            'g' if !is_in_class && self.take("{") => {
                let group = self.take_until("}")?;
                self.has_reference = true;
                let _ = write!(self.out, r"\k<{group}>");
            }
            other => {
                self.has_reference |= matches!(other, '1'..='9' | 'g' | 'k');
                self.out.extend(['\\', other]);
            }
        }
        Some(())
    }

    /// PCRE has no nested classes and no set operators, so their characters are literals.
    fn class(&mut self) -> Option<()> {
        self.out.push('[');
        if self.take("^") {
            self.out.push('^');
        }
        let mut state = ClassState::Start;
        if self.take("]") {
            self.literal(']');
            state = ClassState::AfterCharacter;
        }
        loop {
            let character = self.next()?;
            match character {
                ']' => break,
                '-' if state == ClassState::AfterCharacter && !self.rest.starts_with(']') => {
                    self.out.push('-');
                    state = ClassState::InRange;
                    continue;
                }
                // A character type cannot start a range, so the hyphen in `[\w-.]` is a literal.
                '\\' if self.rest.starts_with(['d', 'D', 's', 'S', 'w', 'W']) => {
                    self.escape(true)?;
                    state = ClassState::Start;
                    continue;
                }
                '\\' => self.escape(true)?,
                '[' if self.rest.starts_with(':') => {
                    let name = self.take_until(":]")?;
                    let _ = write!(self.out, "[{name}:]");
                }
                '[' | '&' | '~' | '-' | '^' => self.literal(character),
                other => self.out.push(other),
            }
            state = if state == ClassState::InRange { ClassState::Start } else { ClassState::AfterCharacter };
        }
        self.out.push(']');
        Some(())
    }

    fn open_group(&mut self) {
        let number = self.rest.strip_prefix('?').and_then(|rest| rest.split_once(')'));
        if let Some((number, rest)) = number.filter(|(number, _)| number.parse::<i16>().is_ok()) {
            // A call of a group as a subroutine.
            let _ = write!(self.out, r"\g<{number}>");
            (self.rest, self.has_reference) = (rest, true);
            return;
        }
        let is_assertion = ["?=", "?!", "?<=", "?<!"].iter().any(|start| self.rest.starts_with(start));
        self.groups.push(is_assertion.then_some(self.out.len()));
        self.has_reference |= self.rest.starts_with("?(");
        self.out.push('(');
        if self.take("?|") {
            self.has_branch_reset = true;
            self.out.push_str("?:");
        }
    }

    /// Repeating an assertion changes nothing, except that a minimum of zero makes it optional.
    fn close_group(&mut self) -> Option<()> {
        self.out.push(')');
        let Some(start) = self.groups.pop()? else { return Some(()) };
        let is_optional = self.take("*") || self.take("?");
        if is_optional || self.take("+") {
            // The suffix for a lazy or possessive repetition.
            let _ = self.take("?") || self.take("+");
        }
        if is_optional {
            self.out.insert_str(start, "(?:");
            self.out.push_str("|)");
        }
        Some(())
    }
}

/// Decides whether a `-` in a class is a range operator.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClassState {
    /// At the start, or after a range or a character type.
    Start,
    AfterCharacter,
    /// After the operator of a range.
    InRange,
}

#[cfg(test)]
mod tests {
    use crate::auth::Pattern;

    #[test]
    fn pcre_syntax_matches_as_in_pcre() {
        for (expression, matching, other) in [
            (r"^\Qa.b\E$", "a.b", "axb"),
            (r"^\Qé(*", "é(*", "é("),
            (r"^\Qab\E+$", "abb", "abab"),
            (r"^[\Q^]\E]$", "]", "a"),
            (r"^[a[b]$", "[", "c"),
            (r"^\Q\E[a&&b][+--][a-c-e]$", "&,-", "&,d"),
            (r"^\Q\E[[:digit:]]\h\<$", "1 <", "1a<"),
            (r"^a\012\0\cA\x4$", "a\n\0\x01\x04", "a"),
            (r"^(?|a|b)$", "b", "c"),
            (r"^(a|b)\g{-1}$", "bb", "ab"),
            (r"^(a|b)(?1)$", "ab", "ac"),
            (r"^(?!amq\.)*.+x$", "amq.x", "amq.y"),
            (r"^(?!amq\.)+", "orders", "amq.x"),
            (r"^(?=a)?b", "b", "a"),
            (r"(*UTF8)^.$", "é", "ab"),
        ] {
            let pattern = Pattern::new(expression).unwrap_or_else(|error| panic!("{expression}: {error}"));
            assert!(pattern.is_translated() && pattern.matches(matching) && !pattern.matches(other), "{expression}");
        }
    }

    #[test]
    fn an_expression_that_earlier_releases_accept_keeps_its_meaning() {
        for (expression, denied) in [("^[a&&b]$", "a"), ("^[a[b]]$", "a]"), (r"^\<a\>", "<a>")] {
            let pattern = Pattern::new(expression).expect("valid");
            assert!(!pattern.is_translated() && !pattern.matches(denied), "{expression}");
        }
    }

    #[test]
    fn invalid_and_untranslatable_expressions_are_rejected() {
        for expression in [r"\Qa\E\", r"\Qa\E)", r"[\Qa", r"\c", r"\cé", r"\g{1", r"(?|(a)|(b))\1", r"\Q\E\xff"] {
            assert!(Pattern::new(expression).is_err(), "{expression}");
        }
    }
}
