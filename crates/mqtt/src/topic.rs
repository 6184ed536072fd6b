//! Topic names and filters (section 4.7), and their routing and binding keys.
//!
//! RabbitMQ replaces `/` with `.` and `+` with `*`. That mapping loses information if a level contains a dot or is an asterisk: `a.b/c` and
//! `a/b/c` have the same key. A message therefore has up to two keys. Its [routing key](KeyMapping::routing_key) is RabbitMQ's, and is what
//! permissions and other protocols see. Its [exact key](KeyMapping::exact_key) swaps the characters instead, so it has one word per level.
//! Subscriptions are bound with exact keys. For most topics, both keys are equal. A filter with a dot also has an
//! [alias binding](KeyMapping::alias_key) with its routing key, through which other protocols reach it.

use amqp::MAX_NAME_BYTES;

/// The start of the filter of a shared subscription.
pub const SHARED_PREFIX: &str = "$share/";

/// Whether a client may publish to this topic.
#[inline]
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    !name.is_empty() && !name.bytes().any(|byte| byte == b'+' || byte == b'#')
}

/// Whether a text has a control character or a Unicode noncharacter. A client may treat a packet with one as malformed (section 1.5.4),
/// so such a topic would disconnect its subscribers.
#[inline]
#[must_use]
pub fn has_disallowed_character(text: &str) -> bool {
    !text.bytes().all(|byte| (b' '..=b'~').contains(&byte)) && text.contains(is_disallowed)
}

/// Replaces the characters of [`has_disallowed_character`] with `_`.
#[inline]
pub fn replace_disallowed(name: &mut String) {
    if has_disallowed_character(name) {
        *name = name.replace(is_disallowed, "_");
    }
}

pub(crate) fn is_disallowed(character: char) -> bool {
    character.is_control() || matches!(character, '\u{FDD0}'..='\u{FDEF}') || u32::from(character) & 0xFFFE == 0xFFFE
}

/// Whether wildcards occupy whole levels, and `#` is the last one.
#[must_use]
pub fn is_valid_filter(filter: &str) -> bool {
    let is_valid_level = |level: &str| level == "+" || !level.contains(['+', '#']);
    filter == "#" || (!filter.is_empty() && filter.strip_suffix("/#").unwrap_or(filter).split('/').all(is_valid_level))
}

/// The filter of a subscription without the `$share/GROUP/` of a shared one. `None` if the filter or the group name is invalid.
#[must_use]
pub fn plain_filter(filter: &str) -> Option<&str> {
    let plain = match filter.strip_prefix(SHARED_PREFIX) {
        Some(shared) => shared.split_once('/').filter(|(group, _)| is_valid_name(group))?.1,
        None => filter,
    };
    is_valid_filter(plain).then_some(plain)
}

/// Whether a filter matches a topic name. A wildcard in the first level does not match a name that starts with `$`.
#[inline]
#[must_use]
pub fn matches(filter: &str, name: &str) -> bool {
    if filter == name {
        return true;
    }
    if name.starts_with('$') && filter.starts_with(['+', '#']) {
        return false;
    }
    let mut levels = name.as_bytes().split(|byte| *byte == b'/');
    for wanted in filter.as_bytes().split(|byte| *byte == b'/') {
        if wanted == b"#" {
            return true;
        }
        if !levels.next().is_some_and(|level| wanted == b"+" || wanted == level) {
            return false;
        }
    }
    levels.next().is_none()
}

/// The text with which every name starts that the filter matches.
#[must_use]
pub fn literal_prefix(filter: &str) -> &str {
    match filter.find(['+', '#']) {
        // `a/#` also matches `a`.
        Some(wildcard) if filter[wildcard..] == *"#" => &filter[..wildcard.saturating_sub(1)],
        Some(wildcard) => &filter[..wildcard],
        None => filter,
    }
}

/// Converts between topics and the keys of a topic exchange. The methods append to `out`.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyMapping {
    /// The dot of a Sparkplug namespace such as `spBv1.0` is `___` in keys (`mqtt.sparkplug`).
    pub sparkplug: bool,
}

