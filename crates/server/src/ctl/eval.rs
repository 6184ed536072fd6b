//! `rabbitmqctl eval`: no Erlang, but the expressions with which scripts ask RabbitMQ how a node is. Terms, sums, and a few functions that are answered with
//! what this node knows.

use std::fmt;

use serde_json::Value;

/// How deep terms may be inside each other. What people type has a few levels; each takes some of the stack.
const MAX_DEPTH: usize = 32;

/// An Erlang term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Term {
    Integer(i64),
    Atom(String),
    /// A list of characters, in double quotes.
    Text(String),
    Binary(String),
    List(Vec<Term>),
    Tuple(Vec<Term>),
}

impl Term {
    pub(super) fn atom(name: &str) -> Self {
        Self::Atom(name.to_owned())
    }

    pub(super) fn atoms<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        Self::List(names.into_iter().map(Self::atom).collect())
    }

    /// As `--formatter json` shows it.
    pub(super) fn to_json(&self) -> Value {
        match self {
            Self::Integer(number) => (*number).into(),
            Self::Atom(name) if name == "true" || name == "false" => (name == "true").into(),
            Self::Atom(text) | Self::Text(text) | Self::Binary(text) => text.as_str().into(),
            Self::List(items) | Self::Tuple(items) => items.iter().map(Self::to_json).collect(),
        }
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let join = |items: &[Self]| items.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        match self {
            Self::Integer(number) => write!(f, "{number}"),
            Self::Atom(name) => f.write_str(&super::format::atom(name)),
            Self::Text(text) => write!(f, "{}", Value::from(text.as_str())),
            Self::Binary(text) => write!(f, "<<{}>>", Value::from(text.as_str())),
            Self::List(items) => write!(f, "[{}]", join(items)),
            Self::Tuple(items) => write!(f, "{{{}}}", join(items)),
        }
    }
}

/// Why an expression has no value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum EvalError {
    /// It is none.
    Syntax(String),
    /// It has none here.
    NoValue(String),
}

/// Evaluates expressions, separated by commas and ended by a dot, and answers the value of the last. `call` is asked for functions: by
/// `module:name`, or by name alone, with their arguments. It answers `None` if it does not know them.
///
/// # Errors
/// Why there is no value.
pub(super) fn evaluate(text: &str, call: &dyn Fn(&str, &[Term]) -> Option<Term>) -> Result<Term, EvalError> {
    let mut reader = Reader { rest: text.trim(), call, depth: 0 };
    let values = reader.items(".")?;
    reader.skip_space();
    if !reader.rest.is_empty() {
        return reader.unexpected();
    }
    values.into_iter().next_back().ok_or_else(|| EvalError::Syntax("Expression must not be blank".to_owned()))
}

struct Reader<'a> {
    rest: &'a str,
    call: &'a dyn Fn(&str, &[Term]) -> Option<Term>,
    depth: usize,
}

