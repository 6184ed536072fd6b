//! The XML responses of the AWS query APIs, as a tree of elements.

use xmlparser::{ElementEnd, Token, Tokenizer};

/// The maximum nesting of elements. EC2 uses about twelve levels, and dropping a tree recurses once per level.
const MAX_DEPTH: usize = 32;
/// The predefined entities. `&amp;` is last, so that its result is not decoded again.
const ENTITIES: [(&str, &str); 5] = [("&lt;", "<"), ("&gt;", ">"), ("&quot;", "\""), ("&apos;", "'"), ("&amp;", "&")];

/// An element without its attributes.
#[derive(Debug, Default)]
pub(super) struct Element {
    name: String,
    text: String,
    children: Vec<Element>,
}

impl Element {
    /// Parses a document and returns its root element.
    pub(super) fn parse(document: &str) -> Result<Self, String> {
        let mut open: Vec<Self> = Vec::new();
        for token in Tokenizer::from(document) {
            match token.map_err(|error| error.to_string())? {
                Token::ElementStart { .. } if open.len() == MAX_DEPTH => {
                    return Err(format!("more than {MAX_DEPTH} levels of elements"));
                }
                Token::ElementStart { local, .. } => open.push(Self { name: local.to_string(), ..Self::default() }),
                Token::Text { text } => {
                    if let Some(element) = open.last_mut() {
                        let decode = |text: String, (entity, character): &(&str, &str)| text.replace(entity, character);
                        element.text += &ENTITIES.iter().fold(text.trim().to_owned(), decode);
                    }
                }
                Token::ElementEnd { end: ElementEnd::Close(..) | ElementEnd::Empty, .. } => {
                    let Some(element) = open.pop() else { break };
                    let Some(parent) = open.last_mut() else { return Ok(element) };
                    parent.children.push(element);
                }
                _ => {}
            }
        }
        Err("the XML document is incomplete".to_owned())
    }

    /// The descendant at a path of element names.
    pub(super) fn at(&self, path: &[&str]) -> Option<&Self> {
        path.iter().try_fold(self, |parent, name| parent.children.iter().find(|child| child.name == *name))
    }

    /// The text of the descendant at a path. It is empty if there is none.
    pub(super) fn text(&self, path: &[&str]) -> &str {
        self.at(path).map_or("", |element| &element.text)
    }

    /// The children of the descendant at a path.
    pub(super) fn items(&self, path: &[&str]) -> &[Self] {
        self.at(path).map_or(&[], |element| &element.children)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_and_deeply_nested_documents_are_errors() {
        let root = Element::parse("<?xml version=\"1.0\"?><a xmlns=\"x\"><b>\n <c>1&amp;lt;</c><d/></b></a>").unwrap();
        assert_eq!((root.text(&["b", "c"]), root.items(&["b"]).len()), ("1&lt;", 2));
        assert!(Element::parse("<a><b></b>").is_err());
        assert!(Element::parse(&("<a>".repeat(100_000) + &"</a>".repeat(100_000))).is_err());
    }
}