/// What replaces the dot of a Sparkplug namespace.
const SPARKPLUG_DOT: &str = "___";

impl KeyMapping {
    /// Whether the keys of a topic name or filter fit into the 255 bytes of a routing key.
    #[inline]
    #[must_use]
    pub fn fits(self, topic: &str) -> bool {
        let growth = self.namespace(topic, ".", '/').map_or(0, |_| SPARKPLUG_DOT.len() - 1);
        topic.len() + growth <= MAX_NAME_BYTES
    }

    /// Whether [`Self::name`] cannot recover a topic name from its routing key, or its exact key differs from that.
    #[inline]
    #[must_use]
    pub fn is_ambiguous(self, name: &str) -> bool {
        let rest = self.namespace(name, ".", '/').map_or(name, |(_, rest)| rest);
        rest.bytes().any(|byte| byte == b'.' || byte == b'*') || self.namespace(name, SPARKPLUG_DOT, '/').is_some()
    }

    /// RabbitMQ's key for a topic name or filter.
    #[inline]
    pub fn routing_key(self, topic: &str, out: &mut String) {
        let rest = self.put_namespace(topic, ".", '/', SPARKPLUG_DOT, out);
        translate(rest, out, |character| match character {
            '/' => '.',
            '+' => '*',
            other => other,
        });
    }

    /// The key of a topic name or filter that has one word per level. [`Self::filter`] reverses it.
    pub fn exact_key(self, topic: &str, out: &mut String) {
        translate(self.put_namespace(topic, ".", '/', SPARKPLUG_DOT, out), out, swap);
    }

    /// The key of a filter's alias binding, if it needs one. An asterisk in a filter is literal, which a routing key cannot express.
    #[must_use]
    pub fn alias_key(self, filter: &str) -> Option<String> {
        let rest = self.namespace(filter, ".", '/').map_or(filter, |(_, rest)| rest);
        (rest.contains('.') && !rest.contains('*')).then(|| {
            let mut key = String::new();
            self.routing_key(filter, &mut key);
            key
        })
    }

    /// If the alias binding of a filter matches a message with this [name](Self::name): that name with the filter's dots.
    #[must_use]
    pub fn match_alias(self, filter: &str, name: &str) -> Option<String> {
        let mut levels = String::new();
        self.filter(&self.alias_key(filter)?, &mut levels);
        // Both filters have their separators at the same positions.
        let mut separators = levels.chars().zip(filter.chars()).filter(|(own, _)| *own == '/').map(|(_, it)| it);
        let restore = |character| if character == '/' { separators.next().unwrap_or('/') } else { character };
        matches(&levels, name).then(|| name.chars().map(restore).collect())
    }

    /// The filter for a binding key.
    pub fn filter(self, binding_key: &str, out: &mut String) {
        translate(self.put_namespace(binding_key, SPARKPLUG_DOT, '.', ".", out), out, swap);
    }

    /// The topic name for the routing key of a message that does not carry its own topic. Characters that a topic name must not contain
    /// become `_`, because clients disconnect when they receive them.
    #[inline]
    pub fn name(self, routing_key: &str, out: &mut String) {
        let rest = self.put_namespace(routing_key, SPARKPLUG_DOT, '.', ".", out);
        translate(rest, out, |character| match character {
            '.' => '/',
            '+' | '#' | '\0' => '_',
            other => other,
        });
    }

    /// Appends the part of a Sparkplug namespace up to its minor version, with `replacement` for `dot`. Returns the rest of `text`.
    #[inline]
    fn put_namespace<'a>(
        self,
        text: &'a str,
        dot: &str,
        separator: char,
        replacement: &str,
        out: &mut String,
    ) -> &'a str {
        let Some((major, rest)) = self.namespace(text, dot, separator) else { return text };
        out.push_str(major);
        out.push_str(replacement);
        rest
    }

    /// Splits `text` at the `dot` of its Sparkplug namespace.
    #[inline]
    fn namespace<'a>(self, text: &'a str, dot: &str, separator: char) -> Option<(&'a str, &'a str)> {
        if !self.sparkplug {
            return None;
        }
        let is_number = |digits: &str| !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        let (major, rest) = text.split_once(dot)?;
        let version = major.strip_prefix("spAv").or_else(|| major.strip_prefix("spBv"))?;
        (is_number(version) && is_number(rest.split_once(separator)?.0)).then_some((major, rest))
    }
}

