//! From the text of a filter in SQL to an expression (part 6.4 of the specification of filters).
//!
//! ```text
//! or: and (OR and)*      and: not (AND not)*      not: NOT not | comparison
//! comparison: sum [= <> != < <= > >= sum | [NOT] LIKE 'text' [ESCAPE 'c'] | [NOT] IN (sum, ..) | IS [NOT] NULL]
//! sum: product ([+ -] product)*      product: sign ([* / %] sign)*      sign: [+ -] one
//! one: (or) | literal | name | section.name | [name] | UTC()
//! ```

use std::ops::Range;

use super::expression::{Comparison, Expression, Operator, Pattern};
use super::operand::{Field, Literal};

/// Longest text, in characters, and most words in it, as with RabbitMQ. The second bounds how deep expressions are.
const MAX_LENGTH: usize = 4096;
const MAX_TOKENS: usize = 200;
/// Deepest nesting of parentheses and `NOT`: each level takes some of the stack.
const MAX_DEPTH: usize = 100;

/// Words that are no names, in any case: some of them are for functions that there are not.
const RESERVED: [&str; 19] = [
    "and",
    "or",
    "not",
    "like",
    "in",
    "is",
    "null",
    "escape",
    "true",
    "false",
    "exists",
    "nan",
    "inf",
    "lower",
    "upper",
    "left",
    "right",
    "substring",
    "utc",
];

#[derive(Clone, Debug, PartialEq)]
enum Token {
    /// A word of the language, or a sign.
    Sign(&'static str),
    Literal(Literal),
    Text(String),
    Name(Name),
}

#[derive(Clone, Debug, PartialEq)]
enum Name {
    Priority,
    Field(Field),
    Property(Box<str>),
}

/// Signs, the longer ones first, and words.
const SIGNS: [&str; 16] = ["<>", "!=", ">=", "<=", "=", ">", "<", "+", "-", "*", "/", "%", "(", ")", ",", ";"];
const WORDS: [&str; 10] = ["AND", "OR", "NOT", "LIKE", "IN", "IS", "NULL", "ESCAPE", "UTC", "DATE"];

/// Reads an expression.
///
/// # Errors
/// What is wrong with it, in words.
pub(super) fn parse(text: &str) -> Result<Expression, String> {
    if text.chars().count() > MAX_LENGTH {
        return Err(format!("the expression is longer than {MAX_LENGTH} characters"));
    }
    let mut parser = Parser { text, tokens: tokens(text)?, next: 0, depth: 0 };
    let expression = parser.or()?;
    match parser.peek() {
        None => Ok(expression),
        Some(_) => Err(parser.unexpected("the end of the expression")),
    }
}

/// Says where a fault is: `at` bytes into the text.
fn placed(text: &str, at: usize, fault: &str) -> String {
    format!("at character {}, {fault}", text[..at].chars().count() + 1)
}

/// The words of a text, each with its bytes there.
fn tokens(text: &str) -> Result<Vec<(Token, Range<usize>)>, String> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        if tokens.len() == MAX_TOKENS {
            return Err(format!("the expression has more than {MAX_TOKENS} tokens"));
        }
        let at = text.len() - rest.len();
        let (token, bytes) = match first {
            '\'' | '"' => quoted(rest, first, first).map(|(text, bytes)| (Token::Text(text), bytes)),
            '[' => quoted(rest, '[', ']').map(|(name, bytes)| (Token::Name(Name::Property(name.into())), bytes)),
            '0'..='9' => number(rest),
            'a'..='z' | 'A'..='Z' => word(rest),
            _ => SIGNS.iter().find(|sign| rest.starts_with(**sign)).map(|sign| (Token::Sign(sign), sign.len())),
        }
        .ok_or_else(|| placed(text, at, &format!("unexpected {:?}", rest.chars().take(20).collect::<String>())))?;
        tokens.push((token, at..at + bytes));
        rest = rest[bytes..].trim_start();
    }
    Ok(tokens)
}

/// Text between two signs, of which the closing one may stand in it twice.
fn quoted(rest: &str, open: char, close: char) -> Option<(String, usize)> {
    let mut text = String::new();
    let mut signs = rest.char_indices().skip(1).peekable();
    while let Some((at, sign)) = signs.next() {
        let is_double = signs.peek().is_some_and(|(_, next)| *next == sign);
        if (sign == close || sign == open) && is_double {
            signs.next();
        } else if sign == close {
            return Some((text, at + close.len_utf8()));
        }
        text.push(sign);
    }
    None
}