impl Reader<'_> {
    fn skip_space(&mut self) {
        self.rest = self.rest.trim_start();
    }

    /// Takes a sign, if it comes next.
    fn take(&mut self, sign: &str) -> bool {
        self.skip_space();
        let rest = self.rest.strip_prefix(sign);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn unexpected<T>(&self) -> Result<T, EvalError> {
        // A word or two say where it is.
        let rest: String = self.rest.chars().take(40).collect();
        Err(EvalError::Syntax(format!("syntax error before: {rest}")))
    }

    /// Terms between commas, up to a sign.
    fn items(&mut self, end: &str) -> Result<Vec<Term>, EvalError> {
        let mut items = Vec::new();
        if self.take(end) {
            return Ok(items);
        }
        loop {
            items.push(self.sum()?);
            if self.take(end) {
                return Ok(items);
            }
            if !self.take(",") {
                return self.unexpected();
            }
        }
    }

    fn sum(&mut self) -> Result<Term, EvalError> {
        let mut value = self.product()?;
        loop {
            let operation: Operation = if self.take("+") {
                i64::checked_add
            } else if self.take("-") {
                i64::checked_sub
            } else {
                return Ok(value);
            };
            value = calculated(&value, operation, &self.product()?)?;
        }
    }

    fn product(&mut self) -> Result<Term, EvalError> {
        let mut value = self.term()?;
        loop {
            let operation: Operation = if self.take("*") {
                i64::checked_mul
            } else if self.take("div ") {
                i64::checked_div
            } else if self.take("rem ") {
                i64::checked_rem
            } else {
                return Ok(value);
            };
            value = calculated(&value, operation, &self.term()?)?;
        }
    }

    fn term(&mut self) -> Result<Term, EvalError> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(EvalError::Syntax("the expression is nested too deeply".to_owned()));
        }
        let term = self.read_term();
        self.depth -= 1;
        term
    }

    fn read_term(&mut self) -> Result<Term, EvalError> {
        self.skip_space();
        if self.take("(") {
            let value = self.sum()?;
            return if self.take(")") { Ok(value) } else { self.unexpected() };
        }
        if self.take("[") {
            return self.items("]").map(Term::List);
        }
        if self.take("{") {
            return self.items("}").map(Term::Tuple);
        }
        if self.take("<<") {
            let text = if self.take("\"") { self.quoted('"')? } else { String::new() };
            return if self.take(">>") { Ok(Term::Binary(text)) } else { self.unexpected() };
        }
        if self.take("\"") {
            return self.quoted('"').map(Term::Text);
        }
        if self.take("-") {
            return calculated(&Term::Integer(0), i64::checked_sub, &self.term()?);
        }
        let digits = self.rest.len() - self.rest.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        if digits > 0 {
            let (number, rest) = self.rest.split_at(digits);
            self.rest = rest;
            return number
                .parse()
                .map(Term::Integer)
                .map_err(|_| EvalError::Syntax("the number is too large".to_owned()));
        }
        let mut name = self.name()?;
        if self.rest.starts_with(':') {
            self.rest = &self.rest[1..];
            name = format!("{name}:{}", self.name()?);
        } else if !self.rest.starts_with('(') {
            return Ok(Term::Atom(name));
        }
        if !self.take("(") {
            return self.unexpected();
        }
        let arguments = self.items(")")?;
        (self.call)(&name, &arguments).ok_or_else(|| {
            let arity = arguments.len();
            EvalError::NoValue(format!(
                "WarrenMQ does not use Erlang, and {name}/{arity} is not one of the emulated functions"
            ))
        })
    }

    /// An atom.
    fn name(&mut self) -> Result<String, EvalError> {
        if self.rest.starts_with('\'') {
            self.rest = &self.rest[1..];
            return self.quoted('\'');
        }
        let is_part = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '@');
        let length = self.rest.find(|c: char| !is_part(c)).unwrap_or(self.rest.len());
        if !self.rest.starts_with(|c: char| c.is_ascii_lowercase()) {
            return self.unexpected();
        }
        let (name, rest) = self.rest.split_at(length);
        self.rest = rest;
        Ok(name.to_owned())
    }

    /// What stands before the closing quote.
    fn quoted(&mut self, quote: char) -> Result<String, EvalError> {
        let mut text = String::new();
        let mut chars = self.rest.char_indices();
        while let Some((place, c)) = chars.next() {
            match c {
                c if c == quote => {
                    self.rest = &self.rest[place + c.len_utf8()..];
                    return Ok(text);
                }
                '\\' => text.extend(chars.next().map(|(_, c)| c)),
                c => text.push(c),
            }
        }
        Err(EvalError::Syntax(format!("unterminated {quote}")))
    }
}

/// On two integers; none if there is no result.
type Operation = fn(i64, i64) -> Option<i64>;

fn calculated(one: &Term, operation: Operation, other: &Term) -> Result<Term, EvalError> {
    let result = match (one, other) {
        (Term::Integer(one), Term::Integer(other)) => operation(*one, *other),
        _ => None,
    };
    result.map(Term::Integer).ok_or_else(|| EvalError::NoValue("badarith".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Result<String, EvalError> {
        let call = |name: &str, arguments: &[Term]| match (name, arguments) {
            ("node", []) => Some(Term::atom("rabbit@one-1")),
            ("m:twice", [Term::Integer(number)]) => Some(Term::Integer(number * 2)),
            _ => None,
        };
        evaluate(text, &call).map(|term| term.to_string())
    }

    #[test]
    fn terms_sums_and_known_functions_have_a_value() {
        for (text, expected) in [
            ("1 + 1.", "2"),
            ("2 * (3 - 1) rem 3.", "1"),
            ("-7 + 1.", "-6"),
            ("node().", "'rabbit@one-1'"),
            ("m:twice(4) + 1.", "9"),
            ("a, {ok, [\"b\\\"\", <<\"c\">>, 'D e', []]}.", "{ok,[\"b\\\"\",<<\"c\">>,'D e',[]]}"),
        ] {
            assert_eq!(value(text), Ok(expected.to_owned()), "{text}");
        }
    }

    #[test]
    fn anything_else_is_an_error() {
        for text in [
            "",
            ".",
            "1 + .",
            "1 + 1",
            "1. 2.",
            "[1",
            "\"x",
            "X.",
            "a + 1.",
            "1 div 0.",
            "os:cmd(\"ls\").",
            "99999999999999999999.",
        ] {
            assert!(value(text).is_err(), "{text}");
        }
        assert_eq!(
            value(&format!("{}1.", "(".repeat(100_000))),
            Err(EvalError::Syntax("the expression is nested too deeply".to_owned()))
        );
        assert!(matches!(value("os:cmd(\"ls\")."), Err(EvalError::NoValue(_))));
    }
}