#[inline]
fn translate(text: &str, out: &mut String, map: impl Fn(char) -> char) {
    out.extend(text.chars().map(map));
}

fn swap(character: char) -> char {
    match character {
        '/' => '.',
        '.' => '/',
        '+' => '*',
        '*' => '+',
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn mapped(map: fn(KeyMapping, &str, &mut String), sparkplug: bool, text: &str) -> String {
        let mut out = String::new();
        map(KeyMapping { sparkplug }, text, &mut out);
        out
    }

    #[test]
    fn wildcards_must_occupy_whole_levels() {
        for filter in ["#", "+", "/", "a/#", "/#", "+/+/#", "a//b", "$SYS/#"] {
            assert_eq!(plain_filter(filter), Some(filter));
        }
        for filter in ["", "a#", "a/#/b", "#/#", "a+", "+a/b", "$share/g", "$share//a", "$share/+/a", "$share/g/"] {
            assert_eq!(plain_filter(filter), None, "{filter}");
        }
        assert_eq!(plain_filter("$share/g/a/+"), Some("a/+"));
    }

    #[test]
    fn filters_match_as_in_the_specification() {
        for (filter, name) in [("a/#", "a"), ("a/#", "a/b/c"), ("+/+", "/a"), ("a/+", "a/"), ("$SYS/#", "$SYS/a")] {
            assert!(matches(filter, name), "{filter} {name}");
        }
        for (filter, name) in [("a/+", "a"), ("+", "/a"), ("#", "$SYS"), ("+/a", "$x/a"), ("a/*", "a/b"), ("a", "a/b")]
        {
            assert!(!matches(filter, name), "{filter} {name}");
        }
    }

    #[test]
    fn a_dot_adds_a_word_only_to_the_routing_key() {
        assert_eq!(mapped(KeyMapping::routing_key, false, "a.b/+/#"), "a.b.*.#");
        assert_eq!(mapped(KeyMapping::exact_key, false, "a.b/+/*/#"), "a/b.*.+.#");
        assert_eq!(mapped(KeyMapping::name, false, "a.b.#"), "a/b/_");
    }

    #[test]
    fn sparkplug_namespaces_are_one_word() {
        assert_eq!(mapped(KeyMapping::routing_key, true, "spBv1.0/g/NDATA"), "spBv1___0.g.NDATA");
        assert_eq!(mapped(KeyMapping::name, true, "spBv1___0.g.NDATA"), "spBv1.0/g/NDATA");
        assert_eq!(mapped(KeyMapping::filter, true, "spBv1___0.*"), "spBv1.0/+");
        assert_eq!(mapped(KeyMapping::routing_key, true, "spCv1.0/g"), "spCv1.0.g");
        assert!(!KeyMapping { sparkplug: true }.is_ambiguous("spBv1.0/g"));
        let longest = format!("spBv1.0/{}", "x".repeat(247));
        assert!(KeyMapping::default().fits(&longest) && !KeyMapping { sparkplug: true }.fits(&longest));
    }

    proptest! {
        #[test]
        fn a_binding_key_determines_its_filter(filter in "[ab.*+/#ä]{1,8}") {
            prop_assert_eq!(mapped(KeyMapping::filter, false, &mapped(KeyMapping::exact_key, false, &filter)), filter);
        }

        #[test]
        fn matching_names_start_with_the_literal_prefix(filter in "([ab+]?/){0,3}[ab+#]", name in "[ab/]{1,6}") {
            prop_assert!(!matches(&filter, &name) || name.starts_with(literal_prefix(&filter)));
        }
    }
}