fn number(rest: &str) -> Option<(Token, usize)> {
    let digits = |from: usize| rest[from..].bytes().take_while(u8::is_ascii_digit).count();
    if let Some(hex) = rest.strip_prefix("0x") {
        let length = hex.bytes().take_while(|byte| matches!(byte, b'0'..=b'9' | b'A'..=b'F')).count() / 2 * 2;
        let bytes: Option<Vec<u8>> =
            (0..length).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).ok()).collect();
        return bytes
            .filter(|bytes| !bytes.is_empty())
            .map(|bytes| (Token::Literal(Literal::Bytes(bytes.into())), 2 + length));
    }
    let mut end = digits(0);
    if !rest[end..].starts_with('.') || digits(end + 1) == 0 {
        return rest[..end].parse().ok().map(|number| (Token::Literal(Literal::Integer(number)), end));
    }
    end += 1 + digits(end + 1);
    if rest[end..].starts_with('E') {
        let sign = usize::from(rest[end + 1..].starts_with(['+', '-']));
        let exponent = digits(end + 1 + sign);
        end += if exponent > 0 { 1 + sign + exponent } else { 0 };
    }
    rest[..end].parse().ok().map(|number| (Token::Literal(Literal::Float(number)), end))
}

fn word(rest: &str) -> Option<(Token, usize)> {
    let is_part = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let end = rest.bytes().take_while(is_part).count();
    if rest[end..].starts_with('.') {
        let name_end = end + 1 + rest[end + 1..].bytes().take_while(is_part).count();
        let name = &rest[end + 1..name_end];
        let found = match &rest[..end] {
            "header" | "h" => (name == "priority").then_some(Name::Priority),
            "properties" | "p" => Field::named(&name.replace('_', "-")).map(Name::Field),
            "application_properties" | "a" if !name.is_empty() => Some(Name::Property(name.into())),
            _ => None,
        };
        return found.map(|name| (Token::Name(name), name_end));
    }
    let word = &rest[..end];
    let token = match word {
        "TRUE" => Token::Literal(Literal::Bool(true)),
        "FALSE" => Token::Literal(Literal::Bool(false)),
        _ => match WORDS.iter().find(|known| **known == word) {
            Some(known) => Token::Sign(known),
            None if RESERVED.contains(&word.to_ascii_lowercase().as_str()) => return None,
            None => Token::Name(Name::Property(word.into())),
        },
    };
    Some((token, end))
}

struct Parser<'a> {
    text: &'a str,
    tokens: Vec<(Token, Range<usize>)>,
    next: usize,
    depth: usize,
}

type Parsed = Result<Expression, String>;

impl Parser<'_> {
    fn peek(&self) -> Option<&Token> {
        self.tokens.get(self.next).map(|(token, _)| token)
    }

    /// Takes one of these signs, if it is next.
    fn take(&mut self, signs: &[&'static str]) -> Option<&'static str> {
        let Some(Token::Sign(next)) = self.peek() else { return None };
        let found = signs.iter().find(|sign| *sign == next).copied()?;
        self.next += 1;
        Some(found)
    }

    fn expect(&mut self, sign: &'static str) -> Result<(), String> {
        self.take(&[sign]).map(|_| ()).ok_or_else(|| self.unexpected(sign))
    }

    fn unexpected(&self, wanted: &str) -> String {
        let Some((_, bytes)) = self.tokens.get(self.next) else {
            return format!("expected {wanted}, found the end of the expression");
        };
        placed(self.text, bytes.start, &format!("expected {wanted}, found {}", &self.text[bytes.clone()]))
    }

    fn text(&mut self) -> Result<String, String> {
        let Some(Token::Text(text)) = self.peek() else { return Err(self.unexpected("a quoted string")) };
        let text = text.clone();
        self.next += 1;
        Ok(text)
    }

    /// One level deeper.
    fn within(&mut self, parse: impl FnOnce(&mut Self) -> Parsed) -> Parsed {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(format!("the expression is nested deeper than {MAX_DEPTH} levels"));
        }
        let parsed = parse(self);
        self.depth -= 1;
        parsed
    }

    fn or(&mut self) -> Parsed {
        let mut expression = self.and()?;
        while self.take(&["OR"]).is_some() {
            expression = Expression::Or(Box::new(expression), Box::new(self.and()?));
        }
        Ok(expression)
    }

    fn and(&mut self) -> Parsed {
        let mut expression = self.not()?;
        while self.take(&["AND"]).is_some() {
            expression = Expression::And(Box::new(expression), Box::new(self.not()?));
        }
        Ok(expression)
    }

    fn not(&mut self) -> Parsed {
        if self.take(&["NOT"]).is_some() {
            return self.within(Self::not).map(|expression| Expression::Not(Box::new(expression)));
        }
        self.comparison()
    }

    fn comparison(&mut self) -> Parsed {
        let first = self.sum()?;
        if let Some(sign) = self.take(&["=", "<>", "!=", "<=", ">=", "<", ">"]) {
            let comparison = match sign {
                "=" => Comparison::Equal,
                "<=" => Comparison::LessOrEqual,
                ">=" => Comparison::GreaterOrEqual,
                "<" => Comparison::Less,
                ">" => Comparison::Greater,
                _ => Comparison::Unequal,
            };
            return Ok(Expression::Compare(comparison, Box::new(first), Box::new(self.sum()?)));
        }
        if self.take(&["IS"]).is_some() {
            if !matches!(first, Expression::Priority | Expression::Field(_) | Expression::Property(_)) {
                return Err(placed(
                    self.text,
                    self.tokens[self.next - 1].1.start,
                    "IS NULL requires a field or property name",
                ));
            }
            let is_negated = self.take(&["NOT"]).is_some();
            self.expect("NULL")?;
            return Ok(negated(is_negated, Expression::IsNull(Box::new(first))));
        }
        let is_negated = self.take(&["NOT"]).is_some();
        match self.take(&["LIKE", "IN"]) {
            Some("LIKE") => {
                let text = self.text()?;
                let escape = if self.take(&["ESCAPE"]).is_some() { Some(self.text()?) } else { None };
                let escape = escape.map(|escape| {
                    let mut signs = escape.chars();
                    signs.next().filter(|_| signs.next().is_none()).ok_or("ESCAPE takes one character")
                });
                let pattern = Pattern::new(&text, escape.transpose()?);
                let pattern = pattern.ok_or("the pattern ends with its escape character")?;
                Ok(negated(is_negated, Expression::Like(Box::new(first), pattern)))
            }
            Some(_) => {
                self.expect("(")?;
                let mut list = vec![self.sum()?];
                while self.take(&[","]).is_some() {
                    list.push(self.sum()?);
                }
                self.expect(")")?;
                Ok(negated(is_negated, Expression::In(Box::new(first), list)))
            }
            None if is_negated => Err(self.unexpected("LIKE or IN")),
            None => Ok(first),
        }
    }

    fn sum(&mut self) -> Parsed {
        let mut expression = self.product()?;
        while let Some(sign) = self.take(&["+", "-"]) {
            let operator = if sign == "+" { Operator::Add } else { Operator::Subtract };
            expression = Expression::Calculate(operator, Box::new(expression), Box::new(self.product()?));
        }
        Ok(expression)
    }

    fn product(&mut self) -> Parsed {
        let mut expression = self.signed()?;
        while let Some(sign) = self.take(&["*", "/", "%"]) {
            let operator = match sign {
                "*" => Operator::Multiply,
                "/" => Operator::Divide,
                _ => Operator::Remainder,
            };
            expression = Expression::Calculate(operator, Box::new(expression), Box::new(self.signed()?));
        }
        Ok(expression)
    }

    fn signed(&mut self) -> Parsed {
        match self.take(&["+", "-"]) {
            None => self.one(),
            Some("+") => Ok(Expression::Plus(Box::new(self.one()?))),
            Some(_) => Ok(Expression::Minus(Box::new(self.one()?))),
        }
    }

    fn one(&mut self) -> Parsed {
        if self.take(&["("]).is_some() {
            let expression = self.within(Self::or)?;
            self.expect(")")?;
            return Ok(expression);
        }
        if self.take(&["UTC"]).is_some() {
            self.expect("(")?;
            self.expect(")")?;
            return Ok(Expression::Now);
        }
        let expression = match self.peek() {
            Some(Token::Literal(literal)) => Expression::Literal(literal.clone()),
            Some(Token::Text(text)) => Expression::Literal(Literal::Bytes(text.as_bytes().into())),
            Some(Token::Name(Name::Priority)) => Expression::Priority,
            Some(Token::Name(Name::Field(field))) => Expression::Field(*field),
            Some(Token::Name(Name::Property(name))) => Expression::Property(name.clone()),
            Some(Token::Sign(_)) | None => return Err(self.unexpected("a value")),
        };
        self.next += 1;
        Ok(expression)
    }
}

fn negated(is_negated: bool, expression: Expression) -> Expression {
    if is_negated { Expression::Not(Box::new(expression)) } else { expression }
}
